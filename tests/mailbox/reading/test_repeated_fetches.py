"""A FETCH is repeated because its reply was lost: no message waits for a worker that never got it."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

from mq9.testing.broker import InProcessBroker, InProcessClient

REPLY = b"_INBOX.worker.1"


@pytest.fixture
def broker(tmp_path: Path) -> Iterator[InProcessBroker]:
    broker = InProcessBroker(tmp_path, sync=False)
    assert not broker.client().command("MAILBOX.CREATE", {"name": "box"})["error"]
    yield broker
    broker.close()


def fetch(
    broker: InProcessBroker, client: InProcessClient, reply: bytes, **config: Any
) -> list[dict[str, Any]]:
    """The messages in the reply, or none if there is no reply yet."""
    config = {"num_msgs": 1, "max_wait_ms": 30_000, "hold": True, "fence": True, **config}
    body = msgspec.json.encode({"group_name": "g", "deliver": "earliest", "config": config})
    broker.broker.on_command(client, b"$mq9.AI.MSG.FETCH.box", reply, b"", body)
    broker.loop.run()
    messages: list[dict[str, Any]] = client.decode(reply).get("messages", [])
    return messages


@pytest.mark.parametrize("end", ["closed", "silent", "restart"])
def test_repeated_fetch_gets_the_messages_of_the_lost_reply(
    broker: InProcessBroker, end: str
) -> None:
    """Also if the broker does not know yet that the former connection is dead, or has restarted."""
    former = broker.client()
    former.send("box", b"job")
    (lost,) = fetch(broker, former, REPLY)
    if end == "restart":
        broker.restart()
    elif end == "closed":
        former.close()
    other, worker = broker.client(), broker.client()
    assert not fetch(broker, other, b"_INBOX.other.1", max_wait_ms=0)
    (message,) = fetch(broker, worker, REPLY)
    assert (message["payload"], message["deliveries"]) == ("job", 1), (
        "the lost delivery was no attempt"
    )
    body = {"group_name": "g", "msg_id": 1}
    assert other.command("MSG.ACK.box", {**body, "fence": lost["fence"]})["code"] == "DELIVERY_LOST"
    assert worker.command("MSG.ACK.box", {**body, "fence": message["fence"]})["error"] == ""


def test_replaced_connection_gets_no_message(broker: InProcessBroker) -> None:
    former, worker = broker.client(), broker.client()
    assert not fetch(broker, former, REPLY)
    assert not fetch(broker, worker, REPLY)
    broker.client().send("box", b"job")
    assert former.decode(REPLY)["code"] == "UNAVAILABLE"
    assert [message["payload"] for message in worker.decode(REPLY)["messages"]] == ["job"]


def test_window_learns_that_a_late_request_has_replaced_it(broker: InProcessBroker) -> None:
    former, worker = broker.client(), broker.client()
    assert not fetch(broker, worker, REPLY, window=1)
    assert not fetch(broker, former, REPLY, window=1)
    assert worker.decode(REPLY)["code"] == "UNAVAILABLE"


def test_processes_with_one_reply_subject_stay_apart(broker: InProcessBroker) -> None:
    constant = b"worker.replies"
    one, two, waiting = broker.client(), broker.client(), broker.client()
    for job in (b"1", b"2"):
        one.send("box", job)
    assert [fetch(broker, each, constant)[0]["payload"] for each in (one, two)] == ["1", "2"]
    assert not fetch(broker, broker.client(), constant, max_wait_ms=0)
    assert not fetch(broker, waiting, constant)
    assert not fetch(broker, broker.client(), constant)
    one.send("box", b"3")
    assert waiting.decode(constant)["messages"][0]["payload"] == "3"


def test_request_with_one_reply_subject_for_all_keeps_its_leases(broker: InProcessBroker) -> None:
    """A program may use one subject for several requests of its connection."""
    worker = broker.client()
    for job in (b"1", b"2"):
        worker.send("box", job)
    assert [fetch(broker, worker, REPLY)[0]["payload"] for _ in range(2)] == ["1", "2"]


@pytest.mark.parametrize("has_message", [False, True])
def test_client_that_repeats_with_another_reply_subject(
    broker: InProcessBroker, *, has_message: bool
) -> None:
    """It has missed some reply. If it has the message of this lease, it renews the lease, and keeps the message."""
    former = broker.client()
    former.send("box", b"job")
    (message,) = fetch(broker, former, REPLY)
    former.close()
    worker = broker.client()
    assert not fetch(broker, worker, b"_INBOX.worker.2", hold=False)
    if has_message:
        ack = {"group_name": "g", "msg_id": 1, "fence": message["fence"], "outcome": "working"}
        assert worker.command("MSG.ACK.box", ack)["error"] == ""
    broker.advance(4)
    messages = worker.decode(b"_INBOX.worker.2").get("messages", [])
    assert [each["payload"] for each in messages] == ([] if has_message else ["job"])


def test_other_clients_do_not_end_the_lease(broker: InProcessBroker) -> None:
    """Reply subjects of two tokens say nothing about the client."""
    former = broker.client()
    former.send("box", b"job")
    assert fetch(broker, former, b"_INBOX.1")
    former.close()
    other = broker.client()
    assert not fetch(broker, other, b"_INBOX.2", hold=False)
    broker.advance(9)
    assert not other.decode(b"_INBOX.2")
