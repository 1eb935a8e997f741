"""What somebody who may not read a mailbox learns of the errors of its tasks. No IO.

The text of an exception can contain anything, such as a URL with a key. So outsiders get only its
class. The stored text stays whole. docs/design/tasks.md#error-texts has the reasons.

A reason is *raised* if it contains the text of an exception. Its worker says so, and the event
stores it. A raised reason shrinks to its class, and any other one stays whole. Only a reason
without that fact is judged by its words (fixed_texts.py).
"""

import re
from copy import copy
from typing import Final

import msgspec
from msgspec.structs import replace

from broker_node.mailbox.reading.attempts import OVERDUE
from broker_node.mailbox.reading.declines import KEY_REASONS
from broker_node.mailbox.reading.leases import DISCONNECTED, EXPIRED
from broker_node.mailbox.state.task_record import TaskEvent, TaskRecord
from broker_node.mailbox.tasks.fixed_texts import CLEAN_UP, lead_in, quotes_subtask, wraps_exception
from mq9.common.files.json_depth import shallow
from mq9.errors import error
from mq9.protocol.task_states import TaskState

NO_CLASS: Final = "Error"  # The errors of Go and Rust have only a text.
# The broker, and a worker that lacks a key, report these like the failure of an attempt.
_OWN_REASONS: Final = frozenset((
    EXPIRED, DISCONNECTED, "retry", "dead", "delivered too often", "the agent has gone offline",
    "the deadline has passed", "nobody has answered the question in time",
))  # fmt: skip
_OWN_BEGINNINGS: Final = (OVERDUE, *KEY_REASONS, error("POLICY_VIOLATION", reason="").text)

_PACKAGE: Final = r"(?:[A-Za-z_]\w{0,63}[.$+]){0,16}"
_WITH_SUFFIX: Final = r"(?:[A-Z]\w{0,63})?(?:Error|Exception)"
# These have no digits, so that a key at the beginning of a text does not pass for a class.
_OF_WORDS: Final = r"_?[A-Z]{1,8}[a-z]{1,32}(?:[A-Z]{1,8}[a-z]{1,32}){1,8}"
_OF_ONE_WORD: Final = r"_?[A-Z][a-z]{1,32}"
_TEXT_FOLLOWS: Final = r"(?=: |:\n| \[\w+\]: )"  # Node.js puts a code between class and text.
_raised_class: Final = re.compile(
    rf"{_PACKAGE}(?:{_WITH_SUFFIX}|{_OF_WORDS}|{_OF_ONE_WORD})(?:{_TEXT_FOLLOWS}|\Z)", re.ASCII
).match

_objects: Final = msgspec.json.Decoder(dict[str, msgspec.Raw])


def redacted(reason: str, *, is_raised: bool | None) -> str:
    """Return a reason without the text of an exception. `is_raised` is None if nobody has said."""
    if is_raised is None:
        is_raised = wraps_exception(reason)
    if not is_raised or not reason:
        return reason
    words = lead_in(reason)
    exception = reason.removeprefix(words)
    is_one_error = CLEAN_UP not in words
    if exception in _OWN_REASONS or (is_one_error and exception.startswith(_OWN_BEGINNINGS)):
        return reason
    found = _raised_class(exception)
    return words + (found[0] if found else NO_CLASS)


def is_reported_as_raised(reason: str, record: TaskRecord, *, stated: bool | None) -> bool:
    """Return the fact to store for a worker's reason. `stated` is `raised` of its request."""
    if not reason:
        return False
    # The journal has the whole error of the child, and no worker can see that in a replay.
    if record.has_unmarked_events and quotes_subtask(reason):
        return True
    return wraps_exception(reason) if stated is None else stated


def redacted_tool_result(part: msgspec.Raw) -> msgspec.Raw:
    """Return the JSON of a part of the type `tool_result`, whose field `error` is an exception."""
    try:
        fields = _objects.decode(shallow(bytes(part)))
        if "error" not in fields:
            return part
        text = msgspec.json.decode(fields["error"], type=str)
    except msgspec.MsgspecError, UnicodeError:
        return part  # No adapter has written it.
    return msgspec.Raw(msgspec.json.encode({**fields, "error": redacted(text, is_raised=True)}))


def has_raised_reason(record: TaskRecord) -> bool:
    """Whether the present reason of a task is a raised one."""
    if record.is_reason_raised is None:
        return _may_be_raised(record.state, record) or is_raised_by_words(record.reason)
    return record.is_reason_raised


def is_raised_by_words(reason: str) -> bool:
    """Judge the words of a reason that release 0.11 or an earlier one has stored."""
    return wraps_exception(reason) or quotes_subtask(reason)


def _may_be_raised(state: TaskState, record: TaskRecord) -> bool:
    """Whether a reason that release 0.11 has stored can be the error of a failed attempt."""
    if state is TaskState.FAILED:
        return bool(record.failed_attempts) or record.letter is not None
    return state is TaskState.SUBMITTED and record.attempt > 0


def redacted_record(record: TaskRecord) -> TaskRecord:
    """Return a record for a reply to an outsider. It must not be staged."""
    if not record.reason:
        return record
    shown = copy(record)
    shown.reason = redacted(record.reason, is_raised=has_raised_reason(record))
    shown.is_reason_raised = False
    return shown


def redacted_event(event: TaskEvent, record: TaskRecord) -> TaskEvent:
    """Return an event of this task for an outsider."""
    if not event.reason:
        return event
    is_raised = event.is_raised
    if is_raised is None:
        may_be_of_attempt = not event.msg_id and _may_be_raised(event.state, record)
        is_raised = may_be_of_attempt or is_raised_by_words(event.reason)
    return replace(event, reason=redacted(event.reason, is_raised=is_raised))
