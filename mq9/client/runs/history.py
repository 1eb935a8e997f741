"""What earlier runs of a task have done, and which of it belongs to a call of this run. No IO.

docs/decisions/0094 has the kinds of rows, and the reasons for these rules.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Callable, Iterable
from typing import Any, Final, NamedTuple

import msgspec

from mq9.client.data.files import File
from mq9.client.data.sealing import stored_name
from mq9.client.tasks.task_records import check_name  # noqa: F401  # earlier releases had it here

STEP: Final = "step"
FAILURE: Final = "failure"
SLEEP: Final = "sleep"
WAIT: Final = "wait"
SIGNAL: Final = "signal"
ANSWER: Final = "answer"
SUBTASK: Final = "subtask"
RESULT: Final = "result"
SEND: Final = "send"
CLEANUP: Final = "cleanup"
CHECKPOINT: Final = "checkpoint"
_PLACE_DIGITS: Final = 12  # hexadecimal; JSON keeps such a number exactly in every language


class Row(msgspec.Struct, eq=False, gc=False):
    """One row of a task. `number` is 0 while the broker does not have it."""

    kind: str
    name: str
    key: str = ""
    place: int = 0
    ref: int = 0
    value: Any = None
    error: str = ""
    number: int = 0
    due_ms: int = 0
    object: bool = False  # `value` is a reference
    is_saved: bool = False  # a run has used it before it saved the snapshot
    is_used: bool = False  # by this run
    is_own: bool = False  # this run has made it, so its value is plain
    round: int | None = None  # in which a subtask was submitted


class Call(NamedTuple):
    """Names one call of a function in all its runs."""

    name: str
    key: str
    place: int = 0  # 0: only a row with the same key belongs to it

    def row(self, kind: str, value: Any = None, *, ref: int = 0) -> Row:
        """A new row for this call."""
        return Row(kind, self.name, self.key, self.place, ref, value, is_used=True, is_own=True)


class History:
    """The rows of a task, for one run. `secret` hides the names and inputs of a sealed task."""

    def __init__(self, rows: list[Row], floor: int, secret: str, may_skip: Callable[[], bool]) -> None:
        """The snapshot replaces the rows up to the number `floor`. `may_skip`: the function has read the snapshot."""
        self.rows = rows
        self.floor = floor
        self.is_replaying = bool(rows)  # the run has not reached the point where the previous one has ended
        self.secret = secret
        self._may_skip = may_skip
        self._last = rows[-1] if rows else None
        self._counts: dict[tuple[str, ...], int] = {}
        self._by_key: dict[tuple[str, str, str], list[Row]] = {}
        self._by_place: dict[tuple[str, str, int], list[Row]] = {}
        for row in rows:
            row.is_saved = row.is_saved or 0 < row.number <= floor
            self._by_key.setdefault((row.kind, row.name, row.key), []).append(row)
            if row.place:
                self._by_place.setdefault((row.kind, row.name, row.place), []).append(row)
        self._uses_saved = _may_start_from_the_top(rows)

    def call(self, kind: str, name: str, json: bytes = b"", *, has_place: bool = False) -> Call:
        """Count a call with this input."""
        name, digest = stored_name(self.secret, name), _digest(self.secret, json)
        place = self._count(kind, name) if has_place else 0
        return Call(name, f"{digest}.{self._count(kind, name, digest)}", place)

    def keyed_call(self, name: str, key: str, position: str = "") -> Call:
        """A call that has the same `key` in each run, so it needs no count. If the key can change, `position` stays the same."""
        place = int(_digest(self.secret, position.encode())[:_PLACE_DIGITS], 16) + 1 if position else 0
        return Call(stored_name(self.secret, name), _digest(self.secret, key.encode(errors="replace")), place)

    def _count(self, *names: str) -> int:
        count = self._counts[names] = self._counts.get(names, 0) + 1
        return count

    def take(self, kind: str, call: Call) -> Row | None:
        """The next row of this kind for a call."""
        return self.take_equal(kind, call) or self._use(self.at_place(kind, call))

    def take_equal(self, kind: str, call: Call) -> Row | None:
        """The same, but only for an equal input."""
        return self._use(self.equal(kind, call))

    def equal(self, kind: str, call: Call) -> Row | None:
        """The row that `take_equal` would take."""
        for row in self._by_key.get((kind, call.name, call.key), ()):
            if self._is_free(row):
                return row
        return None

    def take_all(self, kind: str, call: Call, outcome: Row | None) -> list[Row]:
        """The rows with which a call has begun, such as failed tries. Those behind its `outcome` belong to a later call."""
        rows = self._by_key.get((kind, call.name, call.key)) or self._by_place.get((kind, call.name, call.place), [])
        rows = [row for row in rows if self._is_free(row) and (outcome is None or row.number < outcome.number)]
        for row in rows:
            self._use(row)
        return rows

    def at_place(self, kind: str, call: Call) -> Row | None:
        """The row that a call gets if its input has changed."""
        rows = self._by_place.get((kind, call.name, call.place), ())
        return next((row for row in rows if not row.is_used and not row.is_saved), None)

    def _is_free(self, row: Row) -> bool:
        return not row.is_used and (not row.is_saved or self._uses_saved or not self._may_skip())

    def _use(self, row: Row | None) -> Row | None:
        if row is not None:
            row.is_used = True
            self._uses_saved = self._uses_saved and row.is_saved
            self.is_replaying = self.is_replaying and row is not self._last
        return row

    def on_new_work(self) -> None:
        """The run does something that no earlier one has done."""
        self.is_replaying = False

    def floor_for_snapshot(self) -> int:
        """The floor if the function saves now."""
        newest_used = next((row.number for row in reversed(self.rows) if row.is_used and row.number), 0)
        return max(self.floor, newest_used)

    def on_saved(self, floor: int) -> None:
        """A run that starts with the new snapshot counts its calls from 1, so this run does too."""
        self.floor = floor
        self._counts.clear()

    def unused(self, kind: str) -> list[Row]:
        """The rows of this kind that no call of this run has taken, and that no snapshot has replaced."""
        return [row for row in self.rows if row.kind == kind and not row.is_used and not row.is_saved]


def _may_start_from_the_top(rows: list[Row]) -> bool:
    """Whether a call can belong to a saved row. If a newer row has the same name, the function is a loop, which skips those."""
    saved = {_topic(row) for row in rows if row.is_saved}
    newer = {_topic(row) for row in rows if not row.is_saved} if saved else set()
    return bool(newer) and saved.isdisjoint(newer)


def _topic(row: Row) -> tuple[str, str]:
    """All questions without a name have the same one, so their text counts too."""
    return row.name, row.key if row.kind == ANSWER and not row.place else ""


def unnamed_question(secret: str, question: Any) -> Call:
    """The call for a question without a name. Equal questions get their answers in order, so it has no count."""
    return Call(stored_name(secret, "question"), f"{_digest(secret, input_json([question]))}.0")


def _digest(secret: str, json: bytes) -> str:
    return hashlib.sha256(secret.encode() + json).hexdigest()[:16]


def _outline(value: Any) -> Any:
    """What counts of a value that JSON cannot represent. Its address in memory differs in each run."""
    if hasattr(value, "model_dump") and not isinstance(value, type):  # pydantic
        return value.model_dump()
    if isinstance(value, File):
        return [value.name, getattr(value.source, "sha256", "")]
    if isinstance(value, os.PathLike):
        return os.fspath(value)
    return str.__str__(value) if isinstance(value, str) else type(value).__name__


_encode_input: Final = msgspec.json.Encoder(enc_hook=_outline, order="deterministic").encode


def input_json(values: Iterable[Any]) -> bytes:
    """Bytes that are equal for equal values, also in another process."""
    parts = []
    for value in values:
        try:
            parts.append(_encode_input(value))
        except (TypeError, ValueError, RecursionError, msgspec.MsgspecError):  # such as a dict whose keys have no order
            parts.append(type(value).__name__.encode())
    return b",".join(parts)
