"""The consumers of one channel, and the messages that its client has not acknowledged.

A consumer has at most one open fetch, for as many messages as the client has room for. So the others wait in the mailbox, where
urgent ones overtake them. Each delivery is a lease of the connection.
"""

from __future__ import annotations

import itertools
import re
import secrets
from collections import OrderedDict
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Final

from pamqp.commands import Basic

from broker_node.commands.feeds import FeedFetch
from broker_node.mailbox.reading.ack_processor import Outcome
from broker_node.mailbox.reading.group_store import ALL_TIERS
from broker_node.port import Reader
from broker_node.protocols.amqp.errors import AmqpError, Code
from broker_node.protocols.amqp.replies import REPLY_QUEUE, DirectConsumer, check_reply
from broker_node.protocols.amqp.routing.client import Source
from broker_node.protocols.amqp.tasks import RESULT_PREFIX, Attempt
from broker_node.protocols.amqp.wire.codec import Target, deliver_frame, method_frame
from broker_node.protocols.amqp.wire.messages import delivery_of
from broker_node.protocols.amqp.wire.properties import read_table, write_properties, write_table
from mq9.errors import Mq9Error, NotFound
from mq9.limits import AMQP_RETRY_S, AMQP_RUN_MAX, AMQP_UNACKED_MAX, FETCH_MESSAGES_MAX
from mq9.protocol.headers import TASK_START, task_in
from mq9.protocol.message import Fetched

if TYPE_CHECKING:
    from broker_node.protocols.amqp.channel import Channel

_GROWTH: Final = 1.2
_TASK: Final = re.compile(re.escape(TASK_START) + rb"([\w-]{1,64})\r\nmq9-attempt: (\d{1,9})")


@dataclass(slots=True, eq=False)
class _Consumer:
    """Also of one basic.get, which has no tag."""

    tag: str
    queue: str
    source: Source
    reader: Reader
    number: int
    prefetch: int
    acknowledges: bool
    held: dict[int, int] = field(default_factory=dict)  # the times of its unacknowledged messages, by their ids
    done: dict[int, int] = field(default_factory=dict)  # the same of acknowledged ones, until this is durable
    batch: float = 1  # without a prefetch count: it grows slowly, so that consumers share a few new messages
    watch: int = 0  # the number of a fetch without tiers, which only the end of the queue answers
    is_asking: bool = False
    is_next: bool = False  # others have taken its room. They wait for its next fetch, or a near queue would always win
    is_deleted: bool = False  # the next queue with its name has the same ids


