"""Audit events name their task, and never reveal its id."""

import hashlib
from contextlib import closing

import pytest

from tests.mailbox.audit_events import audited, events


def _digest(task: str) -> str:
    return hashlib.sha256(task.encode()).hexdigest()[:16]


@pytest.mark.parametrize("is_delayed", [False, True])
def test_signal_and_cancel_name_their_task(*, is_delayed: bool) -> None:
    with closing(audited()) as broker:
        client = broker.client()
        client.command("MAILBOX.CREATE", {"name": "box"})
        client.send("box", b"other", task="new")
        delay = {"delay": "60"} if is_delayed else {}
        task = client.send("box", b"job", task="new", msg_id="order-7", **delay)["task"]
        client.command(f"TASK.SIGNAL.box.{task}", {"name": "paid"})
        client.command("TASK.CANCEL.box.order-7")
        found = events(broker)
    names = _digest(task), None if is_delayed else [[2, 2]]
    assert [
        (each["command"], each["result"], each["task"], each.get("msg_ids")) for each in found[-2:]
    ] == [("TASK.SIGNAL", "ok", *names), ("TASK.CANCEL", "ok", *names)]
    assert task not in str(found)


def test_bulk_cancel_names_each_task() -> None:
    with closing(audited()) as broker:
        client = broker.client()
        client.command("MAILBOX.CREATE", {"name": "box"})
        # So many changes take several steps and commits.
        old = [client.send("box", b"job", task="new", tags="old")["task"] for _ in range(60)]
        client.send("box", b"job", task="new", tags="new")
        old.append(client.send("box", b"job", task="new", tags="old", delay="60")["task"])
        broker.advance(1)
        body = {"action": "cancel", "filter": {"tags": ["old"]}}
        while cursor := (reply := client.command("TASK.BULK.box", body)).get("next"):
            body["after"] = cursor
        assert reply.get("done") == len(old), reply
        bulk = [each for each in events(broker) if each["command"] == "TASK.BULK"]
    assert sorted(each["task"] for each in bulk if "task" in each) == sorted(map(_digest, old))
    assert sorted(each["msg_ids"][0][0] for each in bulk if "msg_ids" in each) == [*range(1, 61)]
