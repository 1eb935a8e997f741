"""The agents that somebody has taken out of routing. See docs/design/liveness.md#exclusions.

An exclusion belongs to a name, and not to a registration. So it stays when the agent restarts,
expires or unregisters, until a user ends it.
"""

from collections.abc import Iterator

from broker_node.base.callbacks import Done
from broker_node.registry.commits import Commit
from broker_node.registry.records import Exclusion, exclusion_key, pack
from broker_node.storage.interface import Table
from mq9.common.base.shares import Shares
from mq9.errors import Mq9Error, error


class Exclusions:
    """The exclusions in the slots that this broker leads. `key` is the key of the agent."""

    def __init__(self, limit: int) -> None:
        self._shares = Shares(limit)
        self._by_slot: dict[bytes, dict[bytes, Exclusion]] = {}  # by the beginning of the key
        # For each name with changes on their way: its committed kind, and then the staged ones.
        self._kinds: dict[bytes, list[str]] = {}

    def __iter__(self) -> Iterator[Exclusion]:
        return (each for of_slot in self._by_slot.values() for each in of_slot.values())

    def get(self, key: bytes) -> Exclusion | None:
        of_slot = self._by_slot.get(key[:2])
        return of_slot.get(key) if of_slot else None

    def kind_of(self, key: bytes) -> str:
        """Return the committed kind of a name's exclusion, or "" if it has none."""
        if key in self._kinds:
            return self._kinds[key][0]
        exclusion = self.get(key)
        return "" if exclusion is None else exclusion.kind

    def successor_of(self, key: bytes) -> str:
        """Return the successor that a name's exclusion names, or ""."""
        exclusion = self.get(key)
        return "" if exclusion is None else exclusion.successor

    def stage(self, commit: Commit, key: bytes, new: Exclusion | None, done: Done) -> None:
        """Store an exclusion, or remove it. Raises LIMIT_EXCEEDED."""
        previous, row_key = self.get(key), exclusion_key(key)
        if new is None:
            commit.batch.delete(Table.AGENT, row_key)
        elif previous is not None or self._shares.has_capacity(new.account):
            commit.batch.put(Table.AGENT, row_key, pack(row_key, new))
        else:
            raise error("LIMIT_EXCEEDED", reason=f"{self._shares.used} agents are excluded")
        kinds = self._kinds.setdefault(key, [self.kind_of(key)])
        kinds.append("" if new is None else new.kind)
        self.remember(key, new)

        def on_stored(failure: Mq9Error | None) -> None:
            staged_kind = kinds.pop(1)
            if failure is None:
                kinds[0] = staged_kind
            if len(kinds) == 1:
                del self._kinds[key]
            # Undo a failed change, unless the slot has left or a newer change has followed.
            is_latest = key[:2] in self._by_slot and self.get(key) is new
            if failure is not None and is_latest:
                self.remember(key, previous)
            done(failure)

        commit.then(on_stored)

    def remember(self, key: bytes, exclusion: Exclusion | None) -> None:
        """Set the exclusion of a name in memory, or remove it with None."""
        of_slot = self._by_slot.setdefault(key[:2], {})
        if (previous := of_slot.pop(key, None)) is not None:
            self._shares.add(previous.account, -1)
        if exclusion is not None:
            of_slot[key] = exclusion
            self._shares.add(exclusion.account)

    def drop_slot(self, slot: bytes) -> None:
        """Forget the exclusions of a slot that another broker leads."""
        for exclusion in self._by_slot.pop(slot, {}).values():
            self._shares.add(exclusion.account, -1)