class Deliveries:
    """`flush` must follow `settle` in the same turn. The methods for a client raise AmqpError."""

    def __init__(self, channel: Channel) -> None:
        self.tags = itertools.count(1)
        self.direct: DirectConsumer | None = None
        self._channel, self._connection = channel, channel.connection
        self._consumers: dict[str, _Consumer] = {}  # in the order of their turns
        self._unacked: OrderedDict[int, tuple[_Consumer, int, str]] = OrderedDict()  # with message id and key of an `Attempt`
        self._settled: dict[tuple[_Consumer, Outcome], list[int]] = {}
        self._prefetch = self._shared_prefetch = AMQP_UNACKED_MAX
        self._will_ask = False

    # --- Consumers ------------------------------------------------------------------------------------------------

    def limit(self, count: int, *, is_shared: bool) -> None:
        """Set the prefetch count of the channel, or of each later consumer."""
        if is_shared:
            self._shared_prefetch = count or AMQP_UNACKED_MAX
            self.ask_soon()
        else:
            self._prefetch = count or AMQP_UNACKED_MAX

    def consume(self, method: Basic.Consume) -> None:
        tag = method.consumer_tag or f"amq.ctag-{secrets.token_urlsafe(16)}"
        if tag in self._consumers or (self.direct is not None and self.direct.tag == tag):
            raise AmqpError(Code.NOT_ALLOWED, f"attempt to reuse consumer tag '{tag}'")
        if names := [name for name, value in {**method.arguments, "no-local": method.no_local}.items() if value]:
            raise AmqpError(Code.PRECONDITION_FAILED, f"mq9 does not support '{names[0]}' for a consumer")
        if method.queue != REPLY_QUEUE:
            done = self._channel.awaited(method, partial(self._on_opened, method, tag))
            self._connection.routing.open(method.queue, done, consumes=True, exclusive=method.exclusive)
        elif self.direct is not None or not method.no_ack:
            raise AmqpError(Code.PRECONDITION_FAILED, "a channel has one reply consumer, which cannot acknowledge")
        else:
            self.direct = DirectConsumer(self._channel, tag)
            self._channel.reply(method, tag)

    def _new_consumer(self, method: Basic.Consume | Basic.Get, tag: str, source: Source) -> _Consumer:
        reader = self._connection.caller.reader(source.address, source.group, is_own=source.is_own)
        return _Consumer(tag, method.queue, source, reader, next(self._connection.numbers), self._prefetch, not method.no_ack)

    def _on_opened(self, method: Basic.Consume, tag: str, source: Source) -> None:
        if self._channel.is_open and self._connection.take_place():
            self._consumers[tag] = self._new_consumer(method, tag, source)
            self._channel.reply(method, tag)
            self._ask(self._consumers[tag])
        else:
            self._leave(source)

    def cancel(self, tag: str) -> None:
        """The client can still acknowledge the messages that it has."""
        if self.direct is not None and self.direct.tag == tag:
            self.direct.port.close()
            self.direct = None
        elif (consumer := self._consumers.pop(tag, None)) is not None:
            self._connection.return_places()
            self.ask_soon()
            for number in (consumer.number if consumer.is_asking else 0, consumer.watch):
                if number and not self._connection.has_ended:
                    consumer.reader.end_wait(number)
            self._leave(consumer.source)

    def _leave(self, source: Source) -> None:
        if not self._connection.has_ended:
            self._connection.add_progress(1)
            self._connection.routing.cancel(source, lambda _: self._connection.add_progress(-1))

    def get(self, method: Basic.Get) -> None:
        def on_opened(source: Source) -> None:
            consumer = self._new_consumer(method, "", source)
            consumer.reader.fetch(FeedFetch(tiers=ALL_TIERS), self._channel.awaited(method, partial(on_fetched, consumer)))

        def on_fetched(consumer: _Consumer, messages: list[Fetched]) -> None:
            if messages and self._channel.is_open:
                self._deliver(consumer, messages)
            else:
                consumer.reader.release([each.msg_id for each in messages])
                self._channel.send(Basic.GetEmpty, "")

        if len(self._unacked) >= AMQP_UNACKED_MAX:
            raise AmqpError(Code.PRECONDITION_FAILED, f"{AMQP_UNACKED_MAX} messages of this channel are not acknowledged")
        self._connection.routing.open(method.queue, self._channel.awaited(method, on_opened), consumes=False)

    # --- Messages for the client ----------------------------------------------------------------------------------

    def _room(self, consumer: _Consumer) -> int:
        if not self._connection.is_ready() or self._connection.link.is_held or self._consumers.get(consumer.tag) is not consumer:
            return 0
        if not consumer.acknowledges:
            return AMQP_RUN_MAX
        return max(0, min(AMQP_RUN_MAX, consumer.prefetch - len(consumer.held), self._shared_prefetch - len(self._unacked)))

    def ask_soon(self) -> None:
        """A consumer may have room."""
        if self._consumers and not self._will_ask:
            self._will_ask = True
            self._connection.broker.hooks.call_soon(self._ask_all)

    def _ask_all(self) -> None:
        self._will_ask = False
        consumers = list(self._consumers.values())
        for consumer in [each for each in consumers if each.is_next][:1] or consumers:
            if not (consumer.is_asking or self._will_ask):  # if one has got messages, other clients have the next turn
                self._ask(consumer)

    def _ask(self, consumer: _Consumer) -> None:
        room = self._room(consumer)
        if consumer.prefetch == self._shared_prefetch == AMQP_UNACKED_MAX:
            room = min(room, int(consumer.batch))
        consumer.is_asking = room > 0
        if room:
            consumer.reader.fetch(
                FeedFetch(consumer.number, tiers=ALL_TIERS, limit=room, waits=not consumer.is_next),
                partial(self._on_fetched, consumer),
            )
        elif not consumer.watch and self._consumers.get(consumer.tag) is consumer:
            consumer.watch = next(self._connection.numbers)
            consumer.reader.fetch(FeedFetch(consumer.watch, waits=True), partial(self._on_watched, consumer))

    def _on_watched(self, consumer: _Consumer, result: list[Fetched] | Mq9Error) -> None:
        """A consumer without room must not continue with the next queue of the same name."""
        consumer.watch = 0
        if isinstance(result, Mq9Error) and not result.retryable:
            self._on_failed(consumer, result)
        else:
            self._connection.broker.hooks.call_later(AMQP_RETRY_S, self.ask_soon)

    def _on_fetched(self, consumer: _Consumer, result: list[Fetched] | Mq9Error) -> None:
        consumer.is_next = False
        self.ask_soon()
        if isinstance(result, Mq9Error):
            self._on_failed(consumer, result)
            return
        consumer.is_asking, room = False, self._room(consumer)
        consumer.batch = consumer.batch * _GROWTH if len(result) >= int(consumer.batch) else len(result) or 1
        # A lease can end before its connection, for example with its leader. Only a task comes twice then, as a new attempt.
        messages = [
            each for each in result if consumer.held.get(each.msg_id) != each.message.create_ms or task_in(each.message.header)
        ]
        if done := {each.msg_id for each in messages if consumer.done.get(each.msg_id) == each.message.create_ms}:
            messages = [each for each in messages if each.msg_id not in done]
            self._report(consumer, Outcome.DONE, list(done))
        consumer.reader.release([each.msg_id for each in messages[room:]])
        if room:
            self._consumers[consumer.tag] = self._consumers.pop(consumer.tag)
            self._deliver(consumer, messages[:room])
        else:
            consumer.is_next = True

    def _on_failed(self, consumer: _Consumer, failure: Mq9Error) -> None:
        consumer.is_deleted |= isinstance(failure, NotFound)
        if self._consumers.get(consumer.tag) is not consumer:
            return
        if failure.retryable:
            self._connection.broker.hooks.call_later(AMQP_RETRY_S, partial(self._ask, consumer))
        elif consumer.is_deleted:
            self.cancel(consumer.tag)
            if self._connection.accepts_cancel:
                self._channel.send(Basic.Cancel, consumer.tag, 1)
        else:
            self._channel.fail(failure, Basic.Consume)

    def _deliver(self, consumer: _Consumer, messages: list[Fetched]) -> None:
        channel, converted = self._channel, {}
        for item in messages:
            tier, msg_id, message, deliveries = item
            if (form := (tier, message.header, message.reply, deliveries)) not in converted:
                converted[form] = self._convert(consumer, item)
            target, properties, attempt = converted[form]
            tag = next(self.tags)
            if consumer.acknowledges:
                self._unacked[tag], consumer.held[msg_id] = (consumer, msg_id, attempt), message.create_ms
            if consumer.tag:
                method = deliver_frame(channel.number, consumer.tag, tag, deliveries > 1, target)
            else:
                left = max(consumer.source.messages - 1, 0)
                method = method_frame(channel.number, Basic.GetOk, tag, deliveries > 1, target.exchange, target.key, left)
            channel.send_message(method, properties, message.payload)
        if messages and not (consumer.acknowledges or self._connection.has_ended):
            self._report(consumer, Outcome.DONE, [each.msg_id for each in messages])

    def _convert(self, consumer: _Consumer, item: Fetched) -> tuple[Target, bytes, str]:
        """Returns the origin of a message, its properties, and for a task the key of its new `Attempt`."""
        target, values = delivery_of(item.message.header, item.tier, consumer.queue)
        check_reply(self._connection, values, item.message.reply)
        if item.deliveries > 1:
            count = {b"x-delivery-count": b"l" + (item.deliveries - 1).to_bytes(8)}
            values[b"headers"] = write_table(read_table(values.get(b"headers", b"")) | count)
        key = ""
        if task := _TASK.match(item.message.header):
            key = RESULT_PREFIX + secrets.token_hex(8)
            values = {b"correlation-id": task[1], **values, b"reply-to": key.encode()}
            if consumer.acknowledges:
                self._connection.attempts[key] = Attempt(b"%b.%b" % (consumer.source.address, task[1]), int(task[2]))
        return target, write_properties(values), key

    # --- What becomes of them -------------------------------------------------------------------------------------

    def settle(self, tag: int, outcome: Outcome, *, is_multiple: bool) -> None:
        """With `is_multiple`, also all earlier deliveries; 0 then means all."""
        if self._connection.attempts:
            self._connection.flush()  # their results come first
        if tag not in self._unacked and (tag or not is_multiple):
            raise AmqpError(Code.PRECONDITION_FAILED, f"unknown delivery tag {tag}")
        for each in list(itertools.takewhile(lambda other: other <= tag or not tag, self._unacked)) if is_multiple else (tag,):
            consumer, msg_id, key = self._unacked.pop(each)
            create_ms = consumer.held.pop(msg_id, 0)
            if outcome is Outcome.DONE and not key and len(consumer.done) < AMQP_UNACKED_MAX:
                consumer.done[msg_id] = create_ms
            if key and ((attempt := self._connection.attempts.pop(key)).storing or attempt.is_lost):
                attempt.then.append(partial(self._report, consumer, outcome, [msg_id]))
            else:
                self._settled.setdefault((consumer, outcome), []).append(msg_id)
        self.ask_soon()

    def flush(self) -> None:
        settled, self._settled = self._settled, {}
        for (consumer, outcome), msg_ids in settled.items():
            for start in range(0, len(msg_ids), FETCH_MESSAGES_MAX):
                self._report(consumer, outcome, msg_ids[start : start + FETCH_MESSAGES_MAX])

    def _report(self, consumer: _Consumer, outcome: Outcome, msg_ids: list[int]) -> None:
        def done(failure: Mq9Error | None) -> None:
            """After DELIVERY_LOST, the queue delivers the messages again, and `_on_fetched` acknowledges them."""
            self._connection.add_progress(-1)
            if failure is None:
                for msg_id in msg_ids:
                    consumer.done.pop(msg_id, None)
            elif failure.retryable:
                self._connection.broker.hooks.call_later(AMQP_RETRY_S, partial(self._report, consumer, outcome, msg_ids))

        if self._connection.caller.presence.is_connected and not consumer.is_deleted:
            self._connection.add_progress(1)
            is_requeued = outcome is Outcome.RETRY  # as a nack, it has no pause
            consumer.reader.report(msg_ids, done, nack=is_requeued, outcome=None if is_requeued else outcome)

    def close(self) -> None:
        """End the consumers, and return their messages. The end of a connection ends its leases anyway."""
        for tag in [*self._consumers, *([self.direct.tag] if self.direct else ())]:
            self.cancel(tag)
        if not self._connection.has_ended:
            self.settle(0, Outcome.RETRY, is_multiple=True)
        self.flush()
