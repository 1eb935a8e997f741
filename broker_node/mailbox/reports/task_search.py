"""Finds the tasks of one mailbox that match a filter.

    filter                                   rows that the search walks   order
    msg_id, or an id that is one             the index (tasks/labels.py)  by user
    the beginning of a task id               TASK                         by task id
    tags                                     the index of the rarest tag  the newest task first
    others                                   TASK_ORDER                   the latest change first
    others, if no open task may be missed    TASK                         by task id

A row of TASK_ORDER moves when its task changes, so a walk can miss it.
"""

import re
from collections.abc import Iterator
from functools import lru_cache
from typing import Final

from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.reports.waiting import CODES, Partition, WaitExplainer, fair_key_of
from broker_node.mailbox.state.task_record import Labels, Task, TaskRecord
from broker_node.mailbox.tasks.labels import (
    TAG_TIME_BYTES,
    identity_prefix,
    normalized_label,
    read_identity,
    tag_prefix,
)
from broker_node.mailbox.tasks.task_store import task_ids
from broker_node.storage.interface import Table
from broker_node.storage.layout import pack_u64, task_order_key, unpack_task_order_key
from broker_node.storage.records import verified_payload
from mq9.common.base.clock import stored_ms
from mq9.common.config.bounds import internal_bound
from mq9.errors import error
from mq9.protocol.requests import TaskFilter, milliseconds_since, tag_list
from mq9.protocol.task_states import ENDED, TaskState

CHUNK_ROWS: Final = 256  # The most work of one `TaskSearch.next_tasks`, in rows.
_CHUNK: Final = internal_bound("mailbox.task_search.chunk", 128)
# Fewer tasks if their fair keys must be read from their messages.
_CHUNK_WITH_INPUTS: Final = internal_bound("mailbox.task_search.chunk_with_inputs", 16)
_POSITION_BYTES_MAX: Final = 400  # The client sends the position, and the store rejects long keys.
_LAST: Final = b"\xff" * 9  # This sorts after every position.
_GROUP_CHARS: Final = 200
_OPEN: Final = "open"
_NO_LABELS: Final = Labels(b"", b"")
_NO_REASON: Final = "(no reason)"  # Clients omit an empty filter, which would select all errors.
_TIME_MIN_MS: Final = 10**12  # The year 2001. A smaller number is probably meant as a duration.
# A status code with its label, such as "HTTP 503" or "errno=2".
_STATUS: Final = r"[a-z_]{0,32}(?:http(?:/[\d.]{1,3})?|status|code|errno|error)\W{1,3}\d{1,3}\b"
_WORDS: Final = re.compile(rf"(?i)({_STATUS})|[\w@-]++(?>\.[\w@-]++)*+")
# An HTTP error status, as a word of its own: not the end of "#503", "orders/503" or "1,503".
_HTTP_ERROR: Final = re.compile(r"""(?<![^\s(\[{"'=:])[45]\d\d(?![\w@/%-]|[.,]\w)""")
_is_variable: Final = re.compile(r"[\d@]").search

# A position, and the id of a task that may match. The id is empty if the row cannot match.
Row = tuple[bytes, bytes]


def parse_states(state: list[str] | str | None) -> frozenset[str]:
    """Return the states that a request names, or else all. Raises INVALID_REQUEST."""
    names = [state] if isinstance(state, str) else state or list(TaskState)
    states = frozenset(name.lower() for name in names)
    if _OPEN in states:
        states = states - {_OPEN} | (frozenset(TaskState) - ENDED)
    if not states <= frozenset(TaskState):
        raise error("INVALID_REQUEST", reason=f"state must be {_OPEN}, {', '.join(TaskState)}")
    return states


@lru_cache(maxsize=256)
def error_group(reason: str) -> str:
    """Return the text under which similar errors are grouped.

    It is the first line, with `*` for each number, id and e-mail address. The names of exceptions
    stay, and so do codes with a label. Unless one of these is an HTTP error status, each number
    from 400 to 599 may be one, and stays too. An id in this range then gets a group of its own,
    which is harmless, whereas one group for 402 and 503 invites the retry of a refused payment.
    """
    first_line = reason.strip().partition("\n")[0]
    codes = (word[1] for word in _WORDS.finditer(first_line) if word[1])
    names_status = any(map(_HTTP_ERROR.search, codes))

    def masked(word: re.Match[str]) -> str:
        may_be_status = not names_status and _HTTP_ERROR.match(first_line, word.start())
        is_name = word[0].endswith(("Error", "Exception")) or not _is_variable(word[0])
        return word[0] if word[1] or may_be_status or is_name else "*"

    return _WORDS.sub(masked, first_line)[:_GROUP_CHARS].strip() or _NO_REASON


