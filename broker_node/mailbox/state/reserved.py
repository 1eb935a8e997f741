"""The messages of tasks that only some workers of a group may get.

tasks/versions.py decides the terms. A reserved message is DELAYED, so that other workers pass it
without reading it. Nothing here is stored: after a restart, the messages are READY until an
unsuitable worker reaches them.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import NamedTuple

from broker_node.mailbox.state.delivery import Delivery, WorkerVersion


@dataclass(slots=True)
class Decline:
    """The connections whose workers could not open a task; see declines.py."""

    owners: frozenset[int] = frozenset()
    until_ms: int = 0  # The task waits for another worker until this time.
    is_rejected: bool = False  # The attempt that is ending would have made it a dead letter.


class WorkerRequirements(NamedTuple):
    """The conditions that a worker must meet to get a message."""

    journal: int = 0  # The lowest journal format that the worker must support.
    refused: frozenset[str] = frozenset()  # The worker versions that have paused the task.
    worker: str = ""  # If not empty, only the worker with this name qualifies.
    declined: frozenset[int] = frozenset()  # The connections that could not open the task.
    needs_release: bool = False  # The worker must state its version or its journal format.

    def admit(self, worker: str, release: WorkerVersion, owner: int) -> bool:
        return (
            release.journal >= self.journal
            and release.version not in self.refused
            and self.worker in ("", worker)
            and owner not in self.declined
            and (not self.needs_release or bool(release.version or release.journal))
        )


class ReservedDeliveries(dict[int, WorkerRequirements]):
    """The terms of the reserved messages of one group, by message id."""

    __slots__ = ("_by_terms",)

    def __init__(self) -> None:
        self._by_terms: dict[WorkerRequirements, dict[int, Delivery]] = {}

    def add(self, delivery: Delivery, terms: WorkerRequirements) -> None:
        self.discard((delivery.msg_id,))
        self[delivery.msg_id] = terms
        self._by_terms.setdefault(terms, {})[delivery.msg_id] = delivery

    def discard(self, msg_ids: Iterable[int]) -> None:
        for msg_id in msg_ids:
            terms = self.pop(msg_id, None)
            if terms is None:
                continue
            del self._by_terms[terms][msg_id]
            if not self._by_terms[terms]:
                del self._by_terms[terms]

    def open_to(self, worker: str, release: WorkerVersion, owner: int) -> Iterator[Delivery]:
        """Yield the reserved deliveries that this worker may get."""
        for terms, deliveries in self._by_terms.items():
            if terms.admit(worker, release, owner):
                yield from deliveries.values()

    def has_open(self, worker: str, release: WorkerVersion, owner: int) -> bool:
        """Whether this worker may get a reserved delivery."""
        return any(terms.admit(worker, release, owner) for terms in self._by_terms)

    def has_declined(self, owner: int) -> bool:
        """Whether this connection has declined a delivery, which others of its kind may get."""
        return any(owner in terms.declined for terms in self._by_terms)

    def named_workers(self) -> list[str]:
        """Return the workers for which a delivery is reserved by name."""
        return [terms.worker for terms in self._by_terms if terms.worker]

    @property
    def paused(self) -> int:
        """The number of reserved messages that belong to paused tasks."""
        return sum(len(deliveries) for terms, deliveries in self._by_terms.items() if terms.refused)
