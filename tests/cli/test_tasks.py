"""mq9 task, mq9 dlq"""

import json
import threading

import pytest

import mq9
from tests.cli.conftest import Cli
from tests.conftest import MakeServer
from tests.support.server import ServerProcess


def _book(city: str, task: mq9.SyncRunningTask) -> str:
    if city == "Atlantis":
        raise ValueError("there is no such city")
    task.progress("searching")
    return f"{city} on {task.ask('Which day?')}"


@pytest.fixture
def worker(shared_server: ServerProcess) -> mq9.SyncClient:
    return mq9.connect_sync(shared_server.url)


def test_person_follows_answers_and_cancels_tasks(
    cli: Cli, box: str, worker: mq9.SyncClient
) -> None:
    task = cli.ok("task", "submit", box, "Paris").out.strip()
    assert task.startswith(box.partition("~")[0] + "/")
    assert cli.ok("task", "ls", box).lines[0].split("\t")[:2] == [task, "submitted"]
    assert cli("task", "answer", task, "Monday").code == 1
    assert "the payload is not json" in cli("task", "answer", task, "Monday", "--type", "json").err
    with worker:
        thread = threading.Thread(target=worker.work, args=[box, _book])
        thread.start()
        assert (
            next(
                event for event in worker.task(task).events() if event.state == "input-required"
            ).value
            == "Which day?"
        )
        [line] = cli.ok("task", "ls", box, "--state", "input-required").lines
        assert (line.split("\t")[0], line.split("\t")[-1]) == (task, "Which day?")
        assert cli.ok("task", "ls", box, "--json").json["tasks"][0]["question"] == "Which day?"
        cli.ok("task", "answer", task, '"Monday"', "--type", "json")
        watched = cli.ok("task", "watch", task)
        assert watched.lines[-1] == "Paris on Monday"
        assert any(line.endswith("input-required  Which day?") for line in watched.lines)
        other = cli.ok("task", "submit", box, "Rome").out.strip()
        cli.ok("task", "cancel", other, "--reason", "too late")
        assert cli("task", "watch", other).code == 1
    thread.join()
    assert cli.ok("task", "ls", box).out == ""
    assert {line.split("\t")[0] for line in cli.ok("task", "ls", box, "--all").lines} == {
        task,
        other,
    }
    shown = cli.ok("task", "show", other)
    assert "reason\ttoo late" in shown.lines
    assert cli.ok("task", "show", task, "--json").json["result"] == "Paris on Monday"
    assert cli("task", "show", f"{box}/unknown").code == 5


@pytest.mark.slow
def test_dead_letters_return_to_their_mailbox(cli: Cli, worker: mq9.SyncClient) -> None:
    with worker:
        dead = worker.mailbox_create(ttl_s=600)
        jobs = worker.mailbox_create(ttl_s=600, max_deliver=1, dead_letter=dead.send_address)
        worker.submit(jobs, "Atlantis", priority="urgent", tags=["trip"])
        worker.send(jobs, "Atlantis", headers={"X-A": "1"})
        thread = threading.Thread(target=worker.work, args=[jobs, _book])
        thread.start()
        for _ in range(2):
            worker.receive(dead, timeout_s=20)
    thread.join()
    rows = [line.split("\t") for line in cli.ok("dlq", "ls", dead).lines]
    assert [(row[2], row[3], row[4]) for row in rows] == [
        (jobs.send_address, "1", "ValueError: there is no such city")
    ] * 2
    assert (
        cli.ok("dlq", "show", dead, rows[0][0])
        .lines[-1]
        .endswith("  ValueError: there is no such city")
    )
    assert cli("dlq", "show", dead, "99").code == 5
    assert cli("dlq", "redrive", dead).code == 2
    assert cli.ok("dlq", "redrive", dead, "--error", "another error").out == "0\n"
    assert cli.ok("dlq", "redrive", dead, rows[0][0]).out == "1\n"
    assert [line.split("\t")[0] for line in cli.ok("dlq", "ls", dead).lines] == [rows[1][0]]
    assert cli.ok("dlq", "redrive", dead, "--from", jobs).out == "1\n"
    assert cli.ok("dlq", "ls", dead).out == ""
    messages = [json.loads(line) for line in cli.ok("fetch", jobs, "--json").lines]
    assert [(each["payload"], each["priority"], each["tags"]) for each in messages] == [
        ("Atlantis", "urgent", ["trip"]),
        ("Atlantis", "normal", []),
    ]
    assert messages[1]["headers"] == {"X-A": "1"}
    assert len(cli.ok("task", "ls", jobs).lines) == 1  # the failed task starts again as a new one


@pytest.mark.slow
def test_operator_finds_mailboxes_and_tasks_everywhere(start_server: MakeServer) -> None:
    server = start_server(monitor_port=0)
    cli, raw, tasks = Cli(server.url), server.raw(), {}
    for box, state, text in (
        ("a.trip", "input-required", "Which DAY?"),
        ("b.trip", "input-required", "Which day, again?"),
        ("c.trip", "input-required", "Which hotel?"),
        ("other", "failed", "no city"),
    ):
        raw.call(b"$mq9.AI.MAILBOX.CREATE", {"name": box, "public": box == "b.trip"})
        task = raw.call(f"$mq9.AI.MSG.SEND.{box}".encode(), b"x", headers={"mq9-task": "new"})[
            "task"
        ]
        fetch = {"group_name": "g", "deliver": "earliest", "config": {"fence": True}}
        [message] = raw.call(f"$mq9.AI.MSG.FETCH.{box}".encode(), fetch)["messages"]
        update = {"fence": message["fence"], "state": state, "event": text, "reason": text}
        raw.call(f"$mq9.AI.TASK.UPDATE.{box}.{task}".encode(), update)
        tasks[box] = f"{box}/{task}"
    assert [line.split("\t")[0] for line in cli.ok("mailbox", "ls", "TRI").lines] == ["b.trip"]
    refused = cli("task", "ls")
    assert (refused.code, "mq9 console --key" in refused.err) == (4, True)
    cli.env["MQ9_TOKEN"] = cli.ok(
        "console", "--key", "--data-dir", str(server.data_dir)
    ).out.strip()
    assert [line.split("\t")[0] for line in cli.ok("mailbox", "ls", "TRI", "--all").lines] == [
        "a.trip",
        "b.trip",
        "c.trip",
    ]
    [failed] = cli.ok("task", "ls", "--state", "failed").lines
    assert (failed.split("\t")[0], failed.split("\t")[-1]) == (tasks["other"], "no city")
    assert sorted(cli.ok("task", "answer-all", "which day", "Monday").lines) == [
        tasks["a.trip"],
        tasks["b.trip"],
    ]
    assert [
        line.split("\t")[0] for line in cli.ok("task", "ls", "--state", "input-required").lines
    ] == [tasks["c.trip"]]
    assert cli("task", "answer-all", "which day", "Monday").code == 1
    assert {
        row["mail_address"]
        for row in cli.ok("top", "--data-dir", str(server.data_dir), "--json").json["mailboxes"]
    } == set(tasks)
