"""mq9 task stream, mq9 ack --at, and the limits of a message that returns from the dead letters"""

from collections.abc import Iterator
from typing import Any

import pytest

import mq9
from tests.cli.conftest import Cli
from tests.support.raw import RawClient
from tests.support.server import ServerProcess


@pytest.fixture
def client(shared_server: ServerProcess) -> Iterator[mq9.SyncClient]:
    with mq9.connect_sync(shared_server.url) as client:
        yield client


def _run_task(worker: RawClient, box: str, number: int, parts: list[object], **end: object) -> str:
    """Process a new task, and return its id."""

    def call(command: str, body: object, **headers: str) -> dict[str, Any]:
        return worker.call(f"$mq9.AI.{command}".encode(), body, headers=headers)

    task = call(f"MSG.SEND.{box}", "go", **{"mq9-task": "new"})["task"]
    [message] = call(f"MSG.FETCH.{box}", {"group_name": "g", "config": {"fence": True}})["messages"]
    call(f"TASK.EMIT.{box}.{task}", {"fence": message["fence"], "number": number, "parts": parts})
    call(f"TASK.UPDATE.{box}.{task}", {"fence": message["fence"], "state": "completed", **end})
    return f"{box}/{task}"


def test_stream_prints_text_as_it_is_joined(
    cli: Cli, box: str, shared_server: ServerProcess
) -> None:
    worker = shared_server.raw()
    assert (
        cli.ok("task", "stream", _run_task(worker, box, 1, ["Hel", "", "lo"], result="Hello")).out
        == "Hello\n"
    )
    task = _run_task(worker, box, 3, ["a\033[2J", {"tool": 1}, "b"], result=[1])
    done = cli.ok("task", "stream", task)
    assert (done.lines, done.err) == (
        ["a\ufffd[2J", '{"tool": 1}', "b", "[1]"],
        "the broker does not have 2 parts of the output\n",
    )
    items = cli.ok("task", "stream", task, "--json").json_lines
    assert (items[0], items[-1]["kind"]) == (
        {"kind": "summary", "value": "", "omitted": 2},
        "result",
    )
    done = cli(
        "task", "stream", _run_task(worker, box, 1, ["half"], state="failed", reason="no more")
    )
    assert (done.code, done.out, "no more" in done.err) == (1, "half\n", True)
    assert cli("task", "stream", f"{box}/unknown").code == 5


def test_ack_returns_a_message_until_a_time(cli: Cli, box: str, client: mq9.SyncClient) -> None:
    for payload in ("past", "future"):
        client.send(box, payload)
    client.fetch(box, group_name="g")
    assert cli("ack", box, "g", "1", "--at", "1h", "--delay", "5").code == 2
    assert "is not a time" in cli("ack", box, "g", "1", "--at", "noon").err
    assert cli.ok("ack", box, "g", "1", "--at", "2020-01-31T12:00", "--json").json == {
        "released": [1]
    }
    cli.ok("ack", box, "g", "2", "--at", "1h")
    assert [(each.text, each.deliveries) for each in client.fetch(box, group_name="g")] == [
        ("past", 1)
    ]


def test_redrive_keeps_the_time_limit(cli: Cli, box: str, client: mq9.SyncClient) -> None:
    jobs = client.mailbox_create(ttl_s=600, dead_letter=box)
    client.send(jobs, "x", attempt_timeout_s=300)
    [message] = client.fetch(jobs, group_name="g")
    client.ack(jobs, "g", message.msg_id, outcome="dead")
    assert cli.ok("dlq", "redrive", box, "--all").lines == ["1"]
    assert client.fetch(jobs, group_name="g")[0].headers["mq9-attempt-timeout"] == "300"
