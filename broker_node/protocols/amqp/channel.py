"""One channel: passes each method to its handler, replies, and closes after an error.

    basic.publish                          publishing.py
    basic.ack, nack, reject and recover    unacked.py
    basic.consume, cancel, get and qos     deliveries.py
    the classes Queue and Exchange         routing/client.py

After tx.select, transaction.py takes the place of the first two.

A handler that calls `connection.defer` can run again for the same method, so everything before that
call must be safe to repeat.
"""

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

from pamqp import commands
from pamqp.base import Frame
from pamqp.commands import Basic, Confirm, Exchange, Queue, Tx

from broker_node.core import Outcome
from broker_node.protocols.amqp.deliveries import Deliveries
from broker_node.protocols.amqp.errors import AmqpError, Code, Failure, amqp_error
from broker_node.protocols.amqp.publishing import Publisher
from broker_node.protocols.amqp.replies import REPLY_QUEUE
from broker_node.protocols.amqp.transaction import Transaction
from broker_node.protocols.amqp.unacked import Unacked
from broker_node.protocols.amqp.wire.codec import (
    MULTIPLE,
    Ack,
    Content,
    Method,
    close_frame,
    content_frames,
    method_frame,
)

if TYPE_CHECKING:
    from broker_node.protocols.amqp.connection import AmqpConnection


