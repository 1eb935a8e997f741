"""Brokers with weight 0: settings, the start, audit events, isolation, and what other brokers keep of them."""

from pathlib import Path
from typing import Any

import pytest

from broker_node.access.rules.principal import NO_ACTOR
from broker_node.cluster.membership.broker_session import BrokerSession
from broker_node.cluster.membership.first_broker import check_view
from broker_node.cluster.membership.isolation import IsolationDetector
from broker_node.cluster.membership.peer_status import PeerStatuses
from broker_node.cluster.membership.readiness import Readiness
from broker_node.cluster.membership.without_storage import check_cluster_level, empty_store
from broker_node.cluster.routing.audit_relay import ADD, AuditRelay
from broker_node.mailbox.audit_log import AuditEvent
from broker_node.mailbox.reports.lag_reporter import LagReporter
from broker_node.storage.memory_store import MemoryStore
from meta_service.api.v1 import meta_pb2 as meta
from mq9.common.config.features import FEATURE_LEVEL, WITHOUT_STORAGE
from mq9.common.config.limits import AUDIT_EVENTS_RELAYED_MAX
from mq9.common.config.settings import Settings, resolve
from mq9.errors import Mq9Error, UnavailableError
from mq9.testing.clock import ManualClock
from tests.cluster.audit_events import events
from tests.cluster.in_process_cluster import SLOTS, InProcessCluster
from tests.mailbox.audit_events import DAY_S

MEMBER = {"node_id": "x", "meta": "127.0.0.1:1"}


# --- The start --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("flags", "problem"),
    [
        ({"weight": 0}, "--weight 0 needs --node-id and --meta"),
        ({**MEMBER, "weight": 0, "first_broker": "x"}, "must name a broker with storage"),
        ({**MEMBER, "cluster_tls_name": "a.example.com"}, "needs --weight 0"),
        ({**MEMBER, "weight": 0, "cluster_tls_name": ".example.com"}, "must be a host name"),
        ({**MEMBER, "weight": 0, "cluster_tls_name": "*.example.com"}, "must be a host name"),
    ],
)
def test_settings_that_contradict_each_other(flags: dict[str, Any], problem: str) -> None:
    with pytest.raises(Mq9Error, match=problem):
        resolve(flags, {})


@pytest.mark.parametrize("name", ["data.mdb", "cluster.json"])
def test_it_does_not_hide_data(tmp_path: Path, name: str) -> None:
    settings = Settings(data_dir=str(tmp_path), weight=0)
    empty_store(settings)
    (tmp_path / name).write_bytes(b"x")
    with pytest.raises(Mq9Error, match="contains data"):
        empty_store(settings)


def test_it_is_not_ready_while_it_waits_for_the_first_broker() -> None:
    """A storing broker is ready meanwhile, so that its StatefulSet continues. This one would only get clients."""
    with pytest.raises(UnavailableError, match="waits for its first broker, a"):
        check_view(meta.Delta(), Settings(node_id="x", first_broker="a", weight=0))


def test_it_waits_for_a_cluster_that_knows_weight_0() -> None:
    with pytest.raises(Mq9Error, match="until a broker with storage has joined"):
        check_cluster_level(meta.Delta())
    brokers = [
        meta.Broker(id="old", feature_level=WITHOUT_STORAGE - 1),
        meta.Broker(id="new", feature_level=WITHOUT_STORAGE),
    ]
    with pytest.raises(Mq9Error, match="start old with this release"):
        check_cluster_level(
            meta.Delta(
                config=meta.ClusterConfig(feature_level=WITHOUT_STORAGE - 1), brokers=brokers
            )
        )
    check_cluster_level(meta.Delta(config=meta.ClusterConfig(feature_level=WITHOUT_STORAGE)))


# --- The view ---------------------------------------------------------------------------------------------------------


class Views(list[meta.Delta]):
    """The events of a session."""

    def on_view_changed(self, delta: meta.Delta) -> None:
        self.append(delta)

    def on_lease_changed(self, is_valid: bool) -> None:
        """These sessions have no lease."""


def view(rev: int, names: str, leaders: str = "ab") -> meta.Delta:
    """The whole state. The brokers x, y and z have no storage."""
    brokers = [
        meta.Broker(id=name, state=meta.ALIVE, without_storage=name in "xyz") for name in names
    ]
    slots = [
        meta.Slot(slot=number, primary=name, replicas=[name], isr=[name])
        for number, name in enumerate(leaders)
    ]
    return meta.Delta(
        rev=rev,
        full=True,
        config=meta.ClusterConfig(cluster_id=b"id", feature_level=FEATURE_LEVEL),
        brokers=brokers,
        slots=slots,
    )


