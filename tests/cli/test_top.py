"""mq9 top, against the monitoring pages of real brokers."""

import pytest

from tests.cli.conftest import Cli
from tests.conftest import MakeServer


@pytest.mark.slow
def test_top_shows_brokers_and_largest_mailboxes(offline: Cli, start_server: MakeServer) -> None:
    servers = [start_server(monitor_port=0, server_name=name) for name in ("one", "two")]
    for server, size in zip(servers, (10, 1000), strict=True):
        offline.ok("--server", server.url, "mailbox", "create", f"box{size}", "--public")
        offline.ok("--server", server.url, "send", f"box{size}", "x" * size)
    urls = ",".join(f"http://127.0.0.1:{server.ready.monitor_port}" for server in servers)
    found = offline.ok("top", "--monitor", urls, "--json").json
    assert [
        (broker["broker"], broker["status"], broker["in_msgs_s"]) for broker in found["brokers"]
    ] == [
        ("one", "ok", None),
        ("two", "ok", None),
    ]
    assert [(box["mail_address"], box["broker"]) for box in found["mailboxes"]] == [
        ("box1000", "two"),
        ("box10", "one"),
    ]
    lines = offline.ok(
        "top", "--monitor", urls, "--count", "2", "--interval", "0.1", "--limit", "1"
    ).lines
    assert [line.split("\t")[0] for line in lines] == ["one", "two", "", "box1000"] * 2


def test_top_while_a_broker_does_not_reply(offline: Cli, start_server: MakeServer) -> None:
    """The others are still shown, with their complete names."""
    name = "production-mq9-broker-0"
    server = start_server(monitor_port=0, server_name=name)
    urls = f"http://127.0.0.1:1,http://127.0.0.1:{server.ready.monitor_port}"
    first, second = offline.ok("top", "--monitor", urls, "--json").json["brokers"]
    assert (first["broker"], first["uptime"], second["broker"], second["status"]) == (
        "http://127.0.0.1:1",
        None,
        name,
        "ok",
    )
    assert "no monitoring pages" in first["status"]
    assert offline.ok("top", "--monitor", urls).lines[1].startswith(name)


def test_top_without_monitoring_pages_exits_with_3(offline: Cli) -> None:
    done = offline("top", "--monitor", "http://127.0.0.1:1")
    assert (done.code, "no monitoring pages at http://127.0.0.1:1" in done.err) == (3, True)
    assert offline("top", "--monitor", "file:///etc/passwd").code == 1
