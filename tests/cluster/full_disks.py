"""The simulated cluster with disks of different sizes, which clients and other programs fill.

Beside the checks of simulation.py: when the other faults have ended, clients must be able to delete on the full disks. Then all
replicas must get in sync, and all slots must accept messages, although no disk has grown.

In `DiskSpaceSimulation`, each machine also has a meta node and another program on its disk, and the brokers
apply the rule for disk space. There, the other programs keep their files. A shard must serve again
within SERVE_S if a majority of its replicas and of the meta nodes have a healthy disk.

    python -m tests.cluster.full_disks --runs 10000 [--seed 1] [--steps 200]
"""

import sys
from dataclasses import replace
from typing import cast

from broker_node.mailbox.disk_space import HERE, DiskSpace
from broker_node.storage.interface import Batch, Store, StoreStat, Table
from broker_node.storage.layout import slot_range
from broker_node.storage.memory_store import MemoryStore
from meta_service.api.v1 import peer_pb2 as peer
from mq9.common.config.limits import DISK_ALLOWANCE_FRACTION, DISK_HARD_FLOOR_FRACTION
from mq9.errors import error
from tests.cluster import simulation
from tests.cluster.simulated_broker import Broker, InvariantError, Link
from tests.cluster.simulation import ALL, NODES, Simulation
from tests.support.shared_disk import SharedDisk

STEPS = 200
SIZES = (30_000, 30_000, 45_000, 1_000_000)  # for messages; each counts as MESSAGE_BYTES
MESSAGE_BYTES = 400
RESERVE_BYTES = 16_000
FILL_CHANCE = 0.01  # of a step: another program takes all free space
DELETE_S = 90  # after the last fault, clients have deleted all messages in this time

SHARED_SIZES = (40_000, 40_000, 60_000, 1_000_000)
SLACK_BYTES = 4000
META_MACHINES = NODES[:3]
META_BYTES = 1000  # a meta node stops with less free space
HEALTHY_BYTES = RESERVE_BYTES + 3 * SLACK_BYTES  # other programs leave so much of a healthy disk
OTHER_PROGRAM_CHANCE = 0.03  # of a step: it writes or deletes a file
TASK_CHANCE = 0.3  # of a write: it is a step of an accepted task, and may use the overdraft
ROUND_S = 0.5  # between two reports of a broker
SERVE_S = 90


class Disk(MemoryStore):
    """As with the ballast of the real store, only messages need space. `other_bytes` belong to another program."""

    def __init__(self, size_bytes: int) -> None:
        super().__init__()
        self.size_bytes = size_bytes
        self.other_bytes = 0

    @property
    def free_bytes(self) -> int:
        return self.size_bytes - self.other_bytes - MESSAGE_BYTES * len(self._tables[Table.MESSAGE])

    def commit(self, batch: Batch) -> None:
        changes = batch.tables.get(Table.MESSAGE, {})
        added = sum(
            (value is not None) - (self.get(Table.MESSAGE, key) is not None)
            for key, value in changes.items()
        )
        if added > 0 and added * MESSAGE_BYTES > self.free_bytes:
            raise error("STORAGE_FULL")
        super().commit(batch)

    def stat(self) -> StoreStat:
        free = self.free_bytes
        return replace(
            super().stat(),
            disk_free_bytes=free,
            reserve_bytes=RESERVE_BYTES,
            writable=free >= RESERVE_BYTES,
        )


