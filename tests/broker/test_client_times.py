"""After a correction of the clock, stored times differ from real time. Clients send and get only real time."""

import json
from collections.abc import Iterator
from datetime import datetime
from typing import Any

import pytest

from broker_node.base.dialect import SDK_NAME
from mq9.testing.broker import InProcessBroker, InProcessClient

HOUR_S = 3600
SHIFTS = [0, 2 * 86_400_000, -2 * 86_400_000]


class Corrected:
    """A broker in whose past the clock was corrected."""

    def __init__(self, shift_ms: int) -> None:
        self.broker = InProcessBroker(embedding="none", audit_retention_s=86_400)
        self.broker.clock.shift_ms = shift_ms
        self.client: InProcessClient = self.broker.client()
        self.call("MAILBOX.CREATE", name="box", ttl=HOUR_S)

    def call(self, command: str, **body: Any) -> dict[str, Any]:
        return self.client.command(command, body)

    def check(self, **times: float) -> None:
        """All these times must be the present real time, or an hour later if something ends then."""
        for name, value in times.items():
            expected_ms = self.broker.clock.real_ms() + (
                HOUR_S * 1000 if name.startswith(("expires", "deadline")) else 0
            )
            assert value == (expected_ms if name.endswith("_ms") else expected_ms // 1000), name


@pytest.fixture(params=SHIFTS)
def broker(request: pytest.FixtureRequest) -> Iterator[Corrected]:
    corrected = Corrected(request.param)
    yield corrected
    corrected.broker.close()


def pick(item: dict[str, Any], *names: str) -> dict[str, Any]:
    return {name: item[name] for name in names}


def test_times_of_mailboxes(broker: Corrected) -> None:
    broker.check(**pick(broker.call("MAILBOX.CREATE", name="other", ttl=HOUR_S), "expires_at"))
    broker.check(**pick(broker.call("MAILBOX.INFO.box"), "expires_at", "created_at"))
    assert broker.call("MAILBOX.CREATE", name="eternal")["expires_at"] == 0


def test_times_of_messages(broker: Corrected) -> None:
    subscriber = broker.broker.client()
    subscriber.subscribe(b"MAILBOX.MSG.box")
    broker.client.send("box", b"x", ttl=HOUR_S)
    names = ("create_time", "create_time_ms", "expires_at")
    for command, body in (
        ("MSG.QUERY.box", {}),
        ("MSG.FETCH.box", {"group_name": "g", "deliver": "earliest"}),
    ):
        [message] = broker.call(command, **body)["messages"]
        broker.check(**pick(message, *names))
    [(_, header, _)] = subscriber.received
    assert b"mq9-create-time: %d\r\n" % broker.broker.clock.real_ms() in header
    v1 = broker.broker.client(SDK_NAME)
    broker.check(create_time_ms=v1.command("MAILBOX.LIST.box")["messages"][0]["ts_ms"])


def test_times_in_requests(broker: Corrected) -> None:
    broker.client.send("box", b"old")
    broker.broker.advance(60)
    now_s = broker.broker.clock.real_ms() / 1000
    broker.client.send("box", b"new")
    for command, body in (
        ("MSG.QUERY.box", {"since": now_s}),
        ("MSG.FETCH.box", {"deliver": "from_time", "from_time": now_s}),
        ("MSG.FETCH.box", {"group_name": "g", "from_time": now_s * 1000}),
    ):
        assert [message["msg_id"] for message in broker.call(command, **body)["messages"]] == [2]
    assert len(broker.call("MSG.QUERY.box", since=now_s - 60)["messages"]) == 2
    assert broker.call("MSG.QUERY.box", since=now_s + 1)["messages"] == []


def test_times_of_tasks(broker: Corrected) -> None:
    name = broker.client.send("box", b"work", task="new", ttl=HOUR_S)["task"]
    task = broker.call(f"TASK.GET.box.{name}")
    broker.check(
        **pick(task, "created_ms", "updated_ms", "deadline_ms"),
        time_ms=task["events"][0]["time_ms"],
    )
    now_s = broker.broker.clock.real_ms() / 1000
    assert len(broker.call("TASK.LIST.box", since=now_s)["tasks"]) == 1
    assert broker.call("TASK.LIST.box", since=now_s + 1)["tasks"] == []


def test_times_of_agents(broker: Corrected) -> None:
    broker.client.publish("AGENT.REGISTER", {"name": "a", "mailbox": "box", "ttl": HOUR_S})
    while not broker.client.received:  # the indexing thread replies
        broker.broker.loop.run()
    [agent] = broker.call("AGENT.DISCOVER")["agents"]
    broker.check(**pick(agent, "last_seen", "last_seen_ms", "registered_at", "expires_at"))
    assert agent["status"] == "online"


def test_times_in_dead_letters(broker: Corrected) -> None:
    broker.call("MAILBOX.CREATE", name="letters")
    broker.call("MAILBOX.CREATE", name="source", dead_letter="letters", max_deliver=1)
    broker.client.send("source", b"x")
    fetch = {"group_name": "g", "deliver": "earliest", "config": {"fence": True, "max_wait_ms": 0}}
    [message] = broker.call("MSG.FETCH.source", **fetch)["messages"]
    ack = {
        "group_name": "g",
        "msg_id": 1,
        "fence": message["fence"],
        "outcome": "retry",
        "reason": "no",
    }
    assert broker.call("MSG.ACK.source", **ack) == {"error": ""}
    failed_ms = broker.broker.clock.real_ms()
    broker.broker.advance(10)
    broker.call("MSG.FETCH.source", **fetch)
    broker.broker.advance(1)
    [letter] = broker.call("MSG.QUERY.letters")["messages"]
    assert json.loads(letter["headers"]["mq9-dead-letter-history"]) == [
        {"time_ms": failed_ms, "reason": "no"}
    ]


def test_times_in_audit_log(broker: Corrected) -> None:
    now_ms = broker.broker.clock.real_ms()
    broker.broker.advance(60)
    broker.client.send("box", b"x")
    broker.broker.advance(2)
    audit = broker.broker.broker.partition.audit
    assert audit is not None
    log = audit.logs[0]
    created, sent = log.read(0, 10)
    assert (created.time_ms, sent.time_ms) == (now_ms, now_ms + 60_000)
    assert datetime.fromisoformat(json.loads(sent.value)["time"]).timestamp() * 1000 == sent.time_ms
    assert [log.offset_at(now_ms + late_ms) for late_ms in (0, 1, 60_000, 60_001)] == [0, 1, 1, 2]
