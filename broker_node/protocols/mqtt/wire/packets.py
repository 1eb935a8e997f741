"""The packets of MQTT, in one form for both versions.

For 3.1.1, codec.py leaves out what only 5.0 has. Sessions store `Filter`, and `Publish` with its
`Properties` as a will, so the names of their fields are on disk.
"""

from enum import IntEnum
from typing import Final

import msgspec

V3: Final = 4  # the protocol level of MQTT 3.1.1
V5: Final = 5


class Reason(IntEnum):
    """The reason codes of MQTT 5.0 that the broker sends or acts on.

    Codes from UNSPECIFIED_ERROR on are failures. A SUBACK has the granted QoS in place of SUCCESS.
    """

    SUCCESS = 0x00
    DISCONNECT_WITH_WILL = 0x04
    NO_SUBSCRIPTION_EXISTED = 0x11
    UNSPECIFIED_ERROR = 0x80
    MALFORMED_PACKET = 0x81
    PROTOCOL_ERROR = 0x82
    IMPLEMENTATION_ERROR = 0x83
    UNSUPPORTED_PROTOCOL_VERSION = 0x84
    CLIENT_ID_NOT_VALID = 0x85
    BAD_USER_NAME_OR_PASSWORD = 0x86
    NOT_AUTHORIZED = 0x87
    SERVER_UNAVAILABLE = 0x88
    SERVER_BUSY = 0x89
    SERVER_SHUTTING_DOWN = 0x8B
    BAD_AUTHENTICATION_METHOD = 0x8C
    KEEP_ALIVE_TIMEOUT = 0x8D
    SESSION_TAKEN_OVER = 0x8E
    TOPIC_FILTER_INVALID = 0x8F
    TOPIC_NAME_INVALID = 0x90
    PACKET_ID_NOT_FOUND = 0x92
    RECEIVE_MAXIMUM_EXCEEDED = 0x93
    TOPIC_ALIAS_INVALID = 0x94
    PACKET_TOO_LARGE = 0x95
    QUOTA_EXCEEDED = 0x97
    PAYLOAD_FORMAT_INVALID = 0x99


class MqttError(Exception):
    """An error that ends the connection with an MQTT reason code."""

    def __init__(self, reason: Reason, text: str) -> None:
        super().__init__(text)
        self.reason = reason


class Properties(msgspec.Struct, frozen=True, kw_only=True):
    """The properties of any packet of MQTT 5.0. None: the packet does not have it."""

    payload_format: int | None = None
    message_expiry_s: int | None = None
    content_type: str | None = None
    response_topic: str | None = None
    correlation_data: bytes | None = None
    subscription_ids: tuple[int, ...] = ()
    session_expiry_s: int | None = None
    assigned_client_id: str | None = None
    server_keep_alive_s: int | None = None
    authentication_method: str | None = None
    authentication_data: bytes | None = None
    request_problem_information: int | None = None
    will_delay_s: int | None = None
    request_response_information: int | None = None
    response_information: str | None = None
    server_reference: str | None = None
    reason_text: str | None = None
    receive_maximum: int | None = None
    topic_alias_maximum: int | None = None
    topic_alias: int | None = None
    maximum_qos: int | None = None
    retain_available: int | None = None
    user: tuple[tuple[str, str], ...] = ()
    maximum_packet_size: int | None = None
    wildcards_available: int | None = None
    subscription_ids_available: int | None = None
    shared_subscriptions_available: int | None = None


NO_PROPERTIES: Final = Properties()


class Publish(msgspec.Struct):
    """A message. The topic is empty if an alias names it."""

    topic: str
    payload: bytes
    qos: int = 0
    retain: bool = False
    is_duplicate: bool = False
    packet_id: int = 0
    properties: Properties = NO_PROPERTIES


class Connect(msgspec.Struct):
    """The first packet of a client."""

    version: int
    client_id: str
    is_clean: bool
    keep_alive_s: int
    user: str | None = None
    password: bytes | None = None
    will: Publish | None = None
    properties: Properties = NO_PROPERTIES


class ConnAck(msgspec.Struct):
    """The reply to `Connect`."""

    reason: Reason
    has_session: bool = False
    properties: Properties = NO_PROPERTIES


class AckKind(IntEnum):
    """The packet types that confirm a step of a message."""

    PUBACK = 4
    PUBREC = 5
    PUBREL = 6
    PUBCOMP = 7


class Ack(msgspec.Struct):
    """Confirms a step of a message."""

    kind: AckKind
    packet_id: int
    reason: int = Reason.SUCCESS
    properties: Properties = NO_PROPERTIES


class Filter(msgspec.Struct, frozen=True):
    """A topic filter as the client has written it, with its options."""

    pattern: str
    qos: int = 0
    no_local: bool = False  # the client does not get its own messages
    retain_as_published: bool = False  # live messages keep their flag RETAIN
    retain_handling: int = 0  # send retained messages: 0 always, 1 if the filter is new, 2 never
    subscription_id: int = 0  # from the properties of its packet; 0: none


class Subscribe(msgspec.Struct):
    """Adds or replaces subscriptions."""

    packet_id: int
    filters: list[Filter]


class Unsubscribe(msgspec.Struct):
    """Ends subscriptions."""

    packet_id: int
    patterns: list[str]


class SubAck(msgspec.Struct):
    """The reply to `Subscribe`: for each filter, its QoS or a `Reason`."""

    packet_id: int
    results: list[int]
    properties: Properties = NO_PROPERTIES


class UnsubAck(msgspec.Struct):
    """The reply to `Unsubscribe`: a `Reason` for each pattern."""

    packet_id: int
    results: list[int]


class Ping(msgspec.Struct):
    """PINGREQ of a client, or PINGRESP of the broker."""


class Disconnect(msgspec.Struct):
    """The last packet. In 3.1.1, only clients send it."""

    reason: int = Reason.SUCCESS
    properties: Properties = NO_PROPERTIES


class UnfinishedPacket(msgspec.Struct):
    """A marker that the parser has read only a part of a packet with many filters.

    Other clients can run before it continues.
    """


Incoming = Connect | Publish | Ack | Subscribe | Unsubscribe | Ping | Disconnect
Outgoing = ConnAck | Publish | Ack | SubAck | UnsubAck | Ping | Disconnect