class FullDiskSimulation(Simulation):
    """A simulation in which the disks can become full.

    `sizes` has the disks that do not get a random size.
    """

    sizes: dict[str, int] | None = None

    def __post_init__(self) -> None:
        self._sent_levels: dict[Link, peer.Room] = {}
        super().__post_init__()
        self._send_space_levels()

    def new_store(self, name: str) -> Store:
        return Disk(self.sizes[name] if self.sizes else self.random.choice(SIZES))

    def disk(self, name: str) -> Disk:
        return cast("Disk", self.stores[name])

    def _send_space_levels(self) -> None:
        """As `PeerStatuses` does."""
        ends = [end for link in self.links.values() for end in (link, link.other)]
        space_levels = {
            end: end.owner.replicator.space_levels.get(end.owner.name, peer.ENOUGH_ROOM)
            for end in ends
        }
        for end, space_level in space_levels.items():
            if space_level != self._sent_levels.get(end):
                self.count(peer.Room.Name(space_level))
                end.send("standings", peer.Standing(room=space_level))
        self._sent_levels = space_levels
        self.at(self.now_s + 0.1, self._send_space_levels)

    def accepts_messages(self, broker: Broker, slot: int) -> bool:
        is_accepted = (
            broker.store.stat().writable and broker.partitions[slot].commit.have_replicas_space()
        )
        if not is_accepted:
            self.count("refused")
        return is_accepted

    def step(self) -> None:
        if self.random.random() < FILL_CHANCE:
            self.count("filled")
            disk = self.disk(self.random.choice(NODES))
            disk.other_bytes += disk.free_bytes
        super().step()

    def delete_all(self) -> None:
        """Clients delete the acknowledged messages, and those whose outcome was unknown."""
        until_s = self.now_s + DELETE_S
        while keys := self._stored_keys():
            if self.now_s > until_s:
                raise InvariantError(f"clients cannot delete in slot {self.slot_of[min(keys)]}")
            for broker in self.brokers.values():
                for key in keys if broker.session.lease_holds() else ():
                    partition = broker.partitions.get(self.slot_of[key])
                    if (
                        partition is not None
                        and not self.unanswered[partition]
                        and broker.store.get(Table.MESSAGE, key)
                    ):
                        self.removing.discard(key)
                        partition.remove(key)
            self.run(self.now_s + 0.1)

    def _stored_keys(self) -> list[bytes]:
        """The keys on the disk of each leader. If no broker serves a shard, the keys on all disks count."""
        served = {slot: name for name, broker in self.brokers.items() for slot in broker.partitions}
        keys = set()
        for name, store in self.stores.items():
            for key in store.keys(Table.MESSAGE, b"\0", b"\xff", ALL):
                slot = self.slot_of[key]
                leader = self.view.slots[slot].primary
                # the named leader can have lost its disk
                if leader == name or served.get(slot) != leader:
                    keys.add(key)
        return sorted(keys)

    def settle(self) -> None:
        self.end_faults()
        self.delete_all()
        for name in NODES:
            self.disk(name).other_bytes = 0
        super().settle()
        for broker in self.brokers.values():
            if not all(self.accepts_messages(broker, slot) for slot in broker.partitions):
                raise InvariantError(f"{broker.name} refuses messages at the end")


class MachineDisk(SharedDisk):
    """As in `Disk`, only messages need space."""

    hard_floor_bytes = DISK_HARD_FLOOR_FRACTION * RESERVE_BYTES
    was_filled = False  # another program has taken space from the reserve, and still has it

    def leave_free(self, free_bytes: int) -> None:
        super().leave_free(free_bytes)
        self.was_filled = free_bytes < RESERVE_BYTES

    @property
    def used_bytes(self) -> int:
        return MESSAGE_BYTES * len(self._tables[Table.MESSAGE])

    @property
    def is_healthy(self) -> bool:
        """What the broker itself has stored is no excuse."""
        return self.size_bytes - self.other_bytes >= HEALTHY_BYTES and not self.was_filled

    def commit(self, batch: Batch) -> None:
        changes = batch.tables.get(Table.MESSAGE, {})
        added = sum(
            (value is not None) - (self.get(Table.MESSAGE, key) is not None)
            for key, value in changes.items()
        )
        growth_bytes = self.used_bytes + added * MESSAGE_BYTES - self.file_bytes
        if growth_bytes > max(self.free_bytes - self.hard_floor_bytes, 0):
            raise error("STORAGE_FULL")
        super().commit(batch)


