"""API keys, nkeys and certificates, and the `user` lines of the access document."""

import base64
import binascii
import ssl
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from hypothesis import given
from hypothesis import strategies as st

from broker_node.access.rules.identities import Identities, new_api_key
from broker_node.access.rules.passwords import hash_password
from broker_node.access.rules.principal import Credentials, Identity, Principal
from mq9.common.config.limits import IDENTITIES_MAX
from mq9.errors import Mq9Error
from tests.support.certificates import Authority, client_context

NONCE = "YoD1YtvmxF8cg3w"
# Created with the package nkeys 0.2.1, in the same way as nats-py.
NKEY = "UBEEUGWHOEQJTYIOZYWRF645QBOBLQN3KCXTVBZUR52JY5PQEKIFZVDM"
SIG = "PjDbVemABaVfR+HETyQRc3B+nDDBoFmx6Pi9CMpIeGdodqmlsetBSmDG1ngGfXbZAJ3kXDYRAiocDLE5gVu+Cw=="


def _identity(line: str, **credentials: Any) -> Identity | None:
    identity = Identities([line]).verify(Credentials(**credentials))
    assert identity is None or isinstance(identity, Identity)
    return identity


# --- API keys -----------------------------------------------------------------------------------------------------


def test_api_key_identifies_its_user() -> None:
    key, line = new_api_key("planner")
    identity = _identity(line, auth_token=key)
    assert identity is not None
    assert identity.principal == Principal("planner")
    assert _identity(line, user=key) == identity, "nats://KEY@host"


def test_wrong_api_key_is_rejected() -> None:
    key, line = new_api_key("planner")
    other, other_line = new_api_key("planner")
    key_id, secret = key.rsplit("_", 1)
    stored_hash = line.rpartition(":")[2]
    wrong = [
        other,
        f"{key_id}_{other.rsplit('_', 1)[1]}",
        key_id,
        f"{key_id}_",
        f"{key_id}_{stored_hash}",
        key + "0",
        key[:-1],
    ]
    wrong += ["mq9_", "mq9__", secret, key.upper(), key + "\udc80", "mq9_" + "x" * 10_000]
    assert [token for token in wrong if _identity(line, auth_token=token)] == []
    assert _identity(other_line, auth_token=key) is None, "revoked: its line is gone"


# --- nkeys --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "sig", [SIG, SIG.rstrip("=").replace("+", "-").replace("/", "_")], ids=["nats-py", "nats.go"]
)
def test_signed_nonce_identifies_the_user_of_an_nkey(sig: str) -> None:
    identity = _identity(f"user sensor nkey={NKEY}", nkey=NKEY, sig=sig, nonce=NONCE)
    assert identity == Identity(Principal("sensor"), "nkey", NKEY)


def _new_nkey(prefix: int = 20 << 3) -> tuple[str, Ed25519PrivateKey]:
    private = Ed25519PrivateKey.generate()
    data = bytes([prefix]) + private.public_key().public_bytes_raw()
    return base64.b32encode(
        data + binascii.crc_hqx(data, 0).to_bytes(2, "little")
    ).decode(), private


def test_wrong_signature_is_rejected() -> None:
    nkey, private = _new_nkey()
    line = f"user sensor nkey={nkey}"
    good = base64.b64encode(private.sign(NONCE.encode())).decode()
    assert _identity(line, nkey=nkey, sig=good, nonce=NONCE)
    for sig in ("", SIG, good[:-4], good + "A", "é" * 86, "\udc80" * 86, "=" * 88):
        assert _identity(line, nkey=nkey, sig=sig, nonce=NONCE) is None
    assert _identity(line, nkey=nkey, sig=good, nonce="another") is None, (
        "a signature of an earlier connection"
    )
    of_nothing = base64.b64encode(private.sign(b"")).decode()
    assert _identity(line, nkey=nkey, sig=of_nothing, nonce="") is None, "the server sent no nonce"
    assert _identity(f"user sensor nkey={NKEY}", nkey=nkey, sig=good, nonce=NONCE) is None, (
        "revoked: its line is gone"
    )


# --- Certificates -------------------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def authority(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("authority"))


