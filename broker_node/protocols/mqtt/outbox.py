"""The messages on their way to one client: their packet ids, their confirmations, and the limits that the client has stated.

Messages leave in their order. They wait here only while the client has too many unconfirmed ones. The id of a stored message
follows from its number, so that a repetition has the same one. Live messages have other ids, and are not repeated.

With QoS 2, some clients pass a message on only at its PUBREL. So the session stores that a PUBREL is due, and its leader removes
the message from the queue in the same commit. A leader of the previous release may deliver it again: the outbox leaves it out.
"""

from __future__ import annotations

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
from mq9.clock import Clock
from mq9.errors import Mq9Error
from mq9.limits import (
    MQTT_IN_FLIGHT_MAX,
    MQTT_RETAINED_PAGE_BYTES,
    MQTT_TOPIC_ALIASES_MAX,
    MQTT_WAITING_BYTES_MAX,
)
from mq9.shares import Shares

Received = Callable[[int], None]  # gets the reason code of the client

_EXACTLY_ONCE: Final = 2
_IDS: Final = 21_845  # in each of three ranges: stored with QoS 1, stored with QoS 2, and live
_ALIAS_BYTES: Final = 5  # an alias adds so much to a packet at most, with the longer lengths
_ENTRY_BYTES: Final = 200  # memory of a waiting packet without its content
_PROPERTY_BYTES: Final = 150


class _Waiting(NamedTuple):
    packet: Publish
    number: int
    on_received: Received
    since_s: float


