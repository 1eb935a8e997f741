"""The monitoring port: NATS names and types, page sizes, health, metrics, secrets, and bad HTTP clients."""

import json
import re
import socket
import urllib.error
import urllib.request
from collections.abc import Callable
from contextlib import ExitStack
from itertools import groupby
from typing import Any

import pytest
from prometheus_client.parser import text_string_to_metric_families

from broker_node.clients.connection import Timing
from broker_node.monitor import pages
from mq9.common.config.limits import (
    MONITOR_CONNECTIONS_MAX,
    MONITOR_PAGE_MAX,
    MONITOR_SUBSCRIPTIONS_MAX,
    SCAN_ROWS,
)
from tests.broker.conftest import Host
from tests.broker.hosted import HOST, Hosted
from tests.conftest import MakeServer

HEALTHZ = b"GET /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n"
SECRETS: dict[str, Any] = {"user": "agent", "password": "hunter2secret", "token": "t0kensecret"}


@pytest.fixture
def monitored(host: Host) -> Hosted:
    return host(monitor_port=0)


def _get(hosted: Hosted, path: str, **headers: str) -> tuple[int, bytes]:
    request = urllib.request.Request(hosted.monitor_url + path, headers=headers)  # noqa: S310  # the server of this test
    try:
        with urllib.request.urlopen(request, timeout=10) as response:  # noqa: S310  # see above
            return response.status, response.read()
    except urllib.error.HTTPError as failure:
        with failure:
            return failure.code, failure.read()


def _page(hosted: Hosted, path: str) -> dict[str, Any]:
    status, body = _get(hosted, path)
    assert status == 200, body
    page = json.loads(body)
    assert isinstance(page, dict)
    return page


def test_varz_describes_the_server(monitored: Hosted) -> None:
    client = monitored.raw()
    client.sub(b"a")
    client.pub(b"a", b"12345")
    client.flush()
    page = _page(monitored, "/varz")
    kinds: dict[str, type] = {
        "server_id": str,
        "server_name": str,
        "version": str,
        "proto": int,
        "host": str,
        "port": int,
        "auth_required": bool,
        "max_connections": int,
        "max_payload": int,
        "max_pending": int,
        "max_control_line": int,
        "ping_interval": int,
        "ping_max": int,
        "write_deadline": int,
        "auth_timeout": float,
        "http_port": int,
        "start": str,
        "now": str,
        "uptime": str,
        "mem": int,
        "cores": int,
        "cpu": float,
        "connections": int,
        "total_connections": int,
        "routes": int,
        "in_msgs": int,
        "out_msgs": int,
        "in_bytes": int,
        "out_bytes": int,
        "slow_consumers": int,
        "subscriptions": int,
    }
    assert {name: type(page[name]) for name in kinds} == kinds
    assert (page["connections"], page["in_msgs"], page["out_msgs"], page["subscriptions"]) == (
        1,
        1,
        1,
        1,
    )
    assert (page["in_bytes"], page["out_bytes"]) == (5, 5), "only payloads, as in nats-server"
    assert page["mem"] > 1_000_000
    assert page["ping_interval"] == 120_000_000_000


def test_totals_include_closed_connections(monitored: Hosted) -> None:
    client = monitored.raw()
    client.pub(b"a", b"x")
    client.flush()
    client.close()
    other = monitored.raw()
    while monitored.on_loop(lambda: len(monitored.server.clients.sessions)) > 1:
        other.flush()
    page = _page(monitored, "/varz")
    assert (page["connections"], page["total_connections"], page["in_msgs"]) == (1, 2, 1)


