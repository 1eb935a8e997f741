"""What one connection does with queues and exchanges. Each step sees the effects of the earlier ones."""

from __future__ import annotations

import secrets
from collections import deque
from collections.abc import Callable, Coroutine, Iterable, Sequence
from functools import partial
from itertools import groupby, islice
from typing import Any, Final, NamedTuple, TypeVar

import msgspec
from msgspec.structs import replace
from pamqp.base import Frame
from pamqp.commands import Exchange, Queue

from broker_node.core import (
    Broker,
    Permission,
    Port,
    Sent,
    gather,
    ignore_result,
    resolve_name,
    spawn,
    wait,
)
from broker_node.protocols.amqp.errors import AmqpError, Code, Failure
from broker_node.protocols.amqp.routing import model
from broker_node.protocols.amqp.routing.matching import texts_of_arguments
from broker_node.protocols.amqp.routing.model import (
    ALTERNATE,
    Ask,
    Binding,
    Copies,
    Opened,
    refused,
)
from broker_node.protocols.amqp.routing.requests import RoutingExtension
from broker_node.protocols.amqp.routing.routes import Envelope, find_queues
from mq9.access.tenants import Names
from mq9.bounds import internal_bound
from mq9.errors import Mq9Error, error, from_reply
from mq9.features import AMQP, AMQP_ROUTES
from mq9.limits import (
    AMQP_COPIES_BYTES_MAX,
    AMQP_HEADERS_BYTES_MAX,
    AMQP_RUN_MAX,
    HEADERS_BYTES_MAX,
    PAYLOAD_BYTES_MAX,
)
from mq9.nats.frames import Publish
from mq9.protocol.address import hash_token, new_secret, split_token

T = TypeVar("T")
Routed = Callable[[bool | Failure], None]

_GENERATED: Final = "amq.gen-"
# whose address a connection remembers
_NAMES_MAX: Final = internal_bound("amqp.client.names", 1024)
_FLAGS: Final = ("durable", "exclusive", "auto_delete", "internal", "if_unused", "if_empty")


class OpenedQueue(NamedTuple):
    """The mailbox and the consumer group from which a consumer reads."""

    address: bytes
    opened: Opened
    group: str = model.GROUP
    is_own: bool = False


class _Publication(NamedTuple):
    exchange: str
    key: str
    more_keys: tuple[str, ...]
    message: Publish
    done: Routed


class _Job(NamedTuple):
    work: Callable[[], Coroutine[Any, None, object]]
    done: Callable[[Any], None]


def _depends_on_queue(header: bytes) -> bool:
    return b"amqp-" in header and bool(model.priority_in(header) or model.expires_soon(header))


def _for_all(count: int, done: Routed) -> Routed:
    """Return a callback that collects the results for `count` copies of a message.

    It calls `done` with the first failure, or else with whether any copy was routed.
    """
    results: list[bool | Failure] = []

    def on_result(result: bool | Failure) -> None:
        results.append(result)
        if len(results) == count:
            done(next((each for each in results if not isinstance(each, bool)), any(results)))

    return on_result


def _direct_queue(has_copies: bool, routed: tuple[_Publication, list[Binding]]) -> Binding | None:
    """Return the binding of the one queue that gets the message with an ordinary SEND.

    None means that the message takes the path for several queues.
    """
    publication, bindings = routed
    if len(bindings) != 1:
        return None
    # A change of the way waits for a commit, so plain messages go with those for several queues.
    if has_copies and not bindings[0].is_limited and b"9-" not in publication.message.header:
        return None
    return bindings[0]


def _flags(method: Frame) -> model.Options:
    return {name: True for name in _FLAGS if getattr(method, name, False)}


