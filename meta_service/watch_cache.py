"""The API's copy of the brokers, slots and configuration, from which it answers watchers.

The Raft thread posts each change in order. Every row has the revision of its last change. So a
watcher can continue from any revision, with two exceptions: the cluster is another one, or a broker
was removed since, which leaves no row.
"""

import asyncio

import anyio

from meta_service.api.data_brokers import data_brokers
from meta_service.api.v1 import meta_pb2 as meta
from meta_service.change import View
from meta_service.state import StateUpdate


class WatchCache:
    """A copy of the state. Each change wakes the watchers."""

    def __init__(self) -> None:
        self.view = View()
        self.data_brokers: frozenset[str] = frozenset()  # of the view
        self.rev = 0
        self.changed_rev = 0  # the last revision that changed the view; barriers have revisions too
        self._changed = asyncio.Event()

    def apply(self, change: StateUpdate) -> None:
        """Apply the next change. A change without content only has a newer revision."""
        if change.full:
            self.view = View()
        view = self.view
        if change.config is not None:
            view.config = change.config
        view.brokers.update((broker.id, broker) for broker in change.brokers)
        view.slots.update((slot.slot, slot) for slot in change.slots)
        for name in change.forgotten:
            view.brokers.pop(name, None)
        self.rev = max(self.rev, change.rev)
        if change.full:
            revs = [
                *(broker.mod_rev for broker in change.brokers),
                *(slot.mod_rev for slot in change.slots),
            ]
            self.changed_rev = max(view.config.removed_rev, view.config.mod_rev, *revs)
        elif change.config is not None or change.brokers or change.slots or change.forgotten:
            self.changed_rev = change.rev
        else:
            return
        self.data_brokers = data_brokers(view.brokers.values(), view.slots.values())
        # The waiting watchers hold the old event. Later ones wait for the new one.
        self._changed.set()
        self._changed = asyncio.Event()

    def delta_since(self, rev: int, cluster_id: bytes) -> meta.Delta:
        """Return what has changed for a watcher that has this cluster's state at `rev`.

        The result is the full view if the watcher cannot continue from that revision.
        """
        config = self.view.config
        has_other_state = rev == 0 or rev > self.rev or cluster_id != config.cluster_id
        has_missed_removal = rev < config.removed_rev
        is_full = has_other_state or has_missed_removal
        delta = meta.Delta(rev=self.rev, full=is_full)
        if not is_full and self.changed_rev <= rev:
            return delta
        if is_full or config.mod_rev > rev:
            delta.config.CopyFrom(config)
        delta.brokers.extend(
            broker for broker in self.view.brokers.values() if is_full or broker.mod_rev > rev
        )
        delta.slots.extend(
            slot for slot in self.view.slots.values() if is_full or slot.mod_rev > rev
        )
        return delta

    async def wait_for_change(self, rev: int, timeout_s: float) -> None:
        """Return when the view has changed after `rev`, or after `timeout_s`."""
        if self.changed_rev <= rev:
            with anyio.move_on_after(timeout_s):
                await self._changed.wait()
