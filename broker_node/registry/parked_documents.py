"""The search documents of slots that this broker leads but does not serve for now, for example without a lease.

Their agents are loaded from the store again, because changes may have failed. Those with the same card keep their documents, so
that a short pause does not cost a large registry its indexes.
"""

from __future__ import annotations

from collections.abc import Iterable

from broker_node.registry.agents import Agent


class ParkedDocuments:
    """Document numbers by slot, and then by the key and the checksum of their agents."""

    def __init__(self) -> None:
        self._slots: dict[int, dict[tuple[bytes, int], int]] = {}

    def reserve(self, slot: int) -> None:
        """The agents of this slot are about to be dropped, and will probably return."""
        self._slots.setdefault(slot, {})

    def park(self, slot: int, agents: Iterable[Agent]) -> list[int]:
        """Keep the documents of a reserved slot. Those of another one are returned, for removal."""
        if slot not in self._slots:
            return [agent.doc for agent in agents]
        self._slots[slot].update({(agent.key, agent.checksum): agent.doc for agent in agents})
        return []

    def release(self, slot: int, returned: Iterable[Agent] = ()) -> list[int]:
        """Give the returned agents their documents, or 0. The result is the other documents of the slot, for removal."""
        parked = self._slots.pop(slot, {})
        for agent in returned if parked else ():
            agent.doc = parked.pop((agent.key, agent.checksum), 0)
        return list(parked.values())
