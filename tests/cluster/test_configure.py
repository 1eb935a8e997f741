"""When a broker confirms a change of the configuration, such as that of ACCESS.SET."""

import asyncio
from contextlib import asynccontextmanager

import pytest
from anyio.lowlevel import checkpoint

from broker_node.cluster.membership.broker_session import BrokerSession
from broker_node.mailbox.reports.lag_reporter import LagReporter
from broker_node.storage.memory_store import MemoryStore
from meta_service.api.v1 import meta_pb2 as meta
from mq9.common.config.settings import Settings
from mq9.testing.clock import ManualClock

pytestmark = pytest.mark.anyio

CHANGE_REV = 5


class MetaWithoutWatch:
    """A meta service that only replies to a change. The test delivers its views."""

    def __init__(self, outcome):
        self._result = meta.SlotResult(outcome=outcome)

    async def admin(self, request):
        return meta.AdminReply(rev=CHANGE_REV, result=self._result)

    async def close(self):
        pass


class Events(list):
    """The revisions that the broker has applied, and the result of the change, in their order."""

    def on_view_changed(self, delta):
        self.append(delta.rev)

    def on_done(self, failure):
        self.append(failure.code if failure else "confirmed")


@asynccontextmanager
async def changing(events, outcome=meta.OK, rev=1):
    """A session with the view of `rev`, which has the reply to its change."""
    clock = ManualClock()
    settings = Settings(node_id="a", meta="127.0.0.1:1")
    session = BrokerSession(settings, clock, b"disk", LagReporter(MemoryStore(), clock), events)
    session.client = MetaWithoutWatch(outcome)
    session._store_view(meta.Delta(rev=rev))
    session.configure(meta.Configure(), events.on_done)
    await checkpoint()
    try:
        yield session
    finally:
        await session.close()


async def test_change_is_confirmed_in_the_iteration_that_applies_it():
    events = Events()
    async with changing(events) as session:
        for rev in (CHANGE_REV - 1, CHANGE_REV):
            session._apply(meta.Delta(rev=rev, config=meta.ClusterConfig()))
    assert events == [CHANGE_REV - 1, "confirmed", CHANGE_REV]


@pytest.mark.parametrize(
    ("outcome", "rev", "result"),
    [(meta.OK, CHANGE_REV, "confirmed"), (meta.REFUSED, 1, "UNAVAILABLE")],
)
async def test_applied_or_refused_change_does_not_wait(outcome, rev, result):
    events = Events()
    async with changing(events, outcome, rev):
        assert events == [result]


async def test_stopping_broker_confirms_a_stored_change():
    events = Events()
    async with changing(events):
        assert events == []
    assert events == ["confirmed"]


@pytest.mark.slow
async def test_stored_change_is_confirmed_if_the_watch_stalls():
    events = Events()
    async with changing(events) as session:
        await asyncio.gather(*session._requests)
        assert events == ["confirmed"]
