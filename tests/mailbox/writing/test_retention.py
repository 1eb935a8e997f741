"""Mailboxes that work for months: acknowledged and expired messages make space for new ones, and others never disappear."""

from typing import Any

import pytest

from broker_node.storage.memory_store import MemoryStore
from mq9.testing.broker import InProcessBroker, InProcessClient

NOW = {"max_wait_ms": 0}


def fetch(
    client: InProcessClient, box: str, group: str = "g", count: int = 100, **fields: Any
) -> list[int]:
    body = {"group_name": group, "config": {**NOW, "num_msgs": count}, **fields}
    return [message["msg_id"] for message in client.command(f"MSG.FETCH.{box}", body)["messages"]]


def ack(client: InProcessClient, box: str, msg_ids: list[int], group: str = "g") -> None:
    assert not client.command(
        f"MSG.ACK.{box}", {"group_name": group, "msg_ids": msg_ids, "mode": "single"}
    )["error"]


def stored(client: InProcessClient, box: str) -> list[int]:
    return [
        message["msg_id"]
        for message in client.command(f"MSG.QUERY.{box}", {"limit": 1000})["messages"]
    ]


def send(client: InProcessClient, box: str, count: int = 1, **headers: Any) -> str:
    """Send messages. Returns the code of the first error."""
    replies = [client.send(box, b"m%d" % number, **headers) for number in range(count)]
    return next((reply["code"] for reply in replies if reply["error"]), "")


@pytest.fixture
def broker() -> Any:
    broker = InProcessBroker(store=MemoryStore(), max_mailbox_messages=100)
    yield broker
    broker.close()


@pytest.fixture
def client(broker: InProcessBroker) -> InProcessClient:
    client = broker.client()
    client.command("MAILBOX.CREATE", {"name": "box"})
    return client


def test_queue_continues_after_more_messages_than_its_limit(client: InProcessClient) -> None:
    for number in range(1, 501):
        assert not send(client, "box")
        assert fetch(client, "box") == [number]
        ack(client, "box", [number])
    left = stored(client, "box")
    assert left == list(range(left[0], 501))
    assert len(left) >= 90, "a mailbox removes no more than it needs"
    assert fetch(client, "box", "later") == left, "a later group reads what is left"


def test_run_of_sends_makes_space(client: InProcessClient) -> None:
    assert not send(client, "box", 100)
    ack(client, "box", fetch(client, "box"))
    replies = client.send_run("box", [(b"", b"x")] * 60)
    assert [reply["msg_id"] for reply in replies] == list(range(101, 161))


def test_unread_messages_are_never_removed(client: InProcessClient) -> None:
    assert not send(client, "box", 100)
    reply = client.send("box", b"more")
    assert (reply["code"], "No group reads it" in reply["error"]) == ("MAILBOX_FULL", True)
    assert fetch(client, "box", "slow", 10) == list(range(1, 11))
    ack(client, "box", fetch(client, "box", "fast"), "fast")
    reply = client.send("box", b"more")
    assert reply["code"] == "MAILBOX_FULL"
    assert "'slow'" in reply["error"], "the error names the group that needs the messages"
    ack(client, "box", [2, 3], "slow")
    assert not send(client, "box", 2)
    assert send(client, "box") == "MAILBOX_FULL"
    assert stored(client, "box") == [1, *range(4, 103)]


def test_message_that_takes_long_does_not_keep_the_later_ones(
    broker: InProcessBroker, client: InProcessClient
) -> None:
    for restart in (False, True):
        assert not send(client, "box", 40)
        first, *others = fetch(client, "box", config={**NOW, "ack_wait_ms": 3_600_000})
        ack(client, "box", others)
        if restart:
            broker.restart()
            client = broker.client()
        for _ in range(3):
            assert not send(client, "box", 50)
            later = fetch(client, "box", config={**NOW, "hold": True, "num_msgs": 200})
            ack(client, "box", [each for each in later if each != first])
        assert first in stored(client, "box")
        ack(client, "box", [first])


def test_removed_group_needs_no_messages(client: InProcessClient) -> None:
    assert not send(client, "box", 100)
    fetch(client, "box", "old", 1)
    ack(client, "box", fetch(client, "box"))
    assert send(client, "box") == "MAILBOX_FULL"
    assert client.command("GROUP.REMOVE.box", {"group_name": "old"}) == {"error": ""}
    assert client.command("GROUP.REMOVE.box", {"group_name": "old"})["code"] == "GROUP_NOT_FOUND"
    assert client.command("GROUP.REMOVE.box", {})["code"] == "INVALID_REQUEST"
    assert [group["name"] for group in client.command("MAILBOX.INFO.box")["groups"]] == ["g"]
    assert not send(client, "box")


