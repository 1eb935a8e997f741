"""Converts between the properties of AMQP and the header block of a message.

    amqp-exchange           missing for the default exchange
    amqp-routing-key        missing for the default exchange, unless CC or BCC add further keys
    amqp-content-type, ...  one for each property, with %XX for bytes that a header cannot contain
    amqp-delivery-mode      missing for 2, so that the usual message has no header; 0 if the
                            publisher has set none
    NAME                    an entry of the table `headers` as text, for clients of other protocols
    amqp-headers            in Base64, the entries that their own lines do not express exactly

Other clients can write any header. So `delivery_of` leaves out what would make a frame invalid, or
look like a header of the broker.
"""

import re
from base64 import b64decode, b64encode
from typing import Final
from urllib.parse import quote_from_bytes, unquote_to_bytes

from pamqp.decode import embedded_value

from broker_node.protocols.amqp.errors import AmqpError, Code
from broker_node.protocols.amqp.wire.codec import PublishTarget
from broker_node.protocols.amqp.wire.properties import (
    NAMES,
    NUMBER_TYPES,
    NUMBERS,
    SHORT_BYTES_MAX,
    TEXT_TYPES,
    VALUE_HEADER_BYTES,
    Values,
    read_table,
    text_entry,
    texts_in,
    write_table,
)
from mq9.common.config.limits import TTL_S_MAX
from mq9.protocol.broker_headers import looks_like_own_bytes
from mq9.protocol.headers import converted_line, with_lines
from mq9.protocol.priority import CRITICAL, URGENT

_PERSISTENT: Final = b"\x02"  # this and the next one: values of delivery-mode
_NO_MODE: Final = b"\0"
_PRIORITIES: Final = {CRITICAL: b"\x09", URGENT: b"\x05"}  # the lowest one of each tier
_PRINTED_TYPES: Final = b"t" + NUMBER_TYPES  # booleans and numbers
_UNESCAPED: Final = bytes(range(0x20, 0x7F)).replace(b"%", b"")
_LINES: Final = re.compile(rb"\r\n([!-9;-~]{1,255})[ \t]*:([^\r\n]*)")
_may_have_line: Final = re.compile(rb"(?i)(?!amqp-|mqtt-|nats-)[a-z0-9!#$%&'*+.^_`|~-]+").fullmatch
_has_control: Final = re.compile(rb"[\x00-\x1f\x7f]").search
# Consumers do not get these options, which must not apply again if they publish the same headers.
_HIDDEN: Final = (b"mq9-msg-id", b"mq9-ttl")


def more_keys_in(properties: Values) -> tuple[str, ...]:
    """Return the further routing keys in the headers CC and BCC. Raises AmqpError."""
    headers = properties.get(b"headers", b"")
    if b"CC" not in headers:  # This finds BCC too, and saves decoding the table.
        return ()
    table = read_table(headers)
    return (*texts_in(table.get(b"CC")), *texts_in(table.get(b"BCC")))


def header_of(target: PublishTarget, properties: Values) -> bytes:
    """Return the header block of a publication. Raises AmqpError.

    Entries of its table that begin with `mq9-` become options of the SEND.
    """
    values = {b"delivery-mode": _NO_MODE, **properties}
    lines = _table_lines(values.pop(b"headers")) if b"headers" in values else []
    if values[b"delivery-mode"] == _PERSISTENT:
        del values[b"delivery-mode"]
    if target.exchange:
        values[b"exchange"] = target.exchange.encode()
    if target.exchange or more_keys_in(properties):
        values[b"routing-key"] = target.key.encode()
    for name, value in values.items():
        if name in NUMBERS:
            lines.append(b"amqp-%b: %d\r\n" % (name, int.from_bytes(value)))
            continue
        text = quote_from_bytes(value, _UNESCAPED).encode()
        if text != text.strip():  # A reader of the line would lose the outer spaces.
            text = text.replace(b" ", b"%20")
        lines.append(b"amqp-%b: %b\r\n" % (name, text))
    # These fixed limits apply in the mailboxes of other protocols. For a queue that an AMQP client
    # has declared, `scaled` in routing/model.py chooses the tier again, by its x-max-priority.
    priority = values.get(b"priority", b"")
    if priority >= _PRIORITIES[CRITICAL]:
        lines.append(b"mq9-priority: critical\r\n")
    elif priority >= _PRIORITIES[URGENT]:
        lines.append(b"mq9-priority: urgent\r\n")
    if (expiration := values.get(b"expiration")) is not None:
        if not expiration.isdigit() or int(expiration) > 1000 * TTL_S_MAX:
            raise AmqpError(
                Code.PRECONDITION_FAILED,
                f"invalid expiration: it must be 0 to {1000 * TTL_S_MAX} milliseconds",
            )
        ttl_ms = max(int(expiration), 1)  # For mq9, 0 would mean no TTL.
        lines.append(b"mq9-ttl: %d.%03d\r\n" % divmod(ttl_ms, 1000))
    return with_lines(b"", b"".join(lines)) if lines else b""


