"""The outbox queues of all brokers, for PEER.STATUS and PEER.PURGE.

A remote mailbox is *blocked* if one of its queues has an obstacle, for example because the mailbox
is full. A *purge* deletes the messages that wait for it.

PEER.PURGE asks the leader of each slot, because each slot can have a queue for the address.
"""

from collections.abc import Callable, Collection, Iterable, Mapping
from functools import partial
from operator import attrgetter
from typing import TYPE_CHECKING, Final

import msgspec

from broker_node.core import Broker, InternalRequest, Partition, gather, spawn
from broker_node.features.federation.outbox import Outbox
from broker_node.features.federation.peer import Peer
from broker_node.features.federation.queue import Purged
from broker_node.features.federation.wire import Answered
from mq9.common.config.peer_status import BlockedMailbox
from mq9.errors import Mq9Error

if TYPE_CHECKING:
    from broker_node.core.cluster import ClusterView, MailboxRouter

BLOCKED: Final = b"$mq9.IN.PEER.BLOCKED"  # to one broker
PURGE: Final = b"$mq9.IN.PEER.PURGE"  # to the leader of a slot

_SHOWN_MAX: Final = 100  # blocked mailboxes in one reply
_blocked: Final = msgspec.msgpack.Decoder(list[BlockedMailbox])


class Backlogs:
    """Lists and purges the queues of a single broker."""

    def __init__(self, broker: Broker, peers: Mapping[str, Peer]) -> None:
        self._broker = broker
        self._peers = peers

    async def blocked(self, nodes: Collection[str]) -> list[BlockedMailbox]:
        """Return the blocked mailboxes with the largest backlogs, here and on these brokers."""
        return self._blocked_here()

    def _blocked_here(self) -> list[BlockedMailbox]:
        now_ms = self._broker.clock.wall_ms()
        return _largest(each for peer in self._peers.values() for each in peer.blocked(now_ms))

    async def purge(self, address: bytes) -> int:
        """Delete the messages that wait for a mailbox, and return their number."""
        _, partition = self._broker.find_partition(address)
        assert partition is not None
        return await _purge_slot(partition, None, address)


class ClusterBacklogs(Backlogs):
    """Lists and purges the queues of a cluster, where each slot can have one for an address."""

    def __init__(
        self, broker: Broker, peers: Mapping[str, Peer], router: MailboxRouter, view: ClusterView
    ) -> None:
        super().__init__(broker, peers)
        self._router = router
        self._view = view
        router.internal_handlers[BLOCKED] = self._on_blocked_request
        router.internal_handlers[PURGE] = self._on_purge_request

    async def blocked(self, nodes: Collection[str]) -> list[BlockedMailbox]:
        found = self._blocked_here()
        for of_node in await gather([partial(self._ask_blocked, node) for node in nodes]):
            found += of_node
        return _largest(found)

    def _ask_blocked(self, node: str, done: Callable[[list[BlockedMailbox]], None]) -> None:
        def on_reply(failure: Mq9Error | None, body: bytes) -> None:
            # Like the rest of the status, the list covers only the brokers that reply.
            done(_blocked.decode(body) if failure is None else [])

        self._router.request_node(node, InternalRequest(BLOCKED, b"", on_reply))

    def _on_blocked_request(self, _slot: int, _body: bytes, done: Answered) -> None:
        done(None, msgspec.msgpack.encode(self._blocked_here()))

    async def purge(self, address: bytes) -> int:
        slots = range(self._view.slots)
        return _total(await gather([partial(self._ask_purge, slot, address) for slot in slots]))

    def _ask_purge(self, slot: int, address: bytes, done: Purged) -> None:
        self._router.request_slot(
            slot, PURGE, address, lambda failure, body: done(failure or int(body))
        )

    def _on_purge_request(self, slot: int, address: bytes, done: Answered) -> None:
        def reply(result: int | Mq9Error) -> None:
            if isinstance(result, Mq9Error):
                done(result, b"")
            else:
                done(None, b"%d" % result)

        spawn(_purge_slot(self._router.partition(slot), slot, address), reply)


async def _purge_slot(partition: Partition, slot: int | None, address: bytes) -> int:
    """Purge the queues of one slot for a mailbox, and return the number of their messages."""
    outbox = partition.transfers.outbox
    assert isinstance(outbox, Outbox)
    return _total(await gather([queue.purge for queue in outbox.queues_to(address, slot)]))


def _total(results: list[int | Mq9Error]) -> int:
    """Return the sum of the numbers, or raise the first error."""
    total = 0
    for result in results:
        if isinstance(result, Mq9Error):
            raise result
        total += result
    return total


def _largest(mailboxes: Iterable[BlockedMailbox]) -> list[BlockedMailbox]:
    """Add up the entries for each address, and return the largest sums."""
    sums: dict[str, BlockedMailbox] = {}
    for each in mailboxes:
        total = sums.setdefault(each.mail_address, BlockedMailbox(each.mail_address, each.problem))
        total.waiting_messages += each.waiting_messages
        total.waiting_bytes += each.waiting_bytes
        total.oldest_s = max(total.oldest_s, each.oldest_s)
    by_size = sorted(sums.values(), key=attrgetter("waiting_bytes"), reverse=True)
    return by_size[:_SHOWN_MAX]