def test_connz_lists_clients_in_pages(monitored: Hosted) -> None:
    clients = [
        monitored.raw(name=f"client {number}", lang="raw", version="1") for number in range(5)
    ]
    clients[0].sub(b"a.*")
    clients[0].sub(b"b", b"q")
    clients[0].flush()
    page = _page(monitored, "/connz?limit=2&offset=1&subs=1")
    assert (page["num_connections"], page["total"], page["offset"], page["limit"]) == (2, 5, 1, 2)
    assert [row["name"] for row in page["connections"]] == ["client 1", "client 2"]
    (row,) = _page(monitored, "/connz?limit=1&subs=1")["connections"]
    assert row["subscriptions_list"] == ["a.*", "b"]
    assert (
        row["subscriptions"],
        row["ip"],
        row["lang"],
        row["version"],
        row["kind"],
        row["type"],
    ) == (
        2,
        HOST,
        "raw",
        "1",
        "Client",
        "nats",
    )
    assert row["port"] == clients[0].socket.getsockname()[1]
    assert {
        name: type(row[name])
        for name in ("cid", "uptime", "idle", "start", "last_activity", "pending_bytes")
    } == {
        "cid": int,
        "uptime": str,
        "idle": str,
        "start": str,
        "last_activity": str,
        "pending_bytes": int,
    }
    assert _page(monitored, f"/connz?cid={row['cid']}")["connections"][0]["cid"] == row["cid"]
    assert _page(monitored, "/connz?cid=999999")["connections"] == []


def test_subsz_lists_subscriptions_in_pages(monitored: Hosted) -> None:
    client = monitored.raw()
    for number in range(5):
        client.sub(b"a.%d" % number, b"q" if number == 4 else b"")
    client.send(b"UNSUB 1 9\r\n")
    client.pub(b"a.0", b"x")
    client.flush()
    page = _page(monitored, "/subsz?subs=1&limit=1")
    assert (page["num_subscriptions"], page["num_inserts"], page["num_removes"]) == (5, 5, 0)
    cid = monitored.on_loop(lambda: next(iter(monitored.server.clients.sessions)))
    assert page["subscriptions_list"] == [
        {"subject": "a.0", "sid": "1", "msgs": 1, "cid": cid, "max": 9}
    ]
    last = _page(monitored, "/subsz?subs=1&offset=4")["subscriptions_list"]
    assert last == [{"subject": "a.4", "sid": "5", "msgs": 0, "cid": cid, "qgroup": "q"}]


def test_pages_show_no_private_address(monitored: Hosted) -> None:
    client = monitored.raw()
    for name, public in (("secret.box", None), ("board", True)):
        client.call(
            b"$mq9.AI.MAILBOX.CREATE",
            {"name": name, "public": public, "max_deliver": 1, "dead_letter": "secret.dead"},
        )
    for subject in (
        b"$mq9.AI.MAILBOX.MSG.secret.box.*",
        b"_INBOX.secret.*",
        b"_INBOX_me.secret.*",
        b"open.*",
    ):
        client.sub(subject)
    client.flush()
    hidden = ["$mq9.AI.MAILBOX.MSG.(hidden)", "_INBOX(hidden)", "_INBOX(hidden)", "open.*"]
    (connection,) = _page(monitored, "/connz?subs=1")["connections"]
    assert connection["subscriptions_list"] == hidden
    assert [
        row["subject"] for row in _page(monitored, "/subsz?subs=1")["subscriptions_list"]
    ] == hidden
    private, board = _page(monitored, "/mailz")["mailboxes"]
    assert (private["mail_address"], board["mail_address"]) == ("(hidden)", "board")
    assert private["id"] != board["id"]
    for path in _page(monitored, "/")["pages"]:
        assert b"secret" not in _get(monitored, path + "?subs=1")[1]


