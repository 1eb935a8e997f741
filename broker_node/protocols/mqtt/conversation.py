"""Everything between the login of an MQTT client and the end of its connection.

The conversation opens the session, builds the parts below, and passes each packet to one of them:

    publications of the client      receipts.py -> publishing.py
    SUBSCRIBE, UNSUBSCRIBE          filters.py
    live and retained messages      subscriptions.py -> order.py -> outbox.py
    its queue and its mailboxes     feeds.py -> outbox.py
"""

import logging
import secrets
from collections.abc import Iterable
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from broker_node.core import holds
from broker_node.protocols.mqtt.feeds import MailboxFeeds
from broker_node.protocols.mqtt.filters import Filters
from broker_node.protocols.mqtt.interfaces import ClientLink, Session
from broker_node.protocols.mqtt.order import LiveMessageOrder
from broker_node.protocols.mqtt.outbox import Outbox
from broker_node.protocols.mqtt.publishing import checked_message, needs_of, shown_subject
from broker_node.protocols.mqtt.receipts import Receipts, reason_of
from broker_node.protocols.mqtt.sessions.sessions import MqttSessions, WantedSession
from broker_node.protocols.mqtt.subscriptions import Converter, Subscriptions
from broker_node.protocols.mqtt.wire.packets import (
    V3,
    Ack,
    AckKind,
    ConnAck,
    Connect,
    Disconnect,
    MqttError,
    Properties,
    Publish,
    Reason,
    Subscribe,
)
from broker_node.protocols.mqtt.wire.topics import BRIDGE_PREFIX, is_reserved
from mq9.common.base.shares import Shares
from mq9.common.config.limits import (
    MQTT_ALL_WAITING_BYTES_MAX,
    MQTT_CLIENT_ID_BYTES_MAX,
    MQTT_RECEIVE_MAX,
    MQTT_TOPIC_ALIASES_MAX,
)
from mq9.errors import CapacityError, Mq9Error

if TYPE_CHECKING:
    from broker_node.core import Broker

log = logging.getLogger("mq9.mqtt")

_FOR_EVER: Final = 0xFFFFFFFF  # as the expiry of a session


@holds(for_clients="waiting_bytes")
class Hub:
    """What the conversations of a broker share."""

    def __init__(self, broker: Broker, sessions: MqttSessions) -> None:
        self.broker = broker
        self.sessions = sessions
        self.converter = Converter(broker)
        self.waiting_bytes = Shares(MQTT_ALL_WAITING_BYTES_MAX)

    def open_conversation(self, link: ClientLink, connect: Connect) -> Conversation:
        """Begin the conversation with a client that has logged in.

        It may send the CONNACK, or close the link, before this method returns.
        """
        return Conversation(self, link, connect)


