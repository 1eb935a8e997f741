"""The rules of the lease, with a clock that stands still."""

from contextlib import closing

import pytest

from broker_node.cluster.membership.lease import STEADY_S, BrokerLease
from mq9.testing.clock import ManualClock
from tests.cluster.in_process_cluster import InProcessCluster
from tests.cluster.in_process_steps import fetch

LEASE_S = 2.5


@pytest.fixture
def clock() -> ManualClock:
    return ManualClock()


@pytest.fixture
def lease(clock: ManualClock) -> BrokerLease:
    """That of a broker that has registered as incarnation 1, and knows all changes up to revision 5."""
    new = BrokerLease(clock.monotonic_s)
    new.begin(1, LEASE_S)
    new.on_applied(5)
    return new


def test_lease_begins_when_the_heartbeat_is_sent(lease: BrokerLease, clock: ManualClock) -> None:
    """The meta service counts from the arrival of the heartbeat. So a late reply does not make the lease longer."""
    assert not lease.holds()
    sent_s = clock.monotonic_s()
    clock.advance(2)
    lease.on_renewed(1, sent_s, 5)
    assert lease.holds()
    clock.advance(0.4)
    assert lease.holds()
    clock.advance(0.1)
    assert not lease.holds()


def test_lease_waits_for_the_changes_that_the_reply_names(
    lease: BrokerLease, clock: ManualClock
) -> None:
    lease.on_renewed(1, clock.monotonic_s(), 7)
    assert not lease.holds()
    lease.on_applied(6)
    assert not lease.holds()
    lease.on_applied(7)
    assert lease.holds()


def test_late_reply_does_not_renew_the_lease_of_an_ended_session(
    lease: BrokerLease, clock: ManualClock
) -> None:
    lease.on_renewed(1, clock.monotonic_s(), 5)
    assert lease.holds()
    lease.end()
    lease.on_renewed(1, clock.monotonic_s(), 5)
    assert not lease.holds()
    lease.begin(2, LEASE_S)
    lease.on_renewed(1, clock.monotonic_s(), 5)
    assert not lease.holds()
    lease.on_renewed(2, clock.monotonic_s(), 5)
    assert lease.holds()


def test_busy_event_loop_finds_the_renewals_of_the_meantime(
    lease: BrokerLease, clock: ManualClock
) -> None:
    """The heartbeat thread has renewed the lease several times, and the event loop has processed no reply."""
    for _ in range(8):
        lease.on_renewed(1, clock.monotonic_s(), 5)
        clock.advance(LEASE_S / 2)
    assert lease.holds()
    clock.advance(LEASE_S / 2)
    assert not lease.holds()


@pytest.fixture
def short(lease: BrokerLease, clock: ManualClock) -> BrokerLease:
    """The same with a short renewal of one second."""
    lease.begin(1, LEASE_S, 1.0)
    lease.on_renewed(1, clock.monotonic_s(), 5, lease.next_length_s())
    return lease


def test_partitions_stay_open_when_a_short_renewal_has_run_out(
    short: BrokerLease, clock: ManualClock
) -> None:
    assert (short.holds(), short.is_late()) == (True, False)
    clock.advance(0.8)
    assert (short.holds(), short.is_late()) == (True, True)
    clock.advance(0.3)
    assert (short.holds(), short.lasts()) == (False, True)
    clock.advance(1.5)
    assert not short.lasts()


def test_broker_asks_for_whole_leases_after_a_late_reply(
    short: BrokerLease, clock: ManualClock
) -> None:
    clock.advance(1.1)
    lengths_s = []
    for _ in range(round(2 * STEADY_S) + 2):
        short.on_renewed(1, clock.monotonic_s(), 5)
        lengths_s.append(short.next_length_s())
        clock.advance(0.5)
    assert (lengths_s[0], lengths_s[-3], lengths_s[-1]) == (LEASE_S, LEASE_S, 1.0)


def test_promises_renew_only_a_session_that_has_had_a_lease(
    short: BrokerLease, clock: ManualClock
) -> None:
    clock.advance(60)
    short.on_promised(clock.monotonic_s(), 1.8)
    assert (short.holds(), short.is_from_meta()) == (True, False)
    short.end()
    short.begin(2, LEASE_S)
    short.on_promised(clock.monotonic_s(), 1.8)
    assert not short.holds()


def test_open_partition_delivers_nothing_without_a_lease() -> None:
    """Neither the end of a connection nor a timer gives a message to a waiting worker."""
    with closing(InProcessCluster("a")) as cluster:
        closing_worker, slow_worker, waiting = (cluster["a"].client() for _ in range(3))
        waiting.command("MAILBOX.CREATE", {"name": "box"})
        for worker in (closing_worker, slow_worker):
            waiting.send("box", b"work")
            assert fetch(worker, "box", ack_wait_ms=500)
        waiting.publish("MSG.FETCH.box", {"group_name": "g", "config": {"max_wait_ms": 60_000}})
        cluster.run()
        waiting.received.clear()
        cluster["a"].lease = False
        closing_worker.close()
        cluster.advance(1)
        assert not waiting.received
        assert not cluster["a"].broker.counters.leases_expired
        cluster["a"].lease = True
        cluster.advance(0.2)
        assert waiting.received
        assert cluster["a"].broker.counters.leases_expired
