"""Thousands of random schedules: crashes, broken links, lost disks, late notifications and moves.

Other tests remove one rule of replication each, and check that the simulation notices this.

    python -m tests.cluster.simulation --runs 10000    # takes longer
"""

from collections import Counter
from collections.abc import Callable
from typing import Any

import pytest

from broker_node.cluster.membership.lease import BrokerLease
from broker_node.cluster.replication.follower import Follower
from broker_node.cluster.replication.leader import Leader
from broker_node.cluster.replication.replica import Replica
from broker_node.cluster.replication.replicator import Replicator
from broker_node.cluster.replication.snapshot import SnapshotKind, SnapshotTransfer
from broker_node.cluster.replication.snapshot_sender import SnapshotSender
from broker_node.cluster.view import PeerLink
from meta_service import rules
from meta_service.api.v1 import meta_pb2 as meta
from meta_service.api.v1 import peer_pb2 as peer
from tests.cluster import simulation
from tests.cluster.simulated_broker import Broker, InvariantError
from tests.cluster.simulation_steps import Mutant, finish_move, move
from tests.fuzz.seeds import seeds

SCHEDULES = 1000
PARTS = 100
PARTS_IN_CI = 6
LONG_SCHEDULES = 5000
MUTANT_SCHEDULES = 150


