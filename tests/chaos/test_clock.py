"""An operator changes the machine's clock by an hour or a year: nothing expires too early or too late, and
leases, long polls and ids do not change."""

from collections.abc import Iterator
from itertools import pairwise

import pytest

from mq9.common.base.clock import SystemClock, shown_ms
from mq9.testing.broker import InProcessBroker
from mq9.testing.clock import ManualClock

HOUR_S = 3600
YEAR_S = 365 * 86_400
JUMPS = [HOUR_S, -HOUR_S, YEAR_S, -YEAR_S]
FETCH = {"group_name": "g", "deliver": "earliest", "config": {"max_wait_ms": 0}}


class Machine(ManualClock):
    """The clocks of a machine as the broker sees them: a SystemClock whose wall clock `jump_wall` changes."""

    def __init__(self) -> None:
        super().__init__()
        self.steady = SystemClock(lambda: ManualClock.wall_ms(self) / 1000, self.monotonic_s)

    def wall_ms(self) -> int:
        return self.steady.wall_ms()


class BrokerOnMachine:
    """A broker on such a machine. It follows the wall clock like the real server."""

    def __init__(self) -> None:
        self.machine = Machine()
        self.broker = InProcessBroker(clock=self.machine)
        self.client = self.broker.client()
        self.client.command("MAILBOX.CREATE", {"name": "box"})

    def pass_time(self, seconds: int) -> None:
        for _ in range(seconds):
            self.broker.advance(1)
            self.machine.steady.resync()

    def fetch(self, owner: str = "") -> list[int]:
        client = self.broker.client() if owner else self.client
        return [message["msg_id"] for message in client.command("MSG.FETCH.box", FETCH)["messages"]]


@pytest.fixture
def node() -> Iterator[BrokerOnMachine]:
    node = BrokerOnMachine()
    yield node
    node.broker.close()


@pytest.mark.parametrize("jump_s", JUMPS)
def test_clock_of_machine_jumps_and_broker_time_does_not(jump_s: int) -> None:
    machine = Machine()
    before_ms, before_s = machine.wall_ms(), machine.monotonic_s()
    machine.jump_wall(jump_s)
    for _ in range(60):
        machine.steady.resync()
        assert machine.steady.shift_ms == jump_s * 1000
    assert machine.wall_ms() == before_ms
    assert machine.monotonic_s() == before_s
    assert machine.steady.real_ms() == before_ms + jump_s * 1000
    assert shown_ms(machine.steady, before_ms) == before_ms + jump_s * 1000
    machine.jump_wall(-jump_s)
    machine.steady.resync()
    assert machine.steady.shift_ms == 0


def test_broker_time_follows_small_corrections() -> None:
    machine = Machine()
    machine.jump_wall(0.9)
    for _ in range(45):
        machine.steady.resync()
        assert machine.steady.shift_ms == 0
    assert machine.wall_ms() - ManualClock.wall_ms(machine) == pytest.approx(-450, abs=1)
    for _ in range(46):
        machine.steady.resync()
    assert abs(machine.wall_ms() - ManualClock.wall_ms(machine)) <= 1


@pytest.mark.slow
@pytest.mark.parametrize("jump_s", JUMPS)
def test_clock_jump_does_not_change_time_to_live(node: BrokerOnMachine, jump_s: int) -> None:
    node.client.send("box", b"lives", ttl=HOUR_S)
    node.client.command("MAILBOX.CREATE", {"name": "brief", "ttl": HOUR_S})
    node.client.send("box", b"later", delay=HOUR_S)
    node.machine.jump_wall(jump_s)
    node.pass_time(HOUR_S * 9 // 10)
    assert len(node.client.command("MSG.QUERY.box", {})["messages"]) == 1
    assert not node.client.command("MAILBOX.INFO.brief")["error"]
    assert node.client.command("MAILBOX.INFO.box")["delayed"] == 1
    node.pass_time(HOUR_S // 5)
    [message] = node.client.command("MSG.QUERY.box", {"encoding": "text"})["messages"]
    assert message["payload"] == "later"
    assert node.client.command("MAILBOX.INFO.brief")["code"] == "MAILBOX_NOT_FOUND"


@pytest.mark.parametrize("jump_s", JUMPS)
def test_clock_jump_does_not_change_lease(node: BrokerOnMachine, jump_s: int) -> None:
    node.client.send("box", b"one")
    assert node.fetch() == [1]
    node.machine.jump_wall(jump_s)
    node.pass_time(29)
    assert node.fetch("other") == []
    node.pass_time(2)
    assert node.fetch("other") == [1]


@pytest.mark.parametrize("jump_s", JUMPS)
def test_clock_jump_does_not_change_long_poll(node: BrokerOnMachine, jump_s: int) -> None:
    reply = node.client.publish("MSG.FETCH.box", {"config": {"max_wait_ms": 10_100}})
    node.broker.loop.run()
    node.machine.jump_wall(jump_s)
    node.pass_time(9)
    assert node.client.replies(reply) == []
    node.pass_time(1)
    assert len(node.client.replies(reply)) == 1


@pytest.mark.parametrize("jump_s", JUMPS)
def test_clock_jump_keeps_ids_times_and_deduplication(node: BrokerOnMachine, jump_s: int) -> None:
    first = node.client.send("box", b"one", msg_id="a")
    node.machine.jump_wall(jump_s)
    node.pass_time(60)
    assert node.client.send("box", b"one", msg_id="a") == {**first, "duplicate": True}
    assert node.client.send("box", b"two")["msg_id"] == 2
    times = [
        message["create_time_ms"]
        for message in node.client.command("MSG.QUERY.box", {})["messages"]
    ]
    assert times == sorted(times)


@pytest.mark.parametrize("jump_s", JUMPS)
def test_restart_after_clock_jump_keeps_ids_and_order(node: BrokerOnMachine, jump_s: int) -> None:
    """At its start a broker has only the wall clock, so it accepts the new time. Nevertheless it uses no id
    twice, hides no message, and keeps the order of delayed messages."""
    node.broker.close()
    machine = ManualClock()
    store = node.broker.broker.partition.durable.store
    broker = InProcessBroker(store=store, clock=machine)
    client = broker.client()
    ids = [client.send("box", b"before %d" % number)["msg_id"] for number in range(3)]
    for number in range(3):
        client.send("box", b"delayed %d" % number, delay=60 + number)
    machine.jump_wall(jump_s)
    broker.restart()
    client = broker.client()
    client.send("box", b"delayed 3", delay=70)
    machine.jump_wall(3 * YEAR_S)  # all delayed messages are due at the next start
    broker.restart()
    client = broker.client()
    ids += [client.send("box", b"after")["msg_id"]]
    messages = client.command("MSG.QUERY.box", {"encoding": "text"})["messages"]
    assert [message["msg_id"] for message in messages] == sorted(
        {message["msg_id"] for message in messages}
    )
    delayed = [
        message["payload"] for message in messages if message["payload"].startswith("delayed")
    ]
    assert sorted(delayed) == [f"delayed {number}" for number in range(4)]
    assert [each for each in delayed if each != "delayed 3"] == [
        "delayed 0",
        "delayed 1",
        "delayed 2",
    ]
    assert ids == sorted(set(ids))
    assert all(
        message["create_time_ms"] <= later["create_time_ms"]
        for message, later in pairwise(messages)
    )
    broker.close()
