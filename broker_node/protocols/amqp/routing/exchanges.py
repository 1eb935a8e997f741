"""Exchanges at the leader of their slot.

An exchange is an internal mailbox with one message for each binding. The key of this message is a
hash of the binding's destination and name, so a repeated binding replaces the earlier one. For
matching, the leader loads the bindings into a *table* (`Bindings`).

    declare, delete   requests of a client for this exchange
    bind, unbind      requests of a client for this exchange as the destination of a binding
    add, remove       requests from the leader of a binding's destination
    route             tells a publisher's broker where messages go
    store             copies messages to several queues, as transfers in one commit

The destination of a binding (`Binding.queue`) is a queue or another exchange. Its random *birth*
distinguishes its bindings from those of an earlier destination with the same name.

The grants in one call of `require` are alternatives: any one of them is enough.
"""

import secrets
from collections.abc import Callable, Iterable
from functools import cache, partial
from hashlib import sha256
from itertools import islice
from typing import Final

import msgspec

from broker_node.core import (
    BROKER,
    FOREVER,
    Definition,
    Mailbox,
    NewMessage,
    Offer,
    Origin,
    Partition,
    Port,
    Request,
    admit,
    admit_then,
    gather,
    ignore_result,
    wait,
)
from broker_node.protocols.amqp.errors import AmqpError, Code
from broker_node.protocols.amqp.routing import model
from broker_node.protocols.amqp.routing.matching import Bindings, check_mode
from broker_node.protocols.amqp.routing.model import (
    ALTERNATE,
    Ask,
    Binding,
    Copies,
    Declared,
    Texts,
    need,
    refused,
    require,
)
from broker_node.protocols.amqp.routing.narrow_numbers import is_narrow_form
from mq9.common.config.bounds import internal_bound
from mq9.common.config.limits import (
    AMQP_BINDINGS_MAX,
    AMQP_COPIES_MAX,
    AMQP_MATCH_STEPS_MAX,
    AMQP_QUEUE_USERS_MAX,
)
from mq9.errors import Mq9Error, NotLoaded, error
from mq9.protocol.headers import with_lines
from mq9.protocol.message import StoredMessage
from mq9.protocol.options import SendOptions
from mq9.protocol.priority import NORMAL

COPY: Final = Origin(
    name="a message for several queues",
    permits=("delay",),
    grant="send",
    policy="request",
    is_request=True,
)
# One commit removes so many bindings, so that other clients wait only milliseconds.
_REMOVED_MAX: Final = internal_bound("amqp.exchanges.removed", 256)
_LOADED_MAX: Final = internal_bound("amqp.exchanges.loaded", 500)  # bindings in one iteration
_TABLES_MAX: Final = internal_bound("amqp.exchanges.tables", 1024)  # of one partition in memory
_GONE: Final = "MAILBOX_NOT_FOUND"
_FULL: Final = "MAILBOX_FULL"

# Whether any queue has the message, or the code and the text of its error.
_Result = bool | tuple[str, str]


async def check_queues(
    partition: Partition, source: Mailbox, queues: Iterable[bytes], account: str
) -> dict[bytes, Mq9Error]:
    """Return the error of each queue that cannot take a message, by its address."""
    check = partial(partition.transfers.check, source, account=account)
    addresses = list(dict.fromkeys(queues))
    # One check of all queues is enough if it succeeds. Its error does not tell which have failed.
    failures = await gather([partial(check, addresses)])
    if failures[0] is not None and len(addresses) > 1:
        failures = await gather([partial(check, [each]) for each in addresses])
    partition.check_open()
    return {
        address: failure
        for address, failure in zip(addresses, failures, strict=False)
        if failure is not None
    }


def _is_named(binding: Binding, ask: Ask) -> bool:
    """Whether a request to unbind has the key and the arguments of this binding."""
    if binding.key not in ask.keys:
        return False
    return binding.arguments == ask.arguments or is_narrow_form(binding.arguments, ask.arguments)


