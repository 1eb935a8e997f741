"""The ready messages of a queue: their number, their time to live, the limit of their number, and their dead letters."""

from __future__ import annotations

import logging
import re
from base64 import b64decode, b64encode
from collections import deque
from contextlib import suppress
from functools import partial
from itertools import islice, takewhile
from typing import TYPE_CHECKING, Final, NamedTuple
from urllib.parse import quote, unquote

from broker_node.access.control import Need
from broker_node.base.timers import Timer
from broker_node.mailbox.mailboxes import ignore_result
from broker_node.mailbox.model import NEVER_MS, UNTIL_ACKED, Mailbox, MessageRef, Transfer
from broker_node.mailbox.reading.delivery import DELAYED, READY, Delivery
from broker_node.mailbox.reading.group import Group
from broker_node.mailbox.reading.group_store import FetchParams
from broker_node.mailbox.reading.taker import MAX_DELIVER
from broker_node.mailbox.writing.admission import DEAD_LETTER, Offer, admit, stored_options
from broker_node.mailbox.writing.dead_letters import MOVES
from broker_node.partition import Partition
from broker_node.protocols.amqp.errors import AmqpError
from broker_node.protocols.amqp.routing import model
from broker_node.protocols.amqp.routing.exchanges import check_queues
from broker_node.protocols.amqp.routing.model import GROUP, Ask, Binding, Declared, need
from broker_node.protocols.amqp.routing.steps import spawn
from broker_node.protocols.amqp.wire.properties import Values, read_table, text_entry, write_table
from broker_node.storage.interface import Table
from broker_node.storage.layout import TIERS, tier_range
from broker_node.storage.records import message_size
from mq9.errors import Mq9Error, error
from mq9.limits import AMQP_COPIES_BYTES_MAX, AMQP_COPIES_MAX, GROUP_LAG_COUNT_MAX, UNACKED_PER_GROUP_MAX
from mq9.protocol.address import split_token
from mq9.protocol.headers import SendOptions, dead_letter_header, header_dict, task_in, without_lines
from mq9.protocol.message import Fetched, StoredMessage

if TYPE_CHECKING:
    from broker_node.protocols.amqp.routing.queues import Queues

log = logging.getLogger("mq9.amqp")

STEP: Final = 128  # messages that are removed in one turn
_RETRY_S: Final = 1.0
_DELIVERY_MS: Final = 100  # a consumer gets a message with a shorter time to live, although the commit takes some time
_DEATHS_MAX: Final = 16  # entries of x-death
_has_ttl: Final = re.compile(rb"(?i)9-ttl").search
_REPLACED: Final = re.compile(
    rb"(?i)\r\n(?:amqp-(?:exchange|routing-key|expiration|headers)|mq9-(?:ttl|delay|dead-letter-[a-z-]*))[ \t]*:[^\r\n]*"
)


def count_ready(partition: Partition, mailbox: Mailbox) -> int:
    """The messages that wait for a consumer, including staged ones."""
    if (group := partition.groups.find(mailbox, GROUP)) is None:
        return mailbox.messages
    returned = len({msg_id for cursor in group.tiers for msg_id, each in cursor.ready if each.state == READY})
    if mailbox.messages > GROUP_LAG_COUNT_MAX and (mailbox.definition.retention != UNTIL_ACKED or len(mailbox.groups) > 1):
        return returned + next(each.lag - each.unacked for each in partition.groups.summaries(mailbox) if each.name == GROUP)
    reached = 0
    for tier, cursor in enumerate(group.tiers):
        position = cursor.last_delivered_id
        for low, high in [(0, position), *((max(low, position), high) for low, high in cursor.unread_ranges)]:
            if low < high and mailbox.counts[tier]:
                keys = mailbox.store.keys(Table.MESSAGE, *tier_range(mailbox.id, tier, low, high), mailbox.last_id)
                staged = mailbox.staged_deletions
                reached += sum(int.from_bytes(key[-8:]) not in staged for key in keys) if staged else len(keys)
    return max(mailbox.messages - reached + returned, 0)


def first_ready(partition: Partition, mailbox: Mailbox, tier: int) -> tuple[Group, Delivery] | None:
    """The next delivery of a tier. It stays READY."""
    groups = partition.groups
    group = groups.find(mailbox, GROUP) or groups.create_group(mailbox, None, FetchParams(0, GROUP))
    cursor, delivery = group.tiers[tier], group.pop_ready(tier)
    while delivery is None and cursor.last_delivered_id < mailbox.visible_id:
        keys = mailbox.store.keys(Table.MESSAGE, *tier_range(mailbox.id, tier, cursor.last_delivered_id, mailbox.visible_id), 1)
        if not keys:
            break
        if acked_id := cursor.acked_until(msg_id := int.from_bytes(keys[0][-8:])):
            cursor.last_delivered_id = acked_id
        elif msg_id in group.by_id:
            group.catch_up(group.by_id[msg_id])
        else:
            delivery = group.track(tier, msg_id)
    if delivery is None:
        return None
    group.skip(delivery)
    return group, delivery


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
    reason: str  # as in x-death