def test_removed_group_stays_removed_after_a_restart(
    broker: InProcessBroker, client: InProcessClient
) -> None:
    assert not send(client, "box", 3)
    ack(client, "box", fetch(client, "box")[1:])
    assert not client.command("GROUP.REMOVE.box", {"group_name": "g"})["error"]
    broker.restart()
    client = broker.client()
    assert client.command("MAILBOX.INFO.box")["groups"] == []
    assert fetch(client, "box") == [1, 2, 3]


@pytest.mark.slow
def test_unused_groups_are_removed(broker: InProcessBroker, client: InProcessClient) -> None:
    client.command("MAILBOX.CREATE", {"name": "pods", "group_keep": 600})
    assert not send(client, "pods")
    for group in ("one", "two", "waiting"):
        fetch(client, "pods", group)
    subscriber = broker.client()
    subscriber.subscribe(b"MAILBOX.MSG.pods.*", b"pushed")
    for _ in range(4):
        broker.advance(500)
        fetch(client, "pods", "two")

    def groups() -> list[str]:
        return sorted(group["name"] for group in client.command("MAILBOX.INFO.pods")["groups"])

    assert groups() == ["pushed", "two"]
    broker.restart()
    client = broker.client()
    assert groups() == ["pushed", "two"], "after an outage, clients get time to come back"
    broker.advance(1300)
    assert groups() == []


def test_retention_decides_when_acknowledged_messages_disappear(
    broker: InProcessBroker, client: InProcessClient
) -> None:
    for retention in ("until_full", "until_acked", "forever"):
        box = retention.replace("_", ".")
        client.command("MAILBOX.CREATE", {"name": box, "retention": retention})
        assert client.command(f"MAILBOX.INFO.{box}")["retention"] == retention
        assert not send(client, box, 99)
        assert not send(client, box, key="state")
        ack(client, box, fetch(client, box)[1:])
        broker.advance(1)
    assert len(stored(client, "until.full")) in range(90, 100)
    assert stored(client, "until.acked") == [1]
    assert len(stored(client, "forever")) == 100
    assert send(client, "forever") == "MAILBOX_FULL"
    assert (
        client.command("MAILBOX.CREATE", {"name": "no", "retention": "sometimes"})["code"]
        == "INVALID_REQUEST"
    )


@pytest.mark.parametrize(
    ("name", "value"),
    [("storage", "archive"), ("ttl", 60), ("group_keep", 60), ("public", True)],
)
def test_update_rejects_what_it_cannot_change(
    client: InProcessClient, name: str, value: Any
) -> None:
    before = client.command("MAILBOX.INFO.box")
    reply = client.command("MAILBOX.UPDATE.box", {name: value, "max_deliver": 3})
    assert (reply["code"], f"{name} of a mailbox cannot change" in reply["error"]) == (
        "INVALID_REQUEST",
        True,
    )
    assert client.command("MAILBOX.INFO.box") == before
    assert client.command("MAILBOX.UPDATE.box", {**before, "max_deliver": 3})["max_deliver"] == 3, (
        "a client may repeat the values"
    )


def test_newest_message_of_a_key_stays(client: InProcessClient) -> None:
    assert not send(client, "box", key="summary")
    for _ in range(20):
        assert not send(client, "box", 20)
        ack(client, "box", fetch(client, "box"))
    (summary,) = client.command("MSG.QUERY.box", {"key": "summary"})["messages"]
    assert summary["msg_id"] == 1


def test_task_that_waits_for_a_worker_keeps_its_message(client: InProcessClient) -> None:
    task = client.send("box", b"work", task="new")["task"]
    assert fetch(client, "box", deliver="from_id", from_id=2) == []
    for _ in range(20):
        assert not send(client, "box", 20)
        ack(client, "box", fetch(client, "box"))
    assert stored(client, "box")[0] == 1
    assert fetch(client, "box", "workers", 1) == [1]
    assert client.command(f"TASK.GET.box.{task}")["state"] == "working"


def test_urgent_messages_are_removed_in_the_order_of_their_ids(client: InProcessClient) -> None:
    for _ in range(50):
        assert not send(client, "box", priority="urgent")
        assert not send(client, "box")
    ack(client, "box", fetch(client, "box"))
    assert not send(client, "box", 10)
    left = stored(client, "box")
    assert left == list(range(left[0], 111))


def test_mailbox_knows_what_it_has_removed(client: InProcessClient) -> None:
    for _ in range(3):
        assert not send(client, "box", 90)
        ack(client, "box", fetch(client, "box"))
    info = client.command("MAILBOX.INFO.box")
    assert info["removed_msg_id"] == stored(client, "box")[0] - 1