def test_pages_with_many_rows_yield_to_clients(monitored: Hosted) -> None:
    """The lists contain None wherever the event loop serves the clients."""
    client = monitored.raw()
    for number in range(300):
        client.call(b"$mq9.AI.MAILBOX.CREATE", {"name": f"box{number}"})
    mailboxes = monitored.on_loop(lambda: list(pages.mailz(monitored.server, {})["mailboxes"]))
    assert len([row for row in mailboxes if row is not None]) == 300
    assert mailboxes.count(None) >= 2
    per_connection = monitored.server.settings.max_subscriptions
    for _ in range(MONITOR_SUBSCRIPTIONS_MAX // per_connection + 2):
        client = monitored.raw()
        client.send(b"".join(b"SUB a %d\r\n" % sid for sid in range(per_connection)))
        client.flush()
    connections = monitored.on_loop(
        lambda: list(pages.connz(monitored.server, {"subs": "1"})["connections"])
    )
    assert connections.count(None) >= MONITOR_SUBSCRIPTIONS_MAX // SCAN_ROWS
    listed = sum(len(row.get("subscriptions_list", ())) for row in connections if row is not None)
    assert listed < MONITOR_SUBSCRIPTIONS_MAX + per_connection


def test_mailz_sorts_all_mailboxes(monitored: Hosted) -> None:
    client = monitored.raw()
    for name, payloads in (("small", [b"x", b"x"]), ("large", [b"x" * 100]), ("empty", [])):
        client.call(b"$mq9.AI.MAILBOX.CREATE", {"name": name, "public": True})
        for payload in payloads:
            client.request(b"$mq9.AI.MSG.SEND." + name.encode(), payload)
    monitored.on_loop(monitored.server.broker.partition.mailboxes.active.clear)
    monitored.on_loop(monitored.server.broker.partition.mailboxes.by_id.clear)

    def names(query: str) -> list[str]:
        return [box["mail_address"] for box in _page(monitored, f"/mailz?{query}")["mailboxes"]]

    assert names("sort=bytes") == ["large", "small", "empty"]
    assert names("sort=messages&limit=1") == ["small"]
    assert _get(monitored, "/mailz?sort=name")[0] == 400


@pytest.mark.slow
def test_backlogz_names_what_is_stuck(start_server: MakeServer) -> None:
    server = start_server(monitor_port=0)
    client = server.raw()

    def call(command: str, body: object, **headers: str) -> dict[str, Any]:
        return client.call(f"$mq9.AI.{command}".encode(), body, headers=headers)

    call("MAILBOX.CREATE", {"name": "jobs", "public": True, "dead_letter": "failed"})
    task = call("MSG.SEND.jobs", b"a", **{"mq9-task": "new"})["task"]
    for payload in (b"b", b"c", b"d"):
        call("MSG.SEND.jobs", payload)
    config = {"num_msgs": 3, "fence": True}
    found = call("MSG.FETCH.jobs", {"group_name": "g", "deliver": "earliest", "config": config})[
        "messages"
    ]
    call(f"TASK.UPDATE.jobs.{task}", {"fence": found[0]["fence"], "state": "input-required"})
    call("MSG.ACK.jobs", {"group_name": "g", "msg_id": found[1]["msg_id"], "outcome": "dead"})
    page: dict[str, Any] = {"dead_letters": {"total": 0}}
    while not page["dead_letters"]["total"]:  # the broker counts every two seconds
        with urllib.request.urlopen(f"{server.monitor_url}/backlogz") as reply:  # noqa: S310  # our own server
            page = json.load(reply)
    assert (page["ready"], page["leased"], page["problem"]) == (1, 1, "")
    assert [(each["mail_address"], each["group"], each["lag"]) for each in page["groups"]] == [
        ("jobs", "g", 2)
    ]
    assert [(each["mail_address"], each["count"]) for each in page["questions"]["mailboxes"]] == [
        ("jobs", 1)
    ]
    assert [
        (each["mail_address"], each["count"]) for each in page["dead_letters"]["mailboxes"]
    ] == [("(hidden)", 1)]


@pytest.mark.slow
def test_backlogz_names_idle_public_mailboxes(start_server: MakeServer) -> None:
    """After a restart, no mailbox is in memory."""
    server = start_server(monitor_port=0)
    with server.raw() as client:
        for name in ("jobs", "secret"):
            client.call(b"$mq9.AI.MAILBOX.CREATE", {"name": name, "public": name == "jobs"})
            client.call(
                f"$mq9.AI.TASK.UPDATE.{name}.t".encode(), {"if_generation": 0, "state": "failed"}
            )
    server.restart()
    failed: list[dict[str, Any]] = []
    while len(failed) < 2:  # the broker counts every two seconds
        with urllib.request.urlopen(f"{server.monitor_url}/backlogz") as reply:  # noqa: S310  # our own server
            failed = json.load(reply)["failed"]["mailboxes"]
    assert sorted(each["mail_address"] for each in failed) == ["(hidden)", "jobs"]


@pytest.mark.parametrize(
    "query",
    ["offset=-1", "limit=0", "limit=x", "limit=1e3", "offset=%D9%A1", "cid=x", "limit=99999999999"],
)
def test_invalid_query_is_rejected(monitored: Hosted, query: str) -> None:
    status, body = _get(monitored, f"/connz?{query}")
    assert status == 400
    assert query.partition("=")[0] in json.loads(body)["error"]


def test_page_size_is_limited(monitored: Hosted) -> None:
    assert _page(monitored, "/connz?limit=1000000")["limit"] == MONITOR_PAGE_MAX


def test_healthz_reports_draining(host: Host) -> None:
    hosted = host(monitor_port=0, lame_duck_grace_s=3600)
    assert _page(hosted, "/healthz") == {"status": "ok"}
    client = hosted.raw()
    hosted.begin_drain()
    client.read_info()
    status, body = _get(hosted, "/healthz")
    assert (status, json.loads(body)) == (503, {"status": "unavailable", "error": "draining"})


def test_metrics_are_well_formed(monitored: Hosted) -> None:
    client = monitored.raw()
    client.call(b"$mq9.AI.MAILBOX.CREATE", {"name": "box"})
    client.call(b"$mq9.AI.MSG.SEND.box", b"x")
    status, body = _get(monitored, "/metrics")
    assert status == 200
    families = {family.name: family for family in text_string_to_metric_families(body.decode())}
    value: Callable[[str], float] = lambda name: families[name].samples[0].value  # noqa: E731  # shorter than a function
    assert value("mq9_connections") == 1
    assert value("mq9_messages_in") == 2
    assert value("mq9_sends") == 1
    assert value("mq9_commands") == 2
    assert value("mq9_store_writable") == 1
    assert families["mq9_build_info"].samples[0].labels["version"]
    assert all(name.startswith(("mq9_", "process_")) for name in families)
    for family in families.values():
        assert family.documentation
        assert not {label for sample in family.samples for label in sample.labels} - {
            "le",
            "version",
            "python",
            "cause",
        }
        if family.type != "histogram":
            continue
        for _, of_cause in groupby(family.samples, lambda sample: sample.labels.get("cause")):
            samples = list(of_cause)
            counts = [sample.value for sample in samples if sample.name.endswith("_bucket")]
            assert counts == sorted(counts)
            assert samples[-2].value == counts[-1]


def test_pages_contain_no_secret(host: Host) -> None:
    hosted = host(monitor_port=0, **SECRETS)
    client = hosted.raw(user="agent", **{"pass": "hunter2secret"})
    other = hosted.raw(auth_token="t0kensecret")
    client.sub(b"a")
    client.pub(b"a", b"payloadsecret")
    client.flush()
    other.flush()
    for path in (
        "/",
        "/varz",
        "/connz?subs=1&auth=1",
        "/subsz?subs=1",
        "/mailz",
        "/metrics",
        "/healthz",
        "/nothing",
        "/connz?limit=hunter2secret",
    ):
        assert not re.search(rb"hunter2|t0ken|payloadsecret", _get(hosted, path)[1])


def test_pages_allow_only_get(monitored: Hosted) -> None:
    for method in ("POST", "PUT", "DELETE"):
        request = urllib.request.Request(  # noqa: S310  # the server of this test
            monitored.monitor_url + "/varz", data=b"x" * 100_000, method=method
        )
        with pytest.raises(urllib.error.HTTPError) as failure:
            urllib.request.urlopen(request, timeout=10)  # noqa: S310  # see above
        failure.value.close()
        assert failure.value.code == 405


def test_idle_connections_do_not_block_healthz(monitored: Hosted) -> None:
    """At the limit, the server closes the connection that has been idle longest."""
    address = (HOST, monitored.server.monitor_port)
    with ExitStack() as stack:
        used, *idle = [
            stack.enter_context(socket.create_connection(address, 10))
            for _ in range(MONITOR_CONNECTIONS_MAX)
        ]
        idle[1].sendall(b"GET /varz HTTP/1.1\r\nHo")
        used.sendall(HEALTHZ)
        assert b" 200 OK" in used.recv(4096)
        for _ in range(2):
            assert _page(monitored, "/healthz") == {"status": "ok"}
        assert idle[0].recv(1) == b""
        used.sendall(HEALTHZ)
        assert b" 200 OK" in used.recv(4096)
    assert monitored.raw().flush() == []


@pytest.mark.parametrize(
    ("name", "status"),
    [
        ("127.0.0.1:8222", 200),
        ("10.1.2.3", 200),
        ("[::1]:8222", 200),
        ("localhost:8222", 200),
        ("Broker1:8222", 200),
        ("mq9.example", 200),
        ("attacker.example:8222", 403),
        ("127.0.0.1.attacker.example", 403),
        ("[", 403),
        ("", 403),
    ],
)
def test_pages_reject_unknown_host_names(host: Host, name: str, status: int) -> None:
    """A web page can read the pages if it gives its own host name to this server."""
    hosted = host(monitor_port=0, monitor_allowed_hosts="broker1, mq9.example")
    actual, body = _get(hosted, "/varz", Host=name)
    assert (actual, b"server_id" in body) == (status, status == 200)


def test_refused_host_name_is_explained(
    monitored: Hosted, caplog: pytest.LogCaptureFixture
) -> None:
    """Prometheus shows only the status line."""
    setting = "--monitor-allowed-hosts (MQ9_MONITOR_ALLOWED_HOSTS)"
    for _ in range(2):
        with (
            socket.create_connection((HOST, monitored.server.monitor_port), 10) as scraper,
            scraper.makefile() as reply,
        ):
            scraper.sendall(b"GET /metrics HTTP/1.0\r\nHost: mq9.prod.svc:8222\r\n\r\n")
            status, rest = reply.readline(), reply.read()
            assert (" 403 " in status, setting in status, setting in rest) == (True, True, True)
    [line] = [text for text in caplog.messages if setting in text]
    assert "'mq9.prod.svc'" in line


def test_load_balancer_needs_no_host_name(monitored: Hosted) -> None:
    """HAProxy sends such requests."""
    with socket.create_connection((HOST, monitored.server.monitor_port), 10) as balancer:
        balancer.sendall(b"GET /healthz HTTP/1.0\r\n\r\n")
        assert b" 200 OK" in balancer.recv(4096)


def test_incomplete_http_request_is_aborted(host: Host) -> None:
    hosted = host(monitor_port=0, timing=Timing(tick_s=1e6, monitor_request_s=0.2))
    address = (HOST, hosted.server.monitor_port)
    with (
        socket.create_connection(address, timeout=10) as silent,
        socket.create_connection(address, timeout=10) as half,
    ):
        half.sendall(b"GET /varz HTTP/1.1\r\nHo")
        for peer in (silent, half):
            with pytest.raises(ConnectionError):
                _read_to_end(peer)
    assert _page(hosted, "/healthz")


def _read_to_end(peer: socket.socket) -> None:
    while peer.recv(4096):
        pass
    raise ConnectionResetError


@pytest.mark.parametrize(
    ("seconds", "text"),
    [
        (0, "0s"),
        (59.9, "59s"),
        (60, "1m0s"),
        (3661, "1h1m1s"),
        (90_061, "1d1h1m1s"),
        (86_400, "1d0h0m0s"),
    ],
)
def test_duration_has_the_format_of_nats_server(seconds: float, text: str) -> None:
    assert pages.duration(seconds) == text