def _key_of(binding: Binding) -> bytes:
    """Return the mq9-key of the message that stores a binding."""
    return sha256(b"%b %b" % (binding.queue, binding.name.encode())).hexdigest().encode()


class Exchanges:
    """The handlers for the exchanges of one partition.

    Invariants:

    - A table includes the staged changes, so it is dropped if their commit fails.
    - `tables` is a cache. A table begins to load only while its mailbox has no staged changes, and
      no handler sees it before it is complete.
    """

    def __init__(
        self, partition: Partition, port: Port, forget: Callable[[bytes, Binding], None]
    ) -> None:
        """Create the handlers.

        `forget` gets the address of an exchange, and a binding whose destination is gone. It asks
        the leader of that exchange to remove the bindings of this destination.
        """
        self._partition = partition
        self._port = port
        self._forget = forget
        self.tables: dict[int, Bindings] = {}  # by mailbox id; the least recently used is first

    async def _find(
        self, request: Request, ask: Ask, options: model.Options | None = None
    ) -> tuple[Mailbox, Bindings]:
        """Return the mailbox and the bindings of an exchange.

        With `options`, a missing exchange is created. A large table loads over several iterations,
        in which the exchange can be removed, so each pass of the loop looks it up again.
        """
        partition = self._partition
        while True:
            mailbox = partition.mailboxes.lookup(request.argument)
            if mailbox is not None and mailbox.id not in self.tables and mailbox.staged_ops:
                await self._commit(mailbox)  # The store lacks some bindings until then.
            else:
                if mailbox is None:
                    mailbox = self._create(request, ask, options)
                table = self._load(mailbox)
                if table.loaded_id is None:  # The table is complete.
                    return mailbox, table
                await wait(partition.timers.at, 0)  # Yield to other clients.
            partition.check_open()

    def _create(self, request: Request, ask: Ask, options: model.Options | None) -> Mailbox:
        """Stage a new exchange. A built-in one is created at its first use, and needs no grant."""
        if ask.name in model.BUILT_IN:
            options = {"type": model.BUILT_IN[ask.name], "durable": True}
        elif options is None:
            raise AmqpError(Code.NOT_FOUND, f"no exchange '{ask.name}'")
        elif ask.name.startswith("amq."):
            raise AmqpError(Code.ACCESS_REFUSED, "names that begin with 'amq.' are reserved")
        else:
            require(request, need("manage", request.argument))
        declared = Declared(options)
        if options.get(ALTERNATE):
            require(request, need("publish", model.exchange_address(ask.names, options[ALTERNATE])))
            declared = Declared(
                options, prefix=ask.prefix, author=request.author, is_exact=ask.is_exact
            )
        definition = model.with_declared(
            Definition(0, self._partition.clock.wall_ms(), retention=FOREVER), declared
        )
        return self._partition.mailboxes.create(
            request.argument, definition, ignore_result, request.account
        )

    def _load(self, mailbox: Mailbox) -> Bindings:
        """Return the table of an exchange, after loading its next rows if it lacks some."""
        table = self.tables.pop(mailbox.id, None)
        if table is None:
            table = Bindings(model.declared_in(mailbox.definition))
            if len(self.tables) >= _TABLES_MAX:
                del self.tables[next(iter(self.tables))]
        self.tables[mailbox.id] = table
        if table.loaded_id is None:
            return table
        reader = self._partition.reader
        rows = list(islice(reader.tier(mailbox, NORMAL, table.loaded_id), _LOADED_MAX))
        for _, _, message, _ in rows:
            if isinstance(message, StoredMessage):
                table.add(msgspec.msgpack.decode(message.payload, type=Binding))
        if len(rows) == _LOADED_MAX:
            last_id, _, _, _ = rows[-1]
            table.loaded_id = last_id
        else:
            table.loaded_id = None
        return table

    async def _find_for_change(
        self, request: Request, ask: Ask, queue: bytes
    ) -> tuple[Mailbox, Bindings]:
        """Find an exchange, and wait until its bindings for `queue` are durable.

        A change needs this, because the writer looks for their rows in the store.
        """
        while True:
            mailbox, table = await self._find(request, ask)
            if queue not in table.changing:
                return mailbox, table
            await self._commit(mailbox)
            self._partition.check_open()

    async def _commit(self, mailbox: Mailbox) -> None:
        """Wait until the staged changes are durable. If they fail, drop the exchange's table."""
        try:
            await wait(mailbox.backend.commit.then)
        except Mq9Error:
            self.tables.pop(mailbox.id, None)
            raise

    async def declare(self, request: Request, ask: Ask) -> None:
        """Create an exchange, or check an existing one. Only its creation needs `manage`.

        A passive declaration has no `ask.options`, and checks only that the exchange exists.
        """
        require(
            request, *(need(each, request.argument) for each in ("manage", "publish", "subscribe"))
        )
        mailbox, table = await self._find(request, ask, ask.options)
        if ask.options is not None:
            table.declared.check_same(ask.options, f"exchange '{ask.name}'")
        if mailbox.staged_ops:
            request.record(model.success_with(None))
            await self._commit(mailbox)

    async def delete(self, request: Request, ask: Ask) -> None:
        """Remove an exchange with its bindings. A missing exchange is no error."""
        require(request, need("manage", request.argument))
        if ask.name.startswith("amq."):
            raise AmqpError(Code.ACCESS_REFUSED, f"the exchange '{ask.name}' cannot be deleted")
        mailbox = self._partition.mailboxes.lookup(request.argument)
        if mailbox is None:
            return
        must_be_unused = bool(ask.options)  # `if_unused` is the only condition for an exchange.
        if must_be_unused and mailbox.messages:
            raise refused(f"exchange '{ask.name}' in use")
        request.record(model.success_with(None))
        await wait(self._partition.mailboxes.remove, mailbox)

    async def bind(self, request: Request, ask: Ask) -> None:
        """Bind this exchange to another exchange, whose messages it then gets.

        This exchange records the source first, so that its removal finds all bindings.
        """
        source = model.exchange_address(ask.names, ask.exchange)
        require(request, need("subscribe", source))
        require(request, need("manage", request.argument), need("publish", request.argument))
        mailbox, _ = await self._find(request, ask)
        declared = model.declared_in(mailbox.definition)
        if source not in declared.exchanges:
            if len(declared.exchanges) >= AMQP_QUEUE_USERS_MAX:
                raise error(
                    "LIMIT_EXCEEDED",
                    reason=f"{AMQP_QUEUE_USERS_MAX} exchanges that are bound to one exchange",
                )
            declared.exchanges.append(source)
            declared.birth = declared.birth or secrets.token_hex(8)
            self._partition.mailboxes.update(
                mailbox, model.with_declared(mailbox.definition, declared), ignore_result
            )
        await self._commit(mailbox)
        binding = Binding(
            queue=mailbox.address,
            birth=declared.birth,
            key=ask.keys[0],
            author=request.author,
            account=request.account.name,
            arguments=ask.arguments,
        )
        await model.call(self._port, "ADD", source, Ask(ask.exchange, binding=binding), object)
        if mailbox.is_removed:  # The removal may have reached the source before this binding.
            self._forget(source, binding)

    async def unbind(self, request: Request, ask: Ask) -> None:
        """Remove a binding that leads from another exchange to this one."""
        require(request, need("manage", request.argument), need("publish", request.argument))
        mailbox, _ = await self._find(request, ask)
        binding = Binding(mailbox.address, model.declared_in(mailbox.definition).birth)
        removal = Ask(keys=ask.keys, binding=binding, arguments=ask.arguments)
        await model.call(
            self._port, "REMOVE", model.exchange_address(ask.names, ask.exchange), removal, bool
        )

    async def add(self, request: Request, ask: Ask) -> None:
        """Store a binding.

        The request comes from the queue's leader, which has checked the grants.
        """
        binding = ask.binding
        assert binding is not None
        mailbox, table = await self._find_for_change(request, ask, binding.queue)
        if table.declared.get("type") == "headers":
            check_mode(binding.arguments)
        old = table.by_queue.get(binding.queue, {}).get(binding.name)
        if old is None and not table.shares.has_capacity(binding.account):
            raise error(
                "LIMIT_EXCEEDED",
                reason=f"{AMQP_BINDINGS_MAX} bindings of one exchange, or a share of them",
            )
        if old != binding:
            self._stage_row(mailbox, table, binding)
            if old is not None:
                table.remove(old)
            table.add(binding)
        await self._commit(mailbox)

    def _stage_row(self, mailbox: Mailbox, table: Bindings, binding: Binding) -> None:
        """Stage the message of a binding. Its queue is `changing` until the commit has ended."""
        row = msgspec.msgpack.encode(binding)
        options = SendOptions(key=_key_of(binding))
        header = with_lines(b"", b"mq9-key: %b\r\n" % options.key)
        offer = Offer(BROKER, mailbox, mailbox.address, header, b"", row, options=options)
        message = admit(self._partition.mailboxes, offer)
        self._partition.writer.send(
            mailbox, message, lambda *_: table.changing.discard(binding.queue)
        )
        table.changing.add(binding.queue)

    def _stage_deletion(self, mailbox: Mailbox, table: Bindings, binding: Binding) -> None:
        """Stage the deletion of a binding's message: the inverse of `_stage_row`."""
        stored = self._partition.writer.stored_for_key(mailbox, _key_of(binding))
        if stored is None:
            return
        self._partition.deleter.delete(
            mailbox, stored.row.msg_id, lambda _: table.changing.discard(binding.queue)
        )
        table.changing.add(binding.queue)

    async def remove(self, request: Request, ask: Ask) -> bool:
        """Remove bindings of the queue in `ask.binding`, and return whether it has others.

        With `ask.keys`, only the binding with this key and `ask.arguments` is removed, and
        otherwise all. Those of a queue with the same name but another birth stay.
        """
        assert ask.binding is not None
        if self._partition.mailboxes.lookup(request.argument) is None:
            return False
        mailbox, table = await self._find_for_change(request, ask, ask.binding.queue)
        same_address = table.by_queue.get(ask.binding.queue, {}).values()
        own = [each for each in same_address if each.birth == ask.binding.birth]
        removed = own
        if ask.keys:
            removed = [each for each in own if _is_named(each, ask)]
        with mailbox.backend.commit.atomic():
            for binding in removed[:_REMOVED_MAX]:
                self._stage_deletion(mailbox, table, binding)
                table.remove(binding)
            has_lost_last_binding = bool(removed) and not table.by_queue
            if has_lost_last_binding and table.declared.get("auto_delete"):
                self._partition.mailboxes.retire(mailbox)
        await self._commit(mailbox)
        if len(removed) <= _REMOVED_MAX:
            return len(own) > len(removed)
        self._partition.check_open()
        return await self.remove(request, ask)  # The rest needs further commits.

    async def route(self, request: Request, ask: Ask) -> list[list[Binding]]:
        """Return one binding for each matching queue and exchange, for each key.

        Each key belongs to one message. The result can cover only the first keys, because the
        copies and the matching work of one request are limited. It is empty if a headers exchange
        needs `ask.headers`, with which the caller must ask again.
        """
        _, table = await self._find(request, ask)
        declared = table.declared
        refusal = request.broker.access.refusal
        is_from_client = ask.connection != ""  # not from another exchange, and no dead letter
        if is_from_client and declared.get("internal"):
            raise AmqpError(
                Code.ACCESS_REFUSED, f"cannot publish to the internal exchange '{ask.name}'"
            )
        if ask.headers is None and declared.get("type") == "headers":
            return []
        fallback = []
        if declared.get(ALTERNATE):
            alternate = model.exchange_address(declared.names, declared.get(ALTERNATE))
            if not refusal(declared.author, [need("publish", alternate)]):
                fallback.append(Binding(alternate))
        needs = [need("subscribe", request.argument)]

        @cache
        def find(keys: tuple[str, ...], headers: Texts) -> list[Binding]:
            # A binding is skipped while its author may not subscribe to this exchange. A queue gets
            # a message only once, however many of its bindings match.
            matches = table.match(keys, headers)
            by_queue = {each.queue: each for each in matches if not refusal(each.author, needs)}
            return [*by_queue.values()] or fallback

        routes = []
        copies = 0
        table.steps = 0
        for index, key in enumerate(ask.keys):
            keys = (key, *ask.more_keys[index]) if ask.more_keys else (key,)
            headers = ask.headers[index] if ask.headers else ()
            bindings = find(keys, headers)
            routes.append(bindings)
            copies += len(bindings)
            if copies >= AMQP_COPIES_MAX or table.steps >= AMQP_MATCH_STEPS_MAX:
                break
        return routes

    async def store(self, request: Request, ask: Ask) -> list[_Result]:
        """Store each message in all its queues that have capacity, or in none."""
        partition = self._partition
        mailbox, _ = await self._find(request, ask)
        bindings = [binding for each in ask.messages for binding in each.bindings]
        account = request.author.name if request.author else ""
        failures = await check_queues(
            partition, mailbox, [each.queue for each in bindings], account
        )
        admitted: list[NewMessage] = []
        results: list[_Result] = []
        for message in ask.messages:
            copies, failure = await _make_copies(request, mailbox, message, failures)
            admitted += copies
            if failure is None:
                results.append(any(binding.queue not in failures for binding in message.bindings))
                continue
            results.append((failure.code, failure.text))
            if request.event is not None:
                request.event.result = failure.code  # each stored copy has an event of its own
        partition.check_open()
        await self._transfer(mailbox, admitted)
        gone = {queue for queue, failure in failures.items() if failure.code == _GONE}
        for binding in {each for each in bindings if each.queue in gone}:
            self._forget(binding.source or mailbox.address, binding)
        return results

    async def _transfer(self, mailbox: Mailbox, copies: list[NewMessage]) -> None:
        """Transfer copies to their queues, and return when they have arrived.

        A later message for one queue goes there directly, and must not overtake them.
        """
        transfers = self._partition.transfers
        with mailbox.backend.commit.atomic():
            for copy in copies:
                transfers.stage(mailbox, copy.transfer())
        await self._commit(mailbox)
        if transfers.is_closed:
            return
        slots = {transfers.other_slot(mailbox, each.address) for each in copies}
        await gather(
            [partial(transfers.after_arrival, mailbox, slot) for slot in slots if slot is not None]
        )


async def _make_copies(
    request: Request, exchange: Mailbox, message: Copies, failures: dict[bytes, Mq9Error]
) -> tuple[list[NewMessage], Mq9Error | None]:
    """Return the copies to store, and the error for the publisher.

    A missing queue is skipped. As in RabbitMQ, a full queue causes an error, but does not stop the
    other copies. After any other error, no queue gets the message.
    """
    own_failures = [failures[each.queue] for each in message.bindings if each.queue in failures]
    for failure in own_failures:
        if failure.code not in (_GONE, _FULL):
            return [], failure
    offers = [
        Offer(
            COPY,
            exchange,
            binding.queue,
            header=model.scaled(message.header, binding.max_priority),
            reply=message.reply,
            payload=message.payload,
            author=request.author,
            request=request,
        )
        for binding in message.bindings
        if binding.queue not in failures
    ]
    try:
        copies = await wait(admit_then, request, offers) if offers else []
    except NotLoaded:
        raise  # the broker repeats the request
    except Mq9Error as refusal:
        return [], refusal
    return copies, next((each for each in own_failures if each.code == _FULL), None)