def test_expired_messages_do_not_count(broker: InProcessBroker, client: InProcessClient) -> None:
    for _ in range(5):
        assert not send(client, "box")
        assert not send(client, "box", 90, ttl=10)
        assert send(client, "box", 20, ttl=10) == "MAILBOX_FULL"
        broker.clock.advance(11)  # no timer runs: the messages expire at this moment
        assert not send(client, "box", 90, ttl=1)
        broker.advance(2)
        assert client.command("MAILBOX.INFO.box")["messages"] == len(stored(client, "box"))


def test_two_deletions_of_a_message_count_once(
    broker: InProcessBroker, client: InProcessClient
) -> None:
    assert not send(client, "box", 3, ttl=10)
    requests = [client.publish("MSG.DELETE.box.2") for _ in range(2)]
    broker.loop.run()
    assert sorted(client.decode(request)["deleted"] for request in requests) == [False, True]
    broker.advance(11)
    info = client.command("MAILBOX.INFO.box")
    assert (info["messages"], info["bytes"]) == (0, 0)


def test_retention_can_change(broker: InProcessBroker, client: InProcessClient) -> None:
    assert client.command("MAILBOX.UPDATE.box", {"retention": "forever"})["retention"] == "forever"
    assert not send(client, "box", 100)
    ack(client, "box", fetch(client, "box"))
    assert send(client, "box") == "MAILBOX_FULL"
    assert (
        client.command("MAILBOX.UPDATE.box", {"retention": "sometimes"})["code"]
        == "INVALID_REQUEST"
    )
    assert (
        client.command("MAILBOX.UPDATE.box", {"retention": "until_acked"})["retention"]
        == "until_acked"
    )
    broker.advance(1)
    assert stored(client, "box") == []


def test_queue_continues_on_a_full_disk() -> None:
    """The disk is full. A queue continues, because each message replaces others."""
    broker = InProcessBroker()
    client = broker.client()
    client.command("MAILBOX.CREATE", {"name": "box"})
    assert not send(client, "box", 50)
    ack(client, "box", fetch(client, "box")[:40])
    broker.broker.partition.durable.is_writable = False
    assert not send(client, "box", 40)
    assert send(client, "box") == "STORAGE_FULL"
    assert len(stored(client, "box")) == 50
    broker.close()


def test_end_of_a_task_is_stored_in_a_full_mailbox(client: InProcessClient) -> None:
    """The worker could not store its result, and the caller waited for ever."""
    tasks = [client.send("box", b"work", task="new")["task"] for _ in range(3)]
    config = {**NOW, "fence": True}
    messages = client.command("MSG.FETCH.box", {"group_name": "g", "config": config})["messages"]
    assert not send(client, "box", 97)
    fences = {message["task"]: message["fence"] for message in messages}
    assert (
        client.command(f"TASK.UPDATE.box.{tasks[0]}", {"fence": fences[tasks[0]], "event": 1})[
            "error"
        ]
        == ""
    )
    body = {"if_generation": 0, "state": "completed", "result": "y"}
    assert client.command("TASK.UPDATE.box.invented", body)["code"] == "MAILBOX_FULL", (
        "this task has no message"
    )
    for task, state in zip(tasks, ("completed", "failed"), strict=False):
        reply = client.command(
            f"TASK.UPDATE.box.{task}", {"fence": fences[task], "state": state, "result": "x" * 1000}
        )
        assert (reply["error"], reply.get("state")) == ("", state)
    assert client.command(f"TASK.CANCEL.box.{tasks[2]}", {})["error"] == ""


def test_dead_letters_are_stored_in_a_full_mailbox(client: InProcessClient) -> None:
    assert not send(client, "box", 100)
    client.command("MAILBOX.CREATE", {"name": "jobs", "dead_letter": "box"})
    assert not send(client, "jobs", 2)
    fetch(client, "jobs")
    assert not client.command(
        "MSG.ACK.jobs", {"group_name": "g", "msg_ids": [1, 2], "outcome": "dead"}
    )["error"]
    assert stored(client, "jobs") == []
    assert len(stored(client, "box")) == 102


def test_another_group_continues_the_task_of_a_removed_one(client: InProcessClient) -> None:
    task = client.send("box", b"work", task="new")["task"]
    assert fetch(client, "box", "old") == [1]
    assert not client.command("GROUP.REMOVE.box", {"group_name": "old"})["error"]
    assert fetch(client, "box", "new") == [1]
    ack(client, "box", [1], "new")
    assert client.command(f"TASK.GET.box.{task}")["state"] == "completed"


def test_group_without_a_start_gets_what_was_sent_before(client: InProcessClient) -> None:
    """A stop command waited for an agent that was offline, and the agent never got it."""
    assert not send(client, "box", 3)
    assert fetch(client, "box", "first") == [1, 2, 3]
    assert fetch(client, "box", "last", deliver="latest") == [3]
    assert fetch(client, "box", "again", force_deliver=True) == [1, 2, 3]