def _peer_certificate(authority: Authority, name: str, hosts: Sequence[str]) -> dict[str, Any]:
    """What a server gets from its TLS layer after a handshake in memory."""
    own = authority.issue("server")
    server_side = client_context(authority, authority.issue(name, hosts=hosts))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(own.cert, own.key)
    context.load_verify_locations(own.ca)
    context.verify_mode = ssl.CERT_REQUIRED
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    server = context.wrap_bio(to_server, to_client, server_side=True)
    client = server_side.wrap_bio(to_client, to_server, server_hostname="localhost")
    for side in (client, server, client, server):
        try:
            side.do_handshake()
        except ssl.SSLWantReadError:
            continue
    certificate = server.getpeercert()
    assert certificate
    return certificate


SUBJECT = "CN=gateway,OU=edge\\, north,O=Exämple"
NAMES = ("gateway.example.org", "spiffe://example.org/gateway", "gateway@example.org")


@pytest.mark.parametrize(
    "name",
    [
        *NAMES,
        SUBJECT,
        "CN = gateway, OU = edge\\, north, O = Exämple",
        "O=Ex\\C3\\A4mple,OU=edge\\2C north,cn=gateway",
    ],
)
def test_certificate_identifies_a_user(authority: Authority, name: str) -> None:
    certificate = _peer_certificate(authority, SUBJECT, NAMES)
    identity = _identity(f"user gateway certificate={name}", certificate=certificate)
    assert identity is not None
    assert identity[:3] == (Principal("gateway"), "certificate", name)
    assert identity.expires_ms == ssl.cert_time_to_seconds(certificate["notAfter"]) * 1000


def test_certificate_names_have_the_order_of_nats_server(authority: Authority) -> None:
    certificate = _peer_certificate(authority, SUBJECT, NAMES)
    users = {"email": NAMES[2], "dns": NAMES[0], "uri": NAMES[1], "subject": SUBJECT}
    while users:
        lines = [f"user {user} certificate={name}" for user, name in reversed(users.items())]
        identity = Identities(lines).verify(Credentials(certificate=certificate))
        assert isinstance(identity, Identity)
        assert identity.principal.name == next(iter(users))
        del users[identity.principal.name]


@pytest.mark.parametrize(
    "name",
    [
        "other.example.org",
        "GATEWAY.example.org",
        "*",
        "gateway",
        "CN=gateway",
        "CN=gateway,O=Exämple",
        SUBJECT + ",more",
    ],
)
def test_certificate_with_other_names_is_rejected(authority: Authority, name: str) -> None:
    certificate = _peer_certificate(authority, SUBJECT, NAMES)
    assert _identity(f"user gateway certificate={name}", certificate=certificate) is None
    assert _identity(f"user gateway certificate={name}", certificate={}) is None, (
        "the TLS layer did not verify it"
    )
    assert _identity(f"user gateway certificate={name}") is None


# --- The document -------------------------------------------------------------------------------------------------


def test_first_credential_decides() -> None:
    """A wrong credential is an error, even if another one of the client is valid."""
    key, line = new_api_key("planner")
    identities = Identities([line, f"user sensor nkey={NKEY}"])
    signed = Credentials(auth_token=key, nkey=NKEY, nonce=NONCE, sig=SIG)
    assert identities.verify(signed) == Identity(Principal("sensor"), "nkey", NKEY)
    assert identities.verify(replace(signed, sig="")) is None
    assert identities.verify(Credentials(auth_token=key, user="planner", password="wrong")) is None
    assert identities.verify(Credentials()) is None


def test_groups_belong_to_the_user() -> None:
    """Otherwise, a `never` line for a group would not apply to a client that uses another credential."""
    key, line = new_api_key("planner")
    lines = [
        f"user  planner  groups=workers,eu  nkey={NKEY}",
        "user planner groups=staff certificate=x",
    ]
    identities = Identities(["# users", line, "", *lines, "planner may send a"])
    identity = identities.verify(Credentials(auth_token=key))
    assert isinstance(identity, Identity)
    assert identity.principal == Principal("planner", frozenset({"workers", "eu", "staff"}))