class DiskSpaceSimulation(FullDiskSimulation):
    """A simulation in which the brokers also divide the space of their disks.

    Real are `DiskSpace` and the sizes of `StoreStat`. All but open tasks is history.
    """

    def __post_init__(self) -> None:
        self.spaces: dict[Broker, DiskSpace] = {}
        self.open_tasks: set[bytes] = set()  # messages that must stay
        super().__post_init__()
        self._keep_free_space()

    def new_store(self, name: str) -> Store:
        size_bytes = self.sizes[name] if self.sizes else self.random.choice(SHARED_SIZES)
        return MachineDisk(size_bytes, RESERVE_BYTES, SLACK_BYTES)

    def machine(self, name: str) -> MachineDisk:
        return cast("MachineDisk", self.stores[name])

    def reaches_meta(self, name: str) -> bool:
        running = sum(self.machine(each).free_bytes >= META_BYTES for each in META_MACHINES)
        return running > len(META_MACHINES) / 2 and super().reaches_meta(name)

    def space_of(self, broker: Broker) -> DiskSpace:
        if broker not in self.spaces:
            self.spaces[broker] = DiskSpace()
            self.spaces[broker].node = broker.name
        return self.spaces[broker]

    # --- The brokers ------------------------------------------------------------------------------

    def _keep_free_space(self) -> None:
        """As `Housekeeping` and `PeerStatuses` do."""
        for broker in self.brokers.values():
            space = self.space_of(broker)
            space.peers = {
                name: self.space_of(other).report
                for name, other in self.brokers.items()
                if (broker.name, name) in self.links
            }
            space.update(broker.store.stat(), self.now_s)
            if broker.session.lease_holds() and self.now_s >= broker.busy_until_s:
                self._count_and_delete(broker, space)
                self._hand_over_if_full(broker)
        self.at(self.now_s + ROUND_S, self._keep_free_space)

    def _count_and_delete(self, broker: Broker, space: DiskSpace) -> None:
        """As partitions/history/ does."""
        for name, report in space.reports().items():
            history = self._history_on(broker, name) if report.count_bytes else []
            space.history_bytes[name] = MESSAGE_BYTES * len(history)
            for key in history[: -(-report.delete_bytes // MESSAGE_BYTES)]:
                self.count("reclaimed")
                self.removing.discard(key)
                broker.partitions[self.slot_of[key]].remove(key)

    def _history_on(self, leader: Broker, name: str) -> list[bytes]:
        """What a leader could delete from the disk of a broker."""
        return [
            key
            for slot, partition in leader.partitions.items()
            if name in (HERE, *partition.commit.followers())
            for key in leader.store.keys(Table.MESSAGE, *slot_range(slot), ALL)
            if key not in self.open_tasks
            # a deletion whose outcome was unknown is repeated
            if key not in self.removing or not self.unanswered[partition]
        ]

    def _hand_over_if_full(self, broker: Broker) -> None:
        """As the balancer does."""
        if broker.store.stat().writable:
            return
        for slot in list(broker.replicator.leaders):
            known = self.view.slots[slot]
            with_space = [name for name in known.isr if self.stores[name].stat().writable]
            if known.primary == broker.name and len(with_space) >= self.min_in_sync:
                self.transfer(slot, with_space[0])

    # --- Clients and other programs ---------------------------------------------------------------

    def accepts_messages(self, broker: Broker, slot: int) -> bool:
        is_accepted = super().accepts_messages(broker, slot)
        if not is_accepted:
            self.space_of(broker).on_refused(self.now_s)
        return is_accepted

    def store_step(self, slot: int) -> None:
        """An accepted task stores a step, if it is above the floor."""
        for broker in self._serving(slot):
            partition, space = broker.partitions[slot], self.space_of(broker)
            stat = broker.store.stat()
            if space.is_above_floor(stat, partition.commit, MESSAGE_BYTES, DISK_ALLOWANCE_FRACTION):
                partition.write()
                self.open_tasks.add(next(reversed(self.slot_of)))
            else:
                self.count("at the floor")

    def _serving(self, slot: int) -> list[Broker]:
        return [
            broker
            for broker in self.brokers.values()
            if slot in broker.partitions
            and broker.session.lease_holds()
            and self.now_s >= broker.busy_until_s
        ]

    def step(self) -> None:
        if self.random.random() < OTHER_PROGRAM_CHANCE:
            self.count("shared")
            free_bytes = self.random.choice(
                (0, RESERVE_BYTES // 2, RESERVE_BYTES, 1 << 30, 1 << 30)
            )
            self.machine(self.random.choice(NODES)).leave_free(free_bytes)
        if self.random.random() < TASK_CHANCE:
            self.store_step(self.random.choice(self.slots))
        Simulation.step(self)

    # --- The invariant ----------------------------------------------------------------------------

    def check_healthy_shards_serve(self) -> None:
        """The tasks end. Each shard with healthy majorities must store a new message in time."""
        self.open_tasks.clear()
        until_s, probes = self.now_s + SERVE_S, {}
        while waiting := [
            slot
            for slot in self.slots
            if self._is_healthy(slot) and not self.written.intersection(probes.get(slot, ()))
        ]:
            if self.now_s > until_s:
                raise InvariantError(f"slots {waiting} do not serve, although they are healthy")
            for slot in waiting:
                for broker in self._serving(slot):
                    partition = broker.partitions[slot]
                    if not self.unanswered[partition] and self.accepts_messages(broker, slot):
                        partition.write()
                        probes.setdefault(slot, []).append(next(reversed(self.slot_of)))
            self.run(self.now_s + ROUND_S)
        self.count("served" if probes else "no healthy majority")

    def _is_healthy(self, slot: int) -> bool:
        groups = (META_MACHINES, self.view.slots[slot].replicas)
        return all(
            sum(self.machine(name).is_healthy for name in group) > len(group) / 2
            for group in groups
        )

    def settle(self) -> None:
        self.end_faults()
        self.check_healthy_shards_serve()
        for name in NODES:
            self.machine(name).other_bytes = 0
        super().settle()


def run(seed: int, steps: int = STEPS) -> Simulation:
    """Run one schedule. Raises InvariantError."""
    with simulation.small_limits(seed):
        return simulation.play(FullDiskSimulation(seed, width=simulation.width_for(seed)), steps)


def run_shared(seed: int, steps: int = STEPS) -> Simulation:
    """The same with shared disks."""
    with simulation.small_limits(seed):
        return simulation.play(DiskSpaceSimulation(seed, width=simulation.width_for(seed)), steps)


def run_both(seed: int, steps: int = STEPS) -> Simulation:
    run(seed, steps)
    return run_shared(seed, steps)


if __name__ == "__main__":
    sys.exit(simulation.main(run_both, STEPS))
