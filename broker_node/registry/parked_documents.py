"""Keeps the search documents of slots that this broker leads, but does not serve for now.

That happens, for example, while it has no lease. The agents are then loaded from the store again,
because changes may have failed. Agents with an unchanged card get their documents back, so that a
short pause does not cost a large registry its indexes.
"""

from collections.abc import Iterable

from broker_node.registry.agents import Agent


class ParkedDocuments:
    """Document numbers by slot, and then by the key and the checksum of their agents."""

    def __init__(self) -> None:
        self._slots: dict[int, dict[tuple[bytes, int], int]] = {}

    def reserve(self, slot: int) -> None:
        """Note that the agents of a slot are about to be dropped, and will probably return."""
        self._slots.setdefault(slot, {})

    def park(self, slot: int, agents: Iterable[Agent]) -> list[int]:
        """Keep the documents of dropped agents of a reserved slot. Return those to remove."""
        if slot not in self._slots:
            return [agent.doc for agent in agents]
        self._slots[slot].update({(agent.key, agent.checksum): agent.doc for agent in agents})
        return []

    def release(self, slot: int, returned: Iterable[Agent] = ()) -> list[int]:
        """End the reservation of a slot, and return the documents to remove.

        Each returned agent gets its parked document, or 0 if its card has changed.
        """
        parked = self._slots.pop(slot, None)
        if not parked:
            return []
        for agent in returned:
            agent.doc = parked.pop((agent.key, agent.checksum), 0)
        return list(parked.values())
