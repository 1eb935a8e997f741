"""The MQTT sessions of one partition.

Each slot has its own `SlotSessions`, because rows, filters and requests belong to slots. A single
server keeps all sessions under slot 0.
"""

import math
from collections.abc import Callable
from itertools import chain
from typing import TYPE_CHECKING, Any, Final

from broker_node.core import HIDDEN_PREFIX, Mailbox, OwningTenant, PartitionPart, TenantItems
from broker_node.protocols.mqtt.sessions.session_host import SessionHost
from broker_node.protocols.mqtt.sessions.session_store import SlotSessions
from mq9.common.config.bounds import internal_bound
from mq9.errors import StorageError

if TYPE_CHECKING:
    from broker_node.core import Partition

# The rows, sessions or levels of filters that one step loads, in about 2 ms.
_LOAD_WORK: Final = internal_bound("mqtt.shard_sessions.load_work", 200)


class ShardSessions(PartitionPart):
    """Loads one slot after the other, and passes the events of the partition to them."""

    def __init__(self, partition: Partition, host: SessionHost) -> None:
        self._partition = partition
        self._host = host
        self._slots = {
            slot: SlotSessions(partition, host, slot) for slot in partition.shard or (0,)
        }
        self._loading = chain.from_iterable(map(SlotSessions.load, self._slots.values()))
        self._is_closed = False

    def start(self) -> None:
        """Begin to load the sessions.

        A single server loads all of them at once: it has no clients yet, and must know all filters
        before the first one connects.
        """
        self._load(math.inf if self._partition.shard is None else _LOAD_WORK)

    def _load(self, budget: float) -> None:
        """Do about `budget` units of the load, and schedule the rest."""
        for amount in self._loading:
            budget -= amount
            if budget <= 0:
                self._host.steps.run_later("", self._load_later)
                return

    def _load_later(self) -> None:
        try:
            if not self._is_closed:
                self._load(_LOAD_WORK)
        except StorageError as failure:
            self._partition.on_corruption(failure)
            self._host.steps.run_later("", self._load_later)  # the next slots may be intact

    def _sessions_of(self, address: bytes) -> SlotSessions:
        return self._slots[self._host.brokers.slot_of(address)]

    def on_removed(self, mailbox: Mailbox) -> None:
        if mailbox.definition.is_hidden:
            self._sessions_of(mailbox.address).on_removed(mailbox)

    def fields_of(self, mailbox: Mailbox) -> dict[str, Any]:
        """Return the field `mqtt` for the queue of a session.

        Only operators find a queue, by its id.
        """
        if not mailbox.definition.is_hidden:
            return {}
        address = mailbox.address
        return {"mqtt": self._sessions_of(address).describe(address, mailbox)}

    def search(self, address: bytes, has_text: Callable[[bytes], bool]) -> dict[str, Any]:
        """Return the field `mqtt` if this is the queue of a session whose client id matches."""
        if not address.startswith(HIDDEN_PREFIX):
            return {}
        session = self._sessions_of(address).describe(address)
        return {"mqtt": session} if session and has_text(session["client_id"].encode()) else {}

    def state_of(self, tenant: OwningTenant) -> TenantItems:
        for sessions in self._slots.values():
            yield from sessions.state_of(tenant)

    def close(self) -> None:
        self._is_closed = True
        for sessions in self._slots.values():
            sessions.close()
