"""Checks a publication of an MQTT client, and passes it on.

It can go to live subscribers, the queues of sessions, a stream and the retained messages. A will
takes the same way. receipts.py confirms publications, and mailbox_topics.py stores those for
mailboxes.
"""

from typing import TYPE_CHECKING

from broker_node.core import (
    ANONYMOUS,
    Actor,
    Author,
    Confirmation,
    Done,
    Need,
    Port,
    PublishOptions,
    ignore_result,
)
from broker_node.protocols.jetstream.api.retained import retain
from broker_node.protocols.mqtt.mailbox_topics import MailboxSender, need_to_send
from broker_node.protocols.mqtt.wire.messages import header_of, message_of
from broker_node.protocols.mqtt.wire.packets import MqttError, Publish
from broker_node.protocols.mqtt.wire.topics import MAILBOX_PREFIX, is_reserved, to_subject
from mq9.common.base.shares import network_of
from mq9.common.config.limits import STREAM_SUBJECT_BYTES_MAX, TTL_S_MAX
from mq9.errors import Mq9Error, error
from mq9.nats.frames import Publish as Message

if TYPE_CHECKING:
    from broker_node.core import Broker


def checked_message(broker: Broker, packet: Publish) -> Message:
    """Return the message of a publication to a topic or a mailbox.

    Raises MqttError if the client breaks the protocol, and an Mq9Error if the broker does not take
    such a message.
    """
    now_ms = broker.clock.wall_ms()
    if packet.topic.startswith(MAILBOX_PREFIX):
        response_topic = packet.properties.response_topic
        reply = b"" if response_topic is None else to_subject(response_topic)
        message = Message(
            to_subject(packet.topic),
            reply,
            header_of(packet, now_ms, is_for_mailbox=True),
            packet.payload,
        )
    else:
        message = message_of(packet, now_ms)
        if packet.topic[0] == "$" and is_reserved(packet.topic):
            raise error(
                "INVALID_ADDRESS",
                reason="of the topics that begin with $, clients publish only below $mq9/ and $a2a/",
            )
        if packet.retain and len(message.subject) > STREAM_SUBJECT_BYTES_MAX:
            raise error(
                "INVALID_ADDRESS",
                reason=f"the topic of a retained message may have {STREAM_SUBJECT_BYTES_MAX} bytes",
            )
    size = len(message.header) + len(message.payload)
    if size > broker.settings.max_payload:
        raise error("PAYLOAD_TOO_LARGE", size=size, limit=broker.settings.max_payload)
    return message


def shown_subject(topic: str) -> bytes:
    """Return a subject for the audit log, without the address of a mailbox, which can be secret."""
    return b"$mq9" if topic.startswith(MAILBOX_PREFIX) else to_subject(topic)


class DeviceTerms(PublishOptions):
    """What the queues of sessions need to know of a publication of an MQTT client."""

    qos: int = 0
    sender: bytes = b""  # the address of its session
    is_repeated: bool = False  # its live subscribers have it already
    # the queue groups that have got it, if its copies are made later
    groups: set[bytes] | None = None


def spread(
    broker: Broker, port: Port, packet: Publish, message: Message, terms: DeviceTerms
) -> None:
    """Publish a message, and retain it if the client wants that. Raises FORBIDDEN.

    `terms.done` waits for up to three parts: the publication, the retained message, and the
    `Profile` of a topic such as `$a2a/...`. Each optional part wraps it in a `Confirmation`.
    """
    profile = None
    if packet.topic[0] == "$":
        first_token, _, _ = message.subject.partition(b".")
        profile = broker.publisher.profiles.get(first_token)
    if profile is not None:
        if profile.takes(port, message):
            if terms.done is not None:
                terms.done(None)
            return
        if terms.done is not None:
            terms.done = Confirmation(2, terms.done).on_part
    profile_done = terms.done or ignore_result
    if packet.retain and terms.done is not None:
        terms.done = Confirmation(2, terms.done).on_part
    barrier = broker.publisher.barrier
    if terms.qos and barrier is not None and not barrier.is_current:
        # The copies are made later, when other members may be connected.
        terms.groups = broker.core.queue_groups(message.subject)
    port.publish(message, terms, is_repeated=terms.is_repeated)
    if packet.retain:
        expiry_s = packet.properties.message_expiry_s
        ttl_s = max(expiry_s, 1) if expiry_s is not None and expiry_s <= TTL_S_MAX else 0
        retain(port, message, ttl_s, terms.done or ignore_result)
    if profile is not None:
        profile.on_published(port, message, profile_done)


def needs_of(will: Publish) -> list[Need]:
    """Return the rights that a will with a valid topic needs. Raises INVALID_ADDRESS."""
    if will.topic.startswith(MAILBOX_PREFIX):
        return [need_to_send(will.topic)]
    return [Need("publish", to_subject(will.topic))]


def publish_will(
    broker: Broker, will: Publish, author: Author | None, actor: Actor, sender: bytes, done: Done
) -> None:
    """Publish the will of a client that has gone, if its user still may.

    `sender` is the address of its session.
    """
    port = Port(broker, "mqtt")
    port.access = broker.access.access_of_author(author)
    port.actor = actor
    identity = ANONYMOUS if port.access is None else port.access.identity
    port.account = broker.access.account_of(identity, network_of(actor.address))
    try:
        message = checked_message(broker, will)
        if will.topic.startswith(MAILBOX_PREFIX):
            MailboxSender(broker, port).send([(will.topic, message, done)])
        else:
            spread(broker, port, will, message, DeviceTerms(done, qos=will.qos, sender=sender))
    except MqttError as failure:
        done(error("INVALID_REQUEST", reason=str(failure)))
    except Mq9Error as failure:
        if broker.audit is not None:
            broker.audit.add_refusal(actor, "PUB", shown_subject(will.topic), failure.code)
        done(failure)
