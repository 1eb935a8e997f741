"""The messages that the client of a channel has got and not acknowledged, and their outcomes.

    add      records a delivery under its tag
    settle   collects the outcome of an ack, a nack or a reject
    flush    reports the collected outcomes to the queues, together for each consumer and outcome

The outcome of a task waits until its result is stored; see `Attempt` in tasks.py.
"""

import itertools
from collections import OrderedDict
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

from pamqp.commands import Basic

from broker_node.core import FeedFetch, MailboxReader, Outcome, Result
from broker_node.protocols.amqp.errors import AmqpError, Code
from broker_node.protocols.amqp.routing.client import OpenedQueue
from mq9.common.config.limits import AMQP_RETRY_S, AMQP_UNACKED_MAX, FETCH_MESSAGES_MAX
from mq9.errors import Mq9Error
from mq9.protocol.message import Fetched

if TYPE_CHECKING:
    from broker_node.protocols.amqp.channel import Channel

_CHECK_S: Final = 1.0  # between two looks for a delivery that is late


@dataclass(slots=True, eq=False)
class Consumer:
    """A consumer of a queue. A basic.get also has a consumer, without a tag."""

    tag: str
    queue: str
    source: OpenedQueue
    reader: MailboxReader
    number: int  # unique in its connection; also identifies its fetch
    prefetch: int
    acknowledges: bool
    timeout_ms: int  # for an acknowledgement; 0: none
    # The `create_ms` of its unacknowledged messages, by their ids.
    held: dict[int, int] = field(default_factory=dict)
    # The same for acknowledged messages, until their acknowledgement is durable.
    done: dict[int, int] = field(default_factory=dict)
    watch: int = 0  # the number of a fetch without tiers, which only the end of the queue answers
    is_active: bool = False  # until then, it waits to become the single active consumer
    is_asking: bool = False  # its fetch is open, or waits to be repeated
    known_capacity: int = 0  # the capacity that its queue knows of while it asks
    # Other consumers have taken its capacity during its fetch. They wait for its next fetch,
    # because the queue that replies fastest would otherwise always win.
    is_next: bool = False
    # Its queue is gone. It reports no outcomes, because the next queue with this name reuses ids.
    is_deleted: bool = False
    position: int = 0  # Among the consumers of its channel, the lowest one asks first.

    @property
    def own_capacity(self) -> int:
        """How many more messages it takes, if its channel and its connection have capacity."""
        # Without acknowledgements, it holds the tasks that have no result yet.
        return (self.prefetch if self.acknowledges else AMQP_UNACKED_MAX) - len(self.held)

    @property
    def is_resting(self) -> bool:
        """Whether it has nothing to ask until it gets a reply, or one of its messages ends."""
        if self.is_next:
            return False
        if self.is_asking:
            reports_capacity = self.acknowledges and self.source.opened.has_limits
            return not reports_capacity or self.known_capacity >= self.own_capacity
        return bool(self.watch) and self.own_capacity <= 0

    @property
    def open_fetches(self) -> list[int]:
        """The numbers of its fetch and its watch, as far as they are open."""
        numbers = [self.number] if self.is_asking else []
        if self.watch:
            numbers.append(self.watch)
        return numbers

    def fetch(self, request: FeedFetch, done: Result[list[Fetched]]) -> None:
        """Fetch from the queue that the consumer has opened, and no later one with its name."""
        request.mailbox_id = self.source.opened.mailbox_id
        self.reader.fetch(request, done)


class _Held(NamedTuple):
    consumer: Consumer
    msg_id: int
    attempt: str  # for a task, the key of its `Attempt`


