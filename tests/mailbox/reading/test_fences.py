"""Fencing tokens: the lease of a worker survives a lost connection and a restart, and an outdated worker changes nothing."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from mq9.testing.broker import InProcessBroker, InProcessClient

LOST = "DELIVERY_LOST"


@pytest.fixture
def broker(tmp_path: Path) -> Iterator[InProcessBroker]:
    broker = InProcessBroker(tmp_path, sync=False)
    yield broker
    broker.close()


def create(client: InProcessClient, **options: Any) -> None:
    assert not client.command("MAILBOX.CREATE", {"name": "box", **options})["error"]


def fetch(client: InProcessClient, count: int = 1, **config: Any) -> list[dict[str, Any]]:
    config = {
        "num_msgs": count,
        "max_wait_ms": 0,
        "hold": True,
        "fence": True,
        "ack_wait_ms": 30_000,
        **config,
    }
    body = {"group_name": "g", "deliver": "earliest", "config": config}
    messages: list[dict[str, Any]] = client.command("MSG.FETCH.box", body)["messages"]
    return messages


def ack(client: InProcessClient, message: dict[str, Any], **fields: Any) -> str:
    """The error code of the reply, or an empty string."""
    body = {"group_name": "g", "msg_id": message["msg_id"], "fence": message["fence"], **fields}
    code: str = client.command("MSG.ACK.box", body).get("code", "")
    return code


def test_worker_keeps_its_message_after_a_lost_connection(broker: InProcessBroker) -> None:
    worker, other = broker.client(), broker.client()
    create(worker)
    worker.send("box", b"job")
    (message,) = fetch(worker)
    worker.close()
    assert not fetch(other)
    broker.advance(9)
    worker = broker.client()
    assert ack(worker, message, outcome="working") == ""
    broker.advance(25)
    assert not fetch(other)
    assert ack(worker, message) == ""
    broker.advance(60)
    assert not fetch(other)


def test_worker_keeps_its_message_after_a_restart(broker: InProcessBroker) -> None:
    worker = broker.client()
    create(worker)
    for job in (b"1", b"2", b"3"):
        worker.send("box", job)
    first, second = fetch(worker, 2)
    assert ack(worker, second) == ""
    broker.restart()
    worker, other = broker.client(), broker.client()
    (third,) = fetch(other, 5)
    assert (third["payload"], ack(other, third)) == ("3", "")
    assert ack(worker, first, outcome="working", ack_wait_ms=50_000) == ""
    broker.advance(49)
    assert not fetch(other)
    assert ack(worker, first) == ""


def test_lease_of_a_dead_worker_ends_after_a_restart(broker: InProcessBroker) -> None:
    worker = broker.client()
    create(worker)
    worker.send("box", b"job")
    (message,) = fetch(worker)
    broker.restart()
    other = broker.client()
    assert not fetch(other)
    broker.advance(11)
    (again,) = fetch(other)
    assert again["deliveries"] == 2
    assert again["fence"] != message["fence"]
    for outcome in ("done", "retry", "release", "dead", "working"):
        assert ack(broker.client(), message, outcome=outcome) == LOST
    assert ack(other, again) == ""


def test_outdated_worker_cannot_acknowledge(broker: InProcessBroker) -> None:
    slow, other = broker.client(), broker.client()
    create(slow)
    slow.send("box", b"job")
    (message,) = fetch(slow)
    broker.advance(31)
    (again,) = fetch(other)
    assert ack(slow, message) == LOST
    assert ack(other, again) == ""
    assert ack(slow, message) == LOST


@pytest.mark.parametrize("options", [{}, {"retry_delay": [60]}])
def test_late_worker_counts_until_another_has_the_message(
    broker: InProcessBroker, options: dict[str, Any]
) -> None:
    """Its lease has expired, for example because the machine stood still."""
    slow, other = broker.client(), broker.client()
    create(slow, **options)
    slow.send("box", b"1")
    slow.send("box", b"2")
    first, second = fetch(slow, 2)
    broker.advance(31)
    assert ack(slow, first) == ""
    assert ack(slow, second, outcome="working") == ""
    broker.advance(29)
    assert not fetch(other, 2)  # the second one is leased again
    broker.advance(62)
    (again,) = fetch(other, 2)
    assert (again["payload"], again["deliveries"]) == ("2", 2)
    assert ack(slow, second) == LOST
    assert ack(other, again) == ""


def test_late_result_of_a_task_is_its_only_result(broker: InProcessBroker) -> None:
    slow, other = broker.client(), broker.client()
    create(slow)
    task = slow.send("box", b"job", task="new")["task"]
    (message,) = fetch(slow)
    broker.advance(31)
    result = {"fence": message["fence"], "state": "completed", "result": "late"}
    assert not slow.command(f"TASK.UPDATE.box.{task}", result)["error"]
    assert slow.command(f"TASK.GET.box.{task}")["result"] == "late"
    assert not fetch(other)
    assert other.command(f"TASK.UPDATE.box.{task}", result)["code"] == "TASK_ENDED"


def test_returned_message_is_lost_at_once(broker: InProcessBroker) -> None:
    worker = broker.client()
    create(worker)
    worker.send("box", b"job")
    (message,) = fetch(worker)
    assert ack(worker, message, outcome="release") == ""
    assert ack(worker, message, outcome="working") == LOST


def test_late_worker_cannot_keep_a_dead_letter(broker: InProcessBroker) -> None:
    worker, other = broker.client(), broker.client()
    create(worker, max_deliver=1, dead_letter="dead")
    worker.send("box", b"job")
    (message,) = fetch(worker)
    broker.advance(31)
    assert not fetch(other)
    assert ack(worker, message) == LOST
    assert other.command("MAILBOX.INFO.dead")["messages"] == 1


def test_reply_contains_the_length_of_the_lease(broker: InProcessBroker) -> None:
    client = broker.client()
    create(client, ack_wait=3)
    client.send("box", b"job")
    body: dict[str, Any] = {
        "group_name": "g",
        "deliver": "earliest",
        "config": {"fence": True, "max_wait_ms": 0},
    }
    assert client.command("MSG.FETCH.box", body)["ack_wait_ms"] == 3000
    body["config"]["stream"] = True
    reply = client.publish("MSG.FETCH.box", body)
    broker.loop.run()
    assert b"mq9-ack-wait: 3000\r\n" in client.replies(reply)[-1][0]
    body["config"] = {"fence": True, "max_wait_ms": 0, "ack_wait_ms": 5000}
    assert "ack_wait_ms" not in client.command("MSG.FETCH.box", body)


def test_released_attempt_does_not_count(broker: InProcessBroker) -> None:
    client = broker.client()
    create(client, max_deliver=2)
    client.send("box", b"job")
    for _ in range(4):
        (message,) = fetch(client)
        assert message["deliveries"] == 1
        assert ack(client, message, outcome="release") == ""


def test_pauses_between_attempts_grow_and_survive_a_restart(broker: InProcessBroker) -> None:
    client = broker.client()
    create(client, retry_delay=[5, 60])
    client.send("box", b"job")
    for count, pause_s in ((1, 5), (2, 60), (3, 60)):
        (message,) = fetch(client)
        assert message["deliveries"] == count
        assert ack(client, message, outcome="retry", reason="no answer") == ""
        broker.advance(pause_s - 2)
        broker.restart()
        client = broker.client()
        assert not fetch(client)
        broker.advance(3)
    assert fetch(client)


def test_expired_lease_waits_as_the_mailbox_defines(broker: InProcessBroker) -> None:
    client = broker.client()
    create(client, retry_delay=[100])
    client.send("box", b"job")
    assert fetch(client, fence=False)
    broker.advance(31)
    assert not fetch(client)
    broker.advance(100)
    assert fetch(client)


def test_invalid_requests_are_rejected(broker: InProcessBroker) -> None:
    client = broker.client()
    create(client)
    client.send("box", b"job")
    (message,) = fetch(client)
    for fields in ({"fence": "x"}, {"fence": "1" * 17}, {"outcome": "perhaps"}, {"delay": -1}):
        assert ack(client, message, **fields) == "INVALID_REQUEST", fields
    assert ack(client, message, fence=None, outcome="working") == "INVALID_REQUEST"
    body = {"config": {"fence": True}}
    assert client.command("MSG.FETCH.box", body)["code"] == "INVALID_REQUEST"
    for delays in ([-1], [1e308], [1] * 33):
        assert (
            client.command("MAILBOX.CREATE", {"name": "a", "retry_delay": delays})["code"]
            == "INVALID_REQUEST"
        )
