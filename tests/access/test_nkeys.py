"""Logins with the key of a NATS user: the client signs the nonce of its connection."""

import base64
import json
import re
from collections.abc import Mapping
from pathlib import Path
from types import MappingProxyType
from typing import Final

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

import mq9
from broker_node.access.rules.identities import Identities, new_api_key
from broker_node.access.rules.passwords import hash_password
from broker_node.access.rules.principal import Credentials
from mq9.client.transport.credentials import signed_fields
from mq9.errors import Mq9Error
from mq9.nats.seeds import encoded
from tests.broker.socketless import SocketlessConnection
from tests.cli.conftest import COMMAND, environment
from tests.cli.nats_credentials import CREDS, KEY, NKEY, SEED
from tests.cluster.processes import Cluster
from tests.meta.cluster import until
from tests.support.ports import prepare_cluster
from tests.support.process import Process
from tests.support.raw import RawClient
from tests.support.server import ServerProcess

TOKEN: Final = "the token of the operator"
API_KEY, PLANNER = new_api_key("planner")
OTHER: Final = Ed25519PrivateKey.from_private_bytes(bytes(range(1, 33)))
DOCUMENT: Final = f"""\
user anna nkey={NKEY}
{PLANNER}
user chef password={hash_password("a secret")}
anna may manage box
"""
pytestmark = pytest.mark.server(token=TOKEN)


def key_of(kind: int, private: Ed25519PrivateKey = OTHER) -> str:
    """The public key with the prefix of another type."""
    return encoded(bytes([kind << 3]) + private.public_key().public_bytes_raw())


@pytest.fixture
def seed(tmp_path: Path) -> str:
    path = tmp_path / "seed"
    path.write_text(SEED)
    return str(path)


def begin(
    server: ServerProcess,
    fields: Mapping[str, str] = MappingProxyType({}),
    *,
    nonce: str = "",
    private: Ed25519PrivateKey = KEY,
) -> RawClient:
    """A client that has sent CONNECT, also with other `fields`. `nonce`: of another connection."""
    client = server.raw(connect=False)
    sig = base64.b64encode(private.sign((nonce or client.info["nonce"]).encode())).decode()
    client.send_connect(**{"nkey": NKEY, "sig": sig, **fields})
    client.send(b"PING\r\n")
    return client


def user(client: RawClient) -> str:
    """The user that the broker has recognized; empty if it has rejected the credentials."""
    if client.frame().verb == b"-ERR":
        return ""
    found = re.match(
        r"not allowed: (\w+) may not",
        client.call(b"$mq9.AI.MAILBOX.CREATE", {"name": "other"})["error"],
    )
    assert found is not None
    return found[1]


def test_only_a_signature_of_this_connection_is_valid(server: ServerProcess) -> None:
    first = begin(server)
    # The broker answers wrong credentials late, and equal ones together.
    rejected = [
        begin(server, nonce=first.info["nonce"]),
        begin(server, {"sig": "A" * 86}),
        begin(server, private=OTHER),
    ]
    assert user(first) == "anna"
    assert {user(client) for client in rejected} == {""}


@pytest.mark.parametrize("kind", [0, 13, 23])
def test_a_key_of_another_type_is_no_user(kind: int) -> None:
    """A key of an account, a server, or for encryption."""
    sig = base64.b64encode(KEY.sign(b"nonce")).decode()
    users = Identities([f"user anna nkey={NKEY}"])
    assert users.verify(Credentials(nkey=NKEY, sig=sig, nonce="nonce"))
    assert users.verify(Credentials(nkey=key_of(kind, KEY), sig=sig, nonce="nonce")) is None


def test_nkey_with_other_credentials(server: ServerProcess) -> None:
    """An unknown key does not count: many people have one for other servers in the environment of their programs."""
    key, password, unknown = (
        {"auth_token": API_KEY},
        {"user": "chef", "pass": "a secret"},
        {"nkey": key_of(20)},
    )
    assert [user(begin(server, fields)) for fields in (key, password, {"auth_token": "wrong"})] == [
        "anna"
    ] * 3
    assert user(begin(server, unknown | key)) == "planner"
    assert user(begin(server, unknown | password)) == "chef"


@pytest.mark.parametrize(
    "fields",
    [{"auth_token": API_KEY}, {"user": "chef", "pass": "a secret"}, {"nkey": key_of(20)}],
    ids=["key", "password", "unknown"],
)
def test_nothing_repairs_a_wrong_signature(fields: dict[str, str], document: Path) -> None:
    """With the test clock, because a network gets only one such error in a second."""
    rig = SocketlessConnection(access_file=str(document), token=TOKEN, embedding="none")
    nonce = (
        json.loads(rig.wire.flushed.removeprefix(b"INFO "))["nonce"]
        if "nkey" in fields
        else "another"
    )
    sig = base64.b64encode(KEY.sign(nonce.encode())).decode()
    rig.feed(b"CONNECT %b\r\nPING\r\n" % json.dumps({"nkey": NKEY, "sig": sig, **fields}).encode())
    rig.clock.advance(1.5)
    rig.manager.sweep()
    assert rig.finish().endswith(b"-ERR 'Authorization Violation'\r\n")