def session_of(name: str, clock: ManualClock, views: Views) -> BrokerSession:
    settings = Settings(node_id=name, meta="127.0.0.1:1", weight=0 if name in "xyz" else 100)
    return BrokerSession(settings, clock, b"disk", LagReporter(MemoryStore(), clock), views)


def test_a_removal_reports_only_the_slots_that_differ() -> None:
    views = Views()
    session = session_of("a", ManualClock(), views)
    for delta in (view(1, "abxy"), view(2, "abx"), view(3, "ab", leaders="aa")):
        session._apply(delta)
    assert [[slot.slot for slot in each.slots] for each in views] == [[0, 1], [], [1]]
    assert (list(session.brokers), session.leaders) == (["a", "b"], {0: "a", 1: "a"})


@pytest.mark.parametrize(("name", "is_isolated"), [("a", False), ("x", True)])
def test_only_missing_storing_brokers_isolate_a_broker(name: str, is_isolated: bool) -> None:
    """Neither broker has a link."""
    clock = ManualClock()
    session = session_of(name, clock, Views())
    session._apply(view(1, "axyz", leaders="a"))
    session._lease.begin(1, 2.5)
    detector = IsolationDetector(
        session, PeerStatuses(session.lease_holds, clock), clock, lambda _: None
    )
    for _ in range(60):
        clock.advance(0.1)
        detector.update()
    assert detector.is_isolated is is_isolated


def test_it_is_ready_when_it_has_reached_all_leaders_once() -> None:
    clock = ManualClock()
    session = session_of("x", clock, Views())
    session._apply(view(1, "abxy"))
    readiness = Readiness(session, clock)
    assert readiness.problem(["a"]) == "this broker has no link to b yet"
    assert not readiness.problem(["a", "b"])
    assert not readiness.problem(["b"])


# --- Audit events -----------------------------------------------------------------------------------------------------


def relay_to_b() -> tuple[InProcessCluster, AuditRelay]:
    """The relay of a broker that leads nothing."""
    cluster = InProcessCluster("ab", audit_retention_s=DAY_S)
    for slot in range(0, SLOTS, 2):
        cluster.move(slot, "b")
    cluster["b"].router.internal_handlers[ADD] = AuditRelay(
        cluster["b"], cluster["b"].router, cluster.loop
    ).on_request
    return cluster, AuditRelay(cluster["a"], cluster["a"].router, cluster.loop)


def stored(cluster: InProcessCluster) -> list[dict[str, Any]]:
    return [event for slot in range(SLOTS) for event in events(cluster["b"], slot)]


def test_events_are_stored_in_order_before_the_reply() -> None:
    cluster, relay = relay_to_b()
    seen: list[tuple[Mq9Error | None, int]] = []
    for number in range(600):
        relay.add(AuditEvent(NO_ACTOR, "CONNECT", detail=str(number)))
    relay.add(
        AuditEvent(NO_ACTOR, "ACCESS.SET", detail="600"),
        lambda failure: seen.append((failure, len(stored(cluster)))),
    )
    cluster.run()
    assert seen == [(None, 601)]
    assert [event["detail"] for event in stored(cluster)] == [str(number) for number in range(601)]
    assert not relay.is_busy
    cluster.close()


@pytest.mark.slow
def test_events_wait_for_a_leader_and_the_rest_is_counted() -> None:
    cluster, relay = relay_to_b()
    for slot in range(SLOTS):
        cluster.remove_leader(slot)
        cluster.announce(slot)
    results: list[Mq9Error | None] = []
    relay.add(AuditEvent(NO_ACTOR, "ACCESS.SET"), results.append)
    for _ in range(AUDIT_EVENTS_RELAYED_MAX + 6):
        relay.add(AuditEvent(NO_ACTOR, "CONNECT"))
    cluster.advance(30)
    assert [failure and failure.code for failure in results] == ["UNAVAILABLE"]
    for slot in range(SLOTS):
        cluster.elect(slot, "b")
    cluster.advance(30)
    *kept, last = stored(cluster)
    assert (len(kept), last["command"], last["count"]) == (AUDIT_EVENTS_RELAYED_MAX, "OMITTED", 7)
    cluster.close()
