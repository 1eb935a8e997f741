"""Finds an `mq9-` header or a priority that no part of mq9 knows, which is probably mistyped.

Only a new request is refused for one (`Origin.is_request`). Earlier releases have stored such
messages, and these must still be delivered, redriven and passed on.
"""

import re
from typing import Final

from mq9.errors import Mq9Error, error
from mq9.protocol import broker_headers, priority
from mq9.protocol.options import OPTIONS
from mq9.protocol.unknown_fields import nearest

_PREFIX: Final = "mq9-"
# Without the prefix: what a sender can write, besides the options.
_OTHER_NAMES: Final = (
    # How the recipient reads the payload, and for whom a program answers.
    "type",
    "sealed",
    "on-behalf-of",
    # Nobody has read the question that the message answers.
    "unseen",
    # The turn of a conversation waits for no earlier one.
    "parallel",
    # Routing.
    "agent-filter",
    "route-id",
    # The A2A interface of the published SDK.
    "reply-to",
    "a2a-method",
    "a2a-type",
    "a2a-task-id",
    "a2a-last",
)
# Of other commands and replies, and between brokers. HTTP clients send one set with all requests.
_INNER_NAMES: Final = (
    "request-id",
    "part",
    "for-task",
    "of-task",
    "retry",
    "lease",
    "replaces",
    "temporary",
    "prefixed",
    "last-msg-id",
    "route-choice",
    "route-tenant",
    "subtask",
)
_OF_SENDERS: Final = (*(option.header.removeprefix(_PREFIX) for option in OPTIONS), *_OTHER_NAMES)
_KNOWN: Final = (
    *_OF_SENDERS,
    *_INNER_NAMES,
    *broker_headers.NAMES,
    *broker_headers.OF_TASKS,
    *broker_headers.OF_SCHEDULES,
)
_SHOWN_BYTES_MAX: Final = 64
# The groups are an unknown name without its prefix, and an unknown priority. Odd spaces around a
# known name are left to broker_headers.py.
find_unknown: Final = re.compile(
    rb"(?i)\r\nmq9-(?:(?!(?:%b)[^!-~\r\n]*+:)([^:\r\n]*+):"
    rb"|priority[ \t]*+:[ \t]*+(?!(?:%b|)[ \t]*+[\r\n])([^\r\n]++))"
    % ("|".join(_KNOWN).encode(), b"|".join(sorted(priority.WORDS)))
).search
# Only a broker writes these, so the block is that of a stored message: a delivery, the message of a
# peer, a copy in a session, a dead letter or the run of a schedule.
_was_stored: Final = re.compile(
    rb"(?i)\r\nmq9-(?:create-time|from|to|dead-letter-from|scheduled)[ \t]*+:"
).search


def refusal_of(block: bytes) -> Mq9Error | None:
    """Return the error for a new request with this header block, if it has a mistyped line."""
    found = find_unknown(block)
    if found is None or _was_stored(block):
        return None
    name, word = (each[:_SHOWN_BYTES_MAX].decode(errors="replace") for each in found.groups(b""))
    if word:
        similar = nearest(word, priority.NAMES)
        advice = f"did you mean `{similar}`?" if similar else f"use {', '.join(priority.NAMES)}"
        reason = f"unknown priority `{word.rstrip()}`; {advice}"
        return error("INVALID_HEADER", name="mq9-priority", reason=reason)
    similar = nearest(name, _OF_SENDERS)
    advice = f"did you mean `{_PREFIX}{similar}`?" if similar else "give your own another prefix"
    return error("INVALID_HEADER", name=_PREFIX + name.rstrip(), reason=f"unknown header; {advice}")
