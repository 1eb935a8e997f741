"""Converts between the properties of AMQP and the header block of a message.

    amqp-exchange, amqp-routing-key    missing for the default exchange
    amqp-content-type, ...             one for each property, with %XX for each byte that a header cannot contain
    amqp-delivery-mode                 missing for 2, so that the usual message has no header; 0: the publisher has set none
    amqp-headers                       in Base64, the entries of the table that their own lines do not express exactly

Other clients can write any header. So `delivery_of` leaves out what would make a frame invalid, or look like a header of
the broker.
"""

from __future__ import annotations

import re
from base64 import b64decode, b64encode
from typing import Final
from urllib.parse import quote_from_bytes, unquote_to_bytes

from pamqp.decode import embedded_value

from broker_node.protocols.amqp.errors import AmqpError, Code
from broker_node.protocols.amqp.wire.codec import PublishTarget
from broker_node.protocols.amqp.wire.properties import (
    NAMES,
    NUMBERS,
    Values,
    read_table,
    text_entry,
    texts_in,
    write_table,
)
from mq9.limits import TTL_S_MAX
from mq9.protocol.broker_headers import looks_like_own_bytes
from mq9.protocol.headers import converted_line, with_lines
from mq9.protocol.priority import CRITICAL, URGENT

_PERSISTENT: Final = b"\x02"
_PRIORITIES: Final = {CRITICAL: b"\x09", URGENT: b"\x05"}  # the lowest one of each tier
_SHORT_BYTES_MAX: Final = 255
_KEPT: Final = bytes(range(0x20, 0x7F)).replace(b"%", b"")
_LINES: Final = re.compile(rb"\r\n([!-9;-~]{1,255})[ \t]*:([^\r\n]*)")
_is_name: Final = re.compile(rb"(?i)(?!amqp-|mqtt-|nats-)[a-z0-9!#$%&'*+.^_`|~-]+").fullmatch
_has_control: Final = re.compile(rb"[\x00-\x1f\x7f]").search
# they must not apply again if the consumer publishes the same headers
_HIDDEN: Final = (b"mq9-msg-id", b"mq9-ttl")


def more_keys_in(properties: Values) -> tuple[str, ...]:
    """The further routing keys in the headers CC and BCC. Raises AmqpError."""
    table = read_table(properties[b"headers"]) if b"CC" in properties.get(b"headers", b"") else {}
    return (*texts_in(table.get(b"CC")), *texts_in(table.get(b"BCC")))


def header_of(target: PublishTarget, properties: Values) -> bytes:
    """The header block of a publication. Entries that begin with `mq9-` are options of the SEND. Raises AmqpError."""
    values = {b"delivery-mode": b"\0", **properties}
    lines = _table_lines(values.pop(b"headers")) if b"headers" in values else []
    if values[b"delivery-mode"] == _PERSISTENT:
        del values[b"delivery-mode"]
    if target.exchange:
        values[b"exchange"] = target.exchange.encode()
    if target.exchange or more_keys_in(properties):
        values[b"routing-key"] = target.key.encode()
    for name, value in values.items():
        text = (
            b"%d" % int.from_bytes(value)
            if name in NUMBERS
            else quote_from_bytes(value, _KEPT).encode()
        )
        lines.append(
            b"amqp-%b: %b\r\n"
            % (name, text if text == text.strip() else text.replace(b" ", b"%20"))
        )
    if (priority := values.get(b"priority", b"")) >= _PRIORITIES[URGENT]:
        lines.append(
            b"mq9-priority: %b\r\n"
            % (b"critical" if priority >= _PRIORITIES[CRITICAL] else b"urgent")
        )
    if (expiration := values.get(b"expiration")) is not None:
        if not expiration.isdigit() or int(expiration) > 1000 * TTL_S_MAX:
            raise AmqpError(
                Code.PRECONDITION_FAILED,
                f"invalid expiration: it must be 0 to {1000 * TTL_S_MAX} milliseconds",
            )
        lines.append(b"mq9-ttl: %d.%03d\r\n" % divmod(max(int(expiration), 1), 1000))
    return with_lines(b"", b"".join(lines)) if lines else b""


def _table_lines(table: bytes) -> list[bytes]:
    lines, exact = [], {}
    for name, value in read_table(table).items():
        if name == b"BCC":
            continue
        text = _text_of(value) if _is_name(name) else None
        if text is not None:
            lines.append(converted_line(name, text))
        # it can contain an owner token, which the broker removes only from the line
        if looks_like_own_bytes(name):
            if text is None:
                raise AmqpError(
                    Code.PRECONDITION_FAILED,
                    "a header that begins with mq9- needs one line of text, or a number",
                )
        elif text is None or value != text_entry(text.strip()):
            exact[name] = value
    if exact or not lines:
        lines.append(b"amqp-headers: %b\r\n" % b64encode(write_table(exact)))
    return lines


def _text_of(value: bytes) -> bytes | None:
    if value[0] in b"Sx":
        return (
            None
            if _has_control(text := value[5:]) or text.decode(errors="ignore").encode() != text
            else text
        )
    return str(embedded_value(value)[1]).lower().encode() if value[0] in b"tbBsuIilLfd" else None


def delivery_of(header: bytes, tier: int, queue: str) -> tuple[PublishTarget, Values]:
    """How a message was published, and its properties."""
    own: Values = {}
    entries: Values = {}
    for name, value in _LINES.findall(header):
        if name.startswith(b"amqp-"):
            own.setdefault(name[5:], unquote_to_bytes(value.strip()))
        elif name not in _HIDDEN:
            entries.setdefault(name, text_entry(value.strip()))
    values = {b"delivery-mode": _PERSISTENT} | (
        {b"priority": _PRIORITIES[tier]} if tier in _PRIORITIES else {}
    )
    exact = own.pop(b"headers", None)
    for name, value in own.items():
        if name in NUMBERS:
            if (
                len(value) <= _SHORT_BYTES_MAX
                and value.isdigit()
                and int(value) < 256 ** NUMBERS[name]
            ):
                values[name] = int(value).to_bytes(NUMBERS[name])
        elif name in NAMES:
            values[name] = value[:_SHORT_BYTES_MAX]
    if values[b"delivery-mode"] == b"\0":
        del values[b"delivery-mode"]
    if tier in _PRIORITIES:
        entries.pop(b"mq9-priority", None)
    if entries or exact is not None:
        values[b"headers"] = write_table(entries | _exact_entries(exact or b""))
    return PublishTarget(
        _short(own.get(b"exchange", b"")), _short(own.get(b"routing-key", queue.encode()))
    ), values


def _exact_entries(text: bytes) -> Values:
    try:
        return {
            name: value
            for name, value in read_table(b64decode(text)).items()
            if not looks_like_own_bytes(name)
        }
    except (ValueError, AmqpError):
        return {}


def _short(value: bytes) -> str:
    return value[:_SHORT_BYTES_MAX].decode(errors="ignore")
