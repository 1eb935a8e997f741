"""Converts between the publications of MQTT and NATS messages: flags and properties are headers.

    mqtt-qos               0, 1 or 2. A message without it is from a NATS client, and counts as 1
    mqtt-retain            1
    mqtt-payload-format    0 or 1
    mqtt-content-type, mqtt-response-topic, mqtt-correlation-data
                           with %XX for each byte that a header cannot contain
    mqtt-expires-at        broker time in milliseconds
    mqtt-user              all user properties as JSON, if their own headers would not be exact

NATS clients can write any header. So `packet_of` leaves out what would make a packet invalid, or
look like a header of the broker. With access control, `with_checked_response` follows.
"""

import re
from collections.abc import Sequence
from itertools import islice
from typing import Final
from urllib.parse import quote_from_bytes, unquote_to_bytes

import msgspec

from broker_node.protocols.mqtt.wire.packets import NO_PROPERTIES, Properties, Publish
from broker_node.protocols.mqtt.wire.topics import to_subject, to_topic
from mq9.common.config.limits import HEADERS_BYTES_MAX, MQTT_PACKET_ITEMS_MAX, TTL_S_MAX
from mq9.errors import error
from mq9.nats.frames import Publish as Message
from mq9.protocol import broker_headers, headers
from mq9.protocol.duration import header_milliseconds

Pairs = tuple[tuple[str, str], ...]

_START: Final = b"NATS/1.0\r\nmqtt-qos: "
# The first lines of a header, by the QoS and the flag RETAIN.
_FLAG_LINES: Final = {
    (qos, retain): b"%b%d\r\n%b" % (_START, qos, b"mqtt-retain: 1\r\n" * retain)
    for qos in range(3)
    for retain in (False, True)
}
# The whole headers of messages without properties, and the way back from them to the flags.
_BARE_HEADERS: Final = {flags: lines + b"\r\n" for flags, lines in _FLAG_LINES.items()}
BARE_FLAGS: Final = {b"": (1, False)} | {header: flags for flags, header in _BARE_HEADERS.items()}
_OWN_BYTES_MAX: Final = HEADERS_BYTES_MAX - 2048  # the rest is for the lines that a queue adds
_FIELD_BYTES_MAX: Final = 65_535  # of a string in a packet
# all properties of a client, and the lines of the broker
_LINES_MAX: Final = MQTT_PACKET_ITEMS_MAX + 64
_SECONDS_MAX: Final = (1 << 32) - 1
_KEPT: Final = bytes(range(0x20, 0x7F)).replace(b"%", b"")  # the bytes that need no %XX

_LINES: Final = re.compile(rb"\r\n([^: \t\r\n]+)[ \t]*:([^\r\n]*)")
_QOS: Final = re.compile(rb"(?i)\r\nmqtt-qos[ \t]*:[ \t]*([012])")
_is_retained: Final = re.compile(rb"(?i)\r\nmqtt-retain[ \t]*:[ \t]*1").search
_EXPIRES_AT: Final = headers.lines("mqtt-expires-at")
_is_name: Final = re.compile(r"[A-Za-z0-9!#$%&'*+.^_`|~-]+").fullmatch
_has_control: Final = re.compile(r"[\x00-\x1f\x7f]").search
# Clients may close the connection if a text has one of these characters.
_UNSAFE: Final = re.compile(r"[\x00-\x1f\x7f-\x9f\ufdd0-\ufdef\ufffe\uffff]")
_is_time: Final = re.compile(rb"\d{1,15}").fullmatch
_RESERVED: Final = ("mqtt-", "nats-", "mq9-")
_TOPIC_OPTIONS: Final = ("mq9-priority", "mq9-ttl")
_PAIRS: Final = msgspec.json.Decoder(tuple[tuple[str, str], ...])


# --- From MQTT ------------------------------------------------------------------------------------


def message_of(packet: Publish, now_ms: int) -> Message:
    """Return the message for a publication to an ordinary topic.

    Raises an Mq9Error, or MqttError for an invalid topic.
    """
    response_topic = packet.properties.response_topic
    reply = to_subject(response_topic) if response_topic else b""
    return Message(to_subject(packet.topic), reply, header_of(packet, now_ms), packet.payload)


