"""The requests to the leaders of queues and exchanges, which each broker serves.

`model.call` sends `$mq9.AMQP.NAME.ADDRESS`. The core forwards it like a command to the leader of
the address, where the handler from `_HANDLERS` runs. That broker needs no AMQP port.

The extension also repairs what a crash leaves behind. `find_closed` tells a queue which of its
connections have ended, and `without_stale` removes the bindings that have outlived their queues.
"""

from collections.abc import Callable, Coroutine
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import msgspec

from broker_node.core import (
    Broker,
    ClusterExtension,
    Command,
    Effect,
    InternalRequest,
    Partition,
    Port,
    Repeat,
    Request,
    Route,
    Scope,
    gather,
    ignore_result,
    spawn,
)
from broker_node.protocols.amqp.errors import AmqpError, Code
from broker_node.protocols.amqp.routing.exchanges import Exchanges
from broker_node.protocols.amqp.routing.model import (
    EXCHANGES,
    REQUESTS,
    Ask,
    Binding,
    call,
    success_with,
)
from broker_node.protocols.amqp.routing.queues import Queues
from mq9.common.config.limits import AMQP_OWNER_WAIT_S, AMQP_RETRY_S
from mq9.errors import Mq9Error, NotFound, error

if TYPE_CHECKING:
    from broker_node.core.cluster import ClusterView, MailboxRouter, PeerLink

_Handler = Callable[..., Coroutine[Any, None, object]]

_CLOSED: Final = b"$mq9.IN.AMQP.CLOSED"  # Asks a broker which of some connections have ended.
_SEEN_QUEUES_MAX: Final = 100_000
# These requests are only steps of an operation, so they have no audit event.
_UNAUDITED: Final = (
    "AMQP.ROUTE",
    "AMQP.OPEN",
    "AMQP.CANCEL",
    "AMQP.ADD",
    "AMQP.REMOVE",
    "AMQP.SCALE",
)


def _handle(handler: _Handler, request: Request) -> None:
    """Run a method of the partition's `Queues` or `Exchanges`, and reply with its result."""
    queues = request.partition.parts[Queues]
    ask = msgspec.msgpack.decode(request.payload, type=Ask)
    if request.command.name in _UNAUDITED:
        request.event = None
    elif request.event is not None:
        request.event.detail = ask.exchange
    receiver = queues.exchanges if request.argument.startswith(EXCHANGES) else queues
    spawn(handler(receiver, request, ask), partial(_reply, request))


def _reply(request: Request, result: object) -> None:
    """Send the reply that `model.call` decodes."""
    if isinstance(result, Mq9Error):
        request.fail(result)
    elif isinstance(result, AmqpError):
        if request.broker.audit is not None:
            request.event = request.event or request.new_event()
            request.event.result = Code(result.code).name
        request.is_read = True
        request.respond(msgspec.msgpack.encode((result.code, result.text)))
    else:
        request.respond(success_with(result))


def _node_of(connection: str) -> str:
    """Return the name of the broker in an `Ask.connection`."""
    return connection.rpartition(" ")[0]


# The names travel between brokers. The core may repeat each request except PUBLISH.
_HANDLERS: Final[dict[str, _Handler]] = {
    "DECLARE": Queues.declare,
    "OPEN": Queues.open,
    "CANCEL": Queues.cancel,
    "PURGE": Queues.purge,
    "DELETE": Queues.delete,
    "BIND": Queues.bind,
    "UNBIND": Queues.unbind,
    "DECLARE_EXCHANGE": Exchanges.declare,
    "DELETE_EXCHANGE": Exchanges.delete,
    "ADD": Exchanges.add,
    "REMOVE": Exchanges.remove,
    "ROUTE": Exchanges.route,
    "PUBLISH": Exchanges.store,
    "BIND_EXCHANGE": Exchanges.bind,
    "UNBIND_EXCHANGE": Exchanges.unbind,
    "SCALE": Queues.prepare,
}
_EFFECTS: Final = {
    # A second run of these requests could undo the change of another client.
    **dict.fromkeys(("DECLARE", "PURGE", "DELETE", "BIND", "UNBIND"), Effect.RECORDED),
    **dict.fromkeys(
        ("DECLARE_EXCHANGE", "DELETE_EXCHANGE", "BIND_EXCHANGE", "UNBIND_EXCHANGE"), Effect.RECORDED
    ),
}


