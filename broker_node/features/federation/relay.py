"""Federation between the brokers of one cluster: calls go to a broker with a link.

Each broker asks the others for the state of their peers once a second. So it knows their links,
and can report the sums.
"""

from collections.abc import Callable, Collection, Mapping
from functools import partial
from typing import Final, Protocol

import msgspec

from broker_node.core import InternalRequest, holds
from broker_node.features.federation.link import FIRST_BATCH_SIZES, BatchSizes
from broker_node.features.federation.peer import Peer
from broker_node.features.federation.task_wire import Lane
from broker_node.features.federation.wire import STORE, Answered, Call, read
from mq9.common.config.peer_status import PeerStatus
from mq9.errors import Mq9Error, error

SHIP: Final = b"$mq9.IN.PEER.SHIP"  # to the leader of a slot
CALL: Final = b"$mq9.IN.PEER.CALL"  # this and the next two: to one broker
BATCH: Final = b"$mq9.IN.PEER.BATCH"  # like CALL, and the reply also has the sizes of batches
STATUS: Final = b"$mq9.IN.PEER.STATUS"

_BATCH_KINDS: Final = frozenset((STORE, *Lane))
_calls: Final = msgspec.msgpack.Decoder(tuple[str, Call])  # with the name of the peer
_batches: Final = msgspec.msgpack.Decoder(tuple[str, Call, bool])  # the same, and `is_bulk`
_receipts: Final = msgspec.msgpack.Decoder(tuple[bytes, BatchSizes])
_statuses: Final = msgspec.msgpack.Decoder(list[PeerStatus])


class Router(Protocol):
    """What federation uses of the `MailboxRouter`."""

    internal_handlers: dict[bytes, Callable[[int, bytes, Answered], None]]

    @property
    def linked_nodes(self) -> Collection[str]:
        """The other brokers to which there is a connection."""

    def request_slot(self, slot: int, subject: bytes, body: bytes, done: Answered) -> None: ...

    def request_node(self, node: str, request: InternalRequest) -> None: ...


@holds(for_requests="_asked")
class Relay:
    """Sets `Peer.relay` for the peers to which another broker has a link."""

    def __init__(
        self, router: Router, peers: Mapping[str, Peer], own_status: Callable[[], list[PeerStatus]]
    ) -> None:
        self.statuses: dict[str, list[PeerStatus]] = {}  # by broker
        self._router = router
        self._peers = peers
        self._own_status = own_status
        self._asked: set[str] = set()  # brokers that have not replied yet
        router.internal_handlers[CALL] = self._on_call
        router.internal_handlers[BATCH] = self._on_batch
        router.internal_handlers[STATUS] = self._on_status_request

    def tick(self) -> None:
        """Ask the other brokers for the state of their peers.

        A broker that has not replied since the last tick does not count as a way to a peer.
        """
        nodes = set(self._router.linked_nodes)
        self.statuses = {
            node: each
            for node, each in self.statuses.items()
            if node in nodes and node not in self._asked
        }
        self._choose()
        for node in nodes - self._asked:
            self._asked.add(node)
            self._router.request_node(
                node, InternalRequest(STATUS, b"", partial(self._on_status, node))
            )

    def _on_status_request(self, _slot: int, _body: bytes, done: Answered) -> None:
        done(None, msgspec.msgpack.encode(self._own_status()))

    def _on_status(self, node: str, failure: Mq9Error | None, body: bytes) -> None:
        self._asked.discard(node)
        try:
            if failure is not None:
                raise failure
            self.statuses[node] = read(_statuses, body)
        except Mq9Error:  # also if the broker has no peers
            self.statuses.pop(node, None)
        self._choose()

    def _choose(self) -> None:
        """Choose for each peer another broker that has a link to it, and give out permits."""
        ways = {
            status.name: node
            for node, statuses in self.statuses.items()
            for status in statuses
            if status.links
        }
        for name, peer in self._peers.items():
            if name in ways and not peer.is_connected:
                peer.on_connected()
            peer.relay = partial(self._call, ways[name], peer) if name in ways else None
            peer.pump()

    def _call(self, node: str, peer: Peer, call: Call, done: Answered, *, is_bulk: bool) -> None:
        """Send a call through the broker `node`. This is the `Detour` of a peer."""

        def on_receipt(failure: Mq9Error | None, body: bytes) -> None:
            if failure is None:
                body, peer.relay_sizes = _receipts.decode(body)
            else:
                peer.relay_sizes = FIRST_BATCH_SIZES  # The next link may be slower.
            done(failure, body)

        if call.kind in _BATCH_KINDS:
            batch = msgspec.msgpack.encode((peer.name, call, is_bulk))
            request = InternalRequest(BATCH, batch, on_receipt)
        else:
            request = InternalRequest(CALL, msgspec.msgpack.encode((peer.name, call)), done)
        self._router.request_node(node, request)

    def _on_call(self, _slot: int, body: bytes, done: Answered) -> None:
        name, call = read(_calls, body)
        self._peer(name).call(call, done, may_relay=False, is_bulk=call.kind == STORE)

    def _on_batch(self, _slot: int, body: bytes, done: Answered) -> None:
        name, call, is_bulk = read(_batches, body)
        peer = self._peer(name)

        def on_receipt(failure: Mq9Error | None, receipt: bytes) -> None:
            done(failure, msgspec.msgpack.encode((receipt, peer.batch_sizes)))

        peer.call(call, on_receipt, may_relay=False, is_bulk=is_bulk)

    def _peer(self, name: str) -> Peer:
        if name not in self._peers:
            raise error("UNAVAILABLE", reason="the brokers of this cluster differ in --peers")
        return self._peers[name]