def _table_lines(table: bytes) -> list[bytes]:
    """Return the header lines for the table `headers`, without BCC, which no consumer may see."""
    lines = []
    exact = {}  # the entries for amqp-headers
    for name, value in read_table(table).items():
        if name == b"BCC":
            continue
        text = _text_of(value) if _may_have_line(name) else None
        if text is not None:
            lines.append(converted_line(name, text))
        # An option of mq9 stays out of `exact`. It can contain an owner token, which the broker
        # removes only from the line.
        if looks_like_own_bytes(name):
            if text is None:
                raise AmqpError(
                    Code.PRECONDITION_FAILED,
                    "a header that begins with mq9- needs one line of text, or a number",
                )
        elif text is None or value != text_entry(text.strip()):
            exact[name] = value
    if exact or not lines:  # An empty table differs from no table.
        lines.append(b"amqp-headers: %b\r\n" % b64encode(write_table(exact)))
    return lines


def _text_of(value: bytes) -> bytes | None:
    """Return an encoded value as the text of a header line, or None if no line can have it."""
    if value[0] in TEXT_TYPES:
        text = value[VALUE_HEADER_BYTES:]
        if _has_control(text):
            return None
        is_utf8 = text.decode(errors="ignore").encode() == text
        return text if is_utf8 else None
    if value[0] in _PRINTED_TYPES:
        _, decoded = embedded_value(value)
        return str(decoded).lower().encode()
    return None


def delivery_of(header: bytes, tier: int, queue: str) -> tuple[PublishTarget, Values]:
    """Return how a message was published, and its properties: the inverse of `header_of`.

    `tier` and `queue` give the priority and the routing key if the header has none.
    """
    own: Values = {}  # the lines that begin with amqp-, without this prefix
    entries: Values = {}  # of the table `headers`
    for name, value in _LINES.findall(header):
        if name.startswith(b"amqp-"):
            own.setdefault(name.removeprefix(b"amqp-"), unquote_to_bytes(value.strip()))
        elif name not in _HIDDEN:
            entries.setdefault(name, text_entry(value.strip()))
    values = {b"delivery-mode": _PERSISTENT}
    if tier in _PRIORITIES:
        values[b"priority"] = _PRIORITIES[tier]
        entries.pop(b"mq9-priority", None)
    exact = own.pop(b"headers", None)
    for name, value in own.items():
        if name in NUMBERS:
            is_number = len(value) <= SHORT_BYTES_MAX and value.isdigit()
            if is_number and int(value) < 256 ** NUMBERS[name]:
                values[name] = int(value).to_bytes(NUMBERS[name])
        elif name in NAMES:
            values[name] = value[:SHORT_BYTES_MAX]
    if values[b"delivery-mode"] == _NO_MODE:
        del values[b"delivery-mode"]
    if entries or exact is not None:
        values[b"headers"] = write_table(entries | _exact_entries(exact or b""))
    exchange = _short(own.get(b"exchange", b""))
    key = _short(own.get(b"routing-key", queue.encode()))
    return PublishTarget(exchange, key), values


def _exact_entries(text: bytes) -> Values:
    """Return the entries in amqp-headers that a publisher may have set; none if it is corrupt."""
    try:
        table = read_table(b64decode(text))
    except ValueError, AmqpError:
        return {}
    return {name: value for name, value in table.items() if not looks_like_own_bytes(name)}


def _short(value: bytes) -> str:
    return value[:SHORT_BYTES_MAX].decode(errors="ignore")