class Conversation:
    """Handles everything after the login of one client: see `interfaces.Conversation`.

    The link is paused until the session is open, so no packet arrives before the parts exist.
    """

    __slots__ = (
        "_filters",
        "_has_expiry",
        "_hub",
        "_is_closed",
        "_link",
        "_outbox",
        "_receipts",
        "_session",
    )

    _filters: Filters  # these three exist when the session is open
    _outbox: Outbox
    _receipts: Receipts

    def __init__(self, hub: Hub, link: ClientLink, connect: Connect) -> None:
        self._hub = hub
        self._link = link
        self._session: Session | None = None
        self._is_closed = False
        expiry_s = _wanted_expiry_s(connect)
        self._has_expiry = expiry_s > 0
        try:
            _check_client_id(connect)
            will = None if connect.will is None else self._accepted_will(connect.will)
        except MqttError as refusal:
            link.close(refusal.reason, str(refusal))
            return
        client_id = connect.client_id or f"mq9{secrets.token_hex(10)}"
        link.pause()
        hub.sessions.open(
            link.caller,
            link.user,
            WantedSession(client_id, connect.is_clean, expiry_s, will),
            on_lost=self._on_lost,
            done=partial(self._on_opened, connect, client_id, expiry_s),
        )

    def _accepted_will(self, will: Publish) -> Publish | None:
        """Return the will, or None if the client connects without it.

        Raises MqttError. Bridges choose a will below `$SYS` themselves, and 3.1.1 has no code for a
        wrong topic. So in these cases, a refused will does not refuse the connection.
        """
        link = self._link
        try:
            self._check_will(will)
        except MqttError as refusal:
            is_of_bridge = will.topic.startswith(BRIDGE_PREFIX)
            has_no_code = link.version == V3 and is_reserved(will.topic)
            if not (is_of_bridge or has_no_code):
                raise
            log.warning(
                "the MQTT client %r from %s connects without %r",
                link.caller.name,
                link.caller.actor.address,
                str(refusal),
            )
            return None
        return will

    def _check_will(self, will: Publish) -> None:
        """Raise MqttError if the will would be dropped.

        Only at its login can the client learn this.
        """
        broker = self._hub.broker
        access = self._link.caller.access
        try:
            message = checked_message(broker, will)
            if access is None:
                return
            refusal = access.refusal(needs_of(will))
        except Mq9Error as failure:
            raise MqttError(reason_of(failure), f"the will: {failure.text}") from None
        if refusal is not None:
            reason = refusal.reason
        elif not broker.publisher.may_name_reply(access, message.reply):
            reason = f"{access.author.name} may not name this response topic"
        else:
            return
        self._link.on_violation("PUB", shown_subject(will.topic))
        raise MqttError(Reason.NOT_AUTHORIZED, f"the will: {reason}")

    def _on_opened(
        self, connect: Connect, client_id: str, expiry_s: int, session: Session | Mq9Error
    ) -> None:
        """Build the parts of the conversation, send the CONNACK, and start the deliveries."""
        link = self._link
        hub = self._hub
        if isinstance(session, Mq9Error):
            is_full = isinstance(session, CapacityError)
            reason = Reason.QUOTA_EXCEEDED if is_full else Reason.SERVER_UNAVAILABLE
            link.close(reason, session.text)
            return
        if self._is_closed:
            session.close(keeps_will=True, expiry_s=None)
            return
        self._outbox = outbox = Outbox(
            link, session, connect.properties, hub.waiting_bytes, hub.broker.clock
        )
        order = LiveMessageOrder(
            hub.broker, session, outbox, hub.waiting_bytes, link.caller.account.name
        )
        subscriptions = Subscriptions(hub.converter, link, session, outbox, order, client_id)
        feeds = MailboxFeeds(hub.broker, link.caller, session, outbox, subscriptions)
        self._receipts = Receipts(hub.broker, link, session, subscriptions)
        self._filters = Filters(hub.broker, link, session, subscriptions, feeds)
        self._session = session
        outbox.on_capacity = self._filters.on_capacity

        # Of the client's own values, the CONNACK has only those that the broker has replaced.
        keep_alive_s = link.keep_alive_s
        properties = Properties(
            session_expiry_s=None if session.expiry_s == expiry_s else session.expiry_s,
            assigned_client_id=None if connect.client_id else client_id,
            server_keep_alive_s=None if keep_alive_s == connect.keep_alive_s else keep_alive_s,
            receive_maximum=MQTT_RECEIVE_MAX,
            topic_alias_maximum=MQTT_TOPIC_ALIASES_MAX,
            maximum_packet_size=link.packet_bytes_max,
            reason_text=session.stop_reason or None,
        )
        link.send(ConnAck(Reason.SUCCESS, session.has_existed, properties))
        outbox.start()
        self._filters.start()
        link.resume()

    def _on_lost(self, reason: Reason) -> None:
        if reason is Reason.SESSION_TAKEN_OVER:
            self._link.close(reason, "another connection has the same client id")
        else:
            self._link.close(reason, "the session has ended or moved")

    # --- Events of the link -----------------------------------------------------------------------

    def on_publications(self, packets: Iterable[Publish]) -> None:
        self._receipts.on_publications(packets)

    def on_confirmations(self, acks: Iterable[Ack]) -> None:
        self._outbox.on_acks(acks)

    def on_packet(self, packet: Any) -> None:
        if isinstance(packet, Ack):
            if packet.kind is AckKind.PUBREL:
                self._receipts.on_released(packet.packet_id)
            else:
                self._outbox.on_acks((packet,))
        elif isinstance(packet, Subscribe):
            self._filters.subscribe(packet)
        elif isinstance(packet, Disconnect):
            self._check_disconnect(packet)
        else:
            self._filters.unsubscribe(packet)

    def _check_disconnect(self, packet: Disconnect) -> None:
        if packet.properties.session_expiry_s and not self._has_expiry:
            raise MqttError(
                Reason.PROTOCOL_ERROR, "a session that ends with its connection cannot be extended"
            )

    def on_writable(self) -> None:
        if self._session is not None:
            self._filters.on_capacity()

    def on_access_changed(self) -> None:
        if self._session is not None:
            self._filters.on_access_changed()

    def on_closed(self, last: Disconnect | None) -> None:
        self._is_closed = True
        session = self._session
        self._session = None
        if session is None:
            self._link.caller.close()
            return
        self._receipts.close()
        self._outbox.close()
        self._filters.close(self._link.caller.close)
        if last is None:
            session.close(keeps_will=True, expiry_s=None)
        else:
            session.close(
                keeps_will=last.reason != Reason.SUCCESS, expiry_s=last.properties.session_expiry_s
            )


def _wanted_expiry_s(connect: Connect) -> int:
    """Return how long the session should outlast the connection. 3.1.1 cannot state a time."""
    if connect.properties.session_expiry_s:
        return connect.properties.session_expiry_s
    return _FOR_EVER if connect.version == V3 and not connect.is_clean else 0


def _check_client_id(connect: Connect) -> None:
    if len(connect.client_id.encode()) > MQTT_CLIENT_ID_BYTES_MAX:
        raise MqttError(
            Reason.CLIENT_ID_NOT_VALID, f"a client id may have {MQTT_CLIENT_ID_BYTES_MAX} bytes"
        )
    if not connect.client_id and connect.version == V3 and not connect.is_clean:
        raise MqttError(Reason.CLIENT_ID_NOT_VALID, "a persistent session needs a client id")
