"""The publications of one client: resolves their aliases, passes them on, and confirms them.

Publications are stored in any order, but MQTT demands their confirmations in the order of arrival.
So each one with QoS 1 or 2 gets a `_Receipt` in a queue, which leaves when it and all earlier ones
are ready. With QoS 2, the session also stores the packet id before the PUBREC, and forgets it
before the PUBCOMP. In between, a publication with this id is a repetition.

MQTT 3.1.1 cannot refuse a publication, and a confirmation lets the client forget it. So the broker
closes the connection, and the client sends it again, with all later ones that are not confirmed.
The broker takes such repetitions one at a time: otherwise it would store the later ones once more
on each connection, for as long as it refuses the first.
"""

import logging
from collections import deque
from collections.abc import Iterable
from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec

from broker_node.core import Done
from broker_node.protocols.mqtt.interfaces import ClientLink, Session
from broker_node.protocols.mqtt.mailbox_topics import MailboxSender
from broker_node.protocols.mqtt.publishing import (
    DeviceTerms,
    checked_message,
    shown_subject,
    spread,
)
from broker_node.protocols.mqtt.sessions.sessions import MqttSessions
from broker_node.protocols.mqtt.subscriptions import Subscriptions
from broker_node.protocols.mqtt.wire.packets import (
    V5,
    Ack,
    AckKind,
    MqttError,
    Properties,
    Publish,
    Reason,
)
from broker_node.protocols.mqtt.wire.topics import MAILBOX_PREFIX, is_reserved, to_subject
from mq9.common.config.limits import MQTT_RECEIVE_MAX, MQTT_TOPIC_ALIASES_MAX
from mq9.errors import CODES, CapacityError, Forbidden, Mq9Error, RequestError
from mq9.nats.frames import Publish as Message

if TYPE_CHECKING:
    from broker_node.core import Broker

log = logging.getLogger("mq9.mqtt")

_EXACTLY_ONCE: Final = 2
_REPLIES: Final = {1: AckKind.PUBACK, 2: AckKind.PUBREC}  # by QoS
_WRONG_TOPIC: Final = frozenset(("INVALID_ADDRESS", "MAILBOX_NOT_FOUND"))


def reason_of(failure: Mq9Error, wrong_topic: Reason = Reason.TOPIC_NAME_INVALID) -> Reason:
    """Return the reason code of a refused publication, will or filter."""
    if isinstance(failure, Forbidden):
        return Reason.NOT_AUTHORIZED
    if isinstance(failure, CapacityError):
        return Reason.QUOTA_EXCEEDED
    return wrong_topic if failure.code in _WRONG_TOPIC else Reason.IMPLEMENTATION_ERROR


class _Receipt(msgspec.Struct):
    """A publication whose confirmation is not sent yet."""

    packet_id: int
    qos: int
    topic: str
    is_ready: bool = False  # only earlier receipts delay its confirmation
    failure: Mq9Error | None = None
    # The idempotency id of a message with QoS 2 that live subscribers have got. It is empty again
    # when the session has stored the packet id.
    once_id: bytes = b""
    is_stored: bool = False


