"""When a broker counts as ready, with the real rules and the real controller of the meta service, and the test clock."""

from meta_service import rules
from meta_service.api.v1 import meta_pb2 as meta
from mq9.common.config.limits import OUT_OF_SYNC_READY_S
from tests.cluster.pods import SLOTS, Pods, cluster_of


def test_new_cluster_is_ready_when_its_slots_are_assigned() -> None:
    pods = Pods()
    pods.start("ab")
    pods.settle()
    assert pods.running["a"].problem() == (
        "16 slots are not assigned to brokers yet: the cluster has too few brokers: a new cluster needs 3 (replication_factor), "
        "and 2 are running; start more brokers with storage"
    )
    pods.start("c")
    assert pods.running["c"].problem() == "16 slots are not assigned to brokers yet"
    pods.settle()
    assert pods.ready() == "abc"


def test_restarted_broker_is_ready_when_it_has_caught_up() -> None:
    pods = cluster_of("abc")
    for name, disk in (("c", b"disk"), ("b", b"a new volume"), ("a", b"disk")):
        others = "abc".replace(name, "")
        pods.stop(name)
        pods.clock.advance(3600)
        assert pods.ready() == others
        pods.start(name, disk=disk)
        assert (pods.ready(), pods.running[name].problem()) == (
            others,
            "16 slots are not in sync on this broker",
        )
        pods.settle()
        assert pods.ready() == "abc"


def test_new_session_of_a_running_broker_starts_out_of_sync() -> None:
    pods = cluster_of("abc")
    paused = pods.running["c"]
    pods.start("c")
    paused.on_slots_changed(())
    assert paused.problem() == "16 slots are not in sync on this broker"


def test_start_of_all_brokers_waits_only_for_the_elections() -> None:
    for names, copies, needed in (
        ("a", 1, 1),
        ("ab", 2, 1),
        ("ab", 2, 2),
        ("abc", 3, 2),
        ("abcde", 3, 2),
    ):
        pods = cluster_of(names, copies, needed)
        pods.stop(names)
        pods.start(names)
        assert pods.ready() == ("" if copies > 1 else "a")
        pods.catch_up()
        assert pods.ready() == names


def test_last_running_broker_stays_ready() -> None:
    pods = cluster_of("abc")
    pods.stop("ab")
    pods.clock.advance(3600)
    assert pods.ready() == "c"


def test_slots_that_wait_for_an_operator_do_not_count() -> None:
    pods = cluster_of("abc", 1, 1)
    pods.stop("a")
    pods.start("a", disk=b"a new volume")
    assert any(slot.lost_disk for slot in pods.view.slots.values())
    assert pods.ready() == "abc"


def test_follower_stays_ready_while_it_drops_out_briefly() -> None:
    pods = cluster_of("abc")
    for _ in range(3):
        pods.drop("c", leader="a")
        pods.clock.advance(OUT_OF_SYNC_READY_S - 1)
        assert pods.ready() == "abc"
        pods.catch_up()
    count = pods.drop("c", leader="a")
    pods.clock.advance(OUT_OF_SYNC_READY_S)
    assert (pods.ready(), pods.running["c"].problem()) == (
        "ab",
        f"{count} slots are not in sync on this broker",
    )


def test_one_broker_stays_ready_if_all_of_them_lag() -> None:
    pods = cluster_of("abc")
    counts = {name: pods.drop(name, leader) for name, leader in ("ab", "bc", "ca")}
    pods.clock.advance(3600)
    assert pods.ready() == min(counts, key=counts.__getitem__)


def test_new_broker_is_ready_after_the_last_move() -> None:
    pods = cluster_of("abc")
    pods.start("d")
    missing = pods.running["d"].problem()
    while True:  # also between two moves
        has_moved = pods.control()
        pods.catch_up()
        if pods.ready() != "abc":
            break
        assert has_moved
    held = sum("d" in slot.isr for slot in pods.view.slots.values())
    pods.settle()
    assert held == sum("d" in slot.isr for slot in pods.view.slots.values()) > 2
    assert (missing, pods.ready()) == (f"{held} slots are not copied to this broker yet", "abcd")


def test_new_broker_does_not_wait_for_moves_that_are_off() -> None:
    pods = cluster_of("abc")
    pods.apply(rules.configure, meta.Configure(rebalance=False))
    pods.start("d")
    assert pods.ready() == "abcd"


def test_new_broker_does_not_wait_for_a_blocked_split() -> None:
    pods = cluster_of("abc")
    pods.stop("c")
    pods.start("d")
    pods.settle()
    assert pods.ready() == "abd"


def test_brokers_stay_ready_while_they_take_over_slots() -> None:
    pods = cluster_of("abcd")
    pods.apply(rules.drain, meta.Drain(node="d"))
    pods.control()
    pods.stop("abcd")
    pods.start("abc")
    pods.catch_up()
    while pods.control():
        assert pods.ready() == "abc"
        pods.catch_up()
    assert not any("d" in slot.replicas for slot in pods.view.slots.values())


def test_first_broker_of_a_server_is_ready_alone() -> None:
    pods = cluster_of("a", 1, 1)
    pods.apply(rules.configure, meta.Configure(replication_factor=3))
    assert (pods.ready(), pods.running["a"].needed_slots()) == ("a", 0)
    pods.start("bc")
    assert (pods.ready(), pods.running["a"].needed_slots()) == ("a", SLOTS)
    pods.control()
    pods.stop("b")
    pods.start("b")
    assert pods.ready() == "a"
    pods.settle()
    assert (pods.ready(), pods.running["a"].needed_slots()) == ("abc", 0)


def test_broker_without_storage_waits_for_no_slot() -> None:
    pods = cluster_of("abc")
    pods.start("x", disk=b"", without_storage=True)
    assert (pods.ready(), pods.running["x"].needed_slots()) == ("abcx", 0)


def test_broker_is_needed_while_a_running_replica_catches_up() -> None:
    pods = cluster_of("abc")
    assert pods.running["c"].needed_slots() == 0
    pods.stop("a")
    # otherwise a stop of all brokers would wait for itself
    assert pods.running["c"].needed_slots() == 0
    pods.start("a", disk=b"a new volume")
    assert [pods.running[name].needed_slots() for name in "abc"] == [0, SLOTS, SLOTS]
    pods.catch_up()
    assert pods.running["c"].needed_slots() == 0
