"""Keeps a schedule without a name from replacing a different one.

Both would have the name `default`, and a program that sets two would lose the first in silence.
"""

from broker_node.core import Mailbox
from broker_node.features.schedules.store import Schedule, ScheduledMessage, ScheduleStore
from mq9.errors import StorageError, error
from mq9.protocol.headers import TRACE_HEADERS, header_dict
from mq9.protocol.input_digest import input_digest


def check_replaces_no_other(
    store: ScheduleStore, mailbox: Mailbox, name: bytes, wanted: Schedule, message: ScheduledMessage
) -> None:
    """Raise INVALID_REQUEST if a different schedule has this name, and has runs ahead."""
    old = store.find(mailbox, name)
    if old is None or not old.next_ms:
        return
    if _runs_of(old) == _runs_of(wanted) and _has_message(store, mailbox, name, message):
        return
    raise error(
        "INVALID_REQUEST",
        reason=f"the mailbox already has another schedule {name.decode()!r}; give this one its own "
        f"name to keep both, or the name {name.decode()!r} to replace that one",
    )


def _runs_of(schedule: Schedule) -> tuple[object, ...]:
    return schedule.times, schedule.missed, schedule.skips_overlap


def _has_message(
    store: ScheduleStore, mailbox: Mailbox, name: bytes, message: ScheduledMessage
) -> bool:
    try:
        return _content_of(store.message(mailbox, name)) == _content_of(message)
    except StorageError:  # Setting the schedule again is the repair of a corrupt message.
        return True


def _content_of(message: ScheduledMessage) -> tuple[bytes, dict[str, str]]:
    """Return the digest of the value, and the headers that are equal at each start of a program."""
    headers = {
        name.lower(): text
        for name, text in header_dict(message.header).items()
        if name.lower() not in TRACE_HEADERS
    }
    return input_digest(message.payload, headers.pop("mq9-type", "")), headers
