"""The simulated cluster with disks of different sizes, which clients and other programs fill.

Beside the checks of simulation.py: when the other faults have ended, clients must be able to delete on the full disks. Then all
replicas must get in sync, and all slots must accept messages, although no disk has grown.

    python -m tests.cluster.full_disks --runs 10000 [--seed 1] [--steps 200]
"""

from __future__ import annotations

import sys
from dataclasses import replace
from typing import cast

from broker_node.storage.interface import Batch, Store, StoreStat, Table
from broker_node.storage.memory_store import MemoryStore
from mq9.errors import error
from mq9.v1 import peer_pb2 as peer
from tests.cluster import simulation
from tests.cluster.simulated_broker import Broker, InvariantError, Link
from tests.cluster.simulation import ALL, NODES, World

STEPS = 200
SIZES = (30_000, 30_000, 45_000, 1_000_000)  # for messages; each counts as MESSAGE_BYTES
MESSAGE_BYTES = 400
RESERVE_BYTES = 16_000
FILL_CHANCE = 0.01  # of a step: another program takes all free space
DELETE_S = 90  # after the last fault, clients have deleted all messages in this time


class Disk(MemoryStore):
    """As with the ballast of the real store, only messages need room. `other_bytes` belong to another program."""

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


class FullWorld(World):
    """`sizes` has the disks that do not get a random size."""

    sizes: dict[str, int] | None = None

    def __post_init__(self) -> None:
        self._sent_rooms: dict[Link, peer.Room] = {}
        super().__post_init__()
        self._send_rooms()

    def new_store(self, name: str) -> Store:
        return Disk(self.sizes[name] if self.sizes else self.random.choice(SIZES))

    def disk(self, name: str) -> Disk:
        return cast("Disk", self.stores[name])

    def _send_rooms(self) -> None:
        """As `PeerStatuses` does."""
        ends = [end for link in self.links.values() for end in (link, link.other)]
        rooms = {
            end: end.owner.replicator.rooms.get(end.owner.name, peer.ENOUGH_ROOM) for end in ends
        }
        for end, room in rooms.items():
            if room != self._sent_rooms.get(end):
                self.count(peer.Room.Name(room))
                end.send("standings", peer.Standing(room=room))
        self._sent_rooms = rooms
        self.at(self.now_s + 0.1, self._send_rooms)

    def accepts_messages(self, broker: Broker, slot: int) -> bool:
        is_accepted = (
            broker.store.stat().writable and broker.partitions[slot].commit.have_replicas_room()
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


def run(seed: int, steps: int = STEPS) -> World:
    """Run one schedule. Raises InvariantError."""
    with simulation.small_limits(seed):
        return simulation.play(FullWorld(seed, width=simulation.width_for(seed)), steps)


if __name__ == "__main__":
    sys.exit(simulation.main(run, STEPS))
