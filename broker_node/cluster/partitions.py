"""Owns the partitions of the shards that this broker leads and may serve.

The replicator opens and closes them. A partition reports corrupt records to the leader of its
shard, which hands the shard over to a broker with an intact copy. Until there is one, the readable
part of the data stays available.
"""

import logging
from collections.abc import Callable, Collection
from functools import partial
from typing import TYPE_CHECKING, Final, Protocol
from weakref import ref

from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.reports.description import summarize
from broker_node.mailbox.shared.holders import Holders
from broker_node.mailbox.writing.mixed_sends import MixedSends
from broker_node.partitions.partition import Partition
from broker_node.registry.clients import OnMailboxOwner
from broker_node.storage.commit import Commit
from mq9.common.process.garbage import COLLECTOR
from mq9.errors import Mq9Error, StorageError

if TYPE_CHECKING:
    from broker_node.cluster.view import ClusterView
    from broker_node.dispatch.broker import Broker

log = logging.getLogger("mq9.cluster")

# After this time, no request or late completion uses the mailboxes of a closed partition.
FREE_AFTER_S: Final = 60.0
AGENTS_LOADED_PER_S: Final = 5000  # by a broker under load; an idle one is several times as fast


class SlotLeader(Protocol):
    """The replication of one shard that this broker leads (replication/leader.py)."""

    shard: range
    corruption: StorageError | None  # the first record of the slot that could not be read

    @property
    def commit(self) -> Commit:
        """Where the partition stages its changes."""

    def report_corruption(self, failure: StorageError) -> None:
        """A record of the slot cannot be read."""

    def has_intact_replica(self) -> bool:
        """Whether another broker of the in-sync set has all data of the slot."""


class PartitionEvents(Protocol):
    """The events of this broker's partitions that concern other brokers and their clients."""

    @property
    def holders(self) -> Holders:
        """The connections that hold the leases of the partitions."""

    def on_opened(self, partition: Partition) -> None:
        """A slot is served here from now on."""

    def on_closing(self, partition: Partition) -> None:
        """The slot is not served here any more; its partition is closed after this call."""

    def on_public_change(self, mailbox: dict[str, object], event: str) -> None:
        """A public mailbox of this broker was created or has expired."""

    def request_slot(
        self, slot: int, subject: bytes, body: bytes, done: Callable[[Mq9Error | None, bytes], None]
    ) -> None:
        """Send a request to the leader of another slot."""