def size_of(packet: Publish) -> int:
    """About the memory of a packet."""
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

    The outbox owns the packets that it gets, and changes them.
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
        "on_room",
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
        self.on_room: Callable[[], None] = lambda: None
        self.receive_maximum = wishes.receive_maximum
        self._link, self._session, self._clock = link, session, clock
        self._window = min(wishes.receive_maximum or MQTT_IN_FLIGHT_MAX, MQTT_IN_FLIGHT_MAX)
        self._bytes_max = wishes.maximum_packet_size or 0
        self._aliases_max = min(wishes.topic_alias_maximum or 0, MQTT_TOPIC_ALIASES_MAX)
        self._aliases: dict[str, int] = {}
        # by id, until PUBACK or PUBREC: QoS, number, callback
        self._in_flight: dict[int, tuple[int, int, Received]] = {}
        # by id, from PUBREC to PUBCOMP: the entry in `Session.released`
        self._releasing: dict[int, int] = {}
        self._resumed = dict.fromkeys(sorted(session.released))  # of earlier connections
        # None instead of empty: a deque needs 600 bytes
        self._waiting: deque[_Waiting] | None = None
        self._waiting_bytes = 0
        self._all_waiting, self._account = all_waiting, link.caller.account.name
        self._last_id = 0
        self._is_closed = False

    def start(self) -> None:
        """After the CONNACK: continue the deliveries with QoS 2 of the earlier connection."""
        for entry in self._resumed:
            self._releasing[entry % ID_RANGE] = entry
            self._link.send(Ack(AckKind.PUBREL, entry % ID_RANGE))

    def close(self) -> None:
        self._is_closed = True
        self._count(-self._waiting_bytes)
        self._waiting = None
        self._in_flight.clear()
        self.on_room = lambda: None

    # --- Sending --------------------------------------------------------------------------------------------------

    def is_free(self) -> bool:
        """Whether a message with QoS 0 leaves at once. After False, `on_room` follows."""
        return not (self._waiting or self._is_closed) and self._link.is_ready()

    def room(self) -> int:
        """How many more messages the client takes now. After 0, `on_room` follows."""
        return (
            max(self._window - len(self._in_flight) - len(self._releasing), 0)
            if self.is_free()
            else 0
        )

    def send(self, packet: Publish, number: int, on_received: Received) -> None:
        """Send a stored message. `on_received` gets the reason code of the client, or at once PACKET_TOO_LARGE."""
        packet.packet_id = (packet.qos - 1) * _IDS + (number - 1) % _IDS + 1 if packet.qos else 0
        if packet.qos == _EXACTLY_ONCE and number * ID_RANGE + packet.packet_id in self._resumed:
            on_received(Reason.SUCCESS)
        else:
            self._offer(packet, number, on_received)

    def send_live(self, packet: Publish, since_s: float | None = None) -> None:
        """Send a message that no store repeats. `since_s`: it has waited since then."""
        if since_s is None or self._age(packet, since_s):
            self._offer(packet, 0, ignore_result)

    def _age(self, packet: Publish, since_s: float) -> bool:
        """Shorten the expiry of a message that has waited. False: it has expired."""
        if (expiry_s := packet.properties.message_expiry_s) is None:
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
        return not (packet.qos == _EXACTLY_ONCE and self._is_used(packet.packet_id))

    def _is_used(self, packet_id: int) -> bool:
        return packet_id in self._in_flight or packet_id in self._releasing

    def _hold(self, packet: Publish, number: int, on_received: Received) -> None:
        size = size_of(packet)
        # a client with less is not the cause of a lack of memory
        is_large = self._waiting_bytes > 2 * MQTT_RETAINED_PAGE_BYTES
        if self._waiting_bytes > MQTT_WAITING_BYTES_MAX or (
            is_large and not self._all_waiting.has_room(self._account, size)
        ):
            self._link.close(Reason.QUOTA_EXCEEDED, "the client confirms its messages too slowly")
            return
        if self._waiting is None:
            self._waiting = deque()
        self._waiting.append(_Waiting(packet, number, on_received, self._clock.monotonic_s()))
        self._count(size)

    def _count(self, size_bytes: int) -> None:
        self._waiting_bytes += size_bytes
        self._all_waiting.add(self._account, size_bytes)

    def _transmit(self, packet: Publish, number: int, on_received: Received) -> None:
        if packet.qos:
            # several mailboxes have the same numbers
            if not packet.packet_id or packet.packet_id in self._in_flight:
                packet.packet_id = self._live_id(packet.qos)
            self._in_flight[packet.packet_id] = packet.qos, number, on_received
        self._link.send(self._with_alias(packet) if self._aliases_max else packet)
        if not packet.qos:
            on_received(Reason.SUCCESS)

    def _live_id(self, qos: int) -> int:
        while True:
            self._last_id = self._last_id % _IDS + 1
            packet_id = 2 * _IDS + self._last_id
            if not self._is_used(packet_id):
                break
        if qos == _EXACTLY_ONCE and self._session.is_persistent:
            # Without a PUBREL after a reconnect, the client would take a later message with this id for a repetition.
            self._session.released.add(packet_id)
            self._session.save_packet_ids(ignore_result)
        return packet_id

    def _with_alias(self, packet: Publish) -> Publish:
        """Return the packet with a topic alias, if possible.

        The first topics of a connection get an alias, and keep it.
        """
        alias, topic = self._aliases.get(packet.topic), ""
        if alias is None and len(self._aliases) >= self._aliases_max:
            return packet
        if (
            self._bytes_max
            and len(encode(packet, self._link.version)) + _ALIAS_BYTES > self._bytes_max
        ):
            return packet
        if alias is None:
            alias, topic = (
                self._aliases.setdefault(packet.topic, len(self._aliases) + 1),
                packet.topic,
            )
        properties = msgspec.structs.replace(packet.properties, topic_alias=alias)
        return msgspec.structs.replace(packet, topic=topic, properties=properties)

    # --- Confirmations --------------------------------------------------------------------------------------------

    def on_acks(self, acks: Iterable[Ack]) -> None:
        """Handle the client's PUBACKs, PUBRECs and PUBCOMPs. Raises MqttError."""
        in_flight, puback = self._in_flight, AckKind.PUBACK
        for ack in acks:
            if (
                ack.kind is puback
                and ack.packet_id in in_flight
                and in_flight[ack.packet_id][0] == 1
            ):
                in_flight.pop(ack.packet_id)[2](ack.reason)
            else:
                self._on_other(ack)
        self._drain()

    def _on_other(self, ack: Ack) -> None:
        packet_id = ack.packet_id
        if ack.kind is AckKind.PUBCOMP:
            if packet_id in self._releasing:
                self._forget(self._releasing.pop(packet_id))
        elif packet_id in self._in_flight:
            self._on_received(ack)
        elif ack.kind is AckKind.PUBREC and ack.reason < Reason.UNSPECIFIED_ERROR:
            self._link.send(
                Ack(
                    AckKind.PUBREL,
                    packet_id,
                    0 if packet_id in self._releasing else Reason.PACKET_ID_NOT_FOUND,
                )
            )

    def _on_received(self, ack: Ack) -> None:
        packet_id, session = ack.packet_id, self._session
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
        if failure is not None:
            self._link.close(Reason.SERVER_BUSY, failure.text)
        elif not self._is_closed:
            on_received(Reason.SUCCESS)
            self._link.send(Ack(AckKind.PUBREL, packet_id))

    def _forget(self, entry: int) -> None:
        if entry in self._session.released:
            self._session.released.remove(entry)
            # otherwise the next connection only gets a needless PUBREL
            self._session.save_packet_ids(ignore_result)

    def _drain(self) -> None:
        while self._waiting and self._can_leave(self._waiting[0].packet):
            packet, number, on_received, since_s = self._waiting.popleft()
            self._count(-size_of(packet))
            if number or self._age(packet, since_s):
                self._transmit(packet, number, on_received)
        if not self._waiting:
            self._waiting = None
            self.on_room()
