"""Decides which limits apply to an attempt: those of its mailbox, and those in its headers.

A sender can lower the time limit and `max_deliver` of the mailbox, but not raise them, because the
workers belong to the mailbox's owner. leases.py enforces the limits.

A group has capacity for UNACKED_PER_GROUP_MAX messages, including those that wait for a retry. Once
half of that is in use, the group is *crowded*, and no sender may keep more of the capacity: its
pauses are capped at those of the mailbox, and a retry gets at least one lease time.

The headers are read at delivery and kept in the DELIVERY row, which costs a SEND nothing.

A retry in a crowded group gets the mailbox's own timeout if that is shorter than a lease. A cap for
groups that are not crowded would break applications that wait longer on purpose.
"""

from typing import Final

from msgspec.structs import replace

from broker_node.mailbox.model import Definition, Mailbox
from broker_node.mailbox.state.group import Group
from mq9.common.config.limits import UNACKED_PER_GROUP_MAX
from mq9.errors import Mq9Error
from mq9.protocol.attempts import ATTEMPT_HEADERS, NO_ATTEMPTS, Attempts, parse_attempts
from mq9.protocol.headers import has, lines, values, with_lines, without
from mq9.protocol.message import Fetched

OVERDUE: Final = "the attempt took longer than"
_LIMITS: Final = tuple(name.decode() for name in sorted(ATTEMPT_HEADERS))
_find_limit: Final = lines(*_LIMITS).search
_find_timeout: Final = lines("mq9-attempt-timeout").search


def may_have_limits(messages: list[Fetched]) -> bool:
    """Return False if no header of these messages sets a limit.

    This is one search over all headers, because most messages have no limits.
    """
    return _find_limit(b"".join([each.message.header for each in messages])) is not None


def limits_of(definition: Definition, header: bytes) -> Attempts:
    """Return the limits in a header block, with the time limit that really applies."""
    own = _limits_in(header) if _find_limit(header) else NO_ATTEMPTS
    return own._replace(timeout_ms=_stricter(own.timeout_ms, definition.attempt_timeout_ms))


def _limits_in(header: bytes) -> Attempts:
    # Only the broker writes these headers, into copies. A copy has no limits, because its readers
    # do other work.
    if has(header, "mq9-dead-letter-from", "mq9-to"):
        return NO_ATTEMPTS
    try:
        return parse_attempts(values(header, *_LIMITS))
    except Mq9Error:  # Earlier releases stored the values without checking them.
        return NO_ATTEMPTS


def is_crowded(group: Group) -> bool:
    """Whether the group has more than half of the unacknowledged messages that it may have."""
    return group.unacked_count > UNACKED_PER_GROUP_MAX // 2


def for_crowded_retry(limits: Attempts, definition: Definition, lease_ms: int) -> Attempts:
    """Return the limits for a retry in a crowded group: at least one lease time."""
    timeout_ms = limits.timeout_ms
    if timeout_ms:
        timeout_ms = _stricter(max(timeout_ms, lease_ms), definition.attempt_timeout_ms)
    return limits._replace(timeout_ms=timeout_ms)


def with_time_limit(item: Fetched, timeout_ms: int) -> Fetched:
    """Return the message with a header that states its real time limit, if it has one."""
    header = item.message.header
    if sent := _find_timeout(header):
        header = without(header, "mq9-attempt-timeout")
        # A client that returns the dead letter to its mailbox needs the sender's value.
        if has(header, "mq9-dead-letter-from"):
            header = with_lines(header, b"mq9-dead-letter-attempt-timeout: %b\r\n" % sent[2])
    if timeout_ms:
        header = with_lines(header, f"mq9-attempt-timeout: {_seconds(timeout_ms)}\r\n".encode())
    return item._replace(message=item.message._replace(header=header))


def definition_for(mailbox: Mailbox, group: Group, msg_id: int) -> Definition:
    """Return the mailbox's definition, with the limits of one delivered message applied."""
    stored, definition = group.stored.get(msg_id), mailbox.definition
    if stored is None or stored.limits is None:
        return definition
    max_deliver = _stricter(stored.limits.max_deliver, definition.max_deliver)
    own = replace(
        definition,
        max_deliver=max_deliver,
        retry_delay_ms=stored.limits.retry_delay_ms or definition.retry_delay_ms,
    )
    if stored.limits.retry_delay_ms and is_crowded(group):
        count = group.separate_by_id()[msg_id].count
        pause_ms = min(own.retry_ms(count), definition.retry_ms(count))
        return replace(own, retry_delay_ms=(pause_ms,))
    return own


def end_of_attempt_ms(group: Group, msg_id: int) -> int:
    """Return when the latest attempt times out, or 0 if it never does."""
    stored = group.stored.get(msg_id)
    return stored.ends_ms if stored is not None else 0


def overdue_reason(group: Group, msg_id: int) -> str:
    """Return the failure reason for an attempt that has exceeded its time limit."""
    limits = group.stored[msg_id].limits
    assert limits is not None
    return f"{OVERDUE} {_seconds(limits.timeout_ms)} s"


def _stricter(first: int, second: int) -> int:
    """Return the stricter of two limits, where 0 means no limit."""
    return min(first, second) or max(first, second)


def _seconds(duration_ms: int) -> str:
    return f"{duration_ms / 1000:.3f}".rstrip("0").removesuffix(".")
