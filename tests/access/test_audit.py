"""The audit log of a real server: refused clients, changes of access, who may read it, and `mq9 audit`."""

import json
import os
import signal
import subprocess
from pathlib import Path
from typing import Any

import pytest

import mq9
from broker_node.access.rules.identities import new_api_key
from broker_node.access.rules.passwords import hash_password
from broker_node.cli.security.audit import _read
from mq9.access import operator_key
from tests.cli.conftest import COMMAND, TIMEOUT_S, Cli, environment
from tests.conftest import MakeServer
from tests.support.raw import Closed, RawClient
from tests.support.server import ServerProcess

DAY_S = 86_400
PLANNER_KEY, PLANNER = new_api_key("planner")
AUDITOR_KEY, AUDITOR = new_api_key("auditor")
CHEF: dict[str, Any] = {"user": "chef", "pass": "a secret"}
DOCUMENT = f"""\
{PLANNER}
{AUDITOR}
user chef password={hash_password("a secret")}
planner may send, receive, manage orders.>
planner may publish talk
auditor may receive $audit
chef may manage $access
limit chef connections=1
"""


@pytest.fixture
def server(start_server: MakeServer, document: Path) -> ServerProcess:
    return start_server(access_file=document, audit_retention_s=DAY_S)


def read(client: RawClient, until: str) -> list[dict[str, Any]]:
    """All events, as soon as one has this command or result."""
    while True:
        reply = client.call(b"$mq9.AI.AUDIT.READ.0", {"offset": 0})
        if any(until in (event["command"], event["result"]) for event in reply["events"]):
            return list(reply["events"])


@pytest.mark.slow
def test_refusals_have_events(server: ServerProcess) -> None:
    planner = server.raw(auth_token=PLANNER_KEY)
    planner.call(b"$mq9.AI.MSG.SEND.hr.in", b"x")
    planner.send(
        b"PUB secret.talk 1\r\nx\r\nSUB secret.talk 9\r\nSUB $mq9.AI.MSG.SEND.box~t0ken 9\r\n"
    )
    planner.flush()
    _first = server.raw(**CHEF)
    for credentials in ({"auth_token": "mq9_wrong"}, CHEF):
        with pytest.raises(Closed):
            server.raw(**credentials)
    events = [
        each
        for each in read(server.raw(auth_token=AUDITOR_KEY), "LIMIT_EXCEEDED")
        if each["result"] != "ok"
    ]
    assert [
        (
            each.get("user"),
            each["command"],
            each.get("mailbox") or each.get("subject"),
            each["result"],
        )
        for each in events
    ] == [
        ("planner", "MSG.SEND", "hr.in", "FORBIDDEN"),
        ("planner", "PUB", "secret.talk", "FORBIDDEN"),
        ("planner", "SUB", "secret.talk", "FORBIDDEN"),
        ("planner", "SUB", "$mq9.AI.MSG.SEND.box~(hidden)", "FORBIDDEN"),
        (None, "CONNECT", None, "FORBIDDEN"),
        ("chef", "CONNECT", None, "LIMIT_EXCEEDED"),
    ]
    assert [(each["address"], each.get("method")) for each in events[3:5]] == [
        ("127.0.0.1", "key"),
        ("127.0.0.1", None),
    ]
    assert "mq9_" not in json.dumps(events)


@pytest.mark.slow
def test_change_of_access_has_events(server: ServerProcess) -> None:
    chef = server.raw(**CHEF)
    new_document = (
        DOCUMENT.replace("planner may publish talk", "planner may publish >") + "# a comment\n"
    )
    new_document = new_document.replace(PLANNER, new_api_key("planner")[1])
    for previous in (DOCUMENT, "outdated"):
        chef.call(b"$mq9.AI.ACCESS.SET", {"document": new_document, "previous": previous})
    requested, loaded, done, *_, rejected = read(server.raw(auth_token=AUDITOR_KEY), "UNAVAILABLE")
    assert (requested["user"], requested["result"], done["result"], rejected["result"]) == (
        "chef",
        "REQUESTED",
        "ok",
        "UNAVAILABLE",
    )
    old_key, new_key = (text.splitlines()[0].split(":")[0] for text in (DOCUMENT, new_document))
    assert (loaded["command"], loaded["detail"]) == ("ACCESS.LOAD", requested["detail"])
    assert requested["detail"].splitlines() == [
        f"+ {new_key}",
        "+ planner may publish >",
        f"- {old_key}",
        "- planner may publish talk",
    ]