class QueueKeeper:
    """The `Keeper` of a queue with such arguments. A letter stays unacknowledged until the commit that has its copies."""

    def __init__(self, queues: Queues, mailbox: Mailbox, declared: Declared) -> None:
        self._queues, self._partition, self._mailbox = queues, queues.partition, mailbox
        self.declared = declared
        self._length: int = declared.get("x-max-length", NEVER_MS)
        self._rejects = declared.get("x-overflow") == "reject-publish"
        self._exchange: str | None = declared.get("x-dead-letter-exchange")
        self._letters: deque[_Letter] = deque()
        self._timer: Timer | None = None
        self._served_until_ms = 0  # a consumer was waiting, and gets this time for a burst above the length
        self.idle_until_ms = 0  # no message needs the keeper before this time

    def check_room(self) -> None:
        mailbox = self._mailbox
        if self._rejects and mailbox.messages >= self._length and count_ready(self._partition, mailbox) >= self._length:
            raise error("MAILBOX_FULL", name=mailbox.name, reason=f"{self._length} messages, its x-max-length")

    def on_changed(self) -> None:
        self.idle_until_ms = 0
        if self._mailbox.long_polls and self.declared.consumers and len(self._mailbox.groups) == 1:
            self._served_until_ms = self._partition.clock.wall_ms() + _DELIVERY_MS
        self._queues.set_alarm(self._mailbox, self.declared)
        self.plan(0)

    def withholds(self, group: Group, delivery: Delivery, message: StoredMessage) -> bool:
        if self._end_ms(message) > self._partition.clock.wall_ms():
            return False
        if group.name == GROUP:
            self._drop(_Letter(group, delivery, "expired"))
        else:
            self._partition.groups.stage_changes(self._mailbox, group, group.untrack(delivery.msg_id))
        return True

    def takes_letter(self, group: Group, delivery: Delivery, reason: str) -> bool:
        if self._exchange is not None:
            self._drop(_Letter(group, delivery, "delivery_limit" if reason == MAX_DELIVER else "rejected"))
        return self._exchange is not None

    def _end_ms(self, message: StoredMessage) -> int:
        own_ms = stored_options(message.header).ttl_ms if _has_ttl(message.header) else 0
        ttl_ms: int = min(self.declared.get("x-message-ttl", NEVER_MS), own_ms or NEVER_MS)
        return message.create_ms + max(ttl_ms, _DELIVERY_MS if self.declared.consumers else 0)

    def plan(self, wait_ms: int) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._partition.timers.at(self._partition.clock.monotonic_s() + wait_ms / 1000, self.trim)

    def trim(self) -> None:
        """Drop the first messages while they have expired, or are too many. Lower priorities go first."""
        partition, mailbox, now_ms = self._partition, self._mailbox, self._partition.clock.wall_ms()
        if partition.mailboxes.by_id.get(mailbox.id) is not mailbox or len(self._letters) >= UNACKED_PER_GROUP_MAX // 2:
            return
        staged = mailbox.last_id - mailbox.visible_id if mailbox.staged_ops else 0
        is_long = not self._rejects and mailbox.messages > self._length
        excess = count_ready(partition, mailbox) - staged - self._length if is_long else 0
        next_ms, steps = NEVER_MS, 0
        if excess > 0 and now_ms < self._served_until_ms:
            excess, next_ms = 0, self._served_until_ms
        for tier in reversed(range(TIERS)):
            while steps < STEP and mailbox.counts[tier] and (first := first_ready(partition, mailbox, tier)):
                message = partition.reader.read(mailbox, tier, first[1].msg_id, now_ms)
                end_ms = self._end_ms(message) if message is not None else 0
                if end_ms > now_ms and steps >= excess:
                    next_ms = min(next_ms, end_ms)
                    break
                self._drop(_Letter(*first, "maxlen" if end_ms > now_ms else "expired"))
                steps += 1
        is_busy = staged or self._letters or any(group.leases for group in mailbox.groups.values())
        self.idle_until_ms = 0 if is_busy else next_ms
        if steps == STEP or next_ms < NEVER_MS:
            self.plan(0 if steps == STEP else next_ms - now_ms)
        if staged:
            mailbox.backend.commit.then(lambda _: self.plan(0))

    # --- Dead letters ---------------------------------------------------------------------------------------------

    def _drop(self, letter: _Letter) -> None:
        letter.group.delay([letter.delivery])
        letter.delivery.lease = None  # its last worker is too late
        self._letters.append(letter)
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
        routes: dict[str, list[Binding]] = {}
        moves: list[list[Transfer]] = []
        count = size = 0
        for letter in list(islice(self._letters, STEP)):
            item = self._read(letter) if self._exchange is not None else None
            moves.append(await self._copies(item, letter.reason, routes) if item else [])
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

    async def _copies(self, item: Fetched, reason: str, routes: dict[str, list[Binding]]) -> list[Transfer]:
        mailboxes, mailbox, declared, message = self._partition.mailboxes, self._mailbox, self.declared, item.message
        key, lines, passed = with_death(message.header, declared, reason, self._partition.clock.real_ms() // 1000)
        if key not in routes:
            routes[key] = await self._route(key)
            self._partition.check_open()
        circle = {model.queue_address(declared.names, name) for name in passed}
        queues = [each.queue for each in routes[key] if each.queue not in circle]
        needs = [*letter_needs(mailbox.address, declared), *(need("send", each) for each in queues)]
        if not mailboxes.stops.permits(MOVES, mailbox.address, "amqp", declared.author, needs):
            raise error("FORBIDDEN", reason="a grant for dead letters is missing")
        header = without_lines(message.header, _REPLACED)
        header = dead_letter_header(header, mailbox.address, reason, item.deliveries, item.msg_id, lines)
        offer = partial(
            Offer, DEAD_LETTER, mailbox, header=header, reply=message.reply, payload=message.payload, author=declared.author,
            options=SendOptions(item.tier, tags=message.tags), link=mailboxes.large_objects.of_message(mailbox, item.msg_id),
        )  # fmt: skip
        try:
            model.check_copies(len(queues), len(message.payload))
            return [admit(mailboxes, offer(each)).transfer() for each in queues]
        except (Mq9Error, AmqpError) as failure:
            if failure.code == "LIMIT_EXCEEDED":  # the rate of a grant
                raise
            log.warning("a dead letter of mailbox id %d is dropped: %s", mailbox.id, failure.code)
            return []

    async def _route(self, key: str) -> list[Binding]:
        if not self._exchange:
            return [Binding(split_token(model.queue_address(self.declared.names, key))[0])]
        address, ask = model.exchange_address(self.declared.names, self._exchange), Ask(self._exchange, keys=[key])
        try:
            return (await model.call(self._queues.port, "ROUTE", address, ask, list[list[Binding]]))[0]
        except AmqpError:
            return []  # the exchange does not exist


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


def with_death(header: bytes, queue: Declared, reason: str, time_s: int) -> tuple[str, bytes, list[str]]:
    """The routing key of a dead letter, its header lines, and the queues to which it must not return without a rejection."""
    lines, table, deaths = header_dict(header), Values(), list[Values]()
    with suppress(ValueError, AmqpError):  # each client can write this header
        table = read_table(b64decode(lines.get("amqp-headers", "")))
        rest = table.get(b"x-death", b"")[5:]
        while rest.startswith(b"F") and len(deaths) < _DEATHS_MAX:
            end = 5 + int.from_bytes(rest[1:5])
            deaths.append(read_table(rest[5:end]))
            rest = rest[end:]
    key = unquote(lines["amqp-routing-key"]) if "amqp-routing-key" in lines else queue.name
    texts = {b"queue": queue.name, b"reason": reason, b"exchange": unquote(lines.get("amqp-exchange", ""))}
    death = {name: text_entry(text.encode()) for name, text in texts.items()}
    if not deaths:
        table |= {b"x-first-death-" + name: value for name, value in death.items()}
    death |= {b"time": b"T" + time_s.to_bytes(8), b"routing-keys": _nested(b"A", text_entry(key.encode()))}
    if "amqp-expiration" in lines:
        death[b"original-expiration"] = text_entry(lines["amqp-expiration"].encode())
    death = next((each for each in deaths if all(each.get(name) == death[name] for name in (b"queue", b"reason"))), death)
    death[b"count"] = b"l" + (int.from_bytes(death.get(b"count", b"")[1:][-7:]) + 1).to_bytes(8)
    deaths = [death, *(each for each in deaths if each is not death)]
    table[b"x-death"] = _nested(b"A", b"".join(_nested(b"F", write_table(each)) for each in deaths))
    automatic = takewhile(lambda each: each.get(b"reason") != text_entry(b"rejected"), deaths)
    key, exchange = queue.get("x-dead-letter-routing-key", key), queue.get("x-dead-letter-exchange")
    new = f"amqp-exchange: {quote(exchange)}\r\namqp-routing-key: {quote(key)}\r\n" if exchange else ""
    new += f"amqp-headers: {b64encode(write_table(table)).decode()}\r\n"
    return key, new.encode(), [each.get(b"queue", b"")[5:].decode(errors="replace") for each in automatic]