def test_identity_is_current_until_its_line_changes(authority: Authority) -> None:
    key, line = new_api_key("planner")
    password = f"user planner password={hash_password('secret')}"
    certificate = _peer_certificate(authority, "gateway", ["a.example.org"])
    lines = [line, f"user gateway certificate={SUBJECT}", "user gateway certificate=a.example.org"]
    identities = Identities(lines)
    for identity in (
        identities.verify(Credentials(auth_token=key)),
        identities.verify(Credentials(certificate=certificate)),
    ):
        assert isinstance(identity, Identity)
        assert Identities([password, *lines]).is_current(identity)
        assert not Identities([]).is_current(identity)
        changed = [
            line.replace("user planner", "user planner groups=eu").replace("a.example", "b.example")
            for line in lines
        ]
        assert not Identities(changed).is_current(identity)


@pytest.mark.parametrize(
    "line",
    [
        "user",
        "user planner",
        "user planner hunter2",
        "user planner password=hunter2",
        "user planner passwort=hunter2",
        "user planner password=$argon2id$v=19$m=4194304,t=2,p=1$hunter2AAAAAAAAAAAAAAA$" + "A" * 43,
        "user planner password=$2b$12$hunter2",
        "user planner key=mq9_hunter2",
        f"user planner key=0123456789abcdef:{'A' * 64}",
        "user planner nkey=hunter2",
        f"user planner nkey={NKEY[:-1]}A",
        # a valid key, but of an account
        "user planner nkey=ABZNQ4DFPLWQPUSTH4435KEQOKLQ2K4C2JNMQEG6AXENHWPTULYPGSNW",
        "user anyone key=hunter2",
        "user group:eu certificate=hunter2",
        "user peer:eu certificate=hunter2",
        "user a\x1bb certificate=hunter2",
        "user planner groups=,eu certificate=hunter2",
        f"user {'x' * 257} certificate=hunter2",
        f"user planner certificate={'x' * 5000}",
    ],
)
def test_error_names_the_wrong_line_without_its_text(line: str) -> None:
    """The line may contain a secret by mistake, and errors go to logs."""
    with pytest.raises(Mq9Error, match="line 2: ") as caught:
        Identities(["# first", line])
    assert "hunter2" not in str(caught.value)


def test_credential_belongs_to_one_user() -> None:
    _, key = new_api_key("a")
    password = hash_password("x")
    names = ("certificate=CN=a,O=b", "certificate=O=b, CN=a")
    for first, second in [
        (key, key.replace("user a", "user b")),
        (f"user a nkey={NKEY}", f"user b nkey={NKEY}"),
        (f"user a {names[0]}", f"user b {names[1]}"),
        (f"user a password={password}", f"user b password={password}"),
        (f"user a password={password}", f"user a password={hash_password('y')}"),
    ]:
        with pytest.raises(Mq9Error, match="line 2: an earlier line"):
            Identities([first, second])


def test_number_of_credentials_is_limited() -> None:
    lines = [f"user u certificate={number}" for number in range(IDENTITIES_MAX + 1)]
    Identities(lines[1:])
    with pytest.raises(Mq9Error, match="at most"):
        Identities(lines)


def test_secrets_are_not_in_representations() -> None:
    key, line = new_api_key("planner")
    credentials = Credentials(user="u", password="hunter2", auth_token=key)
    identities = Identities([line, f"user u password={hash_password('hunter2')}"])
    shown = repr(
        (
            credentials,
            identities,
            identities.verify(credentials),
            identities.verify(Credentials(auth_token=key)),
        )
    )
    assert "hunter2" not in shown
    assert key not in shown
    assert "argon2" not in shown


@pytest.mark.slow
@pytest.mark.fuzz
@given(
    st.lists(st.text(), max_size=3),
    st.dictionaries(st.sampled_from(["user", "auth_token", "nkey", "sig", "nonce"]), st.text()),
)
def test_any_text_raises_only_mq9_errors(lines: list[str], credentials: dict[str, Any]) -> None:
    """Fuzz target: any document and any credentials."""
    try:
        identities = Identities([*(f"user {line}" for line in lines), f"user sensor nkey={NKEY}"])
    except Mq9Error:
        identities = Identities([f"user sensor nkey={NKEY}"])
    assert identities.verify(Credentials(**{"nkey": NKEY, **credentials})) is None
