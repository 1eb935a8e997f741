"""The operations of one connection on queues and exchanges, at the broker of its client.

Different brokers can lead these mailboxes, but each operation must see the effects of the earlier
ones. So the operations wait as *steps* in one line, and `_work` runs them in order. A step is a
publication, or a *job*: any other operation.

Consecutive publications to one exchange are routed together. Each message then takes one of three
paths:

    _send          for one queue: an ordinary SEND, whose result later publications do not await
    _store         for several queues: a request to the exchange, which commits all copies together
    _send_copies   for several queues of the default exchange: one SEND for each

If the line is empty, a plain message for a known queue of the default exchange skips it.
"""

import secrets
from collections import deque
from collections.abc import Callable, Coroutine, Iterable, Sequence
from functools import partial
from itertools import groupby, islice
from typing import Any, Final, NamedTuple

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
    EXCLUSIVE,
    NO_CONSUMER,
    Ask,
    Binding,
    Copies,
    Opened,
    refused,
)
from broker_node.protocols.amqp.routing.requests import RoutingExtension
from broker_node.protocols.amqp.routing.routes import Envelope, find_queues
from mq9.access.tenants import Names
from mq9.common.config.bounds import internal_bound
from mq9.common.config.limits import (
    AMQP_COPIES_BYTES_MAX,
    AMQP_HEADERS_BYTES_MAX,
    AMQP_RUN_MAX,
    HEADERS_BYTES_MAX,
    PAYLOAD_BYTES_MAX,
)
from mq9.errors import Mq9Error, from_reply
from mq9.nats.frames import Publish
from mq9.protocol.address import hash_token, new_secret, split_token

Routed = Callable[[bool | Failure], None]  # False: no queue takes the message

_GENERATED: Final = "amq.gen-"
# A connection remembers the addresses of so many queues.
_NAMES_MAX: Final = internal_bound("amqp.client.names", 1024)
_FLAGS: Final = ("durable", "exclusive", "auto_delete", "internal", "if_unused", "if_empty")


class OpenedQueue(NamedTuple):
    """The mailbox and the consumer group from which a consumer reads."""

    address: bytes
    opened: Opened
    group: str = model.GROUP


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
    """Whether a message has a priority or a short expiration, and so needs `_prepare`."""
    return b"amqp-" in header and bool(model.priority_in(header) or model.expires_soon(header))


def _for_all(count: int, done: Routed) -> Routed:
    """Return a callback that collects the results for `count` copies of a message.

    It calls `done` with the first failure, or else with whether any copy was routed.
    """
    results: list[bool | Failure] = []

    def on_result(result: bool | Failure) -> None:
        results.append(result)
        if len(results) < count:
            return
        failures = [each for each in results if not isinstance(each, bool)]
        done(failures[0] if failures else any(results))

    return on_result


def _direct_queue(has_copies: bool, routed: tuple[_Publication, list[Binding]]) -> Binding | None:
    """Return the binding of the one queue that gets the message with an ordinary SEND.

    None means that the message takes the path for several queues. `has_copies` tells whether any
    message of its burst goes to several queues of an exchange.
    """
    publication, bindings = routed
    if len(bindings) != 1:
        return None
    binding = bindings[0]
    if not has_copies or binding.is_limited:
        return binding
    # A change of the path waits for a commit, so plain messages go with those for several queues.
    may_have_options = b"9-" in publication.message.header  # "mq9-", in upper or lower case
    return binding if may_have_options else None


def _flags(method: Frame) -> model.Options:
    """Return the flags of a declaration or a deletion that are set."""
    return {name: True for name in _FLAGS if getattr(method, name, False)}


