"""The messages on their way to one client: their packet ids, confirmations and limits.

Messages leave in their order. They wait here only while the client has too many unconfirmed ones.

    QoS 1   _waiting --PUBLISH--> _in_flight --PUBACK--> done
    QoS 2   _waiting --PUBLISH--> _in_flight --PUBREC--> _releasing --PUBREL, PUBCOMP--> done

A *stored* message comes from a mailbox or from the session's queue, which repeats it until the
client confirms it. Its packet id follows from its *number* (`Feed.id_of`), so that a repetition has
the same one. Any other message is *live*. It has the number 0 and a packet id of another range, and
is not repeated.

With QoS 2, some clients pass a message on only at its PUBREL. So the session stores that a PUBREL
is due, and its leader removes the message from the queue in the same commit. A queue that an
earlier release has stored may still have it: the outbox leaves it out. Each due PUBREL is an
*entry* of `Session.released`, which has the value `number * ID_RANGE + packet id`.
"""

from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from typing import Final, NamedTuple

import msgspec

from broker_node.core import ignore_result
from broker_node.protocols.mqtt.interfaces import ClientLink, Session
from broker_node.protocols.mqtt.sessions.session_rows import ID_RANGE
from broker_node.protocols.mqtt.wire.codec import encode
from broker_node.protocols.mqtt.wire.packets import (
    Ack,
    AckKind,
    MqttError,
    Properties,
    Publish,
    Reason,
)
from mq9.common.base.clock import Clock
from mq9.common.base.shares import Shares
from mq9.common.config.limits import (
    MQTT_IN_FLIGHT_MAX,
    MQTT_RETAINED_PAGE_BYTES,
    MQTT_TOPIC_ALIASES_MAX,
    MQTT_WAITING_BYTES_MAX,
)
from mq9.errors import Mq9Error

Received = Callable[[int], None]  # gets the reason code of the client

_EXACTLY_ONCE: Final = 2
# The 65,535 packet ids are three ranges: stored with QoS 1, stored with QoS 2, and live.
_IDS_PER_RANGE: Final = 21_845
_LIVE_RANGE_START: Final = 2 * _IDS_PER_RANGE
_ALIAS_BYTES: Final = 5  # an alias adds so much to a packet at most, with the longer lengths
_ENTRY_BYTES: Final = 200  # memory of a waiting packet without its content
_PROPERTY_BYTES: Final = 150  # the same for a user property


class _Waiting(NamedTuple):
    packet: Publish
    number: int
    on_received: Received
    since_s: float


def size_of(packet: Publish) -> int:
    """Estimate the memory of a packet, in bytes."""
    properties = packet.properties
    texts = (
        len(properties.content_type or "")
        + len(properties.response_topic or "")
        + len(properties.correlation_data or b"")
    )
    texts += sum([_PROPERTY_BYTES + len(name) + len(value) for name, value in properties.user])
    return _ENTRY_BYTES + len(packet.topic) + len(packet.payload) + texts


