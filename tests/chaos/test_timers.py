"""Many timers expire at the same moment: the work in one iteration of the loop stays bounded, and a SEND waits for
few iterations."""

import os
from collections.abc import Callable

import pytest

from broker_node.base.timers import RUN_MAX
from broker_node.storage.interface import Batch, Table
from broker_node.storage.memory_store import MemoryStore
from mq9.common.config.limits import RECLAIM_PER_TICK, WAITERS_PER_MAILBOX_MAX
from mq9.testing.broker import InProcessBroker, InProcessClient
from tests.chaos.result import report

DUE = 20_000
LONG_DUE = int(os.environ.get("MQ9_TEST_TIMERS", "1000000"))
# just below the number that one timer promotes at once: many timers with much work each
PER_MAILBOX = 250
ITERATIONS_OF_A_SEND = 4
SLACK = 300  # the last step may exceed the limit, and the SEND itself counts
ITERATIONS_MAX = 100_000


class CountingStore(MemoryStore):
    """Counts the messages that each commit adds or removes."""

    def __init__(self) -> None:
        super().__init__()
        self.messages = 0

    def commit(self, batch: Batch) -> None:
        self.messages += len(batch.tables[Table.MESSAGE])
        super().commit(batch)


class BrokerUnderTest:
    """A broker with a manual loop. It counts the work of each iteration."""

    def __init__(self, mailboxes: int) -> None:
        self.store = CountingStore()
        self.broker = InProcessBroker(store=self.store, max_mailboxes=1_000_000)
        self.client = self.broker.client()
        self.names = [f"box{number}" for number in range(mailboxes)]
        for name in (*self.names, "quiet"):
            self.client.command("MAILBOX.CREATE", {"name": name})
        self.work_max = 0  # work in one iteration
        self.iterations = 0
        self.slowest_send = 0  # iterations

    def in_each_mailbox(self, call: Callable[[InProcessClient, str], object]) -> None:
        for name in self.names:
            call(self.client, name)
        self.broker.loop.run()
        self.client.received.clear()

    def run_until_done(self, seconds: float, work: Callable[[], int], total: int) -> None:
        """Advance the clock, and run the loop until the work reaches `total`. Send messages meanwhile."""
        self.broker.clock.advance(seconds)
        done, sent, began, loop = work(), b"", 0, self.broker.loop
        while done < total or sent:
            if not sent:
                sent, began = self.client.publish("MSG.SEND.quiet", b"hello"), self.iterations
            if not loop.turn():
                self.broker.clock.advance(0.25)  # the rest waits for the next tick
            self.iterations += 1
            now = work()
            self.work_max = max(self.work_max, now - done)
            done = now
            if self.client.replies(sent):
                self.slowest_send = max(self.slowest_send, self.iterations - began)
                sent = b""
            assert self.iterations < ITERATIONS_MAX, f"{done} of {total} done"

    def check(self, title: str, count: int, limit: int) -> None:
        figures = f"{self.iterations:,} iterations, at limit {self.work_max:,} in one, a SEND took {self.slowest_send}"
        report(f"{count:,} {title} at once", figures)
        assert self.work_max <= limit + SLACK
        assert self.slowest_send <= ITERATIONS_OF_A_SEND
        self.broker.close()


def delayed(count: int) -> None:
    node = BrokerUnderTest(count // PER_MAILBOX)

    def send(client: InProcessClient, name: str) -> None:
        for _ in range(PER_MAILBOX):
            client.publish(f"MSG.SEND.{name}", b"later", b"NATS/1.0\r\nmq9-delay: 3600\r\n\r\n")

    node.in_each_mailbox(send)
    counters = node.broker.broker.counters
    node.run_until_done(3601, lambda: counters.delayed_promoted, count)
    node.check("delayed messages due", count, RUN_MAX)


def expiring(count: int) -> None:
    node = BrokerUnderTest(max(1, count // 10_000))

    def send(client: InProcessClient, name: str) -> None:
        for _ in range(min(count, 10_000)):
            client.publish(f"MSG.SEND.{name}", b"brief", b"NATS/1.0\r\nmq9-ttl: 3600\r\n\r\n")

    node.in_each_mailbox(send)
    counters = node.broker.broker.counters
    node.run_until_done(3601, lambda: counters.reclaimed, count)
    node.check("messages expired", count, 2 * RECLAIM_PER_TICK)


def leased(count: int) -> None:
    """Each connection gets a lease of ten messages."""
    node = BrokerUnderTest(max(1, count // 10_000))
    owners = [node.broker.client() for _ in range(min(count, 10_000) // 10)]

    def lease(client: InProcessClient, name: str) -> None:
        for _ in range(min(count, 10_000)):
            client.publish(f"MSG.SEND.{name}", b"work")
        node.broker.loop.run()
        for owner in owners:
            body = {
                "group_name": "g",
                "deliver": "earliest",
                "config": {"num_msgs": 10, "max_wait_ms": 0},
            }
            owner.publish(f"MSG.FETCH.{name}", body)

    node.in_each_mailbox(lease)
    counters = node.broker.broker.counters
    assert counters.fetched_messages == count
    node.run_until_done(31, lambda: 10 * counters.leases_expired, count)
    node.check("leased messages released", count, RUN_MAX)


def waiting(count: int) -> None:
    node = BrokerUnderTest(count // WAITERS_PER_MAILBOX_MAX)

    def wait(_client: InProcessClient, name: str) -> None:
        client = node.broker.client()  # one connection may not have all waiting requests
        for _ in range(WAITERS_PER_MAILBOX_MAX):
            client.publish(f"MSG.FETCH.{name}", {"config": {"max_wait_ms": 60_000}})

    node.in_each_mailbox(wait)
    fetching = node.broker.broker.partition.fetcher
    assert fetching.long_poll_count == count
    node.run_until_done(61, lambda: count - fetching.long_poll_count, count)
    node.check("long polls expired", count, RUN_MAX)


@pytest.mark.parametrize(
    "run",
    [leased, *(pytest.param(run, marks=pytest.mark.slow) for run in (delayed, expiring, waiting))],
)
def test_many_timers_at_once_cost_bounded_iterations(run: Callable[[int], None]) -> None:
    run(DUE)


@pytest.mark.long
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("run", [delayed, expiring, leased])
def test_a_million_timers_at_once_cost_bounded_iterations(run: Callable[[int], None]) -> None:
    run(LONG_DUE)