def test_connection_ends_with_its_key(server: ServerProcess) -> None:
    operator, anna = server.raw(auth_token=TOKEN), begin(server)
    assert user(anna) == "anna"
    after = DOCUMENT.replace(f"user anna nkey={NKEY}", f"user anna nkey={key_of(20)}")
    assert (
        operator.call(b"$mq9.AI.ACCESS.SET", {"document": after, "previous": DOCUMENT})["error"]
        == ""
    )
    assert b"Revoked" in anna.expect_closed()[-1].payload
    assert user(begin(server)) == ""


@pytest.mark.parametrize(
    ("value", "reason"),
    [
        (NKEY.lower(), "in capital letters"),
        (NKEY[:-1] + ("A" if NKEY[-1] != "A" else "B"), "typing error"),
        (NKEY[:-1], "typing error"),
        (SEED, "not the private one"),
        (key_of(0), "begins with U"),
        (key_of(13), "begins with U"),
        (key_of(23), "begins with U"),
    ],
)
def test_errors_say_what_is_wrong_with_a_key(value: str, reason: str) -> None:
    with pytest.raises(Mq9Error, match=f"line 2: .*{reason}") as caught:
        Identities(["# sensors", f"user sensor nkey={value}"])
    assert value not in str(caught.value)


@pytest.mark.anyio
@pytest.mark.parametrize("indent", ["", "    "])
async def test_files_as_people_have_them(
    server: ServerProcess, tmp_path: Path, indent: str
) -> None:
    """Copied from a mail or a YAML file, and saved with an editor on Windows."""
    path = tmp_path / "anna.creds"
    text = "".join(f"{indent}{line}  \r\n" for line in CREDS.splitlines())
    path.write_bytes(("\ufeff" + text).encode())
    fields = signed_fields(str(path), "x")
    assert (fields["nkey"], fields["jwt"].count(".")) == (NKEY, 2)
    async with mq9.connect(server.url, credentials=str(path), token="of another server") as client:
        await client.mailbox_create("box")


@pytest.mark.anyio
@pytest.mark.slow
async def test_every_broker_knows_the_key(tmp_path: Path, seed: str) -> None:
    async with Cluster(tmp_path, token=TOKEN) as cluster:
        urls = [broker.url for broker in cluster.brokers.values()]

        async def is_everywhere() -> bool:
            for url in urls:
                try:
                    async with mq9.connect(url, credentials=seed) as anna:
                        await anna.mailbox_create("box", exist_ok=True)
                except mq9.Forbidden:
                    return False
            return True

        async def is_nowhere() -> bool:
            for url in urls:
                try:
                    await (await mq9.connect(url, credentials=seed)).close()
                except mq9.Forbidden:
                    continue
                return False
            return True

        async with mq9.connect(urls[0], token=TOKEN) as operator:
            await operator.access_set(DOCUMENT, "")
            await until("all brokers to know the key", is_everywhere)
            await operator.access_set(PLANNER, DOCUMENT)
            await until("all brokers to forget the key", is_nowhere)


@pytest.mark.slow
def test_every_worker_knows_the_key(tmp_path: Path, seed: str) -> None:
    (tmp_path / "access").write_text(DOCUMENT)
    flags = [
        "--workers",
        "2",
        "--port",
        "0",
        "--monitor-port",
        "-1",
        "--embedding",
        "none",
        "--data-dir",
        str(tmp_path / "data"),
    ]
    prepare_cluster(tmp_path / "data", brokers=2, metas=1, is_shared=True)
    command = [*COMMAND, "server", *flags, "--access-file", str(tmp_path / "access")]
    server = Process(command, tmp_path / "server.log", environment(MQ9_TOKEN=TOKEN))
    server.spawn()
    try:
        url = re.search(r"ready (nats://\S+) workers=2", server.read_line(60))
        assert url is not None, server.log
        server.drain_output()
        for _ in range(8):  # the connections go to both workers
            with mq9.connect_sync(url[1], credentials=seed) as anna:
                anna.mailbox_create("box", exist_ok=True)
                with pytest.raises(mq9.Forbidden):
                    anna.mailbox_create("other")
    finally:
        code = server.stop()
    assert code == 0, server.log
