"""Brings the requests of a client to rest, so that its connection can move to another broker.

    its broker                                  each leader
    parks the long polls  ----END_WAITS---->    returns them, as if their slot had moved
    that return           <-----reply------     after everything that it has sent to the client

A link keeps its order, so after all replies no message is on its way to the client, and the
connection can end. connection_moves.py decides what follows.
"""

from collections.abc import Callable, Iterable
from typing import Final

import msgspec

from broker_node.base.callbacks import Done
from broker_node.base.holdings import holds
from broker_node.cluster.routing.forwarder import Forwarder
from broker_node.cluster.routing.relayed_windows import RelayedWindows
from broker_node.cluster.routing.remote_requests import RemoteRequestHandler
from broker_node.cluster.routing.requests import InternalRequester
from broker_node.commands.forwardable import InternalRequest
from broker_node.commands.request import Request
from broker_node.partitions.partition import Partition
from mq9.errors import Mq9Error

END_WAITS: Final = b"$mq9.IN.END.WAITS"


class _EndWaits(msgspec.Struct, array_like=True):
    """The payload of END_WAITS."""

    node: str
    client: int  # its id on this node
    is_last: bool  # the connection ends next, so its leases must not end with it


@holds(for_clients="registrants")
class Departures:
    """Sends END_WAITS for departing clients, and answers the END_WAITS of other brokers."""

    def __init__(
        self,
        node: str,
        requests: InternalRequester,
        forwarder: Forwarder,
        windows: RelayedWindows,
        remote: RemoteRequestHandler,
    ) -> None:
        self.moved = 0  # connections, since the start
        # While this is set, the error of a long poll means that the request must be repeated.
        self.is_ending_waits = False
        # Clients that must not move, because only their connection shows that their agent runs.
        self.registrants: set[int] = set()
        self._node = node
        self._requests = requests
        self._forwarder = forwarder
        self._windows = windows
        self._remote = remote

    def on_agent_request(self, request: Request) -> None:
        """Note a client that registers an agent without heartbeats."""
        needs_connection = (
            request.command.name == "AGENT.REGISTER" and b'"heartbeat"' not in request.payload
        )
        if needs_connection and request.client.presence.is_connected:
            self.registrants.add(request.client.id)

    def begin(self, client_id: int) -> list[Request]:
        """Begin to park the returned long polls of a client. Return the list that collects them."""
        return self._forwarder.parked.setdefault(client_id, [])

    def end(self, client_id: int) -> None:
        """Stop parking. The parked requests continue here only if the connection has stayed."""
        for request in self._forwarder.parked.pop(client_id):
            if request.reply_to:  # Otherwise the client has replaced this window.
                self._forwarder.forward_again(request)

    def has_requests(self, client_id: int) -> bool:
        """Return whether a client's request waits at another broker, or may still be sent there."""
        return self._forwarder.has_waits(client_id) or self._windows.has_paused(client_id)

    def end_waits(self, client_id: int, done: Done, *, is_last: bool) -> None:
        """End the long polls of a client on all brokers. `done` gets the first error, if any.

        When `done` is called, the brokers have also begun all earlier requests of the client.
        """
        nodes = list(self._requests.linked_nodes)
        outcomes: list[Mq9Error | None] = []  # of these brokers, and of this one

        def on_reply(failure: Mq9Error | None, _: bytes = b"") -> None:
            outcomes.append(failure)
            if len(outcomes) > len(nodes):
                done(next(filter(None, outcomes), None))

        self._end_waits_in(self._requests.partitions_here.all(), client_id, is_last=is_last)
        payload = msgspec.msgpack.encode(_EndWaits(self._node, client_id, is_last))
        for node in nodes:
            self._requests.request_node(node, InternalRequest(END_WAITS, payload, on_reply))
        on_reply(None)

    def on_request(
        self, _slot: int, payload: bytes, done: Callable[[Mq9Error | None, bytes], None]
    ) -> None:
        """End the long polls of another broker's client."""
        body = msgspec.msgpack.decode(payload, type=_EndWaits)
        for client in self._remote.clients_of(body.node, body.client):
            if body.is_last:
                client.presence.on_lost = None
            self._end_waits_in(client.partitions, client.id, is_last=body.is_last)
        done(None, b"")

    def _end_waits_in(self, partitions: Iterable[Partition], owner: int, *, is_last: bool) -> None:
        self.is_ending_waits = True
        try:
            for partition in list(partitions):
                partition.end_waits(owner)
                if is_last:
                    partition.fetcher.leases.on_moving(owner)
        finally:
            self.is_ending_waits = False
