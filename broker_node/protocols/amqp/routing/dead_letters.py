"""The messages that a queue gives up: they are deleted, or move to its dead letter exchange.

Routing can need other brokers, so a letter leaves in three steps:

    add        withholds it from the consumers at once
    _prepare   finds its queues, and admits a copy for each, with the rights of the queue's author
    _stage     stores the copies as transfers, and removes the letter in the same commit

If a queue is full or a grant is missing, the letters wait, and are tried again in their order.
"""

import logging
from collections import deque
from collections.abc import Awaitable, Callable
from enum import StrEnum
from functools import partial
from itertools import islice
from typing import Final, NamedTuple

from broker_node.core import (
    DEAD_LETTER,
    MOVES,
    Delivery,
    Group,
    GroupQueue,
    GuardTicket,
    Need,
    Offer,
    Port,
    Transfer,
    admit,
    spawn,
    stored_options,
    wait,
)
from broker_node.protocols.amqp.errors import AmqpError
from broker_node.protocols.amqp.routing import model
from broker_node.protocols.amqp.routing.deaths import record_death
from broker_node.protocols.amqp.routing.exchanges import check_queues
from broker_node.protocols.amqp.routing.model import Ask, Binding, Declared, need
from broker_node.protocols.amqp.routing.routes import Envelope, find_queues
from mq9.common.config.bounds import internal_bound
from mq9.common.config.limits import AMQP_COPIES_BYTES_MAX, AMQP_COPIES_MAX
from mq9.errors import Mq9Error, NotLoaded, error
from mq9.protocol.address import split_token
from mq9.protocol.headers import dead_letter_header, with_lines, without
from mq9.protocol.message import Fetched
from mq9.protocol.options import SendOptions

log = logging.getLogger("mq9.amqp")

STEP: Final = internal_bound("amqp.dead_letters.step", 128)  # messages to remove in one slice
_RETRY_S: Final = 1.0
# A copy does not inherit these headers.
_REPLACED: Final = (
    "amqp-exchange",
    "amqp-routing-key",
    "amqp-expiration",
    "amqp-headers",
    "mq9-ttl",
    "mq9-delay",
    "mq9-dead-letter-*",
)


# Removes the bindings of queues that no longer exist from the routes of an exchange.
WithoutStale = Callable[[bytes, list[list[Binding]]], Awaitable[list[list[Binding]]]]
_Routes = dict[Envelope, list[Binding]]


class Reason(StrEnum):
    """Why a queue drops a message, as in x-death."""

    EXPIRED = "expired"
    MAX_LENGTH = "maxlen"
    REJECTED = "rejected"
    DELIVERY_LIMIT = "delivery_limit"


class _Letter(NamedTuple):
    group: Group
    delivery: Delivery
    reason: Reason