class Outbox:
    """The messages on their way to one client.

    The outbox owns the packets that it gets, and changes them. One with QoS 1 or 2 leaves only
    while `_in_flight` and `_releasing` together have fewer than `_window` entries.

    The commit that records a due PUBREL also removes the message, because a separate ACK could be
    lost after the packet id is forgotten.
    """

    __slots__ = (
        "_account",
        "_aliases",
        "_aliases_max",
        "_all_waiting",
        "_bytes_max",
        "_clock",
        "_in_flight",
        "_is_closed",
        "_last_id",
        "_link",
        "_releasing",
        "_resumed",
        "_session",
        "_waiting",
        "_waiting_bytes",
        "_window",
        "on_capacity",
        "receive_maximum",
    )

    def __init__(
        self,
        link: ClientLink,
        session: Session,
        wishes: Properties,
        all_waiting: Shares,
        clock: Clock,
    ) -> None:
        """Create the outbox.

        `wishes` are the properties of the CONNECT. `all_waiting` counts the waiting bytes of all
        clients.
        """
        self.on_capacity: Callable[[], None] = lambda: None
        self.receive_maximum = wishes.receive_maximum
        self._link = link
        self._session = session
        self._clock = clock
        self._window = min(wishes.receive_maximum or MQTT_IN_FLIGHT_MAX, MQTT_IN_FLIGHT_MAX)
        self._bytes_max = wishes.maximum_packet_size or 0
        self._aliases_max = min(wishes.topic_alias_maximum or 0, MQTT_TOPIC_ALIASES_MAX)
        self._aliases: dict[str, int] = {}
        # by id, until PUBACK or PUBREC: QoS, number, callback
        self._in_flight: dict[int, tuple[int, int, Received]] = {}
        # by id, from PUBREC to PUBCOMP: the entry in `Session.released`
        self._releasing: dict[int, int] = {}
        # the entries of `Session.released` that earlier connections have left
        self._resumed = dict.fromkeys(sorted(session.released))
        # None instead of empty: a deque needs 600 bytes
        self._waiting: deque[_Waiting] | None = None
        self._waiting_bytes = 0
        self._all_waiting = all_waiting
        self._account = link.caller.account.name
        self._last_id = 0
        self._is_closed = False

    def start(self) -> None:
        """After the CONNACK: continue the deliveries with QoS 2 of the earlier connection."""
        for entry in self._resumed:
            packet_id = entry % ID_RANGE
            self._releasing[packet_id] = entry
            self._link.send(Ack(AckKind.PUBREL, packet_id))

    def close(self) -> None:
        self._is_closed = True
        self._count_waiting(-self._waiting_bytes)
        self._waiting = None
        self._in_flight.clear()
        self.on_capacity = lambda: None

    # --- Sending ----------------------------------------------------------------------------------

    def is_free(self) -> bool:
        """Whether a message with QoS 0 leaves at once. After False, `on_capacity` follows."""
        return not (self._waiting or self._is_closed) and self._link.is_ready()

    def capacity(self) -> int:
        """Return how many more messages the client takes now. After 0, `on_capacity` follows."""
        if not self.is_free():
            return 0
        return max(self._window - len(self._in_flight) - len(self._releasing), 0)

    def send(self, packet: Publish, number: int, on_received: Received) -> None:
        """Send a stored message.

        `on_received` gets the reason code of the client, or at once PACKET_TOO_LARGE.
        """
        if packet.qos:
            range_start = (packet.qos - 1) * _IDS_PER_RANGE
            packet.packet_id = range_start + (number - 1) % _IDS_PER_RANGE + 1
        else:
            packet.packet_id = 0
        if packet.qos == _EXACTLY_ONCE and number * ID_RANGE + packet.packet_id in self._resumed:
            on_received(Reason.SUCCESS)  # An earlier connection has got its PUBREC.
        else:
            self._offer(packet, number, on_received)

    def send_live(self, packet: Publish, since_s: float | None = None) -> None:
        """Send a message that no store repeats. `since_s`: it has waited since then."""
        if since_s is None or self._shorten_expiry(packet, since_s):
            self._offer(packet, 0, ignore_result)

    def _shorten_expiry(self, packet: Publish, since_s: float) -> bool:
        """Shorten the expiry of a message that has waited. Return False if it has expired."""
        expiry_s = packet.properties.message_expiry_s
        if expiry_s is None:
            return True
        waited_s = self._clock.monotonic_s() - since_s
        packet.properties = msgspec.structs.replace(
            packet.properties, message_expiry_s=expiry_s - int(waited_s)
        )
        return waited_s <= expiry_s

    def _offer(self, packet: Publish, number: int, on_received: Received) -> None:
        if self._is_closed:
            return
        if self._bytes_max and len(encode(packet, self._link.version)) > self._bytes_max:
            on_received(Reason.PACKET_TOO_LARGE)
        elif not self._waiting and self._can_leave(packet):
            self._transmit(packet, number, on_received)
        else:
            self._hold(packet, number, on_received)

    def _can_leave(self, packet: Publish) -> bool:
        if not packet.qos:
            return True
        if len(self._in_flight) + len(self._releasing) >= self._window:
            return False
        # A stored message with QoS 2 must keep its packet id, so it waits until that is free.
        return not (packet.qos == _EXACTLY_ONCE and self._is_used(packet.packet_id))

    def _is_used(self, packet_id: int) -> bool:
        return packet_id in self._in_flight or packet_id in self._releasing

    def _hold(self, packet: Publish, number: int, on_received: Received) -> None:
        """Let a packet wait, or close the connection if too much waits."""
        size = size_of(packet)
        # A client with fewer waiting bytes is not the cause of a lack of memory.
        is_large = self._waiting_bytes > 2 * MQTT_RETAINED_PAGE_BYTES
        exceeds_share = is_large and not self._all_waiting.has_capacity(self._account, size)
        if self._waiting_bytes > MQTT_WAITING_BYTES_MAX or exceeds_share:
            self._link.close(Reason.QUOTA_EXCEEDED, "the client confirms its messages too slowly")
            return
        if self._waiting is None:
            self._waiting = deque()
        self._waiting.append(_Waiting(packet, number, on_received, self._clock.monotonic_s()))
        self._count_waiting(size)

    def _count_waiting(self, size_bytes: int) -> None:
        self._waiting_bytes += size_bytes
        self._all_waiting.add(self._account, size_bytes)

    def _transmit(self, packet: Publish, number: int, on_received: Received) -> None:
        if packet.qos:
            # The id of a stored message can be in use, because the numbers of mailboxes overlap.
            if not packet.packet_id or packet.packet_id in self._in_flight:
                packet.packet_id = self._live_id(packet.qos)
            self._in_flight[packet.packet_id] = packet.qos, number, on_received
        self._link.send(self._with_alias(packet) if self._aliases_max else packet)
        if not packet.qos:
            on_received(Reason.SUCCESS)

    def _live_id(self, qos: int) -> int:
        """Take the next free packet id of the live range."""
        while True:
            self._last_id = self._last_id % _IDS_PER_RANGE + 1
            packet_id = _LIVE_RANGE_START + self._last_id
            if not self._is_used(packet_id):
                break
        if qos == _EXACTLY_ONCE and self._session.is_persistent:
            # Without a PUBREL after a reconnect, the client would take a later message with this id
            # for a repetition. The number of a live message is 0, so its entry is its packet id.
            self._session.released.add(packet_id)
            self._session.save_packet_ids(ignore_result)
        return packet_id

    def _with_alias(self, packet: Publish) -> Publish:
        """Return the packet with a topic alias, if possible.

        The first topics of a connection get an alias, and keep it.
        """
        alias = self._aliases.get(packet.topic)
        if alias is None and len(self._aliases) >= self._aliases_max:
            return packet
        if self._bytes_max:
            size_with_alias = len(encode(packet, self._link.version)) + _ALIAS_BYTES
            if size_with_alias > self._bytes_max:
                return packet
        topic = ""
        if alias is None:  # The packet that defines an alias has the topic too.
            alias = len(self._aliases) + 1
            self._aliases[packet.topic] = alias
            topic = packet.topic
        properties = msgspec.structs.replace(packet.properties, topic_alias=alias)
        return msgspec.structs.replace(packet, topic=topic, properties=properties)

    # --- Confirmations ----------------------------------------------------------------------------

    def on_acks(self, acks: Iterable[Ack]) -> None:
        """Handle the client's PUBACKs, PUBRECs and PUBCOMPs. Raises MqttError."""
        in_flight = self._in_flight
        puback = AckKind.PUBACK
        for ack in acks:
            if ack.kind is puback and ack.packet_id in in_flight:
                qos, _, on_received = in_flight[ack.packet_id]
                if qos == 1:
                    del in_flight[ack.packet_id]
                    on_received(ack.reason)
                    continue
            self._on_other_ack(ack)
        self._drain()

    def _on_other_ack(self, ack: Ack) -> None:
        """Handle a step of QoS 2, or a confirmation that fits no message."""
        packet_id = ack.packet_id
        if ack.kind is AckKind.PUBCOMP:
            if packet_id in self._releasing:
                self._forget(self._releasing.pop(packet_id))
        elif packet_id in self._in_flight:
            self._on_pubrec(ack)
        elif ack.kind is AckKind.PUBREC and ack.reason < Reason.UNSPECIFIED_ERROR:
            is_repeated = packet_id in self._releasing
            reason = Reason.SUCCESS if is_repeated else Reason.PACKET_ID_NOT_FOUND
            self._link.send(Ack(AckKind.PUBREL, packet_id, reason))

    def _on_pubrec(self, ack: Ack) -> None:
        """Handle a PUBREC. Raises MqttError if the packet does not fit the QoS of its message."""
        packet_id = ack.packet_id
        session = self._session
        qos, number, on_received = self._in_flight[packet_id]
        if (qos == _EXACTLY_ONCE) != (ack.kind is AckKind.PUBREC):
            raise MqttError(Reason.PROTOCOL_ERROR, f"{ack.kind.name} for a message with QoS {qos}")
        del self._in_flight[packet_id]
        entry = number * ID_RANGE + packet_id
        if ack.reason >= Reason.UNSPECIFIED_ERROR:
            self._forget(entry)
            on_received(ack.reason)
            return
        self._releasing[packet_id] = entry
        if session.is_persistent:
            session.released.add(entry)
            session.save_packet_ids(partial(self._release, packet_id, on_received))
        else:
            self._release(packet_id, on_received, None)

    def _release(self, packet_id: int, on_received: Received, failure: Mq9Error | None) -> None:
        """Send the PUBREL, once a persistent session has stored that it is due."""
        if failure is not None:
            self._link.close(Reason.SERVER_BUSY, failure.text)
        elif not self._is_closed:
            on_received(Reason.SUCCESS)
            self._link.send(Ack(AckKind.PUBREL, packet_id))

    def _forget(self, entry: int) -> None:
        """Remove the entry of a finished delivery with QoS 2 from the session, if it has one."""
        if entry in self._session.released:
            self._session.released.remove(entry)
            # If this fails, the next connection only gets a needless PUBREL.
            self._session.save_packet_ids(ignore_result)

    def _drain(self) -> None:
        """Send the waiting packets for which the client has capacity, except expired live ones."""
        while self._waiting and self._can_leave(self._waiting[0].packet):
            packet, number, on_received, since_s = self._waiting.popleft()
            self._count_waiting(-size_of(packet))
            is_stored = number != 0
            if is_stored or self._shorten_expiry(packet, since_s):
                self._transmit(packet, number, on_received)
        if not self._waiting:
            self._waiting = None
            self.on_capacity()