class Routing:
    """The operations of one connection on queues and exchanges, which run in order.

    Each `done` is called once, at once or later, with a result or a `Failure`.

    Invariants:

    - `_is_busy` is set while `_work` runs, and only this one coroutine takes steps.
    - While the connection is open, jobs and `_store` wait for the results of all earlier SENDs.
    - A publication counts in the extension's `unrouted_bytes` while it is in `_steps`.
    """

    def __init__(self, broker: Broker, port: Port, names: Names) -> None:
        """`names` maps the names in the tenant of the client."""
        self._broker = broker
        self._port = port
        self._names = names
        port.has_long_headers = True
        self._extension = broker.parts[RoutingExtension]
        self._id = f"{self._extension.node} {secrets.token_hex(8)}"
        self._extension.open_connections.add(self._id)
        self._addresses: dict[str, bytes] = {}  # the results of `_find`, by queue name
        # These two have addresses without owner tokens.
        self._consumers: dict[bytes, int] = {}  # the count for each queue, or EXCLUSIVE
        self._owned: set[bytes] = set()  # the exclusive queues
        self._steps: deque[_Publication | _Job] = deque()
        self._is_busy = False
        self._open_sends = 0  # without a result
        self._on_sends_ended: Callable[[], None] = ignore_result

    def address(self, queue: str) -> bytes:
        """Return the address of a queue at once. Unlike `find`, this asks no registry."""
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
        number: int = NO_CONSUMER,
    ) -> None:
        """Open a queue, and call `done` with an `OpenedQueue`.

        This is needed before a consumer begins, while it waits to become active, and before each
        `get`.
        """
        added = EXCLUSIVE if exclusive else int(consumes)
        self._add(_Job(partial(self._open, queue, added, number), done))

    def cancel(
        self, source: OpenedQueue, done: Callable[[Any], None], number: int = NO_CONSUMER
    ) -> None:
        """Tell a queue that the consumer with this number has ended."""
        public, _ = split_token(source.address)
        self._add(_Job(partial(self._cancel, public, number), done))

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
        is_for_known_queue = not exchange and not more_keys and key in self._addresses
        if is_for_known_queue and not self._is_busy:
            needs_checks = any(
                len(each.header) > HEADERS_BYTES_MAX or _depends_on_queue(each.header)
                for each, _ in messages
            )
            if not needs_checks:
                self._send("", Binding(self._addresses[key], key=key), messages)
                return
        size_bytes = sum(len(each.header) + len(each.payload) for each, _ in messages)
        self._extension.unrouted_bytes += size_bytes
        self._add(*[_Publication(exchange, key, more_keys, *each) for each in messages])

    def close(self, done: Callable[[Any], None] = ignore_result) -> None:
        """End the consumers and the exclusive queues. Publications continue."""
        self._extension.open_connections.discard(self._id)
        self._on_sends_ended()  # a closed port reports no results
        self._add(_Job(self._leave, done))

    # --- The line of steps ------------------------------------------------------------------------

    def _add(self, *steps: _Publication | _Job) -> None:
        self._steps.extend(steps)
        if not self._is_busy:
            self._is_busy = True
            spawn(self._work(), ignore_result)

    def _take(self) -> _Publication | _Job:
        step = self._steps.popleft()
        if isinstance(step, _Publication):
            self._extension.unrouted_bytes -= len(step.message.header) + len(step.message.payload)
        return step

    async def _work(self) -> None:
        """Run the steps until none is left."""
        while self._steps and not self._broker.is_closed:
            step = self._steps[0]
            if isinstance(step, _Job):
                await self._await_sends()
                work = step.work()
            else:
                work = self._publish(step.exchange)
            # `spawn` makes a result of each error, so that a failed step does not end this loop.
            (result,) = await gather([partial(spawn, work)])
            # `_publish` takes its steps itself, unless it has failed unexpectedly.
            if self._steps and self._steps[0] is step:
                self._take().done(result)
        self._is_busy = False

    async def _await_sends(self) -> None:
        """Wait until each SEND has its result, or the connection closes."""
        if self._open_sends and self._id in self._extension.open_connections:
            await wait(self._call_after_sends)
            self._on_sends_ended = ignore_result

    def _call_after_sends(self, callback: Callable[[], None]) -> None:
        self._on_sends_ended = callback

    # --- Requests to leaders ----------------------------------------------------------------------

    async def _call[T](
        self, command: str, address: bytes, kind: type[T], name: str = "", **fields: Any
    ) -> T:
        """Run a request for the queue or exchange `name`. `fields` are further fields of `Ask`."""
        token = b""
        if not address.startswith(model.EXCHANGES):
            address, token = split_token(address)
        ask = Ask(
            name=name,
            prefix=self._names.prefix,
            connection=self._id,
            owner_hash=hash_token(token),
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
        """Return the address of a queue, whose name can be that of an agent, and remember it."""
        address = self.address(queue)
        if queue in self._addresses:
            return address
        can_be_agent = queue != "" and not queue.startswith((_GENERATED, "$")) and "~" not in queue
        if can_be_agent:
            address = await self._agent_address(queue) or address
        if len(self._addresses) >= _NAMES_MAX:
            self._addresses.clear()
        self._addresses[queue] = address
        return address

    async def _agent_address(self, queue: str) -> bytes | None:
        """Return the other address for which a name stands, if the client has any right for it."""
        access = self._port.access
        name = self._names.full(queue)
        prefix = self._names.prefix
        found: str = await wait(lambda done: resolve_name(self._broker, name, done, done, prefix))
        if not found:
            return None
        address = found.encode()
        has_right = access is None or any(
            access.decide(each, address).is_permitted for each in Permission
        )
        return address if has_right and found != name else None

    def _exchange_address(self, name: str) -> bytes:
        if not name:
            raise AmqpError(Code.ACCESS_REFUSED, "operation not permitted on the default exchange")
        return model.exchange_address(self._names, name)

    # --- Methods ----------------------------------------------------------------------------------

    async def _run(self, method: Any) -> Frame:
        if isinstance(method, Queue.Declare):
            return await self._declare(method)
        if isinstance(method, Exchange.Declare):
            options = None if method.passive else self._exchange_options(method)
            await self._call_exchange("DECLARE_EXCHANGE", method.exchange, options)
            return Exchange.DeclareOk()
        if isinstance(method, Exchange.Delete):
            await self._call_exchange("DELETE_EXCHANGE", method.exchange, _flags(method))
            return Exchange.DeleteOk()
        if isinstance(method, Exchange.Bind | Exchange.Unbind):
            return await self._bind_exchange(method)
        return await self._run_on_queue(method)

    async def _call_exchange(self, command: str, name: str, options: model.Options | None) -> None:
        await self._call(command, self._exchange_address(name), object, name, options=options)

    async def _bind_exchange(self, method: Exchange.Bind | Exchange.Unbind) -> Frame:
        address = self._exchange_address(method.destination)
        if isinstance(method, Exchange.Bind):
            await self._bind("BIND_EXCHANGE", address, method.destination, method)
            return Exchange.BindOk()
        await self._bind("UNBIND_EXCHANGE", address, method.destination, method)
        return Exchange.UnbindOk()

    async def _run_on_queue(
        self, method: Queue.Delete | Queue.Purge | Queue.Bind | Queue.Unbind
    ) -> Frame:
        name = method.queue
        address = await self._find(name)
        if isinstance(method, Queue.Delete):
            count = await self._call("DELETE", address, int, name, options=_flags(method))
            self._owned.discard(split_token(address)[0])
            return Queue.DeleteOk(count)
        if isinstance(method, Queue.Purge):
            return Queue.PurgeOk(await self._purge(address, name))
        if isinstance(method, Queue.Bind):
            await self._bind("BIND", address, name, method)
            return Queue.BindOk()
        await self._bind("UNBIND", address, name, method)
        return Queue.UnbindOk()

    async def _purge(self, address: bytes, name: str) -> int:
        """Remove the ready messages of a queue in several requests, and return their number."""
        count, until_id = await self._call("PURGE", address, tuple[int, int], name)
        while until_id:
            more, until_id = await self._call(
                "PURGE", address, tuple[int, int], name, until_id=until_id
            )
            count += more
        return count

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
        return {"type": kind, **_flags(method), **arguments}

    async def _bind(self, command: str, address: bytes, name: str, method: Any) -> None:
        """Add or remove a binding that leads to this queue or exchange."""
        source = getattr(method, "source", None) or getattr(method, "exchange", "")
        self._exchange_address(source)  # This refuses the default exchange.
        arguments = texts_of_arguments(method.arguments or {})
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
            is_already_unbound = failure.code == Code.NOT_FOUND and command.startswith("UNBIND")
            if not is_already_unbound:
                raise

    async def _declare(self, method: Queue.Declare) -> Queue.DeclareOk:
        name = method.queue
        options = None
        if not method.passive:
            options = self._queue_options(method)
            name = name or _GENERATED + new_secret().decode()
        address = await self._find(name)
        messages, consumers = await self._call(
            "DECLARE", address, tuple[int, int], name, options=options
        )
        reply = Queue.DeclareOk("", messages, consumers)
        reply.queue = name  # The constructor rejects names that RabbitMQ accepts.
        if method.exclusive:
            self._owned.add(split_token(address)[0])
        return reply

    def _queue_options(self, method: Queue.Declare) -> model.Options:
        """Check a declaration that is not passive, and return its options."""
        if method.queue.startswith("amq."):
            public, _ = split_token(self.address(method.queue))
            if public not in self._owned:  # The owner may declare a generated name again.
                raise AmqpError(Code.ACCESS_REFUSED, "names that begin with 'amq.' are reserved")
        return _flags(method) | model.check_arguments(method.arguments or {})

    async def _open(self, queue: str, added: int, number: int) -> OpenedQueue:
        """Open a queue. `added` is 1 or EXCLUSIVE for a new consumer, and otherwise 0."""
        address = await self._find(queue)
        public, _ = split_token(address)
        count = self._consumers.get(public, 0)
        # The leader of the queue checks the same against the other connections.
        if count and added and EXCLUSIVE in (count, added):
            raise AmqpError(Code.ACCESS_REFUSED, f"queue '{queue}' in exclusive use")
        new_count = count + added if added else 0  # With 0, the leader keeps its count.
        opened = await self._call(
            "OPEN", address, Opened, queue, consumers=new_count, consumer=number
        )
        if added:
            self._consumers[public] = new_count
        return OpenedQueue(address, opened)

    async def _cancel(self, address: bytes, number: int) -> None:
        count = self._consumers.pop(address, 1)
        remaining = 0 if count == EXCLUSIVE else count - 1
        if remaining:
            self._consumers[address] = remaining
        await self._call("CANCEL", address, object, consumers=remaining, consumer=number)

    async def _leave(self) -> None:
        """Tell the queues of this connection that it has ended.

        If this fails, the leader of a queue finds it out later.
        """
        addresses = {*self._owned, *self._consumers}
        self._owned = set()
        self._consumers = {}
        for address in addresses:
            await model.call(self._port, "CANCEL", address, Ask(), object)

    # --- Publishing -------------------------------------------------------------------------------

    async def _publish(self, exchange: str) -> None:
        """Route and send the first publications. If routing fails, all of them get the error."""
        burst = self._next_burst(exchange)
        try:
            routes = await self._route(exchange, burst)
        except (Mq9Error, AmqpError) as failure:
            for _ in burst:
                self._take().done(failure.with_traceback(None))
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
        """Return the first steps while they are publications to this exchange, but leave them."""
        burst: list[_Publication] = []
        size_bytes = 0
        for step in islice(self._steps, AMQP_RUN_MAX):
            if isinstance(step, _Job) or step.exchange != exchange:
                break
            if size_bytes >= PAYLOAD_BYTES_MAX:
                break
            burst.append(step)
            size_bytes += len(step.message.header) + len(step.message.payload)
        return burst

    def _take_routed(
        self, burst: list[_Publication], routes: list[list[Binding]]
    ) -> list[tuple[_Publication, list[Binding]]]:
        """Take as many publications as one commit can have, and return them with their routes.

        Those that the client may not send get their error. The rest of the burst stays in `_steps`,
        and is routed again.
        """
        routed: list[tuple[_Publication, list[Binding]]] = []
        size_bytes = 0
        for each, bindings in zip(burst, routes, strict=False):
            size_bytes += len(bindings) * len(each.message.payload)
            # A commit checks the capacity of its queues once, so it can have only one copy for a
            # queue with a limit.
            must_be_first = len(bindings) > 1 and any(binding.is_limited for binding in bindings)
            if routed and (must_be_first or size_bytes > AMQP_COPIES_BYTES_MAX):
                break
            self._take()
            try:
                self._check(each, len(bindings))
                routed.append((each, bindings))
            except (Mq9Error, AmqpError) as failure:
                each.done(failure.with_traceback(None))
        return routed

    async def _route(self, exchange: str, burst: list[_Publication]) -> list[list[Binding]]:
        """Return the bindings for each of the first publications: possibly not for all."""
        if exchange:
            address = self._exchange_address(exchange)
            ask = Ask(exchange, connection=self._id)
            envelopes = [Envelope(each.key, each.more_keys, each.message.header) for each in burst]
            routes = await find_queues(self._port, address, ask, envelopes)
            routes = await self._extension.without_stale(address, routes)
        else:
            routes = []
            for each in burst:  # In the default exchange, each key is the name of a queue.
                keys = dict.fromkeys((each.key, *each.more_keys))
                routes.append([Binding(await self._find(key), key=key) for key in keys])
        return await self._prepare(burst, routes, has_max_priorities=bool(exchange))

    async def _prepare(
        self, burst: list[_Publication], routes: list[list[Binding]], *, has_max_priorities: bool
    ) -> list[list[Binding]]:
        """Tell the queues about messages that expire soon, and complete the routes.

        A message with a priority needs the `max_priority` of its queue. Stored bindings have it,
        but those of the default exchange do not.
        """
        to_ask: dict[bytes, bool] = {}  # for each queue, whether one of its messages expires soon
        for each, bindings in zip(burst, routes, strict=False):
            header = each.message.header
            if not _depends_on_queue(header):
                continue
            is_short = model.expires_soon(header) is not None
            if is_short or not has_max_priorities:
                for binding in bindings:
                    to_ask[binding.queue] = is_short or to_ask.get(binding.queue, False)
        if not to_ask:
            return routes
        max_priorities = {
            queue: await self._call("SCALE", queue, int, has_short_life=is_short)
            for queue, is_short in to_ask.items()
        }
        return [
            [
                replace(each, max_priority=max_priorities.get(each.queue, each.max_priority))
                for each in bindings
            ]
            for bindings in routes
        ]

    def _check(self, publication: _Publication, queues: int) -> None:
        """Raise an error if the client may not use the exchange, or the message exceeds a limit.

        The right for each queue is checked later, when the message is sent there.
        """
        access = self._port.access
        message = publication.message
        if access is not None and publication.exchange:
            name = self._exchange_address(publication.exchange).removeprefix(model.EXCHANGES)
            decision = access.decide("publish", name)
            if not access.is_message_permitted(decision, len(message.payload)):
                if self._broker.audit is not None:
                    self._broker.audit.add_refusal(self._port.actor, "PUB", name, "FORBIDDEN")
                raise access.forbidden("publish", name)
            if message.reply and not self._broker.publisher.may_name_reply(access, message.reply):
                raise access.forbidden("ask for a reply to", message.reply)
        if len(message.header) > AMQP_HEADERS_BYTES_MAX:
            raise refused(
                f"the properties and headers need more than {AMQP_HEADERS_BYTES_MAX} bytes as lines"
            )
        model.check_copies(queues, len(message.payload))

    def _send(
        self, exchange: str, binding: Binding, messages: Sequence[tuple[Publish, Routed]]
    ) -> None:
        """Begin a SEND for each message to the queue of a binding."""
        if highest := binding.max_priority:
            messages = [
                (Publish(b"", each.reply, model.scaled(each.header, highest), each.payload), done)
                for each, done in messages
            ]
        self._open_sends += len(messages)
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
        else:  # The queue is gone, so the binding or the remembered address is stale.
            if exchange:
                self._extension.forget(binding.source or self._exchange_address(exchange), binding)
            else:
                self._addresses.pop(binding.key, None)
            done(False)
        self._open_sends -= 1
        if not self._open_sends:
            self._on_sends_ended()

    async def _store(self, exchange: str, routed: list[tuple[_Publication, list[Binding]]]) -> None:
        """Let the exchange's leader copy messages to their queues, and report the results."""
        messages = [
            Copies(bindings, each.message.header, each.message.reply, each.message.payload)
            for each, bindings in routed
        ]
        results: Sequence[bool | tuple[str, str] | Failure] = [False] * len(routed)
        try:
            if any(each.bindings for each in messages):
                await self._await_sends()
                results = await self._call(
                    "PUBLISH",
                    self._exchange_address(exchange),
                    list[bool | tuple[str, str]],
                    exchange,
                    messages=messages,
                )
        except (Mq9Error, AmqpError) as failure:
            results = [failure] * len(routed)
        for (each, _), result in zip(routed, results, strict=True):
            each.done(from_reply(*result) if isinstance(result, tuple) else result)