class ServedPartitions:
    """Opens, finds and closes the partitions of this broker."""

    def __init__(self, broker: Broker, view: ClusterView, events: PartitionEvents) -> None:
        self._broker = broker
        self._view = view
        self._events = events
        self._host = broker.partition_host(self)
        self.mixed_sends = MixedSends(self._host, broker.commit)
        self._leaders: dict[int, SlotLeader] = {}  # by the first slot of the shard
        # Likewise. A shard whose data cannot be read has a leader, but no partition.
        self._partitions: dict[int, Partition] = {}
        self._by_slot: dict[int, Partition] = {}
        self.slots = self._by_slot.keys()  # a live view of the slots with an open partition

    def get(self, slot: int) -> Partition | None:
        """Return the partition of a slot, but only while the lease of this broker holds."""
        partition = self._by_slot.get(slot)
        return partition if partition is not None and self._view.may_serve() else None

    def opened(self, slot: int) -> Partition | None:
        """Return the partition of a slot, whatever the state of the lease is."""
        return self._by_slot.get(slot)

    def all(self) -> Collection[Partition]:
        """Return all open partitions, whatever the state of the lease is."""
        return self._partitions.values()

    # --- For the replicator -----------------------------------------------------------------------

    def open(self, leader: SlotLeader) -> None:
        """Begin to serve a shard whose data is all committed, unless that data cannot be read."""
        shard, slot = leader.shard, leader.shard.start
        self._leaders[slot] = leader
        on_corruption = partial(self.on_corruption, slot)
        try:
            partition = Partition(
                self._host,
                self._broker.store,
                leader.commit,
                self._broker.extensions,
                shard=shard,
                slots=self._view.slots,
            )
        except StorageError as failure:
            on_corruption(failure)
            return
        self._broker.registry.load_shard(shard, on_corruption, leader.has_intact_replica)
        # Leave the shard to the intact replica. Here, clients would learn that the corrupt agents
        # do not exist.
        if leader.corruption is not None and leader.has_intact_replica():
            self._broker.registry.unload_shard(shard)
            partition.close()
            return
        self._partitions[slot] = partition
        self._by_slot.update(dict.fromkeys(shard, partition))
        self._events.on_opened(partition)

    def drop_memory(self, shard: range) -> None:
        """Drop what `close` has kept of a shard that has gone to another broker.

        These are its agents, its memory mailboxes and its outputs.
        """
        self._broker.registry.unload_shard(shard)
        self._host.memory.drop(shard)
        self._host.outputs.drop_shard(shard)

    def takeover_s(self) -> int:
        """Estimate how long another broker would need to load the agents of this one."""
        return len(self._broker.registry.table) // AGENTS_LOADED_PER_S

    def close(self, slot: int, *, keeps_memory: bool = False) -> None:
        """Stop serving the shard that begins with this slot.

        Pass `keeps_memory` if its slots will probably open here again: see `drop_memory`.
        """
        leader = self._leaders.pop(slot, None)
        partition = self._partitions.pop(slot, None)
        if leader is None:
            return
        if partition is not None:  # Otherwise it could not be opened.
            for each in leader.shard:
                del self._by_slot[each]
            self._events.on_closing(partition)
            partition.close()
            self._broker.access.searches.release(
                lambda address: self._broker.find_partition(address)[0] in leader.shard
            )
            free = partial(self._free_closed, ref(partition))
            self._broker.hooks.call_later(FREE_AFTER_S, free)
        if not keeps_memory:
            self.drop_memory(leader.shard)

    def pause(self, slot: int) -> None:
        """Stop serving a shard that this broker still leads.

        Its agents are loaded again when it opens, because their staged changes may fail.
        """
        if (partition := self._partitions.get(slot)) is not None:
            partition.save_parts()
        shard = self._leaders[slot].shard
        self.close(slot, keeps_memory=True)
        self._broker.registry.unload_shard(shard, may_return=True)

    def _free_closed(self, closed: ref[Partition]) -> None:
        """Free the mailboxes of a closed partition, some in each iteration of the event loop.

        The parts of a partition refer to each other, so only a full garbage collection frees them,
        which a large broker postpones (mq9/common/process/garbage.py). The mailboxes are most of
        their memory.
        """
        partition = closed()
        if partition is not None and partition.free_some():
            self._broker.hooks.call_soon(partial(self._free_closed, closed))
        else:
            COLLECTOR.hurry()

    # --- For the partitions -----------------------------------------------------------------------

    @property
    def feature_level(self) -> int:
        return self._view.feature_level

    @property
    def holders(self) -> Holders:
        return self._events.holders

    def may_serve(self) -> bool:
        return self._view.may_serve()

    def _leader_of(self, slot: int | None) -> SlotLeader | None:
        return next((leader for leader in self._leaders.values() if slot in leader.shard), None)

    def on_corruption(self, slot: int | None, failure: StorageError) -> None:
        leader = self._leader_of(slot)
        if leader is not None and failure.code == "DATA_DAMAGED":
            leader.report_corruption(failure)

    def has_intact_replica(self, slot: int | None) -> bool:
        leader = self._leader_of(slot)
        return leader is not None and leader.has_intact_replica()

    def on_public_change(self, mailbox: Mailbox, event: str) -> None:
        shown = summarize(mailbox)
        self._events.on_public_change(shown, event)
        self._broker.directory.on_change(shown, event)

    def count_mailboxes(self) -> int:
        return sum(partition.mailboxes.count() for partition in self._partitions.values())

    def is_name_of_agent(self, address: str) -> bool:
        return self._broker.registry.leads_elsewhere(address)

    def find_mailbox_owner(
        self, address: str, done: OnMailboxOwner, on_unknown: Callable[[], None] | None = None
    ) -> None:
        self._broker.agents.find_mailbox_owner(address, done, on_unknown)

    def request_slot(
        self, slot: int, subject: bytes, body: bytes, done: Callable[[Mq9Error | None, bytes], None]
    ) -> None:
        self._events.request_slot(slot, subject, body, done)