class Unacked:
    """The unacknowledged deliveries of one channel.

    `flush` must follow `settle` in the same iteration. Methods that serve a client raise AmqpError.
    """

    def __init__(self, channel: Channel) -> None:
        self._channel = channel
        self._connection = channel.connection
        self._held: OrderedDict[int, _Held] = OrderedDict()  # by delivery tag, in ascending order
        self._unanswered: dict[str, _Held] = {}  # the tasks of consumers that do not acknowledge
        self._settled: dict[tuple[Consumer, Outcome], list[int]] = {}  # message ids for `flush`
        self._deadlines_s: dict[int, float] = {}  # by delivery tag
        self._will_check = False

    def __len__(self) -> int:
        return len(self._held)

    def add(self, tag: int, consumer: Consumer, item: Fetched, attempt: str) -> None:
        """Record a message that the client gets.

        If its consumer does not acknowledge, the message is a task, and its result acknowledges it.
        """
        consumer.held[item.msg_id] = item.message.create_ms
        held = _Held(consumer, item.msg_id, attempt)
        if not consumer.acknowledges:
            self._unanswered[attempt] = held
            self._connection.attempts[attempt].on_answered = partial(self._on_answered, attempt)
            return
        self._held[tag] = held
        if consumer.timeout_ms:
            self._deadlines_s[tag] = (
                self._connection.broker.clock.monotonic_s() + consumer.timeout_ms / 1000
            )
            self._check_later()

    def _check_later(self) -> None:
        if self._deadlines_s and not self._will_check:
            self._will_check = True
            self._connection.broker.hooks.call_later(_CHECK_S, self._check_deadlines)

    def _check_deadlines(self) -> None:
        """Close the channel if an acknowledgement has exceeded x-consumer-timeout."""
        self._will_check = False
        if not self._deadlines_s:
            return
        if min(self._deadlines_s.values()) <= self._connection.broker.clock.monotonic_s():
            text = f"delivery acknowledgement on channel {self._channel.number} timed out; see x-consumer-timeout"
            self._channel.fail(AmqpError(Code.PRECONDITION_FAILED, text), Basic.Ack)
        self._check_later()

    def tags(self, tag: int, *, is_multiple: bool) -> list[int]:
        """Return the delivery tags that an acknowledgement covers.

        With `is_multiple`, it also covers all earlier deliveries, and the tag 0 means all of them.
        """
        if is_multiple and tag == 0:
            return list(self._held)
        if tag not in self._held:
            raise AmqpError(Code.PRECONDITION_FAILED, f"unknown delivery tag {tag}")
        if is_multiple:
            return list(itertools.takewhile(lambda other: other <= tag, self._held))
        return [tag]

    def settle(self, tag: int, outcome: Outcome, *, is_multiple: bool) -> None:
        """End the deliveries that `tags` returns, which gives their consumers capacity at once."""
        if self._connection.attempts:
            self._connection.flush()  # The results of tasks must begin before their outcomes.
        for each in self.tags(tag, is_multiple=is_multiple):
            self._deadlines_s.pop(each, None)
            self._settle(self._held.pop(each), outcome)
        self._channel.deliveries.ask_soon()

    def recover(self) -> None:
        """Requeue all unacknowledged messages."""
        self.settle(0, Outcome.RETRY, is_multiple=True)

    def _settle(self, held: _Held, outcome: Outcome) -> None:
        """End one delivery, and collect its outcome for `flush`.

        While a result of a task is being stored, its `Attempt` gets the outcome and reports it
        later. A lost attempt never reports it, so that the task cannot complete without its result.
        """
        consumer, msg_id, key = held
        create_ms = consumer.held.pop(msg_id, 0)
        self._channel.deliveries.rouse(consumer)
        if key:
            attempt = self._connection.attempts.pop(key)
            if attempt.storing or attempt.is_lost:
                attempt.then.append(partial(self.report, consumer, outcome, [msg_id]))
                return
        elif outcome is Outcome.DONE and len(consumer.done) < AMQP_UNACKED_MAX:
            consumer.done[msg_id] = create_ms
        self._settled.setdefault((consumer, outcome), []).append(msg_id)

    def _on_answered(self, attempt: str) -> None:
        """Acknowledge a task for a consumer that does not, because it has sent a result."""
        if (held := self._unanswered.pop(attempt, None)) is not None:
            self._settle(held, Outcome.DONE)
            self._channel.deliveries.ask_soon()

    def flush(self) -> None:
        settled, self._settled = self._settled, {}
        for (consumer, outcome), msg_ids in settled.items():
            for start in range(0, len(msg_ids), FETCH_MESSAGES_MAX):
                self.report(consumer, outcome, msg_ids[start : start + FETCH_MESSAGES_MAX])

    def report(self, consumer: Consumer, outcome: Outcome, msg_ids: list[int]) -> None:
        """Send the outcome of messages to their queue. This counts as work in progress."""

        def done(failure: Mq9Error | None) -> None:
            """Forget the reported messages, or repeat the report after a retryable failure.

            After DELIVERY_LOST, the queue delivers the messages again, and deliveries.py
            acknowledges them.
            """
            self._connection.add_progress(-1)
            if failure is None:
                for msg_id in msg_ids:
                    consumer.done.pop(msg_id, None)
            elif failure.retryable:
                self._connection.broker.hooks.call_later(
                    AMQP_RETRY_S, partial(self.report, consumer, outcome, msg_ids)
                )

        if self._connection.caller.presence.is_connected and not consumer.is_deleted:
            self._connection.add_progress(1)
            is_requeued = outcome is Outcome.RETRY  # A nack requeues without a retry's pause.
            fields = {"nack": is_requeued, "outcome": None if is_requeued else outcome}
            consumer.reader.report(
                msg_ids, done, mailbox_id=consumer.source.opened.mailbox_id, **fields
            )

    def close(self) -> None:
        """Return the messages. The end of a connection ends its leases anyway."""
        self._deadlines_s.clear()
        if not self._connection.has_ended:
            self.recover()
            while self._unanswered:
                _, held = self._unanswered.popitem()
                self._settle(held, Outcome.RETRY)
        self._unanswered.clear()
        self.flush()
