"""The messages that a queue gives up: they are deleted, or move to its exchange for dead letters."""

from __future__ import annotations

import logging
from base64 import b64decode, b64encode
from collections import deque
from contextlib import suppress
from itertools import islice, takewhile
from typing import TYPE_CHECKING, Final, NamedTuple
from urllib.parse import quote, unquote

from broker_node.access.control import Need
from broker_node.base.callbacks import ignore_result
from broker_node.base.coroutines import spawn
from broker_node.mailbox.model import Mailbox, MessageRef, Transfer
from broker_node.mailbox.reading.delivery import DELAYED, Delivery
from broker_node.mailbox.reading.group import Group
from broker_node.mailbox.reading.waiting import withhold
from broker_node.mailbox.writing.admission import DEAD_LETTER, Offer, admit, stored_options
from broker_node.mailbox.writing.dead_letters import MOVES
from broker_node.partition import Partition
from broker_node.protocols.amqp.errors import AmqpError
from broker_node.protocols.amqp.routing import model
from broker_node.protocols.amqp.routing.exchanges import check_queues
from broker_node.protocols.amqp.routing.model import Ask, Binding, Declared, need
from broker_node.protocols.amqp.routing.routes import Envelope, find_queues
from broker_node.protocols.amqp.wire.properties import Values, read_table, text_entry, texts_in, write_table
from broker_node.storage.records import message_size
from mq9.errors import Mq9Error, error
from mq9.limits import AMQP_COPIES_BYTES_MAX, AMQP_COPIES_MAX
from mq9.protocol.address import split_token
from mq9.protocol.headers import SendOptions, dead_letter_header, header_dict, task_in, with_lines, without
from mq9.protocol.message import Fetched

if TYPE_CHECKING:
    from broker_node.protocols.amqp.routing.queues import Queues

log = logging.getLogger("mq9.amqp")

STEP: Final = 128  # messages that are removed in one turn
_RETRY_S: Final = 1.0
_DEATHS_MAX: Final = 16  # entries of x-death
_REPLACED: Final = (
    "amqp-exchange",
    "amqp-routing-key",
    "amqp-expiration",
    "amqp-headers",
    "mq9-ttl",
    "mq9-delay",
    "mq9-dead-letter-*",
)


def discard(partition: Partition, mailbox: Mailbox, delivery: Delivery, reason: str) -> bool:
    """Delete a message for all groups, and cancel its task. False: it was gone."""
    tier, msg_id = delivery.tier, delivery.msg_id
    message = partition.reader.read(mailbox, tier, msg_id, partition.clock.wall_ms())
    with mailbox.backend.commit.atomic():
        if message is not None:
            if (task := task_in(message.header)) and partition.is_needed(mailbox, task, msg_id):
                partition.tasks.cancel(mailbox, task, f"its queue has removed the message: {reason}", ignore_result)
            partition.deleter.stage(mailbox, MessageRef(tier, msg_id, message_size(message), message.expires_ms, message.key))
        partition.deleter.on_deleted(mailbox, MessageRef(tier, msg_id, 0))
        mailbox.after_commit(ignore_result)
    return message is not None


class _Letter(NamedTuple):
    group: Group
    delivery: Delivery
    reason: str