class RoutingExtension(ClusterExtension):
    """Resolves the requests, and knows which connections exist."""

    def __init__(self, broker: Broker) -> None:
        super().__init__(broker)
        broker.parts[RoutingExtension] = self
        self.own_port = Port(broker, "amqp")  # for requests with the rights of the broker
        self.node = ""
        self.unrouted_bytes = 0  # of the publications that wait in any `Routing`
        self.open_connections: set[str] = set()  # of this broker, as in `Ask.connection`
        # The addresses and births of the queues that their leaders have confirmed. A leader that
        # does not fail removes the bindings with a queue, so these need no further check.
        self.seen_queues: set[tuple[bytes, str]] = set()
        self._router: MailboxRouter | None = None
        self._started_s = broker.clock.monotonic_s()
        self._awaited_nodes: list[str] = []  # brokers whose link has just closed; they may return

    def open(self, partition: Partition) -> Queues:
        return Queues(partition, self)

    def waiting_bytes(self) -> int:
        return self.unrouted_bytes

    def resolve(self, subject: bytes) -> Route | None:
        if not subject.startswith(REQUESTS):
            return None
        name, _, address = subject.removeprefix(REQUESTS).partition(b".")
        handler = partial(_handle, _HANDLERS[name.decode()])
        repeat = Repeat.NEVER if name == b"PUBLISH" else Repeat.ALWAYS
        effect = _EFFECTS.get(name.decode(), Effect.CHANGE)
        command = Command(
            handler, Scope.ADDRESS, None, repeat=repeat, name=f"AMQP.{name.decode()}", effect=effect
        )
        return Route(subject, command, address)

    def join(self, router: MailboxRouter, view: ClusterView) -> None:
        self._router = router
        self.node = view.node
        router.internal_handlers[_CLOSED] = lambda _, body, done: done(None, self._closed_in(body))

    def _closed_in(self, body: bytes) -> bytes:
        """Return the reply to another broker's `_find_closed_at`."""
        connections = set(msgspec.msgpack.decode(body))
        return msgspec.msgpack.encode(connections - self.open_connections)

    def on_link_down(self, link: PeerLink) -> None:
        self.seen_queues.clear()  # That broker may have removed a queue, and not yet its bindings.
        self._awaited_nodes.append(link.node)
        self.broker.hooks.call_later(
            AMQP_OWNER_WAIT_S, partial(self._awaited_nodes.remove, link.node)
        )

    async def find_closed(self, connections: set[str]) -> set[str]:
        """Return the connections that have ended, according to their brokers."""
        by_node: dict[str, set[str]] = {}
        for each in connections:
            by_node.setdefault(_node_of(each), set()).add(each)
        questions = [partial(self._find_closed_at, node, own) for node, own in by_node.items()]
        return set().union(*await gather(questions))

    def _find_closed_at(
        self, node: str, connections: set[str], done: Callable[[object], None]
    ) -> None:
        """Call `done` with the ended ones among some connections of one broker.

        In doubt, a connection counts as open, because its end can delete a queue.
        """

        def on_reply(failure: Mq9Error | None, reply: bytes) -> None:
            done(() if failure else msgspec.msgpack.decode(reply))

        if self._router is None or node == self.node:
            done(connections - self.open_connections)
        elif node in self._router.linked_nodes:
            self._router.request_node(
                node, InternalRequest(_CLOSED, msgspec.msgpack.encode(connections), on_reply)
            )
        else:
            done(connections if self._is_lost(node) else ())

    def _is_lost(self, node: str) -> bool:
        """Whether a broker without a link has had enough time to connect."""
        if node in self._awaited_nodes:
            return False
        return self.broker.clock.monotonic_s() >= self._started_s + AMQP_OWNER_WAIT_S

    def check_reachable(self, connection: str) -> None:
        """Raise UNAVAILABLE if the broker of a connection is out of reach.

        The client that waits for a queue may be the one that has lost this connection, and must try
        again.
        """
        if self._router is None:
            return
        node = _node_of(connection)
        if node != self.node and node not in self._router.linked_nodes:
            raise error(
                "UNAVAILABLE",
                reason="the queue belongs to a connection whose broker is out of reach, retry",
            )

    async def without_stale(
        self, exchange: bytes, routes: list[list[Binding]]
    ) -> list[list[Binding]]:
        """Return the routes without the bindings of queues that are gone.

        After a crash, a binding can outlive its queue. A new queue with the same name must not get
        its messages.
        """
        by_queue = {(each.queue, each.birth): each for bindings in routes for each in bindings}
        unseen = {queue: each for queue, each in by_queue.items() if queue not in self.seen_queues}
        if not unseen:
            return routes
        if len(self.seen_queues) > _SEEN_QUEUES_MAX:
            self.seen_queues.clear()
        checks = [
            call(self.own_port, "SCALE", each.queue, Ask(binding=each), int)
            for each in unseen.values()
        ]
        results = await gather([partial(spawn, each) for each in checks])
        stale = set()
        for queue, result in zip(unseen, results, strict=True):
            if isinstance(result, int):
                self.seen_queues.add(queue)
            elif isinstance(result, NotFound):  # Any other error leaves the question open.
                stale.add(queue)
        for queue in stale:
            binding = unseen[queue]
            self.forget(binding.source or exchange, binding)
        return [
            [each for each in bindings if (each.queue, each.birth) not in stale]
            for bindings in routes
        ]

    def forget(
        self, exchange: bytes, binding: Binding, done: Callable[[], None] = ignore_result
    ) -> None:
        """Remove the bindings of a queue that is gone. `done` follows the first attempt."""

        def on_result(result: object) -> None:
            if isinstance(result, Mq9Error) and result.retryable:
                self.broker.hooks.call_later(AMQP_RETRY_S, partial(self.forget, exchange, binding))
            done()

        if not self.broker.is_closed:
            spawn(call(self.own_port, "REMOVE", exchange, Ask(binding=binding), bool), on_result)
