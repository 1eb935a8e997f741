"""What a message of a session says, and in which role.

A session also stores bookkeeping: changes of state, progress reports, and the entries of agent
frameworks, which repeat inputs and results. None of that is an utterance.
"""

import codecs
import re
from enum import StrEnum
from typing import Final, NamedTuple

import msgspec

from broker_node.mailbox.context.a2a_parts import a2a_parts, may_be_a2a
from mq9.common.config.limits import CONTEXT_TEXT_BYTES_MAX
from mq9.protocol import headers
from mq9.protocol.task_states import TaskState

_is_sealed_value: Final = re.compile(rb'\s*\{\s*"\$sealed"\s*:').match
_is_object_or_list: Final = re.compile(rb'\s*(?:\{\s*"|\[)').match
# Numbers with a fraction stay as they were written: a price of 4.10 must not become 4.1.
_decode_value: Final = msgspec.json.Decoder(float_hook=msgspec.Raw).decode


class Role(StrEnum):
    """Who speaks. It follows from headers that only a broker writes, never from the payload."""

    CALLER = "caller"  # a message to a mailbox, such as the input of a task or an answer
    AGENT = "agent"  # the result or the question of a task
    NOTE = "note"  # a message to the session itself, such as the summary


class Utterance(NamedTuple):
    """What a message says, and in which role. `text` is valid UTF-8, and not blank."""

    role: Role
    text: bytes


class _Event(msgspec.Struct):
    """The copy of a task's event. Its other fields are not quoted: the task's id is a secret."""

    state: str = ""
    event: msgspec.Raw = msgspec.Raw()
    result: msgspec.Raw = msgspec.Raw()


_decode_event: Final = msgspec.json.Decoder(_Event).decode


def utterance_of(header: bytes, payload: bytes) -> Utterance | None:
    """Return what a stored message of a session says, or None if it has nothing to quote."""
    if headers.has(header, "mq9-history"):
        return None
    if not headers.has(header, "mq9-to"):
        role, text = Role.NOTE, text_of(header, payload)
    elif headers.has(header, "mq9-session", "mq9-original-id"):
        role, text = Role.CALLER, text_of(header, payload)
    else:
        role, text = Role.AGENT, _text_of_event(payload)
    return Utterance(role, text) if text.strip() else None


def text_of(header: bytes, payload: bytes) -> bytes:
    """Return the text of a payload. It is empty for binary data, a file, or a sealed message."""
    if headers.is_sealed(header) or headers.object_in(header):
        return b""
    text = payload[:CONTEXT_TEXT_BYTES_MAX]
    try:
        # If the limit divides a character, `length` excludes it.
        _, length = codecs.utf_8_decode(text, "strict", len(text) == len(payload))
    except UnicodeDecodeError:
        return b""
    if b"\0" in text:
        return b""

    text = text[:length].removeprefix(codecs.BOM_UTF8)
    kind = headers.value(header, "mq9-type").lower()
    is_json = kind == b"json" or (kind != b"text" and _is_object_or_list(text))
    return _text_of_json(text) if is_json else text


def recipient_of(header: bytes, session: bytes) -> str:
    """Return the mailbox to which a message in a session was sent."""
    found = headers.lines("mq9-to").findall(header)
    # The broker writes its line after those of the sender.
    address: bytes = found[-1][1] if found else session
    return address.decode("utf-8", "replace")


def _text_of_event(payload: bytes) -> bytes:
    """Return the result of a task, and the question or the last words that came with it."""
    try:
        event = _decode_event(payload)
    except msgspec.DecodeError, RecursionError:
        return b""
    is_progress_report = event.state == TaskState.WORKING and len(event.event) > 0
    if is_progress_report:
        return b""

    result, remark = _text_of_json(bytes(event.result)), _text_of_json(bytes(event.event))
    if remark in result:
        return result
    return b"%b\n%b" % (result, remark) if result else remark


def _text_of_json(source: bytes) -> bytes:
    """Return the text of a JSON value.

    A string loses its quotes, and an A2A object gives its parts. Other values stay JSON, because
    names and numbers belong to their meaning, but without escapes for ordinary characters.
    """
    stripped = source.strip()
    if stripped == b"null" or _is_sealed_value(stripped):
        return b""
    has_escapes = b"\\u" in source
    if not (has_escapes or stripped.startswith(b'"') or may_be_a2a(source)):
        return source

    try:
        value = _decode_value(source)
        parts = a2a_parts(value)
        if parts is not None:
            return b"\n".join(map(_text_of_value, parts))
        return _text_of_value(value) if has_escapes or isinstance(value, str) else source
    except msgspec.MsgspecError, ValueError, RecursionError:
        return source  # It only resembles JSON, or the limit has cut off its end.


def _text_of_value(value: object) -> bytes:
    return value.encode() if isinstance(value, str) else msgspec.json.encode(value)