class Channel:
    """One channel of an AMQP connection.

    After an error, the channel ignores its input until the client confirms the close.
    """

    def __init__(self, connection: AmqpConnection, number: int) -> None:
        self.connection = connection
        self.number = number
        self.is_open = True
        self.publisher = Publisher(self)
        self.unacked = Unacked(self)
        self.deliveries = Deliveries(self)
        self.transaction: Transaction | None = None
        self._latest_queue = ""  # An empty name stands for the queue that was declared last.

    def process(self, item: Content | Ack | Frame) -> None:
        """Handle a publication or a method. An AmqpError closes the channel or the connection."""
        try:
            if isinstance(item, Content):
                if self.is_open:
                    (self.transaction or self.publisher).add(item)
            elif isinstance(item, Ack):
                receiver = self.transaction or self.unacked
                receiver.settle(item.tag, Outcome.DONE, is_multiple=bool(item.bits & MULTIPLE))
            elif isinstance(item, commands.Channel.Close | commands.Channel.CloseOk):
                self._on_close(item)
            elif self.is_open:
                self._on_method(item)
        except AmqpError as failure:
            self.publisher.flush()  # The publications before the error are valid.
            self.fail(failure, _method_of(item))

    def _on_method(self, method: Any) -> None:
        if _means_latest_queue(method):
            self._use_latest_queue(method)
        match method:
            case Basic.Nack() | Basic.Reject():
                self._reject(method)
            case Basic.Get():
                self.deliveries.get(method)
            case Basic.Consume():
                self.deliveries.consume(method)
            case Basic.Cancel():
                self.deliveries.cancel(method.consumer_tag or "")
                if not self.connection.defer(Method(self.number, method)):
                    self.reply(method, method.consumer_tag)
            case Basic.Qos(prefetch_size=0):
                # Celery raises the count of a running consumer. Its client sets `global` for this
                # only if the server is RabbitMQ.
                is_shared = method.global_ or self.connection.lang == "py-amqp"
                self.deliveries.limit(method.prefetch_count, is_shared=is_shared)
                self.reply(method)
            case Basic.Recover(requeue=True) | Basic.RecoverAsync(requeue=True):
                (self.transaction or self.unacked).recover()
                self.reply(method)
            case Confirm.Select() | Tx.Select() | Tx.Commit() | Tx.Rollback():
                self._on_mode(method)
            case commands.Channel.Flow(active=True) | Basic.CancelOk():
                self.reply(method, 1)  # flow-ok says "active", and cancel-ok gets no reply.
            case _:
                self._route(method)

    def _reject(self, method: Basic.Nack | Basic.Reject) -> None:
        outcome = Outcome.RETRY if method.requeue else Outcome.DEAD
        is_multiple = getattr(method, "multiple", False)
        (self.transaction or self.unacked).settle(
            method.delivery_tag or 0, outcome, is_multiple=is_multiple
        )

    def _on_mode(self, method: Frame) -> None:
        """Handle confirm.select or a method of the class Tx.

        A channel can use confirms or transactions, but not both.
        """
        if isinstance(method, Confirm.Select):
            if self.transaction is not None:
                raise AmqpError(Code.PRECONDITION_FAILED, "cannot switch from tx to confirm mode")
            self.publisher.confirms = True
        elif isinstance(method, Tx.Select):
            if self.publisher.confirms:
                raise AmqpError(Code.PRECONDITION_FAILED, "cannot switch from confirm to tx mode")
            self.transaction = self.transaction or Transaction(self)
        elif self.transaction is None:
            raise AmqpError(Code.PRECONDITION_FAILED, "channel is not transactional")
        elif isinstance(method, Tx.Commit):
            self.transaction.commit(method)
            return
        else:
            self.transaction.roll_back()
        self.reply(method)

    def _use_latest_queue(self, method: Any) -> None:
        if not self._latest_queue:
            raise AmqpError(Code.NOT_FOUND, "no previously declared queue")
        method.queue = self._latest_queue
        if isinstance(method, Queue.Bind | Queue.Unbind):
            method.routing_key = method.routing_key or self._latest_queue

    def _route(self, method: Frame) -> None:
        """Pass on a request of the classes Queue and Exchange, and refuse any other method."""
        class_id = method.index >> 16
        if isinstance(method, Queue.Declare) and method.queue.startswith(REPLY_QUEUE):
            self.reply(method, method.queue, 0, 1)  # no messages, and one consumer
        elif class_id in (Exchange.frame_id, Queue.frame_id) and method.synchronous:
            done = self.awaited(method, partial(self._on_routed, method))
            self.connection.routing.run(method, done)
        else:
            numbers = ", ".join(
                f"{name}={value}" for name, value in method if isinstance(value, int)
            )
            raise AmqpError(Code.NOT_IMPLEMENTED, f"mq9 does not support {method.name}({numbers})")

    def _on_routed(self, method: Frame, reply: Frame) -> None:
        if isinstance(reply, Queue.DeclareOk):
            self._latest_queue = reply.queue or ""
        if not getattr(method, "nowait", False):
            self.send(type(reply), *(value for _, value in reply))

    def awaited[T](self, method: Frame, then: Callable[[T], None]) -> Callable[[T | Failure], None]:
        """Return the callback for a step of a method, and hold back input until it is called."""

        def done(result: T | Failure) -> None:
            if isinstance(result, Failure):
                self.fail(result, method)
            else:
                then(result)
            self.connection.release()

        self.connection.holds += 1
        return done

    def reply(self, method: Frame, *values: object) -> None:
        """Send the "-ok" of a method, which has the next index, if the client expects it."""
        if method.synchronous and not getattr(method, "nowait", False):
            self.send(commands.INDEX_MAPPING[method.index + 1], *values)

    def send(self, kind: type[Frame], *values: object) -> None:
        if self.is_open:
            self.connection.link.send(method_frame(self.number, kind, *values))

    def send_message(self, method: bytes, properties: bytes, body: bytes) -> None:
        """Send an encoded method frame, and the message that belongs to it."""
        if self.is_open:
            self.connection.count_sent(1, len(body))
            content = content_frames(self.number, properties, body, self.connection.frame_bytes_max)
            self.connection.link.send(method + content)

    def fail(self, failure: Failure, method: Frame | type[Frame]) -> None:
        """Close the channel or the connection, as the code demands."""
        if not self.is_open:
            return
        failure = amqp_error(failure)
        if failure.is_channel_error:
            self.connection.link.send(close_frame(self.number, failure, method.index))
            self.close()
        else:
            self.connection.end(failure, method.index)

    def _on_close(self, method: Frame) -> None:
        """Handle channel.close or close-ok. The number is free when the messages have returned."""
        self.close()
        if self.connection.defer(Method(self.number, method)):
            return
        del self.connection.channels[self.number]
        self.drop_parts()
        self.connection.return_places()
        if method.synchronous:
            self.connection.link.send(method_frame(self.number, commands.Channel.CloseOk))

    def close(self) -> None:
        """End the transaction and the consumers, and requeue the unacknowledged messages."""
        self.is_open = False
        if self.transaction is not None:
            self.transaction.roll_back()
            self.transaction = None
        self.deliveries.close()
        self.unacked.close()

    def drop_parts(self) -> None:
        """End the reference cycles of a closed channel that its connection has forgotten.

        Work that outlasts the channel keeps its own references to the parts that it needs.
        """
        del self.publisher, self.unacked, self.deliveries


def _method_of(item: Content | Ack | Frame) -> Frame | type[Frame]:
    if isinstance(item, Frame):
        return item
    return Basic.Ack if isinstance(item, Ack) else Basic.Publish


def _means_latest_queue(method: Any) -> bool:
    """Whether a method refers to the queue that the channel has declared last.

    An empty name has this meaning, except in a declaration, where it asks for a new name.
    """
    if getattr(method, "queue", None) != "":
        return False
    return not isinstance(method, Queue.Declare) or bool(method.passive)