class DeadLetters:
    """The dead letters of one queue.

    A letter stays unacknowledged until the commit that has its copies, so a crash loses none. While
    there are letters, one `_move` is planned or runs.
    """

    def __init__(self, queue: GroupQueue, port: Port, without_stale: WithoutStale) -> None:
        self._queue = queue
        self._partition = queue.partition
        self._mailbox = queue.mailbox
        self._port = port
        self._without_stale = without_stale
        declared = model.declared_in(queue.mailbox.definition)
        # With None, the letters are deleted. The empty name is the default exchange.
        self._exchange: str | None = declared.get("x-dead-letter-exchange")
        self._letters: deque[_Letter] = deque()

    def __len__(self) -> int:
        return len(self._letters)

    def add(self, group: Group, delivery: Delivery, reason: Reason) -> None:
        """Take a message from its consumers now, and move it in a later iteration."""
        self._queue.withhold(group, delivery)
        self._letters.append(_Letter(group, delivery, reason))
        if len(self._letters) == 1:
            self._plan_move(None)

    def _plan_move(self, failure: object) -> None:
        if self._letters:
            due_s = self._partition.clock.monotonic_s() + (_RETRY_S if failure else 0)
            self._partition.timers.at(due_s, lambda: spawn(self._move(), self._plan_move))

    def _read(self, letter: _Letter) -> Fetched | None:
        """Return the message of a dead letter, or None if it was removed in another way."""
        delivery = letter.delivery
        if not self._queue.is_withheld(letter.group, delivery):
            return None
        message = self._queue.read(delivery)
        if message is None:
            return None
        return Fetched(delivery.tier, delivery.msg_id, message, delivery.count)

    async def _move(self) -> None:
        """Move the first letters in order. After an error, all wait for the next attempt."""
        copies_by_letter = await self._prepare()
        addresses = [copy.address for copies in copies_by_letter for copy in copies]
        failures = await check_queues(self._partition, self._mailbox, addresses, "")
        for failure in failures.values():
            if failure.code != "MAILBOX_NOT_FOUND":  # a queue that does not exist just gets no copy
                raise failure
        for copies in copies_by_letter:
            self._stage(self._letters[0], [each for each in copies if each.address not in failures])
            self._letters.popleft()

    async def _prepare(self) -> list[list[Transfer]]:
        """Return the copies of each of the first letters, as many as one commit can have."""
        declared = model.declared_in(self._mailbox.definition)
        routes: _Routes = {}
        copies_by_letter: list[list[Transfer]] = []
        count = size_bytes = 0
        for letter in list(islice(self._letters, STEP)):
            item = None if self._exchange is None else self._read(letter)
            copies = []
            if item is not None:
                copies = await self._copies(item, letter, declared, routes)
            copies_by_letter.append(copies)
            count += len(copies)
            size_bytes += sum(len(each.payload) for each in copies)
            if count >= AMQP_COPIES_MAX or size_bytes >= AMQP_COPIES_BYTES_MAX:
                break
        return copies_by_letter

    def _stage(self, letter: _Letter, copies: list[Transfer]) -> None:
        """Store the copies, and remove the letter with the same commit."""
        partition = self._partition
        mailbox = self._mailbox
        group, delivery, reason = letter
        with mailbox.backend.commit.atomic():
            item = self._read(letter)  # again, because the search for its queues has taken time
            if item is not None and item.msg_id not in mailbox.staged.deletions:
                for copy in [partition.transfers.hold(mailbox, each) for each in copies]:
                    partition.transfers.stage(mailbox, copy)
            is_from_consumer = reason in (Reason.REJECTED, Reason.DELIVERY_LIMIT)
            if item is not None and is_from_consumer:  # only its group has given it up
                partition.dead_letters.stage_removal(mailbox, group, delivery, item)
            elif self._queue.is_withheld(group, delivery):
                self._queue.discard(delivery, reason.value)

    async def _copies(
        self, item: Fetched, letter: _Letter, declared: Declared, routes: _Routes
    ) -> list[Transfer]:
        """Return a copy of a dead letter for each queue that gets it.

        `routes` caches the routing results for the earlier letters of this step. If one copy is
        refused, the letter is dropped and the list is empty. A missing grant or an exceeded rate
        raises an Mq9Error instead.
        """
        mailboxes = self._partition.mailboxes
        mailbox = self._mailbox
        message, reason = item.message, letter.reason.value
        now_s = self._partition.clock.real_ms() // 1000
        death = record_death(message.header, declared, reason, now_s)
        header = without(message.header, *_REPLACED)
        envelope = Envelope(death.keys[0], tuple(death.keys[1:]), with_lines(header, death.lines))
        if envelope not in routes:
            routes[envelope] = await self._route(declared, envelope)
            self._partition.check_open()
        # Without this rule, a letter could expire in a cycle of queues forever.
        passed = {model.queue_address(declared.names, name) for name in death.passed_queues}
        bindings = [each for each in routes[envelope] if each.queue not in passed]
        needs = [
            *letter_needs(mailbox.address, declared),
            *(need("send", each.queue) for each in bindings),
        ]
        if not mailboxes.stops.permits(MOVES, mailbox.address, "amqp", declared.author, needs):
            raise error("FORBIDDEN", reason="a grant for dead letters is missing")
        way_back = self._partition.dead_letters.way_back(mailbox, letter.group, header)
        header = dead_letter_header(
            header, mailbox.address, reason, item.deliveries, item.msg_id, death.lines + way_back
        )
        link = mailboxes.large_objects.of_message(mailbox, item.msg_id)

        def offer(binding: Binding) -> Offer:
            own = model.scaled(header, binding.max_priority)
            tier = item.tier if own is header else stored_options(own).tier
            options = SendOptions(tier, tags=message.tags)
            return Offer(
                DEAD_LETTER,
                mailbox,
                binding.queue,
                header=own,
                reply=message.reply,
                payload=message.payload,
                author=declared.author,
                options=options,
                link=link,
                guard_ticket=GuardTicket(),
            )

        try:
            model.check_copies(len(bindings), len(message.payload))
            return [await self._admit(offer(each)) for each in bindings]
        except (Mq9Error, AmqpError) as failure:
            if failure.code in ("LIMIT_EXCEEDED", "UNAVAILABLE"):  # the rate of a grant, or a guard
                raise
            log.warning("a dead letter of mailbox id %d is dropped: %s", mailbox.id, failure.code)
            return []

    async def _admit(self, offer: Offer) -> Transfer:
        """Admit a copy, after the verdict of its queue's guard if it has one."""
        while True:
            try:
                return admit(self._partition.mailboxes, offer).transfer()
            except NotLoaded as verdict:
                load = partial(verdict.load, account="")
            await wait(load)
            self._partition.check_open()

    async def _route(self, declared: Declared, envelope: Envelope) -> list[Binding]:
        """Return a binding for each queue to which the dead letter exchange passes a letter."""
        if not self._exchange:
            names = dict.fromkeys((envelope.key, *envelope.more_keys))
            queues = [split_token(model.queue_address(declared.names, name))[0] for name in names]
            if not model.priority_in(envelope.header):
                return [Binding(each) for each in queues]
            return [
                Binding(each, max_priority=await model.call(self._port, "SCALE", each, Ask(), int))
                for each in queues
            ]
        address = model.exchange_address(declared.names, self._exchange)
        try:
            routes = await find_queues(self._port, address, Ask(self._exchange), [envelope])
        except AmqpError:
            return []  # the exchange does not exist
        return (await self._without_stale(address, routes))[0]


def letter_needs(address: bytes, declared: Declared) -> list[Need]:
    """Return the rights that a queue's author needs for dead letters, as far as they are known.

    The queues behind an exchange are known only when a letter is routed.
    """
    exchange = declared.get("x-dead-letter-exchange")
    key = declared.get("x-dead-letter-routing-key")
    needs = [] if exchange is None else [need("receive", address)]
    if exchange:
        needs.append(need("publish", model.exchange_address(declared.names, exchange)))
    elif key is not None:
        needs.append(need("send", model.queue_address(declared.names, key)))
    return needs
