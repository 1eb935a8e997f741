"""Decides which recorded call a call of this run is. No IO."""

from __future__ import annotations

from collections import Counter, OrderedDict, defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import islice
from typing import Final

from mq9.client.replay.journal import ANSWER, SLEEP, STEP, Journal, Record

# How a replay can differ from the journal.
ADDED: Final = "added"
MISSING: Final = "missing"
CHANGED: Final = "changed"
AMBIGUOUS: Final = "ambiguous"
TAKEN: Final = "taken"
SHUFFLED: Final = "shuffled"
RENAMED: Final = "renamed"
CANCELED: Final = "canceled"
PATCH: Final = "patch"

_RIVALS_MAX: Final = 100  # equal calls among which one looks for its own function

_Key = tuple[str | int, ...]


@dataclass(slots=True, eq=False)
class Call:
    """A call of this run, as the client describes it."""

    kind: str
    name: str
    input: str  # a digest, which includes the branch scope
    cause: int = 0  # names the last outcome that its branch has received
    shape: str = ""  # a digest of the field names in the input
    # a digest of what else tells it from equal calls, such as the duration of a sleep
    hint: str = ""
    work: str = ""  # a digest of the name of a step's function
    specific: bool = False  # its function and its input say what it does, also without its name
    late_ms: int = 0  # not 0: something other than an outcome has woken its branch, after this time
    main: bool = False  # the function itself makes it, and no branch
    blind: bool = False  # nothing but its name describes it
    exact: bool = False  # with another input, it is another call
    keyed: bool = False  # `input` is an explicit key, and the cause does not count
    optional: bool = False  # a replay may skip it
    # whose outcome its branch has received last, or whose error it handles
    follows: Call | None = None
    joins: bool = False  # its branch has waited for other branches, and may have seen their errors
    joined: frozenset[Call] = frozenset()  # the same, where the client knows whose errors these are
    shuffled: bool = False  # the order of a set can have given it the input of another item
    placed: bool = False  # it gets a `place`: its number among the calls with this name
    place: int = 0
    key: str = ""
    record: Record | None = None


class Mismatch(Exception):
    """A difference between the replay and the journal. If it is raised, the task pauses."""

    def __init__(
        self,
        code: str,
        expected: Record | None = None,
        actual: Call | None = None,
        detail: str = "",
    ) -> None:
        super().__init__(code)
        self.code = code
        self.expected = expected
        self.actual = actual
        self.detail = detail


