"""The consumers of one channel. unacked.py has the messages that they have got.

The *capacity* of a consumer is how many more messages its prefetch counts permit. A consumer has at
most one open fetch for messages, which asks for no more than this. So the other messages wait in
the mailbox, where urgent ones overtake them. Each delivery is a lease of the connection.

    ask_soon --> _ask_all --> _ask --> the queue --> _on_fetched --> _deliver
       ^                                                 |
       +------ also after an acknowledgement ------------+

A consumer without capacity opens a *watch* instead: a fetch for no tier, which reports the deletion
of the queue. Consumers can share the prefetch count of their channel, so the capacity can be gone
when messages arrive. These messages are released, and their consumer asks first in the next round.
"""

import itertools
import secrets
from functools import partial
from operator import attrgetter
from typing import TYPE_CHECKING, Final

from pamqp.commands import Basic

from broker_node.core import ALL_TIERS, FeedFetch, Outcome
from broker_node.protocols.amqp.errors import AmqpError, Code, Failure
from broker_node.protocols.amqp.replies import REPLY_QUEUE, DirectConsumer, check_reply
from broker_node.protocols.amqp.routing.client import OpenedQueue
from broker_node.protocols.amqp.tasks import ONLY_RESULT_PREFIX, RESULT_PREFIX, Attempt
from broker_node.protocols.amqp.unacked import Consumer
from broker_node.protocols.amqp.wire.codec import PublishTarget, deliver_frame, method_frame
from broker_node.protocols.amqp.wire.messages import delivery_of
from broker_node.protocols.amqp.wire.properties import read_table, write_properties, write_table
from mq9.common.config.limits import AMQP_RETRY_S, AMQP_RUN_MAX, AMQP_UNACKED_MAX
from mq9.errors import Mq9Error, NotFound
from mq9.protocol.headers import task_in, value
from mq9.protocol.message import Fetched

if TYPE_CHECKING:
    from broker_node.protocols.amqp.channel import Channel

_TIMEOUT: Final = "x-consumer-timeout"
# The arguments of a consumer. The second has no effect: a consumer continues under a new leader.
_ACCEPTED: Final = (_TIMEOUT, "x-cancel-on-ha-failover")


