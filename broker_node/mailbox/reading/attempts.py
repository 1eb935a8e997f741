"""Which limits apply to an attempt: those of the mailbox and those in the headers of its message. leases.py enforces them."""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from broker_node.mailbox.model import Definition, Mailbox
from broker_node.mailbox.reading.group import Group
from mq9.errors import Mq9Error
from mq9.limits import UNACKED_PER_GROUP_MAX
from mq9.protocol.attempts import ATTEMPT_HEADERS, NO_ATTEMPTS, Attempts, parse_attempts
from mq9.protocol.headers import has, lines, values, with_lines, without
from mq9.protocol.message import Fetched

OVERDUE: Final = "the attempt took longer than"
_LIMITS: Final = tuple(name.decode() for name in sorted(ATTEMPT_HEADERS))
_find_limit: Final = lines(*_LIMITS).search
_find_timeout: Final = lines("mq9-attempt-timeout").search


def may_have_limits(messages: list[Fetched]) -> bool:
    """False if no header of these messages sets a limit. One search for all, because most messages have none."""
    return _find_limit(b"".join([each.message.header for each in messages])) is not None


def limits_of(definition: Definition, header: bytes) -> Attempts:
    """The limits in the headers, with the time limit that applies. A copy has none: its readers do other work."""
    own = _limits_in(header) if _find_limit(header) else NO_ATTEMPTS
    return own._replace(timeout_ms=_smaller(own.timeout_ms, definition.attempt_timeout_ms))


def _limits_in(header: bytes) -> Attempts:
    # a copy: only the broker writes these headers
    if has(header, "mq9-dead-letter-from", "mq9-to"):
        return NO_ATTEMPTS
    try:
        return parse_attempts(values(header, *_LIMITS))
    except Mq9Error:  # earlier releases have stored any value
        return NO_ATTEMPTS


def is_crowded(group: Group) -> bool:
    """Whether half of the places of a group are in use. Then no sender may keep more of them: neither with a long pause, nor
    with a time limit that no attempt can meet."""
    return group.unacked_count > UNACKED_PER_GROUP_MAX // 2


def for_crowded_retry(limits: Attempts, definition: Definition, lease_ms: int) -> Attempts:
    """The limits for a further attempt in a crowded group: the worker has at least the time of its lease."""
    timeout_ms = limits.timeout_ms and _smaller(
        max(limits.timeout_ms, lease_ms), definition.attempt_timeout_ms
    )
    return limits._replace(timeout_ms=timeout_ms)


def with_time_limit(item: Fetched, timeout_ms: int) -> Fetched:
    """The message as its worker gets it: the header states the limit that applies, and is missing without one."""
    header = item.message.header
    if sent := _find_timeout(header):
        header = without(header, "mq9-attempt-timeout")
        # the client that returns it to its mailbox needs the value
        if has(header, "mq9-dead-letter-from"):
            header = with_lines(header, b"mq9-dead-letter-attempt-timeout: %b\r\n" % sent[2])
    if timeout_ms:
        header = with_lines(header, f"mq9-attempt-timeout: {_seconds(timeout_ms)}\r\n".encode())
    return item._replace(message=item.message._replace(header=header))


def definition_for(mailbox: Mailbox, group: Group, msg_id: int) -> Definition:
    """The definition of the mailbox, with `max_deliver` and the pauses for a message that the group has delivered."""
    stored, definition = group.stored.get(msg_id), mailbox.definition
    if stored is None or stored.limits is None:
        return definition
    max_deliver = _smaller(stored.limits.max_deliver, definition.max_deliver)
    own = replace(
        definition,
        max_deliver=max_deliver,
        retry_delay_ms=stored.limits.retry_delay_ms or definition.retry_delay_ms,
    )
    if stored.limits.retry_delay_ms and is_crowded(group):
        count = group.separate_by_id()[msg_id].count
        return replace(own, retry_delay_ms=(min(own.retry_ms(count), definition.retry_ms(count)),))
    return own


def end_of_attempt_ms(group: Group, msg_id: int) -> int:
    """From this time on, no result of the latest attempt counts; 0: never."""
    stored = group.stored.get(msg_id)
    return stored.ends_ms if stored is not None else 0


def overdue_reason(group: Group, msg_id: int) -> str:
    """Why the latest attempt has failed, which had a time limit."""
    limits = group.stored[msg_id].limits
    assert limits is not None
    return f"{OVERDUE} {_seconds(limits.timeout_ms)} s"


def _smaller(first: int, second: int) -> int:
    """0 means no limit."""
    return min(first, second) or max(first, second)


def _seconds(duration_ms: int) -> str:
    return f"{duration_ms / 1000:.3f}".rstrip("0").removesuffix(".")
