"""An idle broker wakes rarely and does little, but notices each change in its next tick."""

import asyncio
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from broker_node.base.callbacks import ignore_result
from broker_node.base.ticks import aligned_delay_s
from broker_node.cluster.membership.hand_overs import ASK_S, HandOvers
from broker_node.cluster.membership.plan_notices import PlanNotices
from broker_node.cluster.membership.rest import QUIET_TICKS_MIN, TICKS_PER_WORK
from broker_node.cluster.replication.replicator import TICK_S
from broker_node.storage.interface import Table
from meta_service.api.v1 import meta_pb2 as meta
from mq9.common.config.limits import LOOP_TICK_S
from mq9.testing.clock import ManualClock, ManualLoop
from tests.cluster.unstarted_node import make_node

pytestmark = pytest.mark.anyio

LEASE_S = 2.5
SHORT_LEASE_S = 1.1


def test_timers_keep_their_periods_and_share_wake_ups() -> None:
    loop = ManualLoop(ManualClock())
    runs_ms: dict[float, list[int]] = {LOOP_TICK_S: [], 0.1: [], 0.25: [], 0.5: []}

    def run(period_s: float) -> None:
        now_s = loop.clock.monotonic_s()
        runs_ms[period_s].append(round(now_s * 100) * 10)
        loop.call_later(aligned_delay_s(now_s, period_s), lambda: run(period_s))

    for period_s in runs_ms:
        loop.advance(0.013)  # Each begins at another moment.
        run(period_s)
    loop.advance(10)
    for period_s, (_first, *later) in runs_ms.items():
        assert later == list(range(later[0], later[-1] + 1, round(period_s * 1000)))
        assert set(later) <= set(runs_ms[LOOP_TICK_S])


@pytest.mark.parametrize("period_s", [0.002, 0.02, 0.125])
def test_period_that_fits_no_shared_wake_up_is_not_changed(period_s: float) -> None:
    assert aligned_delay_s(7.013, period_s) == period_s


class IdleNode:
    """A broker without shards, whose lease is renewed before each tick. It counts its work."""

    def __init__(self, directory: Path) -> None:
        self.node, self.broker = make_node(directory)
        self.is_renewed = True
        self._worked = 0
        self.node.replicator.tick = self._count_work
        self.node.session._lease.begin(1, LEASE_S, SHORT_LEASE_S)
        self.node._tick()

    def _count_work(self) -> None:
        self._worked += 1

    def work_in(self, ticks: int) -> int:
        before = self._worked
        for _ in range(ticks):
            if self.is_renewed:
                self.node.session._lease.on_renewed(1, self.broker.clock.monotonic_s(), 0)
            self.broker.hooks.advance(TICK_S)
        return self._worked - before

    def store_row(self) -> None:
        self.broker.commit.batch.put(Table.META, b"a key of this test", b"value")
        self.broker.commit.then(ignore_result)

    def miss_link(self) -> None:
        """Another broker registers, and no link to it opens."""
        self.node.session.brokers["other"] = meta.Broker(id="other", state=meta.ALIVE)
        self.node.on_accepted_down(cast("Any", Link()))


class Link:
    node = "other"
    incarnation = 0
    is_dialed = False


@pytest.fixture
async def resting(tmp_path: Path) -> AsyncIterator[IdleNode]:
    idle = IdleNode(tmp_path)
    idle.broker.hooks.advance(TICK_S / 2)  # The ticks fall into the middle of each step.
    idle.work_in(2 * QUIET_TICKS_MIN)
    yield idle
    idle.broker.close()
    await idle.node.leave()


async def test_resting_broker_skips_most_ticks(resting: IdleNode) -> None:
    assert resting.work_in(10 * TICKS_PER_WORK) == 10


@pytest.mark.parametrize("event", [IdleNode.store_row, IdleNode.miss_link])
async def test_event_ends_the_rest_at_once(
    resting: IdleNode, event: Callable[[IdleNode], None]
) -> None:
    event(resting)
    assert resting.work_in(QUIET_TICKS_MIN - 1) == QUIET_TICKS_MIN - 1


async def test_broker_does_not_rest_while_a_link_is_missing(resting: IdleNode) -> None:
    resting.miss_link()
    assert resting.work_in(2 * QUIET_TICKS_MIN) == 2 * QUIET_TICKS_MIN


async def test_broker_does_not_rest_once_a_renewal_is_late(
    resting: IdleNode,
) -> None:
    resting.is_renewed = False
    while not resting.node.session.is_renewal_late():
        resting.work_in(1)
    assert resting.work_in(2 * QUIET_TICKS_MIN) == 2 * QUIET_TICKS_MIN


class Poller:
    """The hand-overs of a broker without shards. It counts their requests."""

    def __init__(self) -> None:
        self.clock = ManualClock()
        self.notices = PlanNotices(self.clock.monotonic_s)
        self.full_brokers: set[str] = set()
        self._requests = 0
        session = SimpleNamespace(node="a", incarnation=1, client=self, plan_notices=self.notices)
        replicator = SimpleNamespace(
            space_levels=self.full_brokers, leaders={}, releases=SimpleNamespace(jobs=list)
        )
        self._hand_overs = HandOvers(
            cast("Any", session), cast("Any", replicator), lambda _: None, self.clock
        )

    async def plan_hand_overs(self, _: meta.HandOverRequest) -> meta.HandOverReply:
        self._requests += 1
        return meta.HandOverReply()

    async def requests_in(self, polls: int, *, has_no_plan: bool | None) -> int:
        """Poll after a heartbeat with this reply each time. With None, no reply arrives."""
        before = self._requests
        for _ in range(polls):
            self.clock.advance(1.01 * ASK_S)
            if has_no_plan is not None:
                self.notices.on_reply(has_no_plan=has_no_plan)
            await self._hand_overs._ask()
        return self._requests - before


async def test_broker_polls_unless_a_heartbeat_denies_a_plan() -> None:
    poller = Poller()
    assert await poller.requests_in(5, has_no_plan=True) == 1
    assert await poller.requests_in(5, has_no_plan=None) == 5
    assert await poller.requests_in(5, has_no_plan=False) == 5  # also with an older meta service


async def test_broker_reports_news_although_there_is_no_plan() -> None:
    poller = Poller()
    await poller.requests_in(1, has_no_plan=True)
    poller.full_brokers.add("a")
    assert await poller.requests_in(3, has_no_plan=True) == 3
    poller.full_brokers.clear()
    assert await poller.requests_in(3, has_no_plan=True) == 1


async def test_reply_that_no_longer_denies_a_plan_ends_the_pause() -> None:
    poller = Poller()
    await poller.requests_in(1, has_no_plan=True)
    pause = asyncio.create_task(poller.notices.wait(3600))
    poller.notices.on_reply(has_no_plan=False)
    await asyncio.wait_for(pause, 30)
