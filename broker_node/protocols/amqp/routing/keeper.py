"""The limits for the messages that wait in a queue: their time to live, their number, and their bytes.

RabbitMQ passes a message to a consumer with room before it enters the queue. Here it is stored first, and then the consumer
fetches it. So the keeper knows the room of the consumers, and no limit applies to as many messages.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from broker_node.base.timers import Timer
from broker_node.mailbox.model import NEVER_MS, ConnectionId, Mailbox
from broker_node.mailbox.reading.delivery import Delivery
from broker_node.mailbox.reading.group import Group
from broker_node.mailbox.reading.taker import MAX_DELIVER
from broker_node.mailbox.reading.waiting import count_waiting, first_waiting
from broker_node.mailbox.writing.admission import stored_options
from broker_node.protocols.amqp.routing.letters import STEP, Letters
from broker_node.protocols.amqp.routing.model import GROUP, Declared
from broker_node.protocols.amqp.routing.sizes import BodySizes
from broker_node.storage.layout import TIERS
from mq9.errors import error
from mq9.limits import AMQP_ROOM_S, UNACKED_PER_GROUP_MAX
from mq9.protocol.headers import lines
from mq9.protocol.message import StoredMessage

if TYPE_CHECKING:
    from broker_node.protocols.amqp.routing.queues import Queues

_ROOM_MS: Final = round(1000 * AMQP_ROOM_S)
_NO_LIMIT: Final = 1 << 63
_has_ttl: Final = lines("mq9-ttl").search


class _Room(NamedTuple):
    """Of one consumer."""

    messages: int
    until_ms: int  # or while its request waits


class QueueKeeper:
    """The `Keeper` of a queue with such arguments, or with an exchange for dead letters."""

    def __init__(self, queues: Queues, mailbox: Mailbox, declared: Declared) -> None:
        self._queues, self._partition, self._mailbox = queues, queues.partition, mailbox
        self.declared = declared
        self._length: int = declared.get("x-max-length", _NO_LIMIT)
        self._bytes_max: int = declared.get("x-max-length-bytes", _NO_LIMIT)
        self._rejects = declared.get("x-overflow") == "reject-publish"
        self._letters = Letters(queues, mailbox)
        self._sizes = BodySizes(queues.partition, mailbox)
        self._rooms: dict[tuple[ConnectionId, int], _Room] = {}
        self._seen_id = mailbox.visible_id
        self._awaited = range(0)  # the ids of the latest messages that have arrived while a consumer had room for them
        self._timer: Timer | None = None
        self.idle_until_ms = 0  # no message needs the keeper before this time

    # --- The room of the consumers --------------------------------------------------------------------------------

    def on_room(self, owner: ConnectionId, feed: int, room: int) -> None:
        if room > 0:
            self._rooms[owner, feed] = _Room(room, self._partition.clock.wall_ms() + _ROOM_MS)
        elif self._rooms.pop((owner, feed), None) is not None and self._mailbox.messages:
            self.plan(0)

    def _room(self) -> int:
        """How many more messages the consumers take."""
        now_ms = self._partition.clock.wall_ms()
        if any(each.until_ms <= now_ms for each in self._rooms.values()):
            waiting = {(poll.params.owner, poll.params.feed) for poll in self._mailbox.long_polls}
            renewed = {key: _Room(each.messages, now_ms + _ROOM_MS) for key, each in self._rooms.items() if key in waiting}
            self._rooms = {key: each for key, each in (self._rooms | renewed).items() if each.until_ms > now_ms}
        return sum(each.messages for each in self._rooms.values())

    def _count_unwanted(self) -> int:
        """The waiting messages for which no consumer has room, with the staged ones. Negative: so much room is left."""
        room = self._room()
        if self._mailbox.messages < room:
            return self._mailbox.messages - room
        return count_waiting(self._partition.groups, self._mailbox, GROUP) - room

    # --- Events ---------------------------------------------------------------------------------------------------

    def check_room(self, payload_bytes: int) -> None:
        mailbox = self._mailbox
        if not self._rejects:
            return
        if mailbox.messages >= self._length and self._count_unwanted() >= self._length:
            raise error("MAILBOX_FULL", name=mailbox.name, reason=f"{self._length} messages, its x-max-length")
        if self._bytes_max == _NO_LIMIT:
            return
        if mailbox.size_bytes + payload_bytes >= self._bytes_max and self._count_unwanted() >= 0:
            size_bytes = self._sizes.waiting_bytes() + self._sizes.staged_bytes()
            if not self._room() and size_bytes + max(payload_bytes, 1) > self._bytes_max:
                raise error("MAILBOX_FULL", name=mailbox.name, reason=f"{self._bytes_max} bytes, its x-max-length-bytes")
        self._sizes.on_staged(payload_bytes)

    def on_changed(self) -> None:
        first_id, self._seen_id = self._seen_id + 1, self._mailbox.last_id
        if first_id <= self._seen_id and self._rooms:
            stop = self._seen_id + 1 - max(self._count_unwanted(), 0)
            if first_id < stop:
                self._awaited = range(self._awaited.start if self._awaited.stop == first_id else first_id, stop)
        self.idle_until_ms = 0
        self._queues.set_alarm(self._mailbox, self.declared)
        self.plan(0)

    def withholds(self, group: Group, delivery: Delivery, message: StoredMessage) -> bool:
        if self._end_ms(delivery, message) > self._partition.clock.wall_ms():
            return False
        if group.name == GROUP:
            self._letters.add(group, delivery, "expired")
        else:
            self._partition.groups.stage_changes(self._mailbox, group, group.untrack(delivery.msg_id))
        return True

    def takes_letter(self, group: Group, delivery: Delivery, reason: str) -> bool:
        if self.declared.get("x-dead-letter-exchange") is None:
            return False
        self._letters.add(group, delivery, "delivery_limit" if reason == MAX_DELIVER else "rejected")
        return True

    # --- Dropping -------------------------------------------------------------------------------------------------

    def _end_ms(self, delivery: Delivery, message: StoredMessage) -> int:
        own_ms = stored_options(message.header).ttl_ms if _has_ttl(message.header) else 0
        end_ms: int = message.create_ms + min(self.declared.get("x-message-ttl", NEVER_MS), own_ms or NEVER_MS)
        if delivery.msg_id in self._awaited and not delivery.count and self._room():
            return max(end_ms, self._partition.clock.wall_ms() + _ROOM_MS)
        return end_ms

    def plan(self, wait_ms: int) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._partition.timers.at(self._partition.clock.monotonic_s() + wait_ms / 1000, self.trim)

    def _excess(self, staged: int) -> tuple[int, int]:
        """How many messages and bytes must go. None while a consumer has room, because it gets the first ones."""
        mailbox = self._mailbox
        if self._rejects or self._room():
            return 0, 0
        messages = self._count_unwanted() - staged - self._length if mailbox.messages > self._length else 0
        is_large = mailbox.size_bytes > self._bytes_max
        return messages, self._sizes.waiting_bytes() - self._bytes_max if is_large else 0

    def trim(self) -> None:
        """Drop the first messages while they have expired, or are too many. Lower priorities go first."""
        partition, mailbox, now_ms = self._partition, self._mailbox, self._partition.clock.wall_ms()
        if partition.mailboxes.by_id.get(mailbox.id) is not mailbox or len(self._letters) >= UNACKED_PER_GROUP_MAX // 2:
            return
        staged = mailbox.last_id - mailbox.visible_id if mailbox.staged_ops else 0
        excess, excess_bytes = self._excess(staged)
        next_ms, steps = now_ms + _ROOM_MS if self._rooms and mailbox.messages else NEVER_MS, 0
        for tier in reversed(range(TIERS)):
            while steps < STEP and mailbox.counts[tier] and (first := first_waiting(partition.groups, mailbox, GROUP, tier)):
                message = partition.reader.read(mailbox, tier, first[1].msg_id, now_ms)
                end_ms = self._end_ms(first[1], message) if message is not None else 0
                if end_ms > now_ms and steps >= excess and excess_bytes <= 0:
                    next_ms = min(next_ms, end_ms)
                    break
                self._letters.add(*first, "maxlen" if end_ms > now_ms else "expired")
                excess_bytes -= len(message.payload) if message is not None else 0
                steps += 1
        is_busy = staged or self._letters or any(group.leases for group in mailbox.groups.values())
        self.idle_until_ms = 0 if is_busy else next_ms
        if steps == STEP or not self._sizes.is_complete:
            self.plan(0)
        elif next_ms < NEVER_MS:
            self.plan(next_ms - now_ms)
        if staged:
            mailbox.backend.commit.then(lambda _: self.plan(0))