def check_times(wanted: TaskFilter) -> None:
    """Raise INVALID_REQUEST for times that would select all tasks, or none, by mistake.

    This is not part of `TaskSearch`, because TASK.LIST has always accepted such times.
    """
    for name, moment in (("since", wanted.since), ("until", wanted.until)):
        if moment and milliseconds_since(moment) < _TIME_MIN_MS:
            raise error("INVALID_REQUEST", reason=f"{name} must be a Unix time, not a duration")
    if not wanted.since or not wanted.until:
        return
    if milliseconds_since(wanted.since) > milliseconds_since(wanted.until):
        raise error("INVALID_REQUEST", reason="since is later than until")


def check_warnings(wanted: TaskFilter) -> None:
    """Raise an error unless the filter `warnings` is absent or true."""
    if wanted.warnings is False:
        raise error("INVALID_REQUEST", reason="the filter warnings can only be true")


def _parse_tags(tags: list[str] | str | None) -> frozenset[bytes]:
    """Return the tags of a filter. An empty tag is an error, as it would select more tasks."""
    given = [tags] if isinstance(tags, str) else tags or []
    if not all(map(tag_list, given)):
        raise error("INVALID_REQUEST", reason="the filter tags has an empty tag")
    return frozenset(map(normalized_label, tag_list(given)))


