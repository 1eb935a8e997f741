"""Which brokers isolate themselves, and what they report, when some hold no data."""

from typing import NamedTuple

import pytest

from broker_node.cluster.membership.broker_session import BrokerSession
from broker_node.cluster.membership.isolation import IsolationDetector
from broker_node.cluster.membership.lost_links import OPEN_TICKS, LostLinks
from broker_node.cluster.membership.peer_status import PeerStatuses
from broker_node.mailbox.reports.lag_reporter import LagReporter
from broker_node.storage.memory_store import MemoryStore
from meta_service.api.v1 import meta_pb2 as meta
from meta_service.api.v1.peer_pb2 import Standing
from mq9.common.config.settings import Settings
from mq9.testing.clock import ManualClock

THREE = ["abc"]  # the replicas of each shard
SEVEN = ["abc", "cde", "efg"]


class End(NamedTuple):
    node: str
    is_dialed: bool


def both_links(names):
    return [End(name, is_dialed) for name in names for is_dialed in (True, False)]


def session_of(node, shards, clock, adding=""):
    """The brokers a to g run."""
    settings = Settings(data_dir=".", node_id=node, meta="127.0.0.1:1")
    session = BrokerSession(settings, clock, b"disk", LagReporter(MemoryStore(), clock), None)
    brokers = [meta.Broker(id=name, state=meta.ALIVE) for name in "abcdefg"]
    slots = [
        meta.Slot(slot=number, replicas=names, isr=names, adding=adding)
        for number, names in enumerate(shards)
    ]
    session._store_view(meta.Delta(brokers=brokers, slots=slots))
    session._lease.begin(1, 2.5)
    return session


def is_isolated(node, shards, links, *, has_lease=True, others_with_lease="", adding=""):
    """After ten seconds."""
    clock = ManualClock()
    session = session_of(node, shards, clock, adding)
    statuses = PeerStatuses(session.has_meta_lease, clock)
    statuses.received = {link: Standing(lease=link.node in others_with_lease) for link in links}
    detector = IsolationDetector(session, statuses, clock, lambda _: None)
    for _ in range(100):
        clock.advance(0.1)
        if has_lease:
            session._lease.on_renewed(1, clock.monotonic_s(), 0)
        detector.update()
    return detector.is_isolated


@pytest.mark.parametrize("has_lease", [True, False])
@pytest.mark.parametrize(
    ("node", "shards", "linked", "expected"),
    [
        ("a", THREE, "bc", False),  # four empty brokers are out of reach
        ("a", THREE, "b", False),
        ("a", THREE, "defg", True),  # empty brokers are no help either
        ("d", THREE, "efg", True),
        ("d", THREE, "ab", False),
        ("a", SEVEN, "bc", True),  # it has all its own replicas, but most shards are elsewhere
        ("a", SEVEN, "efg", False),
        ("a", [""], "bcd", False),  # a new cluster
    ],
)
def test_majority_is_that_of_the_data_brokers(node, shards, linked, expected, has_lease):
    assert is_isolated(node, shards, both_links(linked), has_lease=has_lease) is expected


def test_brokers_do_not_count_during_their_first_copy():
    assert not is_isolated("a", THREE, both_links("bc"), adding="defg")


@pytest.mark.parametrize("is_dialed", [True, False])
def test_links_in_one_direction_are_not_enough(is_dialed):
    assert is_isolated("d", THREE, [End(name, is_dialed) for name in "abc"])


@pytest.mark.parametrize(("other", "expected"), [("b", True), ("d", False)])
def test_only_the_lease_of_a_data_broker_disproves_a_meta_outage(other, expected):
    links = both_links("bcd")
    assert is_isolated("a", THREE, links, has_lease=False, others_with_lease=other) is expected


def test_heartbeat_names_data_brokers_until_their_links_work():
    session, links = session_of("d", THREE, ManualClock()), LostLinks("d")

    def report_after(ticks, linked):
        for _ in range(ticks):
            lost = links.tick(1, session.brokers.values(), both_links(linked))
            session.set_links(lost, links.recently_linked)
        heartbeat = session._heartbeat()
        return "".join(heartbeat.unlinked_brokers), "".join(heartbeat.lost_brokers)

    assert report_after(0, "") == ("abc", "")
    assert report_after(1, "ab") == ("c", "")
    assert report_after(OPEN_TICKS - 1, "a") == ("c", "bc")
    assert report_after(1, "a") == ("bc", "bc")
    assert report_after(1, "abc") == ("", "")
