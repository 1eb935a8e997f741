"""The publications of one channel: passes them on in bursts, and confirms or returns them.

`add` collects consecutive publications with the same target, and `flush` begins their burst. Each
message then gets one result in `_on_routed`:

    stored                    confirmed
    no queue takes it         returned if it is mandatory, and confirmed
    the client's mistake      closes the channel
    any other error           with confirms, a nack; otherwise see `Channel.fail`, except that the
                              rejection by an x-max-length is silent, or fails the transaction
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Final

from pamqp.commands import Basic

from broker_node.protocols.amqp.errors import AmqpError, Code, Failure
from broker_node.protocols.amqp.replies import (
    ANSWER_PREFIX,
    DIRECT_PREFIX,
    REPLY_QUEUE,
    permitted_reply,
    send_direct,
)
from broker_node.protocols.amqp.routing.model import is_overflow
from broker_node.protocols.amqp.tasks import RESULT_PREFIX, AwaitedTask, send_answer, store_result
from broker_node.protocols.amqp.wire.codec import Content, PublishTarget, ack_frame, method_frame
from broker_node.protocols.amqp.wire.messages import header_of, more_keys_in
from broker_node.protocols.amqp.wire.properties import Values, read_properties
from mq9.common.config.limits import AMQP_RUN_MAX
from mq9.errors import RequestError
from mq9.nats.frames import Publish
from mq9.protocol.headers import value
from mq9.protocol.options import NEW_TASK

if TYPE_CHECKING:
    from broker_node.protocols.amqp.channel import Channel

Routed = Callable[[bool | Failure], None]  # False: no queue takes the message
# By the beginning of their names, the queues that are no mailboxes.
_REPLIES: Final = {
    DIRECT_PREFIX: send_direct,
    RESULT_PREFIX: store_result,
    ANSWER_PREFIX: send_answer,
}
_REPLY_PREFIXES: Final = tuple(_REPLIES)
# A large message counts as several, so that at most 16 MiB of one connection wait.
_WEIGHT_BYTES: Final = 4096


@dataclass(slots=True, eq=False)
class _Burst:
    """Consecutive publications with one target. They are confirmed together."""

    target: PublishTarget
    are_calls: bool  # tasks with `reply_to`
    more_keys: tuple[str, ...]  # in the headers CC and BCC
    first_tag: int  # Confirms number the publications of a channel.
    count: int = 0
    weight: int = 0  # for AMQP_UNCONFIRMED_MAX
    ended: int = 0  # how many messages have their result
    refused: frozenset[int] = frozenset()  # the tags that get a nack


class Publisher:
    """The publications of one channel. `flush` must follow `add` in the same iteration."""

    def __init__(self, channel: Channel) -> None:
        self.confirms = False
        self._channel = channel
        self._next_tag = 1
        self._burst: _Burst | None = None  # `add` collects it, until `flush` begins it
        self._messages: list[tuple[Publish, Routed]] = []  # of this burst
        # The latest properties and their conversion, because the next message often repeats them.
        self._properties = self._header = self._reply = b""
        self._begun: dict[_Burst, None] = {}  # the bursts that await results, oldest first

    def add(self, content: Content) -> None:
        """Collect a publication. Raises AmqpError.

        If it cannot join the collected burst, that burst is flushed, and a new one is collected.
        """
        if content.size != len(content.body):
            raise AmqpError(
                Code.PRECONDITION_FAILED,
                f"message size {content.size} is larger than --max-payload",
            )
        burst = self._burst
        if burst is not None and (burst.target != content.target or burst.count >= AMQP_RUN_MAX):
            burst = None  # The message cannot join it.
        if burst is None or content.properties != self._properties:
            values = self._values(content)
            self._header = header_of(content.target, values)
            self._properties = content.properties
            self._reply = permitted_reply(self._channel.connection, values)
            is_call = b"reply-to" in values and value(self._header, "mq9-task") == NEW_TASK
            more_keys = more_keys_in(values)
            if burst is None or burst.are_calls != is_call or burst.more_keys != more_keys:
                self.flush()
                self._burst = burst = _Burst(content.target, is_call, more_keys, self._next_tag)
        done = partial(self._on_routed, burst, burst.first_tag + burst.count, content)
        self._messages.append((Publish(b"", self._reply, self._header, content.body), done))
        burst.count += 1
        burst.weight += 1 + (content.size + len(self._header)) // _WEIGHT_BYTES

    def _values(self, content: Content) -> Values:
        """Return the checked properties, with the channel's own name for direct replies."""
        values = read_properties(content.properties)
        connection = self._channel.connection
        user = connection.user if connection.access is None else connection.actor.name
        if values.get(b"user-id", b"") not in (b"", user.encode()):
            raise AmqpError(
                Code.PRECONDITION_FAILED,
                f"user_id property differs from the authenticated user '{user}'",
            )
        if values.get(b"reply-to") == REPLY_QUEUE.encode():
            if (direct := self._channel.deliveries.direct) is None:
                raise AmqpError(Code.PRECONDITION_FAILED, "fast reply consumer does not exist")
            values[b"reply-to"] = direct.name.encode()
        return values

    def flush(self) -> None:
        """Begin the collected burst, unless the channel has closed."""
        burst, self._burst = self._burst, None
        messages, self._messages = self._messages, []
        if burst is None or not self._channel.is_open:
            return
        if self.confirms:
            self._next_tag += burst.count
        self._begun[burst] = None
        # At AMQP_UNCONFIRMED_MAX, the connection pauses its input until bursts have ended.
        self._channel.connection.add_progress(burst.weight)
        self.route(burst.target, messages, burst.more_keys, are_calls=burst.are_calls)

    def route(
        self,
        target: PublishTarget,
        messages: Sequence[tuple[Publish, Routed]],
        more_keys: tuple[str, ...] = (),
        *,
        are_calls: bool = False,
    ) -> None:
        """Pass messages to their queues, to a direct consumer, or to the task that they answer."""
        connection = self._channel.connection
        if not target.exchange and target.key.startswith(_REPLY_PREFIXES):
            send = next(each for prefix, each in _REPLIES.items() if target.key.startswith(prefix))
            for message, done in messages:
                send(connection, target.key, message, done)
        elif are_calls:
            for message, done in messages:
                AwaitedTask(self._channel, message.header).submit(target, message, done)
        else:
            connection.routing.publish(target.exchange, target.key, messages, more_keys)

    def _on_routed(self, burst: _Burst, tag: int, content: Content, result: bool | Failure) -> None:
        """Handle the result of one message, and end its burst after the last result."""
        channel = self._channel
        if not isinstance(result, bool):
            self._on_failed(burst, tag, result)
        elif not result and burst.target.is_mandatory:
            self._return(content)
        burst.ended += 1
        if burst.ended == burst.count:
            if self.confirms and channel.is_open:
                self._confirm(burst)
            del self._begun[burst]
            channel.connection.add_progress(-burst.weight)

    def _return(self, content: Content) -> None:
        channel = self._channel
        target = content.target
        method = method_frame(
            channel.number, Basic.Return, Code.NO_ROUTE, "NO_ROUTE", target.exchange, target.key
        )
        channel.send_message(method, content.properties, content.body)

    def _on_failed(self, burst: _Burst, tag: int, failure: Failure) -> None:
        is_mistake_of_client = isinstance(failure, AmqpError | RequestError)
        if self.confirms and not is_mistake_of_client:
            burst.refused |= {tag}
        elif not is_overflow(failure):
            self._channel.fail(failure, Basic.Publish)
        elif self._channel.transaction is not None:
            self._channel.transaction.is_partial = True

    def _confirm(self, burst: _Burst) -> None:
        channel = self._channel
        tags = range(burst.first_tag, burst.first_tag + burst.count)
        # An ack with `multiple` covers all earlier tags, so only the oldest burst may use it.
        is_oldest = burst is next(iter(self._begun))
        if is_oldest and not burst.refused:
            channel.connection.link.send(ack_frame(channel.number, tags[-1], burst.count > 1))
        else:
            for tag in tags:
                channel.send(Basic.Nack if tag in burst.refused else Basic.Ack, tag, 0)
