"""The property `reply_to`: which queues a publisher may name, and direct replies.

A consumer replies with its own rights, so a publisher could use `reply_to` to reach a queue that is
closed to it. With access control, `permitted_reply` therefore gives the message a matching reply
subject, if the publisher may name it. `check_reply` removes a `reply_to` without this proof.

A *direct reply* is not stored. A channel that consumes `amq.rabbitmq.reply-to` gets a random name,
and subscribes to an inbox subject for it. A publication to this name travels on that subject.

The question of a task has a `reply_to` from `answer_queue`. This name is no queue either: tasks.py
makes a publication to it the answer.
"""

import re
import secrets
from typing import TYPE_CHECKING, Final, NamedTuple

from broker_node.core import SEND_PREFIX, Port, PublishOptions, Subscription, foreign_header
from broker_node.protocols.amqp.wire.codec import deliver_frame
from broker_node.protocols.amqp.wire.messages import delivery_of
from broker_node.protocols.amqp.wire.properties import Values, write_properties
from mq9.access.tenants import inbox_prefix
from mq9.common.config.limits import AMQP_HEADERS_BYTES_MAX
from mq9.errors import Mq9Error
from mq9.nats.frames import Publish
from mq9.nats.subjects import is_valid_publication
from mq9.protocol.address import public_address
from mq9.protocol.priority import NORMAL

if TYPE_CHECKING:
    from broker_node.protocols.amqp.channel import Channel
    from broker_node.protocols.amqp.connection import AmqpConnection
    from broker_node.protocols.amqp.publishing import Routed

REPLY_QUEUE: Final = "amq.rabbitmq.reply-to"
DIRECT_PREFIX: Final = REPLY_QUEUE + "."
_DIRECT: Final = re.compile(re.escape(DIRECT_PREFIX) + "([0-9a-f]{32})")
ANSWER_PREFIX: Final = "amq.mq9.answer."
_ANSWER: Final = re.compile(
    re.escape(ANSWER_PREFIX)
    + r"(?P<task>[0-9a-z]+)\.(?P<question>[0-9a-f]*\.[0-9]+)\.(?P<address>.+)"
)


class TaskQuestion(NamedTuple):
    """A question, and the task through which its caller answers it."""

    address: bytes
    task: bytes
    question: str


def answer_queue(connection: AmqpConnection, asked: TaskQuestion) -> str:
    """Return the `reply_to` of a question. It needs no state, so any connection can answer."""
    address = connection.names.short(public_address(asked.address.decode(errors="replace")))
    return f"{ANSWER_PREFIX}{asked.task.decode()}.{asked.question}.{address}"


def asked_in(connection: AmqpConnection, queue: str) -> TaskQuestion | None:
    """Return the question in a name from `answer_queue`, or None for any other name."""
    if (found := _ANSWER.fullmatch(queue)) is None:
        return None
    address = connection.names.full(found["address"]).encode(errors="replace")
    if not is_valid_publication(address):
        return None
    return TaskQuestion(address, found["task"].encode(), found["question"])


def _subject_of(connection: AmqpConnection, queue: str) -> bytes:
    """Return the subject that stands for a `reply_to` in the checks of grants."""
    # An answer needs the same grant as a message to the mailbox of its task.
    if asked := asked_in(connection, queue):
        return SEND_PREFIX + asked.address
    if direct := _DIRECT.fullmatch(queue):
        inbox = inbox_prefix(connection.tenant) if connection.tenant else "_INBOX"
        return f"{inbox}.amqp.{direct[1]}".encode()
    return SEND_PREFIX + connection.routing.address(queue)


def permitted_reply(connection: AmqpConnection, values: Values) -> bytes:
    """Return the reply subject for a publication's `reply_to`, if its publisher may name it.

    The subject proves that the publisher does not borrow the rights of the consumer.
    """
    if connection.broker.access.policy is None or not values.get(b"reply-to"):
        return b""
    subject = _subject_of(connection, values[b"reply-to"].decode(errors="replace"))
    is_permitted = connection.broker.publisher.may_name_reply(connection.access, subject)
    return subject if is_permitted else b""


def check_reply(connection: AmqpConnection, values: Values, subject: bytes) -> None:
    """Remove the `reply_to` of a delivery, unless its reply subject is the proof for it."""
    queue = values.get(b"reply-to")
    if not queue or connection.broker.access.policy is None:
        return
    if subject != _subject_of(connection, queue.decode(errors="replace")):
        del values[b"reply-to"]


def send_direct(connection: AmqpConnection, queue: str, message: Publish, done: Routed) -> None:
    """Publish a direct reply to another channel.

    This needs the same grant as a reply to a NATS client.
    """
    if not _DIRECT.fullmatch(queue):
        done(False)
        return
    try:
        subject = _subject_of(connection, queue)
        reply = Publish(subject, message.reply, foreign_header(message.header), message.payload)
        connection.caller.publish(reply, PublishOptions())
    except Mq9Error as failure:
        done(failure)
    else:
        done(True)


class DirectConsumer:
    """Gets the direct replies for a channel. It needs no grant: the broker chooses its subject."""

    def __init__(self, channel: Channel, tag: str) -> None:
        self.tag = tag
        self.name = DIRECT_PREFIX + secrets.token_hex(16)
        self._channel = channel
        self.port = Port(channel.connection.broker, "amqp")
        self.port.subscribe(
            Subscription(self.port, _subject_of(channel.connection, self.name), b"", b""), self
        )

    def receive(
        self, sub: Subscription, subject: bytes, reply: bytes, header: bytes, payload: bytes
    ) -> None:
        self.deliver(
            Publish(subject, reply, foreign_header(header[:AMQP_HEADERS_BYTES_MAX]), payload)
        )

    def deliver(self, message: Publish) -> None:
        channel = self._channel
        target, values = delivery_of(message.header, NORMAL, self.name)
        check_reply(channel.connection, values, message.reply)
        delivery_tag = next(channel.deliveries.tags)
        method = deliver_frame(channel.number, self.tag, delivery_tag, False, target)
        channel.send_message(method, write_properties(values), message.payload)