class Routing:
    """The operations of one connection on queues and exchanges, which run in order.

    Each `done` is called once, at once or later, with a result or a `Failure`.
    """

    def __init__(self, broker: Broker, port: Port, names: Names) -> None:
        """`names` maps the names in the tenant of the client."""
        self._broker, self._port, self._names = broker, port, names
        port.has_long_headers = True
        self._extension = broker.parts[RoutingExtension]
        self._id = f"{self._extension.node} {secrets.token_hex(8)}"
        self._extension.open_connections.add(self._id)
        self._addresses: dict[str, bytes] = {}
        self._consumers: dict[bytes, int] = {}  # by address, as in `Declared`
        self._owned: set[bytes] = set()
        self._steps: deque[_Publication | _Job] = deque()
        self._is_busy = False
        self._sends = 0  # without a result
        self._on_sent_all: Callable[[], None] = ignore_result

    def address(self, queue: str) -> bytes:
        return self._addresses.get(queue) or model.queue_address(self._names, queue)

    def find(self, queue: str, done: Callable[[Any], None]) -> None:
        """Call `done` with the address of a queue, whose name can be that of an agent."""
        self._add(_Job(partial(self._find, queue), done))

    def run(self, method: Frame, done: Callable[[Any], None]) -> None:
        """Run a method of the classes Queue and Exchange, and call `done` with its reply."""
        self._add(_Job(partial(self._run, method), done))

    def open(
        self,
        queue: str,
        done: Callable[[Any], None],
        *,
        consumes: bool,
        exclusive: bool = False,
        number: int = -1,
    ) -> None:
        """Open a queue, and call `done` with an `OpenedQueue`.

        This is needed before a consumer begins, while it waits for its turn, and before each `get`.
        """
        self._add(
            _Job(partial(self._open, queue, -1 if exclusive else int(consumes), number), done)
        )

    def cancel(self, source: OpenedQueue, done: Callable[[Any], None], number: int = -1) -> None:
        self._add(_Job(partial(self._cancel, split_token(source.address)[0], number), done))

    def publish(
        self,
        exchange: str,
        key: str,
        messages: Sequence[tuple[Publish, Routed]],
        more_keys: tuple[str, ...] = (),
    ) -> None:
        """Route messages through an exchange.

        The result says whether a queue has the message. `more_keys` has the routing keys in the
        headers CC and BCC.
        """
        is_known = not (exchange or more_keys or self._is_busy) and key in self._addresses
        if is_known and not any(
            len(each.header) > HEADERS_BYTES_MAX or _depends_on_queue(each.header)
            for each, _ in messages
        ):
            self._send("", Binding(self._addresses[key], key=key), messages)
        else:
            self._extension.unrouted_bytes += sum(
                len(each.header) + len(each.payload) for each, _ in messages
            )
            self._add(*[_Publication(exchange, key, more_keys, *each) for each in messages])

    def close(self, done: Callable[[Any], None] = ignore_result) -> None:
        """End the consumers and the exclusive queues. Publications continue."""
        self._extension.open_connections.discard(self._id)
        self._on_sent_all()  # a closed port reports no results
        self._add(_Job(self._leave, done))

    def _add(self, *steps: _Publication | _Job) -> None:
        self._steps.extend(steps)
        if not self._is_busy:
            self._is_busy = True
            spawn(self._work(), ignore_result)

    def _take(self) -> _Publication | _Job:
        if isinstance(step := self._steps.popleft(), _Publication):
            self._extension.unrouted_bytes -= len(step.message.header) + len(step.message.payload)
        return step

    async def _work(self) -> None:
        while self._steps and not self._broker.is_closed:
            if isinstance(step := self._steps[0], _Job):
                await self._sent_all()
            (result,) = await gather(
                [
                    partial(
                        spawn,
                        step.work() if isinstance(step, _Job) else self._publish(step.exchange),
                    )
                ]
            )
            if self._steps and self._steps[0] is step:
                self._take().done(result)
        self._is_busy = False

    async def _sent_all(self) -> None:
        if self._sends and self._id in self._extension.open_connections:
            await wait(partial(setattr, self, "_on_sent_all"))
            self._on_sent_all = ignore_result

    def _require(self, level: int, what: str) -> None:
        if self._broker.feature_level < level:
            raise error("UNAVAILABLE", reason=f"{what} needs the newest release on all brokers")

    async def _call(
        self, command: str, address: bytes, kind: type[T], name: str = "", **fields: Any
    ) -> T:
        self._require(AMQP, "AMQP")
        address, token = (
            (address, b"") if address.startswith(model.EXCHANGES) else split_token(address)
        )
        ask = Ask(
            name,
            self._names.prefix,
            self._id,
            hash_token(token),
            is_exact=self._names.is_exact,
            **fields,
        )
        try:
            return await model.call(self._port, command, address, ask, kind)
        except Mq9Error as failure:
            if failure.code != "MAILBOX_NOT_FOUND":
                raise
        self._addresses.pop(name, None)
        raise AmqpError(Code.NOT_FOUND, f"no queue '{name}'")

    async def _find(self, queue: str) -> bytes:
        """The address of a queue, whose name can be that of an agent."""
        address, access = self.address(queue), self._port.access
        if queue not in self._addresses:
            if queue and not queue.startswith((_GENERATED, "$")) and "~" not in queue:
                name = self._names.full(queue)
                found = (
                    await wait(
                        lambda done: resolve_name(
                            self._broker, name, done, done, self._names.prefix
                        )
                    )
                ).encode()
                if found and (
                    access is None
                    or any(access.decide(each, found).is_permitted for each in Permission)
                ):
                    address = address if found == name.encode() else found
            if len(self._addresses) >= _NAMES_MAX:
                self._addresses.clear()
            self._addresses[queue] = address
        return address

    def _exchange(self, name: str) -> bytes:
        if not name:
            raise AmqpError(Code.ACCESS_REFUSED, "operation not permitted on the default exchange")
        return model.exchange_address(self._names, name)

    # --- Methods --------------------------------------------------------------------------------------------------

    async def _run(self, method: Any) -> Frame:
        if isinstance(method, Queue.Declare):
            return await self._declare(method)
        if isinstance(method, Exchange.Declare):
            options = None if method.passive else self._exchange_options(method)
            await self._call(
                "DECLARE_EXCHANGE",
                self._exchange(method.exchange),
                object,
                method.exchange,
                options=options,
            )
            return Exchange.DeclareOk()
        if isinstance(method, Exchange.Delete):
            await self._call(
                "DELETE_EXCHANGE",
                self._exchange(method.exchange),
                object,
                method.exchange,
                options=_flags(method),
            )
            return Exchange.DeleteOk()
        if isinstance(method, Exchange.Bind | Exchange.Unbind):
            self._require(AMQP_ROUTES, "a binding between exchanges")
            is_new, destination = isinstance(method, Exchange.Bind), method.destination
            await self._bind(
                "BIND_EXCHANGE" if is_new else "UNBIND_EXCHANGE",
                self._exchange(destination),
                destination,
                method,
            )
            return Exchange.BindOk() if is_new else Exchange.UnbindOk()
        address = await self._find(name := method.queue)
        if isinstance(method, Queue.Delete):
            count = await self._call("DELETE", address, int, name, options=_flags(method))
            self._owned.discard(split_token(address)[0])
            return Queue.DeleteOk(count)
        if isinstance(method, Queue.Purge):
            count, until_id = await self._call("PURGE", address, tuple[int, int], name)
            while until_id:
                more, until_id = await self._call(
                    "PURGE", address, tuple[int, int], name, until_id=until_id
                )
                count += more
            return Queue.PurgeOk(count)
        is_new = isinstance(method, Queue.Bind)
        await self._bind("BIND" if is_new else "UNBIND", address, name, method)
        return Queue.BindOk() if is_new else Queue.UnbindOk()

    def _exchange_options(self, method: Exchange.Declare) -> model.Options:
        if (kind := method.exchange_type) not in model.BUILT_IN.values():
            raise AmqpError(
                Code.COMMAND_INVALID,
                f"the exchange type '{kind}' is not supported: use direct, fanout, topic or headers",
            )
        arguments = method.arguments or {}
        for name, value in arguments.items():
            if name != ALTERNATE:
                raise refused(f"the argument '{name}' is not supported")
            if not isinstance(value, str):
                raise refused(f"invalid arg '{name}': it must be the name of an exchange")
        if arguments or kind == "headers":
            self._require(AMQP_ROUTES, "this exchange")
        return {"type": kind, **_flags(method), **arguments}

    async def _bind(self, command: str, address: bytes, name: str, method: Any) -> None:
        """Add or remove a binding that leads to this queue or exchange."""
        source = getattr(method, "source", None) or getattr(method, "exchange", "")
        self._exchange(source)
        if arguments := texts_of_arguments(method.arguments or {}):
            self._require(AMQP_ROUTES, "a binding with arguments")
        try:
            await self._call(
                command,
                address,
                object,
                name,
                exchange=source,
                keys=[method.routing_key],
                arguments=arguments,
            )
        except AmqpError as failure:
            if failure.code != Code.NOT_FOUND or not command.startswith("UN"):
                raise

    async def _declare(self, method: Queue.Declare) -> Queue.DeclareOk:
        name, options = method.queue, None
        if not method.passive:
            if name.startswith("amq.") and split_token(self.address(name))[0] not in self._owned:
                raise AmqpError(Code.ACCESS_REFUSED, "names that begin with 'amq.' are reserved")
            name, options = (
                name or _GENERATED + new_secret().decode(),
                _flags(method) | model.check_arguments(method.arguments or {}),
            )
            if any(each in options for each in model.SINCE_ROUTES):
                self._require(AMQP_ROUTES, "this queue")
        address = await self._find(name)
        reply = Queue.DeclareOk(
            "", *await self._call("DECLARE", address, tuple[int, int], name, options=options)
        )
        reply.queue = name  # the constructor rejects names that RabbitMQ accepts
        if method.exclusive:
            self._owned.add(split_token(address)[0])
        return reply

    async def _open(self, queue: str, more: int, number: int) -> OpenedQueue:
        address = await self._find(queue)
        count = self._consumers.get(public := split_token(address)[0], 0)
        if count and more and min(count, more) < 0:
            raise AmqpError(Code.ACCESS_REFUSED, f"queue '{queue}' in exclusive use")
        reply = await self._call(
            "OPEN", address, object, queue, consumers=more and count + more, consumer=number
        )
        if more:
            self._consumers[public] = count + more
        return OpenedQueue(
            address, Opened(reply) if isinstance(reply, int) else msgspec.convert(reply, Opened)
        )

    async def _cancel(self, address: bytes, number: int) -> None:
        if count := abs(self._consumers.pop(address, 1)) - 1:
            self._consumers[address] = count
        await self._call("CANCEL", address, object, consumers=count, consumer=number)

    async def _leave(self) -> None:
        """Tell the queues of this connection that it has ended.

        If this fails, the leader of a queue finds it out later.
        """
        addresses, self._owned, self._consumers = {*self._owned, *self._consumers}, set(), {}
        for address in addresses:
            await model.call(self._port, "CANCEL", address, Ask(), object)

    # --- Publishing -----------------------------------------------------------------------------------------------

    async def _publish(self, exchange: str) -> None:
        """Take the first publications. If their queues cannot be found, all of them get the error."""
        burst = self._next_burst(exchange)
        try:
            routes = await self._route(exchange, burst)
        except (Mq9Error, AmqpError) as failure:
            for _ in burst:
                self._take().done(failure)
            return
        routed = self._take_routed(burst, routes)
        has_copies = bool(exchange) and any(len(bindings) > 1 for _, bindings in routed)
        for binding, same in groupby(routed, partial(_direct_queue, has_copies)):
            if binding is not None:
                self._send(exchange, binding, [(each.message, each.done) for each, _ in same])
            elif exchange:
                await self._store(exchange, list(same))
            else:
                self._send_copies(same)

    def _next_burst(self, exchange: str) -> list[_Publication]:
        """The first steps, while they are publications to this exchange."""
        burst: list[_Publication] = []
        size_bytes = 0
        for step in islice(self._steps, AMQP_RUN_MAX):
            if (
                isinstance(step, _Job)
                or step.exchange != exchange
                or size_bytes >= PAYLOAD_BYTES_MAX
            ):
                break
            burst.append(step)
            size_bytes += len(step.message.header) + len(step.message.payload)
        return burst

    def _take_routed(
        self, burst: list[_Publication], routes: list[list[Binding]]
    ) -> list[tuple[_Publication, list[Binding]]]:
        """Take as many publications as one commit can have. Those that the client may not send get their error."""
        routed: list[tuple[_Publication, list[Binding]]] = []
        size_bytes = 0
        for each, bindings in zip(burst, routes, strict=False):
            size_bytes += len(bindings) * len(each.message.payload)
            # A commit checks the room of its queues once, so it can have only one copy for a queue with a limit.
            must_be_first = len(bindings) > 1 and any(binding.is_limited for binding in bindings)
            if routed and (must_be_first or size_bytes > AMQP_COPIES_BYTES_MAX):
                break
            self._take()
            try:
                self._check(each, len(bindings))
                routed.append((each, bindings))
            except (Mq9Error, AmqpError) as failure:
                each.done(failure)
        return routed

    async def _route(self, exchange: str, burst: list[_Publication]) -> list[list[Binding]]:
        if any(each.more_keys for each in burst):
            self._require(AMQP_ROUTES, "CC")
        if exchange:
            self._require(AMQP, "AMQP")
            address, ask = self._exchange(exchange), Ask(exchange, connection=self._id)
            envelopes = [Envelope(each.key, each.more_keys, each.message.header) for each in burst]
            routes = await self._extension.without_stale(
                address, await find_queues(self._port, address, ask, envelopes)
            )
        else:
            routes = [
                [
                    Binding(await self._find(key), key=key)
                    for key in dict.fromkeys((each.key, *each.more_keys))
                ]
                for each in burst
            ]
        return await self._prepare(burst, routes, has_scales=bool(exchange))

    async def _prepare(
        self, burst: list[_Publication], routes: list[list[Binding]], *, has_scales: bool
    ) -> list[list[Binding]]:
        """Tell the queues about messages that expire soon, and get the `max_priority` that their bindings lack."""
        asked: dict[bytes, bool] = {}
        for each, bindings in zip(burst, routes, strict=False):
            if _depends_on_queue(header := each.message.header):
                is_short = (
                    self._broker.feature_level >= AMQP_ROUTES
                    and model.expires_soon(header) is not None
                )
                if is_short or not has_scales:
                    asked |= {
                        binding.queue: is_short or asked.get(binding.queue, False)
                        for binding in bindings
                    }
        if not asked:
            return routes
        scales = {
            queue: await self._call("SCALE", queue, int, has_short_life=is_short)
            for queue, is_short in asked.items()
        }
        return [
            [
                replace(each, max_priority=scales.get(each.queue, each.max_priority))
                for each in bindings
            ]
            for bindings in routes
        ]

    def _check(self, publication: _Publication, queues: int) -> None:
        access, message = self._port.access, publication.message
        if access is not None and publication.exchange:
            name = self._exchange(publication.exchange).removeprefix(model.EXCHANGES)
            if not access.is_message_permitted(
                access.decide("publish", name), len(message.payload)
            ):
                if self._broker.audit is not None:
                    self._broker.audit.add_refusal(self._port.actor, "PUB", name, "FORBIDDEN")
                raise access.forbidden("publish", name)
            if message.reply and not self._broker.publisher.may_name_reply(access, message.reply):
                raise access.forbidden("ask for a reply to", message.reply)
        if len(message.header) > AMQP_HEADERS_BYTES_MAX:
            raise refused(
                f"the properties and headers need more than {AMQP_HEADERS_BYTES_MAX} bytes as lines"
            )
        if len(message.header) > HEADERS_BYTES_MAX:
            self._require(AMQP_ROUTES, "a message with such long headers")
        model.check_copies(queues, len(message.payload))

    def _send(
        self, exchange: str, binding: Binding, messages: Sequence[tuple[Publish, Routed]]
    ) -> None:
        if scale := binding.max_priority:
            messages = [
                (Publish(b"", m.reply, model.scaled(m.header, scale), m.payload), done)
                for m, done in messages
            ]
        self._sends += len(messages)
        self._port.send(
            binding.queue,
            [
                (message, partial(self._on_sent, exchange, binding, done))
                for message, done in messages
            ],
        )

    def _send_copies(self, routed: Iterable[tuple[_Publication, list[Binding]]]) -> None:
        """Send each queue its own SEND, because the default exchange has no commit of its own."""
        for each, bindings in routed:
            done = _for_all(len(bindings), each.done)
            for binding in bindings:
                self._send("", binding, [(each.message, done)])

    def _on_sent(
        self, exchange: str, binding: Binding, done: Routed, result: Sent | Mq9Error
    ) -> None:
        if not isinstance(result, Mq9Error):
            done(True)
        elif result.code != "MAILBOX_NOT_FOUND":
            done(result)
        else:
            if exchange:
                self._extension.forget(binding.source or self._exchange(exchange), binding)
            else:
                self._addresses.pop(binding.key, None)
            done(False)
        self._sends -= 1
        if not self._sends:
            self._on_sent_all()

    async def _store(self, exchange: str, routed: list[tuple[_Publication, list[Binding]]]) -> None:
        messages = [
            Copies(bindings, each.message.header, each.message.reply, each.message.payload)
            for each, bindings in routed
        ]
        results: Sequence[bool | tuple[str, str] | Failure] = [False] * len(routed)
        try:
            if any(each.bindings for each in messages):
                await self._sent_all()
                results = await self._call(
                    "PUBLISH",
                    self._exchange(exchange),
                    list[bool | tuple[str, str]],
                    exchange,
                    messages=messages,
                )
        except (Mq9Error, AmqpError) as failure:
            results = [failure] * len(routed)
        for (each, _), result in zip(routed, results, strict=True):
            each.done(from_reply(*result) if isinstance(result, tuple) else result)