@pytest.mark.slow
def test_only_auditors_read_the_log(server: ServerProcess, start_server: MakeServer) -> None:
    for credentials in ({"auth_token": PLANNER_KEY}, CHEF):
        assert server.raw(**credentials).call(b"$mq9.AI.AUDIT.READ.0", {})["code"] == "FORBIDDEN"
    without_access_control = start_server(audit_retention_s=DAY_S)
    assert without_access_control.raw().call(b"$mq9.AI.AUDIT.READ.0", {})["code"] == "FORBIDDEN"
    operator = without_access_control.raw(
        auth_token=operator_key.read_or_create(without_access_control.data_dir)
    )
    assert operator.call(b"$mq9.AI.AUDIT.READ.0", {})["error"] == ""


@pytest.mark.slow
def test_command_prints_the_log(server: ServerProcess) -> None:
    planner = server.raw(auth_token=PLANNER_KEY)
    planner.call(b"$mq9.AI.MAILBOX.CREATE", {"name": "orders.eu"})
    planner.call(b"$mq9.AI.MSG.SEND.orders.eu", b"x")
    command = [*COMMAND, "audit", "--follow"]
    with subprocess.Popen(
        command,
        env=environment(MQ9_URL=server.url, MQ9_TOKEN=AUDITOR_KEY),
        stdout=subprocess.PIPE,
        text=True,
    ) as process:
        assert process.stdout is not None
        lines = [process.stdout.readline().split("\t")[1:] for _ in range(2)]
        planner.call(b"$mq9.AI.MSG.DELETE.orders.eu.1", b"")
        while (line := process.stdout.readline().split("\t")[1:])[2] == "AUDIT.READ":
            pass
        process.terminate()
        process.wait(TIMEOUT_S)
    assert [*lines, line] == [
        ["planner", "127.0.0.1", "MAILBOX.CREATE", "orders.eu", "-", "ok\n"],
        ["planner", "127.0.0.1", "MSG.SEND", "orders.eu", "1", "ok\n"],
        ["planner", "127.0.0.1", "MSG.DELETE", "orders.eu", "1", "ok\n"],
    ]


@pytest.mark.slow
def test_command_finds_the_events_of_tasks(server: ServerProcess) -> None:
    planner, auditor = Cli(server.url), Cli(server.url)
    planner.env["MQ9_TOKEN"], auditor.env["MQ9_TOKEN"] = PLANNER_KEY, AUDITOR_KEY
    planner.ok("mailbox", "create", "orders.eu")
    tasks = [planner.ok("task", "submit", "orders.eu", "x").out.strip() for _ in range(2)]
    ids = [task.rpartition("/")[2] for task in tasks]
    for task in tasks:
        planner.ok("task", "cancel", task)
    lines = auditor.ok("audit", "--task", tasks[1]).out.splitlines()
    assert [line.split("\t")[-3:] for line in lines if "CANCEL" in line] == [["2", "ok", ids[1]]]
    listing = planner.ok("task", "ls", "orders.eu", "--all", "--json").out
    found = auditor.ok("audit", "--json", "--task", "-", stdin=listing).json_lines
    assert [each["task_id"] for each in found if each["command"] == "TASK.CANCEL"] == ids
    assert "whole task id" in auditor("audit", "--task", "orders.eu/order-7").err


@pytest.mark.slow
@pytest.mark.anyio
async def test_overtaken_reader_reports_what_it_has_missed(
    start_server: MakeServer, document: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    server = start_server(access_file=document, audit_retention_s=DAY_S, audit_max_bytes=1000)
    planner = server.raw(auth_token=PLANNER_KEY)
    planner.call(b"$mq9.AI.MAILBOX.CREATE", {"name": "orders.eu"})
    async with await mq9.connect(server.url, token=AUDITOR_KEY) as client:
        first = 0
        while not first:
            assert "skipped" not in capsys.readouterr().err
            planner.call(b"$mq9.AI.MSG.SEND.orders.eu", b"x")
            events, _ = await _read(client, {0: {"offset": 0}}, {}, follow=True)
            first = events[0]["offset"]
    assert f"skipped {first} events of partition 0" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.anyio
async def test_round_of_one_later_partition_is_not_the_first(server: ServerProcess) -> None:
    """This is the second round of a cluster with two slots, if the first slot has no events."""
    start = {"since_ms": 4_102_444_800_000}  # the year 2100
    async with mq9.connect(server.url, token=AUDITOR_KEY) as client:
        assert await _read(client, {1: start}, start, follow=False) == ([], {})


@pytest.mark.slow
def test_edited_access_file_has_an_event(server: ServerProcess, document: Path) -> None:
    document.write_text(DOCUMENT + "anyone may publish >\n")
    os.kill(server.pid, signal.SIGHUP)
    loaded = read(server.raw(auth_token=AUDITOR_KEY), "ACCESS.LOAD")[-1]
    assert (loaded["detail"], loaded["result"], loaded.get("user")) == (
        "+ anyone may publish >",
        "ok",
        None,
    )