class Deliveries:
    """The consumers of one channel. Methods that serve a client raise AmqpError.

    A reply can arrive after its consumer was cancelled, and a new consumer can have the same tag.
    So callbacks check that their consumer itself is still in `_consumers`.
    """

    def __init__(self, channel: Channel) -> None:
        self.tags = itertools.count(1)  # delivery tags
        self.direct: DirectConsumer | None = None
        self._channel = channel
        self._connection = channel.connection
        self._consumers: dict[str, Consumer] = {}  # by consumer tag
        self._awake: set[Consumer] = set()  # All other consumers are resting, or not active.
        self._positions = itertools.count()  # see `Consumer.position`
        self._unacked = channel.unacked
        self._prefetch = AMQP_UNACKED_MAX  # of each new consumer
        self._shared_prefetch = AMQP_UNACKED_MAX  # of all consumers together
        self._will_ask = False  # `_ask_all` is scheduled

    # --- Consumers --------------------------------------------------------------------------------

    def limit(self, count: int, *, is_shared: bool) -> None:
        """Set the prefetch count of the channel, or of each later consumer."""
        if is_shared:
            self._shared_prefetch = count or AMQP_UNACKED_MAX
            self.ask_soon()
        else:
            self._prefetch = count or AMQP_UNACKED_MAX

    def consume(self, method: Basic.Consume) -> None:
        """Handle basic.consume. The reply follows when the queue has accepted the consumer."""
        tag = method.consumer_tag or f"amq.ctag-{secrets.token_urlsafe(16)}"
        if tag in self._consumers or (self.direct is not None and self.direct.tag == tag):
            raise AmqpError(Code.NOT_ALLOWED, f"attempt to reuse consumer tag '{tag}'")
        _check_options(method)
        timeout_ms = _timeout_ms(method)
        if method.queue == REPLY_QUEUE:
            self._consume_replies(method, tag)
            return
        number = next(self._connection.numbers)
        on_opened = partial(self._on_opened, method, tag, number, timeout_ms)
        done = self._channel.awaited(method, on_opened)
        self._connection.routing.open(
            method.queue, done, consumes=True, exclusive=method.exclusive, number=number
        )

    def _consume_replies(self, method: Basic.Consume, tag: str) -> None:
        if self.direct is not None or not method.no_ack:
            raise AmqpError(
                Code.PRECONDITION_FAILED,
                "a channel has one reply consumer, which cannot acknowledge",
            )
        self.direct = DirectConsumer(self._channel, tag)
        self._channel.reply(method, tag)

    def _new_consumer(
        self, method: Basic.Consume | Basic.Get, tag: str, number: int, source: OpenedQueue
    ) -> Consumer:
        reader = self._connection.caller.reader(source.address, source.group)
        return Consumer(
            tag=tag,
            queue=method.queue,
            source=source,
            reader=reader,
            number=number,
            prefetch=self._prefetch,
            acknowledges=not method.no_ack,
            timeout_ms=source.opened.timeout_ms,
            position=next(self._positions),
        )

    def _on_opened(
        self, method: Basic.Consume, tag: str, number: int, timeout_ms: int, source: OpenedQueue
    ) -> None:
        if not (self._channel.is_open and self._connection.take_place()):
            self._leave(source, number)
            return
        consumer = self._consumers[tag] = self._new_consumer(method, tag, number, source)
        consumer.timeout_ms = timeout_ms or consumer.timeout_ms
        self._channel.reply(method, tag)
        self._start_if_active(consumer, source)

    def _start_if_active(self, consumer: Consumer, result: OpenedQueue | Failure) -> None:
        """Start a consumer, unless another one is the single active consumer of its queue.

        An inactive consumer asks the queue again after a pause.
        """
        if self._consumers.get(consumer.tag) is not consumer:
            return
        if isinstance(result, OpenedQueue):
            if result.opened.mailbox_id != consumer.source.opened.mailbox_id:
                self._end(consumer, None)  # Another queue has taken the name of the deleted one.
                return
            consumer.is_active = result.opened.is_active
        elif isinstance(result, AmqpError) or not result.retryable:
            is_deleted = result.code == Code.NOT_FOUND
            self._end(consumer, None if is_deleted else result)
            return
        if consumer.is_active:
            self._ask(consumer)
        else:
            self._connection.broker.hooks.call_later(
                AMQP_RETRY_S, partial(self._ask_if_active, consumer)
            )

    def _ask_if_active(self, consumer: Consumer) -> None:
        if self._consumers.get(consumer.tag) is consumer:
            self._connection.routing.open(
                consumer.queue,
                partial(self._start_if_active, consumer),
                consumes=False,
                number=consumer.number,
            )

    def cancel(self, tag: str) -> None:
        """Cancel a consumer. The client can still acknowledge the messages that it has."""
        if self.direct is not None and self.direct.tag == tag:
            self.direct.port.close()
            self.direct = None
            return
        consumer = self._consumers.pop(tag, None)
        if consumer is None:
            return
        self._awake.discard(consumer)
        self._connection.return_places()
        self.ask_soon()
        for number in consumer.open_fetches:
            if not self._connection.has_ended:
                consumer.reader.end_wait(number)
        self._leave(consumer.source, consumer.number)

    def _leave(self, source: OpenedQueue, number: int) -> None:
        """Tell a queue that a consumer has ended. An ended connection tells it for all at once."""
        if not self._connection.has_ended:
            self._connection.add_progress(1)
            self._connection.routing.cancel(
                source, lambda _: self._connection.add_progress(-1), number
            )

    def get(self, method: Basic.Get) -> None:
        """Handle basic.get: open the queue, and fetch one message without waiting."""

        def on_opened(source: OpenedQueue) -> None:
            consumer = self._new_consumer(method, tag="", number=0, source=source)
            consumer.fetch(
                FeedFetch(tiers=ALL_TIERS),
                self._channel.awaited(method, partial(on_fetched, consumer)),
            )

        def on_fetched(consumer: Consumer, messages: list[Fetched]) -> None:
            if messages and self._channel.is_open:
                self._deliver(consumer, messages)
            else:
                consumer.reader.release([each.msg_id for each in messages])
                self._channel.send(Basic.GetEmpty, "")

        if len(self._unacked) >= AMQP_UNACKED_MAX:
            raise AmqpError(
                Code.PRECONDITION_FAILED,
                f"{AMQP_UNACKED_MAX} messages of this channel are not acknowledged",
            )
        self._connection.routing.open(
            method.queue, self._channel.awaited(method, on_opened), consumes=False
        )

    # --- Messages for the client ------------------------------------------------------------------

    def _capacity(self, consumer: Consumer) -> int:
        """Return how many messages the client takes for this consumer now."""
        can_write = self._connection.is_ready() and not self._connection.link.is_held
        if not can_write or self._consumers.get(consumer.tag) is not consumer:
            return 0
        if not consumer.acknowledges:
            return consumer.own_capacity
        return max(0, min(consumer.own_capacity, self._shared_prefetch - len(self._unacked)))

    def rouse(self, consumer: Consumer) -> None:
        """Include a consumer in the next round of `ask_soon`, because its state has changed."""
        if self._consumers.get(consumer.tag) is consumer:
            self._awake.add(consumer)

    def ask_soon(self) -> None:
        """Schedule fetches for the consumers, because one of them may have capacity."""
        if self._consumers and not self._will_ask:
            self._will_ask = True
            self._connection.broker.hooks.call_soon(self._ask_all)

    def _ask_all(self) -> None:
        """Run one round: let the consumers fetch, beginning with the least recently served."""
        self._will_ask = False
        self._awake = {each for each in self._awake if not each.is_resting}
        consumers = sorted(self._awake, key=attrgetter("position"))
        overtaken = [each for each in consumers if each.is_next]
        if overtaken:
            consumers = overtaken[:1]
        for consumer in consumers:
            # A fetch that returns at once sets `_will_ask`. Other clients then run first.
            if consumer.is_active and not consumer.is_asking and not self._will_ask:
                self._ask(consumer)
            elif consumer.is_asking and consumer.source.opened.has_limits:
                self._report_capacity(consumer)

    def _report_capacity(self, consumer: Consumer) -> None:
        """Tell the queue that a consumer has more capacity than its waiting fetch has stated.

        Acknowledgements free capacity while a fetch waits, and the queue must not drop the messages
        that fit into it.
        """
        if not consumer.acknowledges:
            return
        capacity = self._capacity(consumer)
        if capacity > consumer.known_capacity:
            consumer.known_capacity = capacity
            consumer.reader.end_wait(consumer.number, capacity)

    def _ask(self, consumer: Consumer) -> None:
        """Open a fetch for a consumer, or a watch if it has no capacity."""
        self.rouse(consumer)
        capacity = consumer.known_capacity = self._capacity(consumer)
        consumer.is_asking = capacity > 0
        if capacity:
            request = FeedFetch(
                consumer.number,
                tiers=ALL_TIERS,
                limit=min(capacity, AMQP_RUN_MAX),
                waits=not consumer.is_next,
                room=capacity,
            )
            consumer.fetch(request, partial(self._on_fetched, consumer))
        elif not consumer.watch and self._consumers.get(consumer.tag) is consumer:
            consumer.watch = next(self._connection.numbers)
            consumer.fetch(
                FeedFetch(consumer.watch, waits=True), partial(self._on_watched, consumer)
            )

    def catch_up(self) -> None:
        """Deliver what the queues have for the consumers now. This counts as work in progress."""
        for consumer in sorted(self._consumers.values(), key=attrgetter("position")):
            if consumer.is_active and (capacity := self._capacity(consumer)):
                request = FeedFetch(
                    consumer.number,
                    tiers=ALL_TIERS,
                    limit=min(capacity, AMQP_RUN_MAX),
                    room=capacity,
                )
                self._connection.add_progress(1)
                consumer.fetch(request, partial(self._on_caught_up, consumer))

    def _on_caught_up(self, consumer: Consumer, result: list[Fetched] | Mq9Error) -> None:
        self._on_fetched(consumer, result)
        self._connection.add_progress(-1)

    def _on_watched(self, consumer: Consumer, result: list[Fetched] | Mq9Error) -> None:
        """Handle the end of the request that watches the queue for a consumer without capacity.

        The watch keeps the consumer from continuing with a later queue of the same name.
        """
        consumer.watch = 0
        self.rouse(consumer)
        if isinstance(result, Mq9Error) and not result.retryable:
            self._on_failed(consumer, result)
        else:
            self._connection.broker.hooks.call_later(AMQP_RETRY_S, self.ask_soon)

    def _on_fetched(self, consumer: Consumer, result: list[Fetched] | Mq9Error) -> None:
        """Deliver the fetched messages that the consumer can take, and release the others."""
        has_waited = not consumer.is_next
        if result == [] and has_waited:  # A queue ends the wait when it gets limits.
            consumer.source.opened.has_limits = True
        consumer.is_next = False
        self.rouse(consumer)
        self.ask_soon()
        if isinstance(result, Mq9Error):
            self._on_failed(consumer, result)
            return
        consumer.is_asking = False
        capacity = self._capacity(consumer)
        # A lease can end before its connection, for example with its leader. The queue then sends
        # messages that the client still has. Only a task is delivered again, as a new attempt.
        messages = [
            each
            for each in result
            if consumer.held.get(each.msg_id) != each.message.create_ms
            or task_in(each.message.header)
        ]
        # If the client has acknowledged such a message meanwhile, the broker repeats this for it.
        acknowledged = {
            each.msg_id
            for each in messages
            if consumer.done.get(each.msg_id) == each.message.create_ms
        }
        if acknowledged:
            messages = [each for each in messages if each.msg_id not in acknowledged]
            self._unacked.report(consumer, Outcome.DONE, list(acknowledged))
        consumer.reader.release([each.msg_id for each in messages[capacity:]])
        if capacity:
            consumer.position = next(self._positions)
            self._deliver(consumer, messages[:capacity])
        else:
            consumer.is_next = True

    def _on_failed(self, consumer: Consumer, failure: Mq9Error) -> None:
        if isinstance(failure, NotFound):
            consumer.is_deleted = True
        if self._consumers.get(consumer.tag) is not consumer:
            return
        if failure.retryable:
            self._connection.broker.hooks.call_later(AMQP_RETRY_S, partial(self._ask, consumer))
        else:
            self._end(consumer, None if consumer.is_deleted else failure)

    def _end(self, consumer: Consumer, failure: Failure | None) -> None:
        """End a consumer. A failure closes the channel; None means that the queue was deleted."""
        if failure is not None:
            self._channel.fail(failure, Basic.Consume)
            return
        self.cancel(consumer.tag)
        if self._connection.accepts_cancel:
            self._channel.send(Basic.Cancel, consumer.tag, 1)  # with no-wait

    def _deliver(self, consumer: Consumer, messages: list[Fetched]) -> None:
        """Send messages to the client, as basic.deliver or, without a consumer tag, as get-ok."""
        channel = self._channel
        converted = {}  # Messages with the same header share one conversion.
        finished = []  # the ids that the broker acknowledges for a consumer that does not
        for item in messages:
            tier, msg_id, message, deliveries = item
            is_redelivered = deliveries > 1
            form = (tier, message.header, message.reply, deliveries)
            if form not in converted:
                converted[form] = self._convert(consumer, item)
            target, properties, attempt = converted[form]
            tag = next(self.tags)
            if consumer.acknowledges or attempt:
                self._unacked.add(tag, consumer, item, attempt)
            else:
                finished.append(msg_id)
            if consumer.tag:
                method = deliver_frame(channel.number, consumer.tag, tag, is_redelivered, target)
            else:
                left = max(consumer.source.opened.messages - 1, 0)
                method = method_frame(
                    channel.number,
                    Basic.GetOk,
                    tag,
                    is_redelivered,
                    target.exchange,
                    target.key,
                    left,
                )
            channel.send_message(method, properties, message.payload)
        if finished and not self._connection.has_ended:
            self._unacked.report(consumer, Outcome.DONE, finished)

    def _convert(self, consumer: Consumer, item: Fetched) -> tuple[PublishTarget, bytes, str]:
        """Return how a message was published, its encoded properties, and the key of its attempt.

        Only a task has a key. It names a new `Attempt`, and is the `reply_to` for the result.
        """
        target, values = delivery_of(item.message.header, item.tier, consumer.queue)
        check_reply(self._connection, values, item.message.reply)
        if b"expiration" in values:  # Such a message can give its queue `QueueRules`.
            consumer.source.opened.has_limits = True
        if item.deliveries > 1 and consumer.source.opened.counts_deliveries:
            count = {b"x-delivery-count": b"l" + (item.deliveries - 1).to_bytes(8)}
            values[b"headers"] = write_table(read_table(values.get(b"headers", b"")) | count)
        key = ""
        task = task_in(item.message.header)
        if task and (attempt := value(item.message.header, "mq9-attempt")):
            prefix = RESULT_PREFIX if consumer.acknowledges else ONLY_RESULT_PREFIX
            key = prefix + secrets.token_hex(8)
            values.setdefault(b"correlation-id", task)
            values[b"reply-to"] = key.encode()
            path = b"%b.%b" % (consumer.source.address, task)
            self._connection.attempts[key] = Attempt(path, int(attempt))
        return target, write_properties(values), key

    def close(self) -> None:
        """End the consumers."""
        for tag in list(self._consumers):
            self.cancel(tag)
        if self.direct is not None:
            self.cancel(self.direct.tag)


def _check_options(method: Basic.Consume) -> None:
    """Raise an AmqpError if a consumer asks for something that mq9 does not support."""
    options = {**method.arguments, "no-local": method.no_local}
    for name, option in options.items():
        if option and name not in _ACCEPTED:
            raise AmqpError(
                Code.PRECONDITION_FAILED, f"mq9 does not support '{name}' for a consumer"
            )


def _timeout_ms(method: Basic.Consume) -> int:
    """Return the x-consumer-timeout of a consumer, or 0. Raises AmqpError if it is invalid."""
    timeout_ms = method.arguments.get(_TIMEOUT, 0)
    if not isinstance(timeout_ms, int) or timeout_ms < 0:
        raise AmqpError(
            Code.PRECONDITION_FAILED,
            f"invalid arg '{_TIMEOUT}': it must be a number of milliseconds",
        )
    return timeout_ms
