"""Exchanges at the leader of their slot. Each is an internal mailbox, with one message for each binding."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from functools import cache, partial
from hashlib import sha256
from typing import Final

import msgspec

from broker_node.base.holdings import holds
from broker_node.commands.quarantine import admit_then
from broker_node.commands.request import Request
from broker_node.mailbox.mailboxes import ignore_result
from broker_node.mailbox.model import FOREVER, Definition, Mailbox
from broker_node.mailbox.writing.admission import BROKER, NewMessage, Offer, Origin, admit
from broker_node.partition import Partition
from broker_node.protocols.amqp.errors import AmqpError, Code
from broker_node.protocols.amqp.routing import model
from broker_node.protocols.amqp.routing.model import Ask, Binding, Declared, need, refused, require
from broker_node.protocols.amqp.routing.steps import gather, wait
from mq9.errors import Mq9Error, NotLoaded, error
from mq9.limits import AMQP_BINDINGS_MAX, AMQP_COPIES_MAX, AMQP_MATCH_STEPS_MAX
from mq9.protocol.headers import SendOptions, with_lines
from mq9.protocol.message import StoredMessage
from mq9.protocol.priority import NORMAL
from mq9.shares import Shares

COPY: Final = Origin(name="a message for several queues", permits=("delay",), grant="send", policy="request")
_REMOVED_MAX: Final = 256  # bindings in one commit, so that other clients wait only milliseconds
_TABLES_MAX: Final = 1024  # of one partition in memory


@dataclass(slots=True, eq=False)
class _Node:
    """The patterns that begin with the same words."""

    word: str = ""
    children: dict[str, _Node] = field(default_factory=dict)
    bindings: dict[Binding, None] = field(default_factory=dict)

    def reached(self) -> Iterator[_Node]:
        """`#` also matches no word."""
        node: _Node | None = self
        while node is not None:
            yield node
            node = node.children.get("#")


@holds(for_requests="changing")
class Bindings:
    """Those of one exchange."""

    def __init__(self, declared: Declared) -> None:
        self.declared = declared
        self.by_queue: dict[bytes, dict[str, Binding]] = {}
        self.shares = Shares(AMQP_BINDINGS_MAX)
        self.changing: set[bytes] = set()  # queues with rows that are not durable
        self.steps = 0  # the work of `match`, until its caller resets it
        self._root = _Node()

    def _words(self, key: str) -> list[str]:
        kind = self.declared.get("type")
        return [f"={key}"] if kind == "direct" else key.split(".") if kind == "topic" and key else []

    def _path(self, key: str) -> list[_Node]:
        path = [self._root]
        for word in self._words(key):
            path.append(path[-1].children.setdefault(word, _Node(word)))
        return path

    def add(self, binding: Binding) -> None:
        self.by_queue.setdefault(binding.queue, {})[binding.key] = binding
        self._path(binding.key)[-1].bindings[binding] = None
        self.shares.add(binding.account)

    def remove(self, binding: Binding) -> None:
        path = self._path(binding.key)
        del path[-1].bindings[binding], self.by_queue[binding.queue][binding.key]
        if not self.by_queue[binding.queue]:
            del self.by_queue[binding.queue]
        while not ((node := path.pop()).bindings or node.children) and path:
            del path[-1].children[node.word]
        self.shares.add(binding.account, -1)

    def match(self, key: str) -> list[Binding]:
        nodes, steps_max = dict.fromkeys(self._root.reached()), self.steps + AMQP_MATCH_STEPS_MAX
        for word in self._words(key):
            reached = [node for node in nodes if node.word == "#"]
            children = (node.children.get(each) for node in nodes for each in (word, "*"))
            reached += [node for child in children if child for node in child.reached()]
            nodes = dict.fromkeys(reached)
            self.steps += len(reached)
            if self.steps > steps_max:
                raise error("LIMIT_EXCEEDED", reason="wildcards in the bindings of the exchange")
        found = [binding for node in nodes for binding in node.bindings]
        self.steps += len(found)
        return found


async def check_queues(partition: Partition, source: Mailbox, queues: Iterable[bytes], account: str) -> dict[bytes, Mq9Error]:
    """Why some of these queues cannot take a message."""
    check, addresses = partial(partition.transfers.check, source, account=account), list(dict.fromkeys(queues))
    failures = await gather([partial(check, addresses)])
    if failures[0] is not None and len(addresses) > 1:
        failures = await gather([partial(check, [each]) for each in addresses])
    partition.check_open()
    return {address: failure for address, failure in zip(addresses, failures, strict=False) if failure is not None}


def _key_of(binding: Binding) -> bytes:
    return sha256(b"%b %b" % (binding.queue, binding.key.encode())).hexdigest().encode()


class Exchanges:
    """The handlers of one partition."""

    def __init__(self, partition: Partition, forget: Callable[[bytes, Binding], None]) -> None:
        self._partition, self._forget = partition, forget
        self.tables: dict[int, Bindings] = {}  # by mailbox id; they include staged changes

    async def _find(self, request: Request, ask: Ask, options: model.Options | None = None) -> tuple[Mailbox, Bindings]:
        """With `options`, a missing exchange is created."""
        partition, mailboxes = self._partition, self._partition.mailboxes
        while (mailbox := mailboxes.lookup(request.argument)) and mailbox.id not in self.tables and mailbox.staged_ops:
            await self._commit(mailbox)  # the store lacks some bindings
            partition.check_open()
        if mailbox is None:
            if ask.name in model.BUILT_IN:
                options = {"type": model.BUILT_IN[ask.name], "durable": True}
            elif options is None:
                raise AmqpError(Code.NOT_FOUND, f"no exchange '{ask.name}'")
            elif ask.name.startswith("amq."):
                raise AmqpError(Code.ACCESS_REFUSED, "names that begin with 'amq.' are reserved")
            else:
                require(request, need("manage", request.argument))
            definition = model.with_declared(Definition(0, partition.clock.wall_ms(), retention=FOREVER), Declared(options))
            mailbox = mailboxes.create(request.argument, definition, ignore_result, request.account)
        if (table := self.tables.pop(mailbox.id, None)) is None:
            table = Bindings(model.declared_in(mailbox.definition))
            for _, _, message, _ in partition.reader.tier(mailbox, NORMAL, 0):
                if isinstance(message, StoredMessage):
                    table.add(msgspec.msgpack.decode(message.payload, type=Binding))
            if len(self.tables) >= _TABLES_MAX:
                del self.tables[next(iter(self.tables))]
        self.tables[mailbox.id] = table
        return mailbox, table

    async def _settled(self, request: Request, ask: Ask, queue: bytes) -> tuple[Mailbox, Bindings]:
        """`_find` for a change. The rows of its queue must be durable, because the writer looks for them in the store."""
        while True:
            mailbox, table = await self._find(request, ask)
            if queue not in table.changing:
                return mailbox, table
            await self._commit(mailbox)
            self._partition.check_open()

    async def _commit(self, mailbox: Mailbox) -> None:
        try:
            await wait(mailbox.backend.commit.then)
        except Mq9Error:
            self.tables.pop(mailbox.id, None)
            raise

    async def declare(self, request: Request, ask: Ask) -> None:
        require(request, *(need(each, request.argument) for each in ("manage", "publish", "subscribe")))
        mailbox, table = await self._find(request, ask, ask.options)
        if ask.options is not None:
            table.declared.check_same(ask.options, f"exchange '{ask.name}'")
        if mailbox.staged_ops:
            await self._commit(mailbox)

    async def delete(self, request: Request, ask: Ask) -> None:
        require(request, need("manage", request.argument))
        if ask.name.startswith("amq."):
            raise AmqpError(Code.ACCESS_REFUSED, f"the exchange '{ask.name}' cannot be deleted")
        if (mailbox := self._partition.mailboxes.lookup(request.argument)) is not None:
            if ask.options and mailbox.messages:
                raise refused(f"exchange '{ask.name}' in use")
            await wait(self._partition.mailboxes.remove, mailbox)

    async def add(self, request: Request, ask: Ask) -> None:
        """From the leader of the queue, which has checked the grants."""
        binding = ask.binding
        assert binding is not None
        mailbox, table = await self._settled(request, ask, binding.queue)
        if (old := table.by_queue.get(binding.queue, {}).get(binding.key)) != binding:
            if old is None and not table.shares.has_room(binding.account):
                raise error("LIMIT_EXCEEDED", reason=f"{AMQP_BINDINGS_MAX} bindings of one exchange, or a share of them")
            row, options = msgspec.msgpack.encode(binding), SendOptions(key=_key_of(binding))
            header = with_lines(b"", b"mq9-key: %b\r\n" % options.key)
            message = admit(self._partition.mailboxes, Offer(BROKER, mailbox, mailbox.address, header, b"", row, options=options))
            self._partition.writer.send(mailbox, message, lambda *_: table.changing.discard(binding.queue))
            table.changing.add(binding.queue)
            if old is not None:
                table.remove(old)
            table.add(binding)
        await self._commit(mailbox)

    async def remove(self, request: Request, ask: Ask) -> bool:
        """Remove the bindings of a queue: those with `keys`, or all. Returns whether it has others."""
        assert ask.binding is not None
        if self._partition.mailboxes.lookup(request.argument) is None:
            return False
        mailbox, table = await self._settled(request, ask, ask.binding.queue)
        own = [each for each in table.by_queue.get(ask.binding.queue, {}).values() if each.birth == ask.binding.birth]
        removed = [each for each in own if not ask.keys or each.key in ask.keys]
        with mailbox.backend.commit.atomic():
            for binding in removed[:_REMOVED_MAX]:
                if (stored := self._partition.writer.stored_for_key(mailbox, _key_of(binding))) is not None:
                    self._partition.deleter.delete(mailbox, stored.row.msg_id, lambda _: table.changing.discard(own[0].queue))
                    table.changing.add(binding.queue)
                table.remove(binding)
            if removed and not table.by_queue and table.declared.get("auto_delete"):
                self._partition.mailboxes.retire(mailbox)
        await self._commit(mailbox)
        if len(removed) <= _REMOVED_MAX:
            return len(own) > len(removed)
        self._partition.check_open()
        return await self.remove(request, ask)

    async def route(self, request: Request, ask: Ask) -> list[list[Binding]]:
        """One binding for each queue, for as many of the first keys as one step permits."""
        _, table = await self._find(request, ask)
        if ask.connection and table.declared.get("internal"):
            raise AmqpError(Code.ACCESS_REFUSED, f"cannot publish to the internal exchange '{ask.name}'")
        refusal, needs = request.broker.access.refusal, [need("subscribe", request.argument)]
        find = cache(lambda key: [*{each.queue: each for each in table.match(key) if not refusal(each.author, needs)}.values()])
        routes, copies, table.steps = [], 0, 0
        for key in ask.keys:
            routes.append(find(key))
            copies += len(routes[-1])
            if copies >= AMQP_COPIES_MAX or table.steps >= AMQP_MATCH_STEPS_MAX:
                break
        return routes

    async def store(self, request: Request, ask: Ask) -> list[bool | tuple[str, str]]:
        """Store each message in all its queues or in none. Returns for each whether it has a queue, or its error."""
        partition, transfers = self._partition, self._partition.transfers
        mailbox, _ = await self._find(request, ask)
        queues = (binding.queue for each in ask.messages for binding in each.bindings)
        failures = await check_queues(partition, mailbox, queues, request.author.name if request.author else "")
        gone = {queue for queue, failure in failures.items() if failure.code == "MAILBOX_NOT_FOUND"}
        admitted: list[NewMessage] = []
        results: list[bool | tuple[str, str]] = []
        for each in ask.messages:
            rest = each.reply, each.payload, request.author, request
            offers = [
                Offer(COPY, mailbox, binding.queue, model.scaled(each.header, binding.max_priority), *rest)
                for binding in each.bindings
                if binding.queue not in gone
            ]
            failure = next((failures[offer.address] for offer in offers if offer.address in failures), None)
            try:
                admitted += await wait(admit_then, request, offers) if offers and failure is None else []
            except NotLoaded:
                raise  # the broker repeats the request
            except Mq9Error as refusal:
                failure = refusal
            if failure is not None and request.event is not None:
                request.event.result = failure.code  # each stored copy has an event of its own
            results.append(bool(offers) if failure is None else (failure.code, failure.text))
        partition.check_open()
        with mailbox.backend.commit.atomic():
            for message in admitted:
                transfers.stage(mailbox, message.transfer())
        await self._commit(mailbox)
        # A later message for one queue takes the direct way, and must not overtake these.
        slots = set() if transfers.is_closed else {transfers.other_slot(mailbox, each.address) for each in admitted}
        await gather([partial(transfers.after_arrival, mailbox, slot) for slot in slots if slot is not None])
        for binding in {binding for each in ask.messages for binding in each.bindings if binding.queue in gone}:
            self._forget(mailbox.address, binding)
        return results