class TaskSearch:
    """One walk over the tasks of a mailbox. A later request continues at `position`."""

    def __init__(
        self, partition: Partition, mailbox: Mailbox, wanted: TaskFilter, position: bytes
    ) -> None:
        """Validate the filter.

        Raises INVALID_REQUEST, and UNAVAILABLE while the index is not complete.
        """
        self.position = position[:_POSITION_BYTES_MAX]
        self.has_ended = False
        self.states = parse_states(wanted.state)
        # The caller can set these two options before the walk.
        self.is_exhaustive = False  # Also find the open tasks that change during the walk.
        self.needs_whole_id = False  # Match no prefix: the msg_id 17 also begins other task ids.
        self._partition, self._wanted = partition, wanted
        self._id = (wanted.id or "").strip().encode()
        self._msg_id = (
            None if wanted.msg_id is None else normalized_label(wanted.msg_id.strip().encode())
        )
        self._tags = _parse_tags(wanted.tags)
        self._error = (wanted.error or "").strip().casefold()
        self._waiting = (wanted.waiting or "").lower()
        self._worker = None if wanted.worker is None else wanted.worker.strip().casefold()
        self._since_ms = self._time(wanted.since, 0)
        self._until_ms = self._time(wanted.until, 1 << 62)
        if wanted.waiting:
            if self._waiting not in CODES:
                raise error("INVALID_REQUEST", reason=f"waiting must be one of {', '.join(CODES)}")
            self.states -= ENDED
        check_warnings(wanted)
        self._check_index(mailbox)

    def _time(self, moment: float | None, default: int) -> int:
        """Convert a time of the client to broker time."""
        if moment is None:
            return default
        return max(0, stored_ms(self._partition.mailboxes.clock, milliseconds_since(moment)))

    def _check_index(self, mailbox: Mailbox) -> None:
        if self._id or self._msg_id or self._tags:
            self._partition.tasks.backfill.require(mailbox)

    def next_tasks(self, mailbox: Mailbox) -> Iterator[Task]:
        """Yield the matching durable tasks among the next rows. The caller can stop early."""
        limit = _CHUNK_WITH_INPUTS if self._wanted.key or self._wanted.waiting else _CHUNK
        rows = [] if mailbox.is_removed or not self.states else self._rows(mailbox, limit)
        reasons = None
        if self._wanted.waiting and rows:
            reasons = WaitExplainer(self._partition, mailbox, is_receiver=True)
        for position, task_id in rows:
            self.position = position
            record = self._partition.tasks.store.read_record(mailbox, task_id) if task_id else None
            if record is None:
                continue
            task = Task(task_id, record)
            if self.matches(mailbox, task, reasons):
                yield task
        self.has_ended = len(rows) < limit

    def matches(self, mailbox: Mailbox, task: Task, reasons: WaitExplainer | None = None) -> bool:
        """Whether a task matches the filter. The conditions that read more rows come last."""
        record, wanted = task.record, self._wanted
        if (
            record.state not in self.states
            or not self._since_ms <= record.updated_ms <= self._until_ms
        ):
            return False
        if wanted.warnings and not record.warnings:
            return False
        if wanted.session and wanted.session.encode() != record.opening.session:
            return False
        if not (self._has_labels(task) and self._has_error(record) and self._has_worker(record)):
            return False
        if wanted.key and wanted.key != fair_key_of(self._partition, mailbox, task):
            return False
        if not wanted.waiting:
            return True
        reason = (reasons or WaitExplainer(self._partition, mailbox, is_receiver=True)).of(task)
        return reason is not None and reason["code"] == self._waiting

    def _has_labels(self, task: Task) -> bool:
        """Whether the task matches the filters for tags, msg_id and id."""
        labels = task.record.labels or _NO_LABELS
        if self._tags and not self._tags.issubset(map(normalized_label, labels.tag_list)):
            return False
        if self._msg_id is not None and self._msg_id != normalized_label(labels.msg_id):
            return False
        if not self._id or (not self.needs_whole_id and task.id.startswith(self._id)):
            return True
        if self._id == task.id:
            return True
        # The filter `id` can also name a task by its msg_id.
        return bool(labels.msg_id) and normalized_label(self._id) == normalized_label(labels.msg_id)

    def _has_worker(self, record: TaskRecord) -> bool:
        if self._worker is None:
            return True
        return bool(record.attempts) and record.attempts[-1].worker.casefold() == self._worker

    def _has_error(self, record: TaskRecord) -> bool:
        group = self._wanted.error_group
        if group is not None and group != error_group(record.reason):
            return False
        texts = [record.reason]
        # The reason of a pause is general. Only its calls name the step and the argument.
        pause = record.pause
        if self._error and pause is not None and pause.call:
            texts += [pause.expected, pause.actual]
        return any(self._error in text.casefold() for text in texts)

    # --- Rows -------------------------------------------------------------------------------------

    def _rows(self, mailbox: Mailbox, limit: int) -> list[Row]:
        """Return the next rows of the table that suits the filter; see the module docstring."""
        if self._msg_id is not None:
            return self._by_msg_id(mailbox, self._msg_id, limit)
        if self._id and _keys(mailbox, identity_prefix(mailbox, self._id), b"", 1):
            return self._by_msg_id(mailbox, self._id, limit)
        if self._tags and not self._id:
            prefixes = [tag_prefix(mailbox, tag) for tag in self._tags]
            ends = self._of_rarest(mailbox, prefixes, limit)
            return [(end, end[TAG_TIME_BYTES:]) for end in ends]
        if self._id or (self.is_exhaustive and not self.states <= ENDED):
            ids = task_ids(
                mailbox, after=self.position, limit=limit, prefix=self._id[:_POSITION_BYTES_MAX]
            )
            return list(zip(ids, ids, strict=True))
        return self._by_change(mailbox, limit)

    def _by_msg_id(self, mailbox: Mailbox, msg_id: bytes, limit: int) -> list[Row]:
        prefix = identity_prefix(mailbox, msg_id)
        rows: list[Row] = []
        for end in _keys(mailbox, prefix, self.position, limit):
            identity = read_identity(mailbox, prefix + end)
            rows.append((end, b"" if identity is None else identity.task))
        return rows

    def _of_rarest(self, mailbox: Mailbox, prefixes: list[bytes], limit: int) -> list[bytes]:
        """Return the next chunk of the tag whose index gets furthest with `limit` keys.

        The indexes of all tags have the same order, so each chunk can come from another one.
        """
        chunks = [_keys(mailbox, prefix, self.position, limit) for prefix in prefixes]
        # A short chunk has reached the end of its index. Among full ones, the last key decides.
        return max(chunks, key=lambda ends: (-len(ends), ends[-1:]))

    def _by_change(self, mailbox: Mailbox, limit: int) -> list[Row]:
        prefix = pack_u64(mailbox.id)
        start = max(prefix + self.position + b"\0", task_order_key(mailbox.id, self._until_ms, b""))
        stop = task_order_key(mailbox.id, self._since_ms, _LAST)
        if start >= stop:
            return []
        rows = mailbox.backend.store.scan(Table.TASK_ORDER, start, stop, limit)
        states = {state.encode() for state in self.states}
        return [
            (
                key[len(prefix) :],
                unpack_task_order_key(key)[1] if verified_payload(key, row) in states else b"",
            )
            for key, row in rows
        ]


def _keys(mailbox: Mailbox, prefix: bytes, after: bytes, limit: int) -> list[bytes]:
    """Return the next keys of an index, without their prefix."""
    if after >= _LAST:
        return []
    keys = mailbox.backend.store.keys(Table.STEP, prefix + after + b"\0", prefix + _LAST, limit)
    return [key[len(prefix) :] for key in keys]