class Matcher:
    """The recorded calls that no call of this run has claimed."""

    def __init__(self, journal: Journal) -> None:
        self.has_read_snapshot = False
        self.passed_over: list[Record] = []  # a call like each of them has run as a new one
        self._journal = journal
        self._free: defaultdict[_Key, OrderedDict[Record, None]] = defaultdict(OrderedDict)
        self._counts: Counter[_Key] = Counter()
        self._used: set[_Key] = set()  # keys and places
        self._sizes: Counter[_Key] = Counter()  # of the records with each kind and name
        self._guessed: dict[_Key, Record] = {}  # by what their own call would look like
        self._skipped: dict[_Key, Record] = {}  # by kind, function, input and hint
        self._reordered: set[_Key] = set()  # kinds, names and inputs
        self._starts_from_top = _may_start_from_top(journal.records.values())
        for record in journal.records.values():
            self._index(record)
            if not record.is_saved:
                self._sizes[record.began.kind, record.began.name] += 1
                self.reserve(record)

    # --- Keys -------------------------------------------------------------------------------------------------

    def count(self, call: Call) -> None:
        """Give a call its key and its place."""
        call.key = (
            call.input
            if call.keyed
            else f"{call.input}.{self._next(call.kind, call.name, call.input)}"
        )
        if call.placed:
            call.place = self._next(call.kind, call.name)

    def make_unique(self, call: Call) -> None:
        """A new call must not get the idempotency key of a recorded one."""
        while not call.keyed and (call.kind, call.name, call.key) in self._used:
            call.key = f"{call.input}.{self._next(call.kind, call.name, call.input)}"
        while call.placed and (call.kind, call.name, call.place) in self._used:
            call.place = self._next(call.kind, call.name)

    def reserve(self, record: Record) -> None:
        began = record.began
        self._used.update(
            [(began.kind, began.name, began.key), (began.kind, began.name, began.place)]
        )

    def restart_counts(self) -> None:
        self._counts.clear()

    def _next(self, *names: str) -> int:
        self._counts[names] += 1
        return self._counts[names]

    # --- The index --------------------------------------------------------------------------------------------

    def identity(self, call: Call) -> _Key:
        return "cause", call.kind, call.name, call.input, self._cause(call.cause)

    def _cause(self, cause: int) -> int:
        """A run that starts from the snapshot has not received the outcomes before it."""
        return cause if cause > self._journal.last_saved else 0

    def _keys_of(self, record: Record) -> Iterator[_Key]:
        began = record.began
        topic = began.kind, began.name
        if record.is_saved:
            yield "saved", *topic, record.input
            yield "saved", *topic, record.input, began.cause
        elif record.is_by_name or began.key == record.input:
            yield "key", *topic, began.key
            if began.place:
                yield "place", *topic, began.place
        else:
            yield "cause", *topic, record.input, self._cause(began.cause)
            yield "cause", *topic, record.input, self._cause(began.cause), began.hint
            yield "input", *topic, record.input
            yield "name", *topic
            if began.main and began.hint:
                yield "hint", *topic, record.input, began.hint

    def _index(self, record: Record) -> None:
        for key in self._keys_of(record):
            self._free[key][record] = None

    def remove(self, record: Record) -> None:
        for key in self._keys_of(record):
            del self._free[key][record]
        self._starts_from_top &= record.is_saved

    def find_by_name(self, record: Record) -> None:
        """Treat a record like one of format 1."""
        self.remove(record)
        record.is_by_name = True
        self._index(record)

    def _all(self, *key: str | int) -> Iterable[Record]:
        return self._free.get(key, ())

    def _first(self, *key: str | int) -> Record | None:
        return next(iter(self._all(*key)), None)

    # --- Matches ----------------------------------------------------------------------------------------------

    @property
    def uses_saved(self) -> bool:
        """Whether the function may still pass the calls before its snapshot."""
        return self._starts_from_top or not self.has_read_snapshot

    def keyed(self, kind: str, name: str, key: str) -> Record | None:
        """The record that a call with this explicit key would get."""
        return (self._first("saved", kind, name, key) if self.uses_saved else None) or self._first(
            "key", kind, name, key
        )

    def exact(self, call: Call) -> Record | None:
        """The record that belongs to a call without doubt. Raises Mismatch if another call has taken it."""
        if not self._free:
            return None
        topic, identity = (call.kind, call.name), self.identity(call)
        record = None
        if self.uses_saved:
            record = self._first("saved", *topic, call.input, call.cause) or self._first(
                "saved", *topic, call.input
            )
        record = (
            record
            or self._first("key", *topic, call.key)
            or self._first("key", *topic, f"{call.input}.0")
        )
        record = record or self._first(*identity, call.hint)
        if record is None and call.main and call.hint:
            record = self._by_hint(call)
        if record is None and (call.main or not self._journal.is_timed):
            record = self._first(*identity)
        taken = self._guessed.get((*identity, call.hint)) or self._guessed.get((*topic, call.input))
        if record is None and taken is not None:
            raise Mismatch(TAKEN, taken, call)
        return (
            record
            if record is not None and record.began.work in ("", call.work)
            else self._by_work(call, record)
        )

    def _by_work(self, call: Call, other: Record | None) -> Record | None:
        """For equal calls of different functions. A release can also rename a function, and then the call takes `other`."""
        equal = call.kind, call.name, call.input
        for each in islice(self._all("input", *equal) if other else (), _RIVALS_MAX):
            if (each.began.work, each.began.hint) == (call.work, call.hint):
                return each
        if taken := self._guessed.get(("work", *equal, call.work)):
            raise Mismatch(TAKEN, taken, call)
        if other is not None and not other.is_saved:
            self._guessed["work", *equal, other.began.work] = other
        return other

    def _by_hint(self, call: Call) -> Record | None:
        """For closures in a loop over a set. A hint can also differ for no reason, and then the order counts."""
        equal = call.kind, call.name, call.input
        record, following = self._first("hint", *equal, call.hint), self._first("input", *equal)
        if record is not None:
            self._reordered.update([equal] if record is not following else ())
            return record
        if taken := self._guessed.get((*equal, call.hint)):
            raise Mismatch(TAKEN, taken, call)
        if following is not None and following.began.main:
            if equal in self._reordered:
                raise Mismatch(AMBIGUOUS, following, call)
            self._guessed[*equal, following.began.hint] = following
        return None

    def has_free(self, call: Call) -> bool:
        """Whether an unclaimed record has the name and the input of a call."""
        return self._first("input", call.kind, call.name, call.input) is not None

    def has_only_other_inputs(self, call: Call) -> bool:
        return self._first("name", call.kind, call.name) is not None and not self.has_free(call)

    def has_rivals(self, call: Call) -> bool:
        """Whether `similar` could find a record."""
        if not self._free:
            return False
        topic = call.kind, call.name
        if self._first("place", *topic, call.place) or self._first("input", *topic, call.input):
            return True
        return not (call.exact or call.keyed) and self._first("name", *topic) is not None

    def same_input(self, call: Call, *, hidden: bool | None) -> Record | None:
        """A record that differs only in its cause or its hint. `hidden`: see `Replay.stall`. Raises Mismatch."""
        equal = self._all("input", call.kind, call.name, call.input)
        records = list(islice((each for each in equal if each.began.hint == call.hint), 2))
        if hidden and self._journal.is_timed and (call.blind or not records):
            return None
        if records and not call.blind:
            return records[0]
        if record := self._first(*self.identity(call)):
            return self._guess(record)
        records = records or list(islice(equal, 2))
        if len(records) > 1 and call.kind != SLEEP and _are_concurrent(*records):
            raise Mismatch(AMBIGUOUS, records[0], call)
        return self._guess(records[0]) if records else None

    def _guess(self, record: Record) -> Record:
        began = record.began
        if began.kind != SLEEP:
            self._guessed[
                "cause", began.kind, began.name, record.input, self._cause(began.cause), began.hint
            ] = record
        return record

    def in_sequence(self, call: Call) -> Record | None:
        """For a call of the function itself, whose calls have one order."""
        topic = call.kind, call.name
        record = self._first("input", *topic, call.input)
        if record is None and not (call.exact or call.keyed):
            record = self._first("name", *topic)
        return (
            record
            if record is not None and record.began.main
            else self._first("place", *topic, call.place)
        )

    def _due_with_other_input(self, call: Call, position: int) -> list[Record]:
        named = self._all("name", call.kind, call.name)
        return [each for each in named if each.began.after <= position and each.input != call.input]

    def similar(
        self, call: Call, held: Iterable[Call], position: int, *, hidden: bool | None
    ) -> Record | None:
        """The only record that a call with a changed input can be. Raises Mismatch if there are several."""
        topic, cause = (call.kind, call.name), self._cause(call.cause)
        if (record := self._first("place", *topic, call.place)) or call.exact or call.keyed:
            return record
        due = self._due_with_other_input(call, position)
        records = [each for each in due if self._cause(each.began.cause) == cause]
        peers = [
            each
            for each in held
            if (each.kind, each.name) == topic and (not records or self._cause(each.cause) == cause)
        ]
        records = records or due
        if not records or self._is_other_item(call, records, hidden=hidden):
            return None
        keeps_order = (
            call.kind != STEP and not self._journal.is_timed and len(peers) == len(records)
        )
        if len(records) + len(peers) > 2 and not keeps_order:
            raise Mismatch(AMBIGUOUS, records[0], call)
        return records[0]

    def _is_other_item(self, call: Call, records: list[Record], *, hidden: bool | None) -> bool:
        """Whether a semaphore may have admitted another branch than in the first run."""
        if not self._journal.is_timed or all(each.began.shape != call.shape for each in records):
            return False
        has_stable_inputs = (
            len(self._free["name", call.kind, call.name]) < self._sizes[call.kind, call.name]
        )
        return bool(hidden) or (call.kind == STEP and (hidden is None or has_stable_inputs))

    def on_changed(self, record: Record) -> None:
        """A call with another input has taken it."""
        if not record.is_by_name:
            self._guessed[record.began.kind, record.began.name, record.input] = record

    def on_skipped(self, record: Record) -> None:
        """The function has not made this call when it was due."""
        if record.began.work and not self._journal.is_timed:
            self._skipped[record.began.kind, record.began.work, record.input, record.began.hint] = (
                record
            )

    def check_new(self, call: Call) -> None:
        """Raises Mismatch if a skipped call has done the same work under another name."""
        record = (
            self._skipped.get((call.kind, call.work, call.input, call.hint))
            if call.specific
            else None
        )
        if record is not None and not record.is_claimed and record.began.name != call.name:
            raise Mismatch(RENAMED, record, call)

    def on_new(self, call: Call) -> None:
        """The call runs, although `has_rivals` may be true."""
        if not (call.exact or call.keyed) and (record := self._first("name", call.kind, call.name)):
            self.passed_over.append(record)


def _are_concurrent(first: Record, second: Record) -> bool:
    """Calls that one outcome has caused keep their order."""
    overlap = first.ended is None or second.began.after < first.ended.at
    return overlap and first.began.cause != second.began.cause


def _may_start_from_top(records: Iterable[Record]) -> bool:
    """Whether a call can belong to a saved record. If a newer one has the same name, the function is a loop, and skips those."""
    saved: set[tuple[str, str]] = set()
    newer: set[tuple[str, str]] = set()
    for record in records:
        is_unnamed = record.began.kind == ANSWER and not record.began.place
        (saved if record.is_saved else newer).add(
            (record.began.name, record.input if is_unnamed else "")
        )
    return bool(newer) and saved.isdisjoint(newer)
