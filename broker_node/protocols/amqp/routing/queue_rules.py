"""The limits of one queue: the TTL of its waiting messages, their number, and their bytes.

The core calls `QueueRules` at these moments:

    a SEND           check_capacity     rejects the message, with `x-overflow: reject-publish`
    a commit begins  on_changed         plans `trim`, which drops the first messages if they are
                                        too old or too many
    a FETCH          on_capacity        notes the credit of the consumer (credit.py)
                     withholds          drops a message that has expired since the last `trim`
    a rejection      takes_dead_letter  drops the message, if the queue has a dead letter exchange

dead_letters.py gets each dropped message, and deletes or moves it. sizes.py counts the bytes.

The rules apply to clients of all protocols. The expiry of the core would not do, because it cannot
tell a queued message from a delivered one.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from broker_node.core import (
    MAX_DELIVER,
    NEVER_MS,
    TIERS,
    Delivery,
    Group,
    GroupQueue,
    Mailbox,
    Timer,
    stored_options,
)
from broker_node.protocols.amqp.routing.credit import VALID_MS, Credit
from broker_node.protocols.amqp.routing.dead_letters import STEP, DeadLetters, Reason
from broker_node.protocols.amqp.routing.model import GROUP, Declared
from broker_node.protocols.amqp.routing.sizes import BodySizes
from mq9.common.config.limits import UNACKED_PER_GROUP_MAX
from mq9.errors import error
from mq9.protocol.headers import lines
from mq9.protocol.message import StoredMessage

_NO_LIMIT: Final = 1 << 63
# Dead letters count as unacknowledged until they move, and consumers need the other half.
_DEAD_LETTERS_MAX: Final = UNACKED_PER_GROUP_MAX // 2
_ARGUMENTS: Final = (
    "x-message-ttl",
    "x-max-length",
    "x-max-length-bytes",
    "x-dead-letter-exchange",
)
_has_ttl: Final = lines("mq9-ttl").search


def needs_rules(declared: Declared) -> bool:
    """Whether a queue needs `QueueRules`.

    Other queues are ordinary mailboxes, and keep the fast paths of the core.
    """
    return declared.has_short_lives or any(name in _ARGUMENTS for name in declared.options or ())


@dataclass(slots=True)
class _Trimming:
    """The state of one call of `trim`."""

    now_ms: int
    # By how much the queue exceeds its limits. Both numbers fall with each dropped message.
    excess_messages: int = 0
    excess_bytes: int = 0
    dropped: int = 0
    next_ms: int = NEVER_MS  # when `trim` must run again


class QueueRules:
    """The `MailboxRules` of a queue.

    The limits apply only to messages that wait, and for which no consumer has credit. At most one
    call of `trim` is planned, and it drops at most STEP messages.
    """

    def __init__(
        self,
        queue: GroupQueue,
        declared: Declared,
        dead_letters: DeadLetters,
        set_alarm: Callable[[Mailbox, Declared], None],
    ) -> None:
        """`set_alarm` stores a timer, so that the next leader also trims an unused queue."""
        self.declared = declared
        self.idle_until_ms = 0  # no message needs `trim` before this time
        self._queue = queue
        self._partition = queue.partition
        self._mailbox = queue.mailbox
        self._dead_letters = dead_letters
        self._set_alarm = set_alarm
        self._length_max: int = declared.get("x-max-length", _NO_LIMIT)
        self._bytes_max: int = declared.get("x-max-length-bytes", _NO_LIMIT)
        self._rejects_when_full = declared.get("x-overflow") == "reject-publish"
        self._credit = Credit(queue)
        self._sizes = BodySizes(queue)
        self._timer: Timer | None = None

    # --- Publishing -------------------------------------------------------------------------------

    def check_capacity(self, payload_bytes: int) -> None:
        if not self._rejects_when_full:
            return
        name = self._mailbox.name
        if self._has_max_length():
            raise error(
                "MAILBOX_FULL", name=name, reason=f"{self._length_max} messages, its x-max-length"
            )
        if self._bytes_max == _NO_LIMIT:
            return
        if self._would_exceed_bytes(payload_bytes):
            raise error(
                "MAILBOX_FULL", name=name, reason=f"{self._bytes_max} bytes, its x-max-length-bytes"
            )
        self._sizes.on_staged(payload_bytes)

    def _has_max_length(self) -> bool:
        # The counters of the mailbox are never too low, and cost nothing. So they come first, here
        # and in the next function.
        return (
            self._mailbox.messages >= self._length_max
            and self._credit.queue_length() >= self._length_max
        )

    def _would_exceed_bytes(self, payload_bytes: int) -> bool:
        if self._mailbox.size_bytes + payload_bytes < self._bytes_max:
            return False
        if self._credit.queue_length() < 0:  # A consumer has credit for this message.
            return False
        size_bytes = self._sizes.waiting_bytes() + self._sizes.staged_bytes()
        added_bytes = max(payload_bytes, 1)  # 0 can mean that the size is not known yet
        return not self._credit.total() and size_bytes + added_bytes > self._bytes_max

    def on_changed(self) -> None:
        self._credit.on_arrival()
        self.idle_until_ms = 0
        self._set_alarm(self._mailbox, self.declared)
        self.plan(0)

    # --- Consuming --------------------------------------------------------------------------------

    def on_capacity(self, owner: int, feed: int, capacity: int) -> None:
        consumer = (owner, feed)
        if capacity > 0:
            self._credit.grant(consumer, capacity)
            return
        had_credit = self._credit.revoke(consumer)
        if had_credit and self._mailbox.messages:  # The limits apply to more messages.
            self.plan(0)

    def withholds(self, group: Group, delivery: Delivery, message: StoredMessage) -> bool:
        if self._expires_ms(delivery, message) > self._partition.clock.wall_ms():
            return False
        if group.name == GROUP:
            self._dead_letters.add(group, delivery, Reason.EXPIRED)
        else:
            self._queue.skip(group, delivery)  # otherwise each group would make a dead letter
        return True

    def takes_dead_letter(self, group: Group, delivery: Delivery, reason: str) -> bool:
        if self.declared.get("x-dead-letter-exchange") is None:
            return False
        self._dead_letters.add(
            group, delivery, Reason.DELIVERY_LIMIT if reason == MAX_DELIVER else Reason.REJECTED
        )
        return True

    def _expires_ms(self, delivery: Delivery, message: StoredMessage) -> int:
        """Return when a message expires: the shorter of its own and its queue's TTL counts."""
        ttl_ms: int = self.declared.get("x-message-ttl", NEVER_MS)
        if _has_ttl(message.header):
            ttl_ms = min(ttl_ms, stored_options(message.header).ttl_ms or NEVER_MS)
        expires_ms = message.create_ms + ttl_ms
        is_first_delivery = not delivery.count
        # A consumer with credit gets the message even with a TTL of 0.
        if is_first_delivery and self._credit.covers(delivery.msg_id):
            return max(expires_ms, self._partition.clock.wall_ms() + VALID_MS)
        return expires_ms

    # --- Trimming ---------------------------------------------------------------------------------

    def plan(self, wait_ms: int) -> None:
        """Schedule `trim`, in place of the call that was planned."""
        if self._timer is not None:
            self._timer.cancel()
        due_s = self._partition.clock.monotonic_s() + wait_ms / 1000
        self._timer = self._partition.timers.at(due_s, self.trim)

    def trim(self) -> None:
        """Drop the first messages while they have expired or are too many, low priorities first."""
        is_active = self._partition.mailboxes.by_id.get(self._mailbox.id) is self._mailbox
        if not is_active or len(self._dead_letters) >= _DEAD_LETTERS_MAX:
            return  # the commit that removes dead letters plans the next call
        staged = self._queue.count_staged()
        trimming = self._measure(staged)
        for tier in reversed(range(TIERS)):
            self._trim_tier(tier, trimming)
        self._plan_next(trimming, has_staged=staged > 0)

    def _measure(self, staged: int) -> _Trimming:
        """Compute by how much the queue exceeds its limits.

        Staged messages do not count, because their commit can fail.
        """
        mailbox = self._mailbox
        trimming = _Trimming(self._partition.clock.wall_ms())
        # A consumer with credit is about to take the first messages.
        if not self._rejects_when_full and not self._credit.total():
            if mailbox.messages > self._length_max:
                trimming.excess_messages = self._credit.queue_length() - staged - self._length_max
            if mailbox.size_bytes > self._bytes_max:
                trimming.excess_bytes = self._sizes.waiting_bytes() - self._bytes_max
        if self._credit.has_consumers and mailbox.messages:
            trimming.next_ms = trimming.now_ms + VALID_MS  # their credit can end without an event
        return trimming

    def _trim_tier(self, tier: int, trimming: _Trimming) -> None:
        while trimming.dropped < STEP and self._mailbox.counts[tier]:
            first = self._queue.first(tier)
            if first is None:
                return
            group, delivery = first
            message = self._queue.read(delivery)
            expires_ms = 0 if message is None else self._expires_ms(delivery, message)
            has_expired = expires_ms <= trimming.now_ms
            is_excess = trimming.excess_messages > 0 or trimming.excess_bytes > 0
            # As in RabbitMQ, a later message expires only when it has become the first.
            if not has_expired and not is_excess:
                trimming.next_ms = min(trimming.next_ms, expires_ms)
                return
            self._dead_letters.add(
                group, delivery, Reason.EXPIRED if has_expired else Reason.MAX_LENGTH
            )
            trimming.dropped += 1
            trimming.excess_messages -= 1
            if message is not None:
                trimming.excess_bytes -= len(message.payload)

    def _plan_next(self, trimming: _Trimming, *, has_staged: bool) -> None:
        # After a change of the leader, all these messages wait again, and can be the first ones.
        has_leases = any(group.leases for group in self._mailbox.groups.values())
        is_busy = has_staged or has_leases or len(self._dead_letters) > 0
        self.idle_until_ms = 0 if is_busy else trimming.next_ms
        if trimming.dropped == STEP or not self._sizes.is_complete:
            self.plan(0)  # other clients run first
        elif trimming.next_ms < NEVER_MS:
            self.plan(trimming.next_ms - trimming.now_ms)
        if has_staged:
            self._mailbox.backend.commit.then(lambda _: self.plan(0))
