"""The way of a publication of an MQTT client to its subscribers, the queues of sessions, a stream and the retained messages.

A will takes the same way. receipts.py confirms publications.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, NamedTuple
from zlib import crc32

from broker_node.client import Client
from broker_node.mailbox.mailboxes import ignore_result
from broker_node.protocols.jetstream.streams.directory import Directory
from broker_node.protocols.mqtt.errands import Errand, store_in_stream
from broker_node.protocols.mqtt.interfaces import Done
from broker_node.protocols.mqtt.mailbox_topics import send_to_mailbox
from broker_node.protocols.mqtt.retained import retain
from broker_node.protocols.mqtt.wire.messages import header_of, message_of
from broker_node.protocols.mqtt.wire.packets import MqttError, Publish
from broker_node.protocols.mqtt.wire.topics import MAILBOX_PREFIX, to_subject
from mq9.access.policy import ANONYMOUS
from mq9.access.principal import Actor, Author
from mq9.errors import Mq9Error, RequestError, error
from mq9.limits import STREAM_SUBJECT_BYTES_MAX
from mq9.nats.frames import Publish as Message
from mq9.protocol.headers import with_lines
from mq9.shares import network_of

if TYPE_CHECKING:
    from broker_node.broker import Broker
    from broker_node.protocols.mqtt.sessions.sessions import MqttSessions


def checked_message(broker: Broker, packet: Publish) -> Message:
    """The message of a publication to a topic or a mailbox.

    Raises MqttError if the client breaks the protocol, and an Mq9Error if the broker does not take such a message.
    """
    now_ms = broker.clock.wall_ms()
    if packet.topic.startswith(MAILBOX_PREFIX):
        response_topic = packet.properties.response_topic
        reply = b"" if response_topic is None else to_subject(response_topic)
        message = Message(to_subject(packet.topic), reply, header_of(packet, now_ms, is_for_mailbox=True), packet.payload)
    else:
        message = message_of(packet, now_ms)
        if packet.topic[0] == "$":
            raise error("INVALID_ADDRESS", reason="of the topics that begin with $, clients publish only to $mq9/ADDRESS")
        if packet.retain and len(message.subject) > STREAM_SUBJECT_BYTES_MAX:
            raise error("INVALID_ADDRESS", reason=f"the topic of a retained message may have {STREAM_SUBJECT_BYTES_MAX} bytes")
    if (size := len(message.header) + len(message.payload)) > broker.settings.max_payload:
        raise error("PAYLOAD_TOO_LARGE", size=size, limit=broker.settings.max_payload)
    return message


def check_grant(client: Client, message: Message) -> None:
    """Raise FORBIDDEN if the client may not publish this message to its topic. It counts for the limits of rates."""
    access = client.access
    if access is not None and not access.is_message_permitted(access.decide("publish", message.subject), len(message.payload)):
        raise error("FORBIDDEN", reason=f"{access.author.name} may not publish {message.subject.decode()}")


def shown_subject(topic: str) -> bytes:
    """The subject of a refused publication for the audit log. The address of a mailbox can be a secret."""
    return b"$mq9" if topic.startswith(MAILBOX_PREFIX) else to_subject(topic)


class Publication(NamedTuple):
    """A permitted message, and where it comes from."""

    packet: Publish
    message: Message
    client: Client
    sender: bytes  # the address of its session
    once_id: bytes = b""  # with it, a stream or a mailbox recognises a repetition


def with_id(publication: Publication, name: bytes) -> Message:
    """The message with its idempotency id in this header. An id that the client has written comes first, and counts."""
    message = publication.message
    if not publication.once_id:
        return message
    line = b"%b: %b%08x\r\n" % (name, publication.once_id, crc32(message.subject))
    return Message(message.subject, message.reply, with_lines(message.header, line), message.payload)


class Parts:
    """The changes that one publication causes. `done` gets the most important failure when all have ended.

    A RequestError is the least important one, because a client of MQTT 3.1.1 gets a confirmation for it.
    """

    __slots__ = ("_done", "_failure", "_left")

    def __init__(self, count: int, done: Done) -> None:
        self._left, self._done = count, done
        self._failure: Mq9Error | None = None

    def on_part(self, failure: Mq9Error | None) -> None:
        if failure is not None and (self._failure is None or not isinstance(failure, RequestError)):
            self._failure = failure
        self._left -= 1
        if not self._left:
            self._done(self._failure)


def spread(sessions: MqttSessions, publication: Publication, done: Done, *, is_will: bool = False) -> None:
    """Pass a message on. With QoS 1 or 2, and for a will, `done` is called when all its copies are durable."""
    broker, (packet, message, client, sender, _) = sessions.broker, publication
    subject, qos, streams = message.subject, packet.qos, broker.parts[Directory]
    broker.core.publish(subject, message.reply, message.header, message.payload, None)
    stream = streams.stream_of(subject) if streams.has_subjects else b""
    is_awaited, copies = qos > 0 or is_will, sessions.copies
    is_unsure = is_awaited and not copies.is_current  # the broker may not know the stream of the subject yet
    if not is_awaited:
        done(None)
        done = ignore_result
    elif stream or is_unsure or packet.retain:
        done = Parts(1 + bool(stream or is_unsure) + packet.retain, done).on_part
    if is_unsure:
        copies.hold(message, partial(_store_if_streamed, broker, publication, done))
    elif stream:
        store_in_stream(broker, client, with_id(publication, b"Nats-Msg-Id"), stream, done if is_awaited else None)
    if packet.retain:
        retain(broker, client, message, packet.properties.message_expiry_s, done)
    if qos:
        sessions.enqueue(message, qos, sender, done, packet if packet.packet_id else None)
    elif is_will:
        done(None)  # no session gets a copy


def _store_if_streamed(broker: Broker, publication: Publication, done: Done, failure: Mq9Error | None) -> None:
    stream = broker.parts[Directory].stream_of(publication.message.subject)
    if stream and failure is None:
        store_in_stream(broker, publication.client, with_id(publication, b"Nats-Msg-Id"), stream, done)
    else:
        done(failure)


def publish_will(sessions: MqttSessions, will: Publish, author: Author | None, actor: Actor, sender: bytes, done: Done) -> None:
    """Publish the will of a client that has gone, if its user still may. `sender` is the address of its session."""
    broker = sessions.broker
    client = Errand(broker.access.access_of_author(author), actor)
    identity = ANONYMOUS if client.access is None else client.access.identity
    client.account = broker.access.account_of(identity, network_of(actor.address))
    try:
        message = checked_message(broker, will)
        if will.topic.startswith(MAILBOX_PREFIX):
            send = partial(send_to_mailbox, broker, client, will.topic, message, done)
        else:
            check_grant(client, message)
            send = partial(spread, sessions, Publication(will, message, client, sender), done, is_will=True)
    except MqttError as failure:
        done(error("INVALID_REQUEST", reason=str(failure)))
    except Mq9Error as failure:
        if broker.audit is not None:
            broker.audit.add_refusal(actor, "PUB", shown_subject(will.topic), failure.code)
        done(failure)
    else:
        send()