@pytest.mark.parametrize("part", seeds(1, slow=PARTS_IN_CI, long=PARTS))
def test_no_schedule_loses_acknowledged_changes(part: int) -> None:
    for seed in range(part * SCHEDULES // PARTS, (part + 1) * SCHEDULES // PARTS):
        simulation.run(seed)


@pytest.mark.parametrize("part", seeds(1, long=40))
def test_slots_without_replicas_move_completely(part: int) -> None:
    """As with workers. Such a slot has a log only while it moves. No disk is lost, because it would be the only one."""
    worlds = [simulation.run(seed, steps=500, replicas=1) for seed in range(4 * part, 4 * part + 4)]
    assert sum(world.counts.get("moves ended", 0) for world in worlds) > 0


@pytest.mark.long
@pytest.mark.parametrize("part", range(10))
def test_no_long_schedule_loses_acknowledged_changes(part: int) -> None:
    for seed in range(
        10_000 + part * LONG_SCHEDULES // 10, 10_000 + (part + 1) * LONG_SCHEDULES // 10
    ):
        simulation.run(seed, steps=600)


@pytest.mark.slow
def test_schedules_contain_every_kind_of_fault() -> None:
    """Otherwise they prove little: the last schedules contain elections, lost disks, moves and snapshots."""
    counts: Counter[str] = Counter()
    init: Any = SnapshotTransfer.__init__
    wanted = Counter(
        dict.fromkeys(
            ("fenced", "wiped", "moves ended", "split", "merged", "changes", "snapshots"), 6
        )
    )
    wanted["acknowledged"] = 1000

    def count(self: SnapshotTransfer, *arguments: Any, kind: SnapshotKind) -> None:
        counts["changes" if kind is SnapshotKind.CHANGES else "snapshots"] += 1
        init(self, *arguments, kind=kind)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(SnapshotTransfer, "__init__", count)
        for seed in range(SCHEDULES - 60, SCHEDULES):
            counts.update(simulation.run(seed).counts)
            if counts >= wanted:
                break
    assert not wanted - counts


@pytest.mark.parametrize("is_serving", [True, False], ids=["serving", "opening"])
def test_leader_without_links_hands_over_repeatedly(is_serving: bool) -> None:
    """The meta service does not react here, so the broker stays the leader. A leader that never served in its epoch
    hands over too: the former leader may have handed over to it."""
    world = simulation.Simulation(1)
    world.run(3 if is_serving else 0)
    broker = world.brokers[world.view.slots[0].primary]
    attempts: list[float] = []
    broker.session.reregister = lambda: attempts.append(world.now_s)
    for other in simulation.NODES:
        if other != broker.name:
            world.partition(broker.name, other)
    world.run(world.now_s + 1)
    assert (0 in broker.partitions) is is_serving
    if is_serving:
        broker.partitions[0].write()
    world.run(100)
    assert len(attempts) > 2, attempts


def test_leader_that_reaches_only_the_meta_service_gives_up() -> None:
    """Its own clients change nothing, so it has nothing to commit. But the clients of the others need the slots."""
    world = simulation.Simulation(1)
    world.run(3)
    alone = world.view.slots[0].primary
    for other in simulation.NODES:
        if other != alone:
            world.partition(alone, other)
    until_s = world.now_s + 30
    while not any(
        0 in broker.partitions for name, broker in world.brokers.items() if name != alone
    ):
        world.run(world.now_s + 0.1)
        assert world.now_s < until_s, world.view.slots[0]


# --- The lease --------------------------------------------------------------------------------------------------------


def serve_alone(reply_s: float, lag_s: float) -> None:
    """The leader of a slot loses its links to the other brokers, and they elect another one. Two may never serve the slot.

    `reply_s`: how long the replies to heartbeats take; `lag_s`: how late the old leader learns of changes.
    """
    world = simulation.Simulation(1)
    world.run(3)
    old = world.brokers[world.view.slots[0].primary]
    heir = next(name for name in world.view.slots[0].isr if name != old.name)
    world.reply_s, old.lag_s = (reply_s,), lag_s
    world.run(4.5)
    assert 0 in old.partitions
    for other in simulation.NODES:
        if other != old.name:
            world.partition(old.name, other)
    assert world.transfer(0, heir)
    while 0 not in world.brokers[heir].partitions:
        world.run(world.now_s + 0.1)
        assert world.now_s < 20
    for _ in range(100):
        world.run(world.now_s + 0.1)
        world.check_one_serves(0)


@pytest.mark.parametrize(("reply_s", "lag_s"), [(0.01, 0.0), (0.01, 10.0), (1.5, 10.0)])
def test_old_leader_without_the_newest_changes_does_not_serve(reply_s: float, lag_s: float) -> None:
    """Its heartbeats still reach the meta service."""
    serve_alone(reply_s, lag_s)


Renew = Callable[[BrokerLease, int, float, int, float], None]


def check_that_two_serve(renew: Renew, reply_s: float) -> None:
    """The same with another rule for renewals. The simulation must notice it."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(BrokerLease, "on_renewed", renew)
        with pytest.raises(InvariantError, match="is served by"):
            serve_alone(reply_s, 10.0)


def test_lease_without_the_newest_changes_is_detected() -> None:
    on_renewed = BrokerLease.on_renewed
    check_that_two_serve(
        lambda lease, incarnation, sent_s, *_: on_renewed(lease, incarnation, sent_s, 0), 0.01
    )


def test_lease_that_begins_with_the_reply_is_detected() -> None:
    on_renewed = BrokerLease.on_renewed
    check_that_two_serve(
        lambda lease, incarnation, _, rev, __: on_renewed(lease, incarnation, lease._now_s(), rev),
        1.5,
    )


def pause_meta_service() -> simulation.Simulation:
    """No broker gets a reply for longer than its lease, and the service fences nobody."""
    world = simulation.Simulation(1)
    world.reply_s = (0.01,)
    world.run(3)
    world.reply_s = (4.0,)
    world.run(7)
    assert not any(broker.partitions for broker in world.brokers.values())
    world.settle()
    return world


def test_memory_mailboxes_outlast_a_pause_of_the_meta_service() -> None:
    assert sorted(
        slot for broker in pause_meta_service().brokers.values() for slot in broker.memory
    ) == [0, 1, 2]


def test_loss_of_memory_mailboxes_in_a_pause_is_detected() -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Broker, "pause", Broker.close)
        with pytest.raises(InvariantError, match="lost the memory mailboxes"):
            pause_meta_service()


# --- A broker that learns of changes late -------------------------------------------------------------------------------


def world_with_message() -> tuple[simulation.Simulation, str]:
    """Slot 0 contains a message. The name is that of the broker that is no replica of the slot."""
    world = simulation.Simulation(1)
    world.reply_s = (0.01,)
    world.run(3)
    slot = world.view.slots[0]
    world.brokers[slot.primary].partitions[0].write()
    world.run(4)
    return world, next(name for name in simulation.NODES if name not in slot.replicas)


def check_in_sync_set(world: simulation.Simulation, late: str) -> None:
    """The late broker is in sync, although there was no further write, and all members have the same rows."""
    slot = world.view.slots[0]
    assert late in slot.isr
    assert len({repr(sorted(world._content(name, 0).items())) for name in slot.isr}) == 1


def test_old_news_does_not_delete_data_of_a_new_replica() -> None:
    """The broker received data from the leader first, and then the older news that it is no replica.

    It deleted the data, and later led the slot without it.
    """
    world, late = world_with_message()
    slot = world.view.slots[0]
    heir = next(name for name in slot.isr if name != slot.primary)
    leaving = next(name for name in slot.replicas if name not in {heir, slot.primary})
    world.brokers[late].lag_s = 2.0
    op = meta.TransferPrimary(slot=0, epoch=slot.epoch, ver=slot.ver, to=heir)
    assert world.command(rules.transfer, op).outcome == meta.OK
    world.brokers[late].lag_s = 2.5
    move(world, add=late, remove=leaving)
    world.run(world.now_s + 6)
    check_in_sync_set(world, late)


def leave_and_return(
    world: simulation.Simulation, replica: str, other: str, late: str, lags_s: tuple[float, float]
) -> None:
    """`other` replaces a replica, and then the replica replaces `other`.

    The broker `late` learns of these moves after `lags_s`.
    """
    move(world, add=other, remove=replica)
    world.brokers[late].lag_s = lags_s[0]
    finish_move(world)
    if lags_s[1] < lags_s[0]:
        world.run(world.now_s + 0.5)
    world.brokers[late].lag_s = lags_s[1]
    move(world, add=replica, remove=other)
    world.run(world.now_s + 6)
    check_in_sync_set(world, replica)


def test_returned_replica_keeps_its_new_data() -> None:
    """It learned that it had left the slot when it had already returned."""
    world, other = world_with_message()
    slot = world.view.slots[0]
    late = next(name for name in slot.replicas if name != slot.primary)
    leave_and_return(world, late, other, late, (1.5, 2.0))


def test_leader_probes_a_returned_replica_again() -> None:
    """The leader missed that the replica had left and deleted its data.

    The replica was not in sync until the next write.
    """
    world, other = world_with_message()
    slot = world.view.slots[0]
    replica = next(name for name in slot.replicas if name != slot.primary)
    leave_and_return(world, replica, other, slot.primary, (1.5, 0.5))


# --- Removed rules ----------------------------------------------------------------------------------------------------


def ack_before_the_disk(patch: pytest.MonkeyPatch) -> None:
    """Followers acknowledge entries that are not durable."""
    stage_entry = Follower._stage_entry

    def stage(self: Follower, link: PeerLink, offset: int, data: bytes) -> None:
        last = self.log.last
        stage_entry(self, link, offset, data)
        if self.log.last > last:
            self.on_durable(None, link, self.epoch, offset)

    patch.setattr(Follower, "_stage_entry", stage)


def shrink_before_meta_agrees(patch: pytest.MonkeyPatch) -> None:
    """The leader uses a new in-sync set before the meta service has accepted it."""
    request_isr = Leader._request_isr

    def request(self: Leader, isr: Any, ineligible: Any = ()) -> bool:
        members = list(isr)
        is_requested = request_isr(self, members, ineligible)
        view = meta.Slot()
        view.CopyFrom(self.view)
        view.isr[:] = members
        self.view = view
        if self.pending_isr_change is not None:
            self.pending_isr_change.isr[:] = members
        self._update_members()
        return is_requested

    patch.setattr(Leader, "_request_isr", request)


def no_repair_of_forks(patch: pytest.MonkeyPatch) -> None:
    """A repair does not contain the rows that only the replica has changed."""
    catch_up = Leader._catch_up
    patch.setattr(
        Leader,
        "_catch_up",
        lambda self, replica, common, keys: catch_up(self, replica, common, b""),
    )


def snapshot_without_later_changes(patch: pytest.MonkeyPatch) -> None:
    """After a snapshot, the leader does not send the changes that were made during it."""
    on_part_stored = SnapshotSender.on_part_stored

    def skip_changes(
        self: SnapshotSender, replica: Replica, transfer: SnapshotTransfer, ack: peer.AppendAck
    ) -> None:
        if transfer.has_read_tables:
            transfer.offset = self._leader.local_durable_offset
        on_part_stored(self, replica, transfer, ack)

    patch.setattr(SnapshotSender, "on_part_stored", skip_changes)


def serve_with_the_former_leader(patch: pytest.MonkeyPatch) -> None:
    """A leader does not wait until the former leader has stopped."""
    patch.setattr(Replicator, "_may_others_serve", lambda self, leader: False)


def commit_with_one_replica(patch: pytest.MonkeyPatch) -> None:
    """An entry is committed when one replica has stored it, not the whole in-sync set."""

    def advance(self: Leader, original: Any = Leader._advance) -> None:
        offsets = {node: replica.match_offset for node, replica in self.replicas.items()}
        best = max(offsets.values(), default=0)
        for replica in self.replicas.values():
            replica.match_offset = best
        original(self)
        for node, replica in self.replicas.items():
            replica.match_offset = offsets[node]

    patch.setattr(Leader, "_advance", advance)


def copy_without_its_first_part(patch: pytest.MonkeyPatch) -> None:
    """A replica that keeps its rows does not get the oldest changes."""
    begin = SnapshotSender.begin_changes
    patch.setattr(
        SnapshotSender,
        "begin_changes",
        lambda self, replica, changes: begin(self, replica, changes._replace(rows={})),
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    "mutant",
    [
        ack_before_the_disk,
        shrink_before_meta_agrees,
        no_repair_of_forks,
        snapshot_without_later_changes,
        serve_with_the_former_leader,
        commit_with_one_replica,
        copy_without_its_first_part,
    ],
)
def test_simulation_detects_a_removed_rule(mutant: Mutant, monkeypatch: pytest.MonkeyPatch) -> None:
    mutant(monkeypatch)
    for seed in range(MUTANT_SCHEDULES):
        try:
            simulation.run(seed)
        except InvariantError:
            return
    pytest.fail(f"{MUTANT_SCHEDULES} schedules succeeded without the rule")
