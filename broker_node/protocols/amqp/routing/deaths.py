"""The header x-death of a dead letter: the queues that have dropped it, and why.

RabbitMQ defines its form: an array with one table for each pair of a queue and a reason, the latest
first. The values stay encoded, as in wire/properties.py, which explains the type letters.
"""

from base64 import b64decode, b64encode
from contextlib import suppress
from itertools import takewhile
from typing import Final, NamedTuple
from urllib.parse import quote, unquote

from broker_node.protocols.amqp.errors import AmqpError
from broker_node.protocols.amqp.routing.model import Declared
from broker_node.protocols.amqp.wire.properties import (
    LENGTH_BYTES,
    VALUE_HEADER_BYTES,
    Values,
    read_table,
    text_entry,
    texts_in,
    write_table,
)
from mq9.protocol.headers import header_dict

_DEATHS_MAX: Final = 16  # entries of x-death
_REJECTED: Final = text_entry(b"rejected")


class Death(NamedTuple):
    """What changes in a message when it becomes a dead letter."""

    keys: list[str]  # its routing keys
    lines: bytes  # of its header
    passed_queues: list[str]  # it must not return there, because no consumer has rejected it since


def record_death(header: bytes, queue: Declared, reason: str, time_s: int) -> Death:
    """Add one death in `queue` to those in the header."""
    lines = header_dict(header)
    table, copy_keys, deaths = _read_history(lines.get("amqp-headers", ""))
    own_key = unquote(lines["amqp-routing-key"]) if "amqp-routing-key" in lines else queue.name
    keys = [own_key, *copy_keys]
    death = {
        b"queue": text_entry(queue.name.encode()),
        b"reason": text_entry(reason.encode()),
        b"exchange": text_entry(unquote(lines.get("amqp-exchange", "")).encode()),
    }
    if not deaths:
        table |= {b"x-first-death-" + name: value for name, value in death.items()}
    death[b"time"] = b"T" + time_s.to_bytes(8)
    death[b"routing-keys"] = _array([text_entry(each.encode()) for each in keys])
    if "amqp-expiration" in lines:
        death[b"original-expiration"] = text_entry(lines["amqp-expiration"].encode())
    deaths = _with_latest(deaths, death)
    table[b"x-death"] = _array([_nested(b"F", write_table(each)) for each in deaths])
    if (new_key := queue.get("x-dead-letter-routing-key")) is not None:
        keys = [new_key]
        table.pop(b"CC", None)
    return Death(
        keys,
        _header_lines(queue.get("x-dead-letter-exchange"), keys, table),
        _passed_queues(deaths),
    )


def _read_history(encoded: str) -> tuple[Values, list[str], list[Values]]:
    """Return the headers of a message, its keys in CC, and its deaths.

    Any client can write them, so they can be corrupt. The result then has what precedes the
    corruption.
    """
    table = Values()
    copy_keys: list[str] = []
    deaths: list[Values] = []
    with suppress(ValueError, AmqpError):
        table = read_table(b64decode(encoded))
        copy_keys = texts_in(table.get(b"CC"))
        rest = table.get(b"x-death", b"")[VALUE_HEADER_BYTES:]
        while rest.startswith(b"F") and len(deaths) < _DEATHS_MAX:
            end = VALUE_HEADER_BYTES + int.from_bytes(rest[1:VALUE_HEADER_BYTES])
            deaths.append(read_table(rest[VALUE_HEADER_BYTES:end]))
            rest = rest[end:]
    return table, copy_keys, deaths


def _with_latest(deaths: list[Values], new: Values) -> list[Values]:
    """Return the deaths with the new one as the first entry.

    If its queue and its reason have an entry already, that entry moves to the front, and only its
    count grows.
    """
    same = (
        each
        for each in deaths
        if each.get(b"queue") == new[b"queue"] and each.get(b"reason") == new[b"reason"]
    )
    latest = next(same, new)
    digits = latest.get(b"count", b"")[1:]  # without the type
    count = int.from_bytes(digits[-7:])  # so the sum fits, whatever a client has written
    latest[b"count"] = b"l" + (count + 1).to_bytes(8)
    return [latest, *(each for each in deaths if each is not latest)]


def _passed_queues(deaths: list[Values]) -> list[str]:
    """Return the queues that have dropped the message since a consumer last rejected it."""
    automatic = takewhile(lambda each: each.get(b"reason") != _REJECTED, deaths)
    return [
        each.get(b"queue", b"")[VALUE_HEADER_BYTES:].decode(errors="replace") for each in automatic
    ]


def _header_lines(exchange: str, keys: list[str], table: Values) -> bytes:
    lines = ""
    if exchange:
        lines += f"amqp-exchange: {quote(exchange)}\r\n"
    # Without this line, the key is the name of the queue that gets the message.
    if exchange or len(keys) > 1:
        lines += f"amqp-routing-key: {quote(keys[0])}\r\n"
    lines += f"amqp-headers: {b64encode(write_table(table)).decode()}\r\n"
    return lines.encode()


def _array(entries: list[bytes]) -> bytes:
    return _nested(b"A", b"".join(entries))


def _nested(kind: bytes, content: bytes) -> bytes:
    return kind + len(content).to_bytes(LENGTH_BYTES) + content