def header_of(packet: Publish, now_ms: int, *, is_for_mailbox: bool = False) -> bytes:
    """Return the header block of a publication. Raises an Mq9Error.

    For a mailbox, all `mq9-` properties are options of the SEND.
    """
    properties = packet.properties
    if properties is NO_PROPERTIES:
        return _BARE_HEADERS[packet.qos, packet.retain]
    lines = [_FLAG_LINES[packet.qos, packet.retain]]
    if properties.payload_format is not None:
        lines.append(b"mqtt-payload-format: %d\r\n" % properties.payload_format)
    if properties.content_type is not None:
        lines.append(b"mqtt-content-type: %b\r\n" % _quoted(properties.content_type.encode()))
    if properties.response_topic is not None:  # a store keeps no reply subject
        lines.append(b"mqtt-response-topic: %b\r\n" % _quoted(properties.response_topic.encode()))
    if properties.correlation_data is not None:
        lines.append(b"mqtt-correlation-data: %b\r\n" % _quoted(properties.correlation_data))
    lines += _user_lines(properties.user, is_for_mailbox=is_for_mailbox)
    if (expiry_s := properties.message_expiry_s) is not None:
        lines.append(b"mqtt-expires-at: %d\r\n" % (now_ms + 1000 * expiry_s))
        if is_for_mailbox and expiry_s <= TTL_S_MAX:  # of two equal headers, the first one counts
            lines.append(b"mq9-ttl: %b\r\n" % _seconds(1000 * expiry_s))
    header = b"".join(lines) + b"\r\n"
    if len(header) > _OWN_BYTES_MAX:
        raise error(
            "INVALID_REQUEST",
            reason=f"the properties need {len(header)} bytes, and may have {_OWN_BYTES_MAX}",
        )
    return header


def _quoted(value: bytes) -> bytes:
    text = quote_from_bytes(value, _KEPT)
    if text != text.strip():  # A reader of the header would strip these spaces.
        text = text.replace(" ", "%20")
    return text.encode()


def _seconds(duration_ms: int) -> bytes:
    return b"%d.%03d" % divmod(max(duration_ms, 1), 1000)


def _user_lines(pairs: Pairs, *, is_for_mailbox: bool) -> list[bytes]:
    """Return a header line for each user property that can be one.

    The line `mqtt-user` follows if these do not show all properties as they are, for example
    because a name is repeated or reserved.
    """
    lines: list[bytes] = []
    # What other MQTT clients get. An option of a SEND is left out: it can contain an owner token.
    shown: list[tuple[str, str]] = []
    exact_names: set[str] = set()  # of the properties that their own lines show exactly
    for name, value in pairs:
        lower = name.lower()
        is_line = _is_name(name) is not None and not _has_control(value)
        is_option = lower.startswith("mq9-") if is_for_mailbox else lower in _TOPIC_OPTIONS
        if is_option and not is_line:
            raise error(
                "INVALID_HEADER",
                name=repr(name),
                reason="contains a character that is not permitted",
            )
        if lower == "mq9-ttl":  # This only checks the value.
            header_milliseconds(lower, value.strip().encode(), TTL_S_MAX)
        if is_option or (is_line and not lower.startswith(_RESERVED)):
            lines.append(f"{name}: {value}\r\n".encode())
            if not is_option and value == value.strip(" "):
                exact_names.add(name)
        if not (is_option and is_for_mailbox):
            shown.append((name, value))
    if len(exact_names) < len(shown):
        lines.append(b"mqtt-user: %b\r\n" % msgspec.json.encode(shown))
    return lines


# --- Reading headers ------------------------------------------------------------------------------


def flags_in(header: bytes) -> tuple[int, bool]:
    """Return the QoS and the flag RETAIN with which a message was published."""
    flags = BARE_FLAGS.get(header)
    if flags is not None:
        return flags
    found = _QOS.search(header)
    qos = int(found[1]) if found else 1
    return qos, _is_retained(header) is not None


def queue_options(header: bytes, now_ms: int) -> bytes:
    """Return the lines `mq9-priority` and `mq9-ttl` for the copy of a message in a queue.

    They are always valid. Of the message expiry and `mq9-ttl`, the shorter one applies.
    """
    values = headers.values(header, "mq9-priority", "mq9-ttl", "mqtt-expires-at")
    priority = values.get(b"mq9-priority", b"")
    expires_at = values.get(b"mqtt-expires-at", b"")
    lifetimes_ms = [int(expires_at) - now_ms] if _is_time(expires_at) else []
    seconds, _, fraction = values.get(b"mq9-ttl", b"").partition(b".")
    if _is_time(seconds) and _is_time(fraction or b"0"):
        ttl_ms = int(seconds + fraction[:3].ljust(3, b"0"))
        if ttl_ms:
            lifetimes_ms.append(ttl_ms)
    lines = b"mq9-priority: %b\r\n" % priority if priority.isalpha() else b""
    if lifetimes_ms and min(lifetimes_ms) <= 1000 * TTL_S_MAX:
        lines += b"mq9-ttl: %b\r\n" % _seconds(min(lifetimes_ms))
    return lines


# --- To MQTT --------------------------------------------------------------------------------------