class Letters:
    """Those of one queue. A letter stays unacknowledged until the commit that has its copies."""

    def __init__(self, queues: Queues, mailbox: Mailbox) -> None:
        self._queues, self._partition, self._mailbox = queues, queues.partition, mailbox
        self._exchange: str | None = model.declared_in(mailbox.definition).get("x-dead-letter-exchange")
        self._letters: deque[_Letter] = deque()

    def __len__(self) -> int:
        return len(self._letters)

    def add(self, group: Group, delivery: Delivery, reason: str) -> None:
        """`reason`: as in x-death."""
        withhold(group, delivery)
        self._letters.append(_Letter(group, delivery, reason))
        if len(self._letters) == 1:
            self._continue(None)

    def _continue(self, failure: object) -> None:
        if self._letters:
            due_s = self._partition.clock.monotonic_s() + (_RETRY_S if failure else 0)
            self._partition.timers.at(due_s, lambda: spawn(self._move(), self._continue))

    def _read(self, letter: _Letter) -> Fetched | None:
        group, delivery, _ = letter
        if not self._mailbox.has_group(group) or delivery.state != DELAYED:
            return None
        message = self._partition.reader.read(self._mailbox, delivery.tier, delivery.msg_id, self._partition.clock.wall_ms())
        return message and Fetched(delivery.tier, delivery.msg_id, message, delivery.count)

    async def _move(self) -> None:
        """Move the first letters in their order. After an error, they wait."""
        partition, mailbox = self._partition, self._mailbox
        declared = model.declared_in(mailbox.definition)
        routes: dict[Envelope, list[Binding]] = {}
        moves: list[list[Transfer]] = []
        count = size = 0
        for letter in list(islice(self._letters, STEP)):
            item = self._read(letter) if self._exchange is not None else None
            moves.append(await self._copies(item, letter.reason, declared, routes) if item else [])
            count, size = count + len(moves[-1]), size + sum(len(each.payload) for each in moves[-1])
            if count >= AMQP_COPIES_MAX or size >= AMQP_COPIES_BYTES_MAX:
                break
        failures = await check_queues(partition, mailbox, (each.address for copies in moves for each in copies), "")
        for failure in failures.values():
            if failure.code != "MAILBOX_NOT_FOUND":
                raise failure
        for copies in moves:
            group, delivery, reason = letter = self._letters[0]
            with mailbox.backend.commit.atomic():
                if (item := self._read(letter)) is not None and item.msg_id not in mailbox.staged_deletions:
                    for copy in [partition.transfers.hold(mailbox, each) for each in copies if each.address not in failures]:
                        partition.transfers.stage(mailbox, copy)
                if item is not None and reason in ("rejected", "delivery_limit"):
                    partition.dead_letters.stage_removal(mailbox, group, delivery, item)
                elif mailbox.has_group(group) and delivery.state == DELAYED:
                    discard(partition, mailbox, delivery, reason)
            self._letters.popleft()

    async def _copies(
        self, item: Fetched, reason: str, declared: Declared, routes: dict[Envelope, list[Binding]]
    ) -> list[Transfer]:
        mailboxes, mailbox, message = self._partition.mailboxes, self._mailbox, item.message
        keys, lines, passed = with_death(message.header, declared, reason, self._partition.clock.real_ms() // 1000)
        header = without(message.header, *_REPLACED)
        envelope = Envelope(keys[0], tuple(keys[1:]), with_lines(header, lines))
        if envelope not in routes:
            routes[envelope] = await self._route(declared, envelope)
            self._partition.check_open()
        circle = {model.queue_address(declared.names, name) for name in passed}
        bindings = [each for each in routes[envelope] if each.queue not in circle]
        needs = [*letter_needs(mailbox.address, declared), *(need("send", each.queue) for each in bindings)]
        if not mailboxes.stops.permits(MOVES, mailbox.address, "amqp", declared.author, needs):
            raise error("FORBIDDEN", reason="a grant for dead letters is missing")
        header = dead_letter_header(header, mailbox.address, reason, item.deliveries, item.msg_id, lines)
        link = mailboxes.large_objects.of_message(mailbox, item.msg_id)

        def offer(binding: Binding) -> Offer:
            own = model.scaled(header, binding.max_priority)
            options = SendOptions(item.tier if own is header else stored_options(own).tier, tags=message.tags)
            content = own, message.reply, message.payload
            return Offer(DEAD_LETTER, mailbox, binding.queue, *content, author=declared.author, options=options, link=link)

        try:
            model.check_copies(len(bindings), len(message.payload))
            return [admit(mailboxes, offer(each)).transfer() for each in bindings]
        except (Mq9Error, AmqpError) as failure:
            if failure.code == "LIMIT_EXCEEDED":  # the rate of a grant
                raise
            log.warning("a dead letter of mailbox id %d is dropped: %s", mailbox.id, failure.code)
            return []

    async def _route(self, declared: Declared, envelope: Envelope) -> list[Binding]:
        if not self._exchange:
            names = dict.fromkeys((envelope.key, *envelope.more_keys))
            queues = [split_token(model.queue_address(declared.names, name))[0] for name in names]
            if not model.priority_in(envelope.header):
                return [Binding(each) for each in queues]
            return [Binding(each, max_priority=await model.call(self._queues.port, "SCALE", each, Ask(), int)) for each in queues]
        address = model.exchange_address(declared.names, self._exchange)
        try:
            routes = await find_queues(self._queues.port, address, Ask(self._exchange), [envelope])
        except AmqpError:
            return []  # the exchange does not exist
        return (await self._queues.extension.without_stale(address, routes))[0]


def letter_needs(address: bytes, declared: Declared) -> list[Need]:
    """The rights of the author of a queue with dead letters, as far as its arguments tell them."""
    exchange, key = declared.get("x-dead-letter-exchange"), declared.get("x-dead-letter-routing-key")
    needs = [] if exchange is None else [need("receive", address)]
    if exchange:
        needs.append(need("publish", model.exchange_address(declared.names, exchange)))
    elif key is not None:
        needs.append(need("send", model.queue_address(declared.names, key)))
    return needs


def _nested(kind: bytes, content: bytes) -> bytes:
    return kind + len(content).to_bytes(4) + content


def with_death(header: bytes, queue: Declared, reason: str, time_s: int) -> tuple[list[str], bytes, list[str]]:
    """The routing keys of a dead letter, its header lines, and the queues to which it must not return without a rejection."""
    lines, table, deaths = header_dict(header), Values(), list[Values]()
    copied: list[str] = []
    with suppress(ValueError, AmqpError):  # each client can write this header
        table = read_table(b64decode(lines.get("amqp-headers", "")))
        copied = texts_in(table.get(b"CC"))
        rest = table.get(b"x-death", b"")[5:]
        while rest.startswith(b"F") and len(deaths) < _DEATHS_MAX:
            end = 5 + int.from_bytes(rest[1:5])
            deaths.append(read_table(rest[5:end]))
            rest = rest[end:]
    keys = [unquote(lines["amqp-routing-key"]) if "amqp-routing-key" in lines else queue.name, *copied]
    texts = {b"queue": queue.name, b"reason": reason, b"exchange": unquote(lines.get("amqp-exchange", ""))}
    death = {name: text_entry(text.encode()) for name, text in texts.items()}
    if not deaths:
        table |= {b"x-first-death-" + name: value for name, value in death.items()}
    death |= {
        b"time": b"T" + time_s.to_bytes(8),
        b"routing-keys": _nested(b"A", b"".join(text_entry(each.encode()) for each in keys)),
    }
    if "amqp-expiration" in lines:
        death[b"original-expiration"] = text_entry(lines["amqp-expiration"].encode())
    death = next((each for each in deaths if all(each.get(name) == death[name] for name in (b"queue", b"reason"))), death)
    death[b"count"] = b"l" + (int.from_bytes(death.get(b"count", b"")[1:][-7:]) + 1).to_bytes(8)
    deaths = [death, *(each for each in deaths if each is not death)]
    table[b"x-death"] = _nested(b"A", b"".join(_nested(b"F", write_table(each)) for each in deaths))
    automatic = takewhile(lambda each: each.get(b"reason") != text_entry(b"rejected"), deaths)
    if (key := queue.get("x-dead-letter-routing-key")) is not None:
        keys = [key]
        table.pop(b"CC", None)
    exchange = queue.get("x-dead-letter-exchange")
    new = f"amqp-exchange: {quote(exchange)}\r\n" if exchange else ""
    new += f"amqp-routing-key: {quote(keys[0])}\r\n" if exchange or len(keys) > 1 else ""
    new += f"amqp-headers: {b64encode(write_table(table)).decode()}\r\n"
    return keys, new.encode(), [each.get(b"queue", b"")[5:].decode(errors="replace") for each in automatic]
