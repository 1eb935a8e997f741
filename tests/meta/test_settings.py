"""The settings of a meta node: precedence, ranges, and rules between settings."""

from pathlib import Path

import pytest

from meta_service.settings import FIELDS, Member, MetaSettings, parse_members, resolve
from mq9.errors import Mq9Error


def test_flags_precede_environment_file_and_default(tmp_path: Path) -> None:
    file = tmp_path / "meta.toml"
    file.write_text('node = "f"\ncluster = "f"\nlease_s = 2\n')
    settings = resolve(
        {"node": "flag", "port": None}, {"MQ9_META_NODE": "e", "MQ9_META_CLUSTER": "e"}, str(file)
    )
    assert (settings.node, settings.cluster, settings.lease_s, settings.port) == (
        "flag",
        "e",
        2.0,
        9323,
    )


@pytest.mark.parametrize(
    ("flags", "text"),
    [
        ({"port": "70000"}, "--port must be from 0 to 65535"),
        ({"port": 1.5}, "--port must be a whole number"),
        ({"node": 1}, "--node must be text"),
        ({"log_level": "loud"}, "--log-level must be one of"),
        ({"session_s": "3"}, "--session-s must be at least 1.5 x --lease-s"),
        ({"barrier_s": "1"}, "--session-s must be at least .* 4 x --barrier-s"),
        ({"heartbeat_s": "2"}, "--lease-s must be over 2 x --heartbeat-s"),
        ({"election_min_s": "0.1"}, "--election-min-s must be over 3 x"),
        ({"min_in_sync": "4"}, "--min-in-sync must not be over"),
        ({"log_entries_kept": "15000"}, "--log-entries-kept must be at most half"),
        ({"tls_cert": "x"}, "--tls-cert, --tls-key and --tls-ca go together"),
        ({"members": "meta1=a,b=c"}, "names 2 nodes"),
        ({"members": "a=h,b=h,c=h"}, "does not name this node, meta1"),
        ({"members": "meta1=a:0"}, "is not name=host"),
        ({"members": "meta1=a,meta1=b,c=d"}, "the name occurs twice"),
        ({"members": "meta1=a,b=A:9423:1,c=d"}, "meta1 and b have the same address, a:9423"),
        ({"nonsense": 1}, "no such setting: nonsense"),
    ],
)
def test_the_error_names_the_wrong_setting(flags: dict[str, object], text: str) -> None:
    with pytest.raises(Mq9Error, match=text) as caught:
        resolve(flags, {})
    assert caught.value.code == "INVALID_REQUEST"


@pytest.mark.parametrize("host", ["0.0.0.0", "10.0.0.1", "::", "example.org"])  # noqa: S104  # these must be rejected
def test_listeners_for_other_machines_need_credentials(host: str) -> None:
    tls = {"tls_cert": "c", "tls_key": "k", "tls_ca": "a"}
    for name, text, credential in (
        ("host", "needs --token", "token"),
        ("raft_host", "needs --secret", "secret"),
    ):
        with pytest.raises(Mq9Error, match=text):
            resolve({name: host}, {})
        resolve({name: host, credential: "x"}, {})
        resolve({name: host, **tls}, {})
        for local in ("127.0.0.1", "::1", "localhost"):
            resolve({name: local}, {})


def test_secrets_are_marked() -> None:
    assert {name for name, field in FIELDS.items() if field.metadata["secret"]} == {
        "secret",
        "secret_alternate",
        "token",
        "token_alternate",
    }


def test_members_have_default_ports_and_may_be_ipv6() -> None:
    settings = MetaSettings(node="a", members="a=[::1]:1:2, b=10.0.0.2:7, c=meta-c.local")
    assert parse_members(settings) == {
        "a": Member("::1", 1, 2),
        "b": Member("10.0.0.2", 7, 9323),
        "c": Member("meta-c.local", 9423, 9323),
    }