class Receipts:
    """Everything that one client publishes.

    `_due` has the receipts in the order of arrival. With MQTT_RECEIVE_MAX of them, the link is
    paused until only half as many are left. After a repetition of MQTT 3.1.1, it is paused until
    none is left.
    """

    __slots__ = (
        "_aliases",
        "_broker",
        "_due",
        "_has_warned",
        "_is_closed",
        "_link",
        "_resume_at",
        "_sender",
        "_session",
        "_subscriptions",
        "_unreleased",
    )

    def __init__(
        self, broker: Broker, link: ClientLink, session: Session, subscriptions: Subscriptions
    ) -> None:
        self._broker = broker
        self._link = link
        self._session = session
        self._subscriptions = subscriptions
        self._sender = MailboxSender(broker, link.caller)
        self._aliases: dict[int, str] = {}
        self._due: deque[_Receipt] | None = None  # None instead of empty: a deque needs 600 bytes
        self._unreleased: dict[int, _Receipt] = {}  # QoS 2 on this connection, until PUBREL
        self._resume_at: int | None = None  # the length of `_due` that ends the pause of the link
        self._is_closed = self._has_warned = False

    def close(self) -> None:
        """Take no more publications. The publications on their way are still stored."""
        self._is_closed = True
        self._report(self._unreleased.values())

    def _report(self, receipts: Iterable[_Receipt]) -> None:
        """Report unconfirmed publications with QoS 2 to all brokers.

        The client may repeat them on any broker, and its session may not know them.
        """
        found = {each.once_id: each.is_stored for each in receipts if each.once_id}
        if found:
            self._broker.parts[MqttSessions].report_interrupted(found)

    # --- Publications -----------------------------------------------------------------------------

    def on_publications(self, packets: Iterable[Publish]) -> None:
        """Pass on consecutive publications of the client. Raises MqttError."""
        sends: list[tuple[str, Message, Done]] = []  # consecutive ones for mailboxes
        try:
            for packet in packets:
                if self._is_closed:
                    break
                if packet.properties.topic_alias is not None:
                    self._resolve_alias(packet, packet.properties.topic_alias)
                if sends and not packet.topic.startswith(MAILBOX_PREFIX):
                    self._sender.send(sends)
                    sends = []
                self._publish(packet, sends)
                if packet.is_duplicate and self._link.version != V5 and self._due:
                    self._pause_until(0)
                    break  # The link keeps the other publications.
        finally:
            if sends:
                self._sender.send(sends)
        if self._due is not None and len(self._due) >= MQTT_RECEIVE_MAX:
            self._pause_until(MQTT_RECEIVE_MAX // 2)

    def _pause_until(self, receipts: int) -> None:
        """Take no input until only so many confirmations are due."""
        if self._resume_at is None:
            self._resume_at = receipts
            self._link.pause()

    def _resolve_alias(self, packet: Publish, alias: int) -> None:
        if not 0 < alias <= MQTT_TOPIC_ALIASES_MAX:
            raise MqttError(
                Reason.TOPIC_ALIAS_INVALID,
                f"a topic alias is a number from 1 to {MQTT_TOPIC_ALIASES_MAX}",
            )
        if packet.topic:
            self._aliases[alias] = packet.topic
        elif alias in self._aliases:
            packet.topic = self._aliases[alias]
        else:
            raise MqttError(
                Reason.PROTOCOL_ERROR, f"the topic alias {alias} is not defined on this connection"
            )

    def _publish(self, packet: Publish, sends: list[tuple[str, Message, Done]]) -> None:
        """Publish to an ordinary topic, or append a publication for a mailbox to `sends`."""
        if packet.properties.subscription_ids:
            raise MqttError(
                Reason.PROTOCOL_ERROR, "a publication of a client has no subscription identifier"
            )
        done = self._begin(packet) if packet.qos else self._on_unconfirmed
        if done is None:
            return
        broker = self._broker
        caller = self._link.caller
        qos = packet.qos
        once_id = self._session.once_id(packet) if qos == _EXACTLY_ONCE else b""
        try:
            message = checked_message(broker, packet)
            if not packet.topic.startswith(MAILBOX_PREFIX):
                if self._subscriptions.own is not None:
                    message = self._subscriptions.mark_own(message)
                terms = DeviceTerms(
                    done if qos else None, once_id, qos=qos, sender=self._session.address
                )
                if once_id:
                    self._spread_once(packet, message, terms)
                else:
                    spread(broker, caller, packet, message, terms)
                return
        except Mq9Error as failure:
            self._audit_refusal(packet.topic, failure)
            done(failure)
            return
        if once_id:
            header = DeviceTerms(once_id=once_id).header_with_id(message, b"mq9-msg-id")
            message = Message(message.subject, message.reply, header, message.payload)
        sends.append((packet.topic, message, done))

    def _audit_refusal(self, topic: str, failure: Mq9Error) -> None:
        audit = self._broker.audit
        if isinstance(failure, Forbidden):
            self._link.on_violation("PUB", to_subject(topic))
        elif audit is not None:
            audit.add_refusal(self._link.caller.actor, "PUB", shown_subject(topic), failure.code)

    def _spread_once(self, packet: Publish, message: Message, terms: DeviceTerms) -> None:
        """Publish with QoS 2, but skip what an earlier connection has done. Raises FORBIDDEN."""
        receipt = self._unreleased[packet.packet_id]
        receipt.once_id = terms.once_id
        interrupted = self._broker.parts[MqttSessions].interrupted
        terms.is_repeated = terms.once_id in interrupted
        is_stored = interrupted.get(terms.once_id, False)
        if is_stored:
            self._on_stored(receipt, None)
        else:
            spread(self._broker, self._link.caller, packet, message, terms)

    def _begin(self, packet: Publish) -> Done | None:
        """Queue the receipt of a publication, and return the callback for its result.

        Return None if the broker has this message already.
        """
        receipt = _Receipt(packet.packet_id, packet.qos, packet.topic)
        is_new = True
        if packet.qos == _EXACTLY_ONCE:
            if len(self._unreleased) >= MQTT_RECEIVE_MAX and self._link.version == V5:
                raise MqttError(
                    Reason.RECEIVE_MAXIMUM_EXCEEDED,
                    f"more than {MQTT_RECEIVE_MAX} publications without PUBREL",
                )
            first = self._unreleased.setdefault(packet.packet_id, receipt)
            if first is not receipt:  # A repetition on this connection shares the first result.
                is_new = False
                receipt = first
            elif packet.packet_id in self._session.received:  # An earlier connection has stored it.
                is_new = False
                receipt.is_ready = True
        if self._due is None:
            self._due = deque()
        self._due.append(receipt)
        if is_new:
            return partial(self._on_stored, receipt)
        self._confirm()
        return None

    # --- Confirmations ----------------------------------------------------------------------------

    def _on_unconfirmed(self, failure: Mq9Error | None) -> None:
        """Log the first refused publication, because the client cannot learn the reason."""
        if failure is not None and not self._has_warned:
            self._has_warned = True
            caller = self._link.caller
            # The text of the failure could contain a secret address.
            cause = CODES[failure.code].doc if failure.code in CODES else ""
            log.warning(
                "the broker refuses a publication of the MQTT client %r from %s: %s. %s",
                caller.name,
                caller.actor.address,
                failure.code,
                cause,
            )

    def _on_stored(self, receipt: _Receipt, failure: Mq9Error | None) -> None:
        receipt.is_stored = failure is None
        if self._is_closed:
            if receipt.is_stored:
                self._report([receipt])
        elif receipt.is_stored and receipt.qos == _EXACTLY_ONCE:
            self._session.received.add(receipt.packet_id)
            if self._session.is_persistent:
                self._session.save_packet_ids(partial(self._on_ready, receipt))
                return
        self._on_ready(receipt, failure)

    def _on_ready(self, receipt: _Receipt, failure: Mq9Error | None) -> None:
        receipt.is_ready = True
        receipt.failure = failure
        if failure is None or isinstance(failure, Forbidden):
            receipt.once_id = b""
        self._confirm()

    def _confirm(self) -> None:
        """Send the confirmations that are ready, in their order."""
        while self._due and self._due[0].is_ready and not self._is_closed:
            receipt = self._due.popleft()
            kind = _REPLIES[receipt.qos]
            if receipt.failure is None:
                self._link.send(Ack(kind, receipt.packet_id))
            else:
                self._refuse(kind, receipt, receipt.failure)
        if not self._due:
            self._due = None
        if self._resume_at is not None and len(self._due or ()) <= self._resume_at:
            self._resume_at = None
            self._link.resume()

    def _refuse(self, kind: AckKind, receipt: _Receipt, failure: Mq9Error) -> None:
        """Reply to a failed publication, or close the connection so that the client repeats it."""
        if self._link.version != V5 and isinstance(failure, RequestError):
            self._on_unconfirmed(failure)
            # The text of the failure could contain a secret address.
            self._link.close(reason_of(failure), f"a publication is refused: {failure.code}")
            return
        if self._link.version != V5 or not isinstance(failure, RequestError | CapacityError):
            self._link.close(Reason.SERVER_BUSY, failure.text)
            return
        if kind is AckKind.PUBREC:
            self._unreleased.pop(receipt.packet_id, None)
        # Clients test a broker with a reserved topic, and the client of the paho suite cannot read
        # a text in the reply.
        properties = Properties(reason_text=None if is_reserved(receipt.topic) else failure.text)
        self._link.send(Ack(kind, receipt.packet_id, reason_of(failure), properties))

    def on_released(self, packet_id: int) -> None:
        """Handle a PUBREL.

        The client uses the id again after PUBCOMP, so the session must have forgotten it by then.
        """
        session = self._session
        reason = Reason.SUCCESS if packet_id in session.received else Reason.PACKET_ID_NOT_FOUND
        self._unreleased.pop(packet_id, None)
        session.received.discard(packet_id)
        if session.is_persistent and reason is Reason.SUCCESS:
            session.save_packet_ids(partial(self._on_forgotten, packet_id))
        else:
            self._link.send(Ack(AckKind.PUBCOMP, packet_id, reason))

    def _on_forgotten(self, packet_id: int, failure: Mq9Error | None) -> None:
        if failure is not None:
            self._link.close(Reason.SERVER_BUSY, failure.text)
        elif not self._is_closed:
            self._link.send(Ack(AckKind.PUBCOMP, packet_id))