def packet_of(
    topic: str,
    reply: bytes,
    header: bytes,
    payload: bytes,
    now_ms: int,
    *,
    of_mailbox: bool = False,
) -> Publish | None:
    """Return the packet for a message, with its publisher's flags, or None if it has expired.

    `of_mailbox`: the topic is below `$mq9/`, so that the `mq9-` headers are user properties too.
    """
    flags = BARE_FLAGS.get(header)
    if flags is not None and not reply:
        return Publish(topic, payload, *flags)
    lines = [
        (line[1], line[2].strip(b" \t")) for line in islice(_LINES.finditer(header), _LINES_MAX)
    ]
    values = {name.lower(): value for name, value in reversed(lines)}  # The first line counts.
    expiry_s = None
    expires_at = values.get(b"mqtt-expires-at", b"")
    if _is_time(expires_at):
        left_ms = int(expires_at) - now_ms
        if left_ms < 0:
            return None
        expiry_s = min((left_ms + 999) // 1000, _SECONDS_MAX)
    content_type = _unquoted(values.get(b"mqtt-content-type"))
    properties = Properties(
        payload_format={b"0": 0, b"1": 1}.get(values.get(b"mqtt-payload-format", b"")),
        message_expiry_s=expiry_s,
        content_type=None if content_type is None else _text(content_type),
        response_topic=_response_topic(_unquoted(values.get(b"mqtt-response-topic")), reply),
        correlation_data=_unquoted(values.get(b"mqtt-correlation-data")),
        user=_user_properties(lines, values.get(b"mqtt-user"), of_mailbox=of_mailbox),
    )
    return Publish(topic, payload, *flags_in(header), properties=properties)


def last_valid_ms(header: bytes, now_ms: int) -> int:
    """Return the present time, or the earlier one at which the message has expired."""
    times = [value.strip() for _, value in _EXPIRES_AT.findall(header)]
    return min([now_ms, *map(int, filter(_is_time, times))])


def with_checked_response(packet: Publish, reply: bytes) -> Publish:
    """Replace the response topic of a packet with the one for its reply subject.

    The grants of the publisher were checked for its reply subject, but not for a header. An inbox
    needs no grant, and stays.
    """
    stated = packet.properties.response_topic
    if stated is not None and not stated.startswith("_INBOX/"):
        packet.properties = msgspec.structs.replace(
            packet.properties, response_topic=_response_topic(None, reply)
        )
    return packet


def with_delivery(
    packet: Publish, qos: int, *, retain: bool, subscription_ids: Sequence[int] = ()
) -> Publish:
    """Return a copy of a packet for one client. Subscription ids that are 0 are left out."""
    properties = packet.properties
    if any(subscription_ids):
        properties = msgspec.structs.replace(
            properties, subscription_ids=tuple(filter(None, subscription_ids))
        )
    return Publish(packet.topic, packet.payload, qos, retain, properties=properties)


def _unquoted(value: bytes | None) -> bytes | None:
    return None if value is None or len(value) > _FIELD_BYTES_MAX else unquote_to_bytes(value)


def _text(value: bytes) -> str:
    return _UNSAFE.sub("?", value.decode("utf-8", "ignore"))


def _response_topic(stated: bytes | None, reply: bytes) -> str | None:
    """Return the stated response topic, or else that of the reply subject; None if invalid."""
    topic = None
    if stated is not None:
        topic = _text(stated)
    elif reply:
        topic = to_topic(reply)
    return topic if topic and "+" not in topic and "#" not in topic else None


def _user_properties(
    lines: list[tuple[bytes, bytes]], exact: bytes | None, *, of_mailbox: bool
) -> Pairs:
    """Return the user properties of a message.

    They come from `exact`, the value of `mqtt-user`, if that is valid, and otherwise from the
    header lines. A message of a mailbox also shows its `mq9-` lines.
    """
    pairs = _exact_pairs(exact) if exact is not None else None
    found = [pair for pair in pairs or () if not _is_forged(pair[0], of_mailbox=of_mailbox)]
    for name, value in lines:
        if name[:4].lower() == b"mq9-":
            # `_text` leaves out wrong bytes, which can make it another name
            is_shown = of_mailbox and name.isascii()
        else:
            is_shown = (
                pairs is None
                and name[:5].lower() != b"mqtt-"
                and not _is_forged(_text(name), of_mailbox=of_mailbox)
            )
        if is_shown and max(len(name), len(value)) <= _FIELD_BYTES_MAX:
            found.append((_text(name), _text(value)))
    return tuple(found)


def _is_forged(name: str, *, of_mailbox: bool) -> bool:
    """Whether a sender's property looks like a header that the broker has written or checked."""
    if not broker_headers.looks_like_own(name):
        return False
    return of_mailbox or broker_headers.LINES.match(f"\r\n{name}:".encode()) is not None


def _exact_pairs(text: bytes) -> Pairs | None:
    """Decode the value of `mqtt-user`. Return None if a packet could not contain it."""
    if len(text) > _FIELD_BYTES_MAX:
        return None
    try:
        pairs = _PAIRS.decode(text)
    except msgspec.DecodeError, UnicodeError:
        return None
    if len(pairs) > _LINES_MAX or any("\0" in name + value for name, value in pairs):
        return None
    return pairs
