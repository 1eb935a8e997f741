"""Finds the records that no call of this run has claimed, each in constant time. No IO.

This module decides nothing: matching.py says which lookup counts when. Each table is built at its
first use, so a first run builds none, and a replay without differences builds one.
"""

from collections import Counter, defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Iterator
from functools import cached_property
from operator import itemgetter
from typing import Final

from mq9.client.replay.calls import Call
from mq9.client.replay.journal import ANSWER, RESULT, Journal, Record
from mq9.client.replay.peers import Peers

Key = tuple[object, ...]

_ANY_SCOPE: Final = -1


class _Table:
    """Records by key, in the order of the journal.

    A record never becomes available again, so a lookup discards the unavailable ones at the head of
    its queue. That keeps the total cost of a replay linear.
    """

    def __init__(
        self,
        records: Collection[Record],
        keys_of: Callable[[Record], Iterable[Key]],
        is_available: Callable[[Record], bool],
    ) -> None:
        self._records = records
        self._keys_of = keys_of
        self._is_available = is_available
        self._queues: dict[Key, deque[Record]] | None = None

    def all(self, *key: object) -> Iterator[Record]:
        queue = self._built().get(key, deque())
        while queue and not self._is_available(queue[0]):
            queue.popleft()
        return filter(self._is_available, queue)

    def first(self, *key: object) -> Record | None:
        return next(self.all(*key), None)

    def _built(self) -> dict[Key, deque[Record]]:
        if self._queues is None:
            self._queues = defaultdict(deque)
            for record in self._records:
                for key in self._keys_of(record):
                    self._queues[key].append(record)
        return self._queues


class _Availability:
    """Decides which records can still belong to a call that is not equal to them.

    The tables refer to this object, and not to their index. So an index is in no reference cycle,
    and its run can be freed without the garbage collector.
    """

    has_read_snapshot = False

    def is_peer(self, record: Record) -> bool:
        return not (record.is_retired or (record.is_saved and self.has_read_snapshot))

    def is_candidate(self, record: Record) -> bool:
        return not record.is_claimed and self.is_peer(record)


class RecordIndex:
    """The lookups of one journal, in three tables. The first item of a key names its lookup.

    equal      the unclaimed records, for calls that are equal to them
    similar    the *candidates*: unclaimed records that can belong to a call that is not equal
    members    the *peers*: the candidates, and the records that were candidates until claimed
    """

    def __init__(self, journal: Journal) -> None:
        self.availability = _Availability()
        self.unclaimed_count = len(journal.records)
        self._journal = journal
        self._earlier_records = list(journal.records.values())  # The journal gains new ones.
        self._starts_from_top = False
        self._mixed_names: Collection[tuple[str, str]] = ()
        if journal.records:
            self._starts_from_top = _may_start_from_top(journal.records.values())
            self._mixed_names = _names_with_several_forms(journal.records.values())
        self._make_tables()

    def _make_tables(self) -> None:
        records = self._journal.records.values()
        self._equal = _Table(records, _equal_keys, _is_unclaimed)
        self._similar = _Table(records, _similar_keys, self.availability.is_candidate)
        self._members = _Table(records, _peer_keys, self.availability.is_peer)
        self._peers: dict[Key, Peers] = {}
        self._peers_of: defaultdict[Record, list[Peers]] = defaultdict(list)

    @property
    def uses_saved(self) -> bool:
        """Whether the function may still pass the calls before its snapshot."""
        return self._starts_from_top or not self.availability.has_read_snapshot

    # --- Changes ----------------------------------------------------------------------------------

    def claim(self, record: Record) -> None:
        """Remove a record from the lookups of unclaimed records."""
        record.is_claimed = True
        self.unclaimed_count -= 1
        self._starts_from_top &= record.is_saved
        for peers in self._peers_of.get(record, ()):
            peers.remove(record)

    def retire(self, record: Record) -> None:
        """Let only an equal call claim this record, so that it blocks no other call."""
        record.is_retired, record.is_required = True, False
        for peers in self._peers_of.get(record, ()):
            peers.remove(record)

    def ignore_order(self) -> None:
        """Find all unclaimed records by key and place alone, like those of format 1."""
        for record in self._journal.records.values():
            record.is_required = False
            if not (record.is_claimed or record.is_saved):
                record.is_by_name = record.is_retired = True
        self._make_tables()

    def cause_of(self, call: Call) -> int:
        """Return the cause of a call, or 0 if the snapshot replaces that outcome.

        A run that starts from the snapshot has not received the outcomes before it.
        """
        return call.cause if call.cause > self._journal.last_saved else 0

    # --- Equal records ----------------------------------------------------------------------------

    def saved(self, call: Call) -> Record | None:
        """Return an equal record from before the snapshot, preferably one with the same cause."""
        if not self.uses_saved:
            return None
        key = "saved", call.kind, call.name, call.input
        return self._equal.first(*key, call.cause) or self._equal.first(*key)

    def with_key(self, kind: str, name: str, key: str) -> Record | None:
        """Return the record with this explicit key, or with this key of format 1."""
        return self._equal.first("key", kind, name, key)

    def saved_with_key(self, kind: str, name: str, key: str) -> Record | None:
        """Return the record from before the snapshot that has this explicit key."""
        return self._equal.first("saved", kind, name, key) if self.uses_saved else None

    def at_place(self, call: Call) -> Record | None:
        """Return the record of format 1, or of a framework, that has the place of the call."""
        return self._equal.first("place", call.kind, call.name, call.place)

    def identical(self, call: Call) -> Record | None:
        """Return the first record with the identity and the cause of the call."""
        return self._equal.first("identical", *identity_of(call), self.cause_of(call))

    def identical_in_sequence(self, call: Call) -> Record | None:
        """Return the first record of a sequence with the identity of the call, and any cause."""
        return self._equal.first("sequence", *identity_of(call))

    def has_input(self, kind: str, name: str, input_digest: str) -> bool:
        return self._equal.first("input", kind, name, input_digest) is not None

    @cached_property
    def recorded_inputs(self) -> dict[tuple[str, str], set[str]]:
        """The inputs that earlier runs have recorded, claimed or not, for each kind and name."""
        inputs: dict[tuple[str, str], set[str]] = {}
        for record in self._earlier_records:
            inputs.setdefault((record.began.kind, record.began.name), set()).add(record.input)
        return inputs

    # --- Candidates -------------------------------------------------------------------------------

    def has_name(self, call: Call) -> bool:
        return self._similar.first("name", call.kind, call.name) is not None

    def has_function(self, call: Call) -> bool:
        return self._similar.first("function", call.kind, call.work) is not None

    def with_input_and_cause(self, call: Call) -> Iterator[Record]:
        return self._similar.all("input", call.kind, call.name, call.input, self.cause_of(call))

    def with_arguments(self, call: Call) -> Iterator[Record]:
        """Return the candidates with equal arguments and function, and any cause, scope or key."""
        contents = _content(call.args), (call.plain or call.input, call.captured)
        keys = [
            ("arguments", call.kind, call.name, *form, content, work)
            for form in _rival_forms(call)
            for content in contents
            for work in (call.work, None)
        ]
        # Several keys can fit. The one with the oldest record counts.
        firsts = ((self._similar.first(*key), key) for key in keys)
        found = [
            (first.began.id, key)
            for first, key in firsts
            if first is not None and self.has_function_of(call, first)
        ]
        return self._similar.all(*min(found, key=itemgetter(0))[1]) if found else iter(())

    def has_older_form(self, call: Call, record: Record) -> bool:
        """Whether an earlier release may have recorded the call before this record.

        That release had another function, key or scope for it. The given record would then belong
        to a later call, which only the new release has made.
        """
        if call.outer_scopes and self._has_older_in_outer_scope(call):
            return True
        if (call.kind, call.name) not in self._mixed_names:
            return False
        older = next(self.with_arguments(call), None) or self._oldest_before_scopes(call)
        if older is None or older.began.id >= record.began.id:
            return False
        form = bool(call.scope), call.keyed, call.work
        return self._members.first("form", call.kind, call.name, older.attempt, *form) is None

    def _has_older_in_outer_scope(self, call: Call) -> bool:
        """Whether an outer scope has an unclaimed record with this name from an earlier attempt.

        If the scope of the call has got the name only later, a release may have added that scope.
        """
        topic = "name", call.kind, call.name
        first = self._members.first(*topic, call.scope, False)
        if first is None:
            return False
        for scope in call.outer_scopes:
            older = next(iter(self._peers_with((*topic, scope, False)).unclaimed), None)
            if older and older.began.id < first.began.id and older.attempt != first.attempt:
                return True
        return False

    def _oldest_before_scopes(self, call: Call) -> Record | None:
        """For a call in a scope, return the oldest candidate with its name if that has no scope.

        If a release has added scopes and the arguments vary, this record can belong to the call.
        """
        oldest = self._similar.first("name", call.kind, call.name)
        return oldest if call.scope and oldest is not None and not oldest.scope else None

    def next_in_order(self, call: Call) -> Iterator[Record]:
        """Return the candidates with the call's name in its sequence, or else with its cause."""
        return self._similar.all(*self.order_key(call))

    def order_key(self, call: Call) -> Key:
        """Return the key that the calls share whose records `next_in_order` lists."""
        cause = None if call.in_sequence else self.cause_of(call)
        return "order", call.kind, call.name, call.scope, cause

    # --- Peers, which include claimed records -----------------------------------------------------

    def may_be_renamed(self, call: Call, record: Record) -> bool:
        """Whether the call can be the recorded step under a new name.

        If the attempt that has stored the record has used both names, they are two steps.
        """
        return self._members.first("named", call.kind, call.name, record.attempt) is None

    def has_function_of(self, call: Call, record: Record) -> bool:
        """Whether the function of a call is the recorded one, or that one under a new name.

        If the attempt that has stored the record has used both names, they are two functions.
        """
        if record.began.work in ("", call.work):
            return True
        return self._members.first("used", call.kind, call.name, record.attempt, call.work) is None

    def has_siblings(self, record: Record) -> bool:
        """Whether the outcome that has caused this record has caused another one too."""
        siblings = self._members.all("cause", record.scope, record.cause)
        return any(each is not record for each in siblings)

    def peers(self, call: Call) -> Peers:
        """Return the records that have the name and the scope of the call, and no key."""
        return self._peers_with(("name", call.kind, call.name, call.scope, False))

    def rivals_by_name(self, call: Call) -> Iterator[Peers]:
        """Yield the groups of records with the call's name that could belong to it."""
        for form in _rival_forms(call):
            yield self._peers_with(("name", call.kind, call.name, *form))

    def rivals_in_any_scope(self, call: Call) -> Iterator[Peers]:
        """Return the records with the name of the call that have a scope or a key."""
        for form in (_ANY_SCOPE, False), (_ANY_SCOPE, True), (0, True):
            yield self._peers_with(("name", call.kind, call.name, *form))

    def rivals_by_function(self, call: Call) -> Iterator[Peers]:
        """Yield the groups of records with the call's function that could belong to it."""
        for form in _rival_forms(call):
            yield self._peers_with(("function", call.kind, call.work, *form))
        if call.keyed:
            yield self._peers_with(("function and key", call.kind, call.work, call.input))

    def _peers_with(self, key: Key) -> Peers:
        cache_key = *key, self.availability.has_read_snapshot
        if cache_key not in self._peers:
            records = list(self._members.all(*key))
            peers = self._peers[cache_key] = Peers(records)
            for record in records:
                self._peers_of[record].append(peers)
        return self._peers[cache_key]


def identity_of(call: Call) -> Key:
    """Return what equal calls have in common, apart from their cause."""
    return call.kind, call.name, call.input, call.captured, call.work


def recorded_identity(record: Record) -> Key:
    """Return `identity_of` the call that has made this record."""
    return record.began.kind, record.began.name, record.input, record.captured, record.began.work


def _is_unclaimed(record: Record) -> bool:
    return not record.is_claimed


def _content(args: dict[str, str]) -> tuple[str, ...]:
    """Return the digests of arguments without their names, which a release can change."""
    return tuple(sorted(args.values()))


def _rival_forms(call: Call) -> Iterator[tuple[int, bool]]:
    """Yield the forms of the records that could belong to a call.

    A *form* is the scope of a record, and whether it has an explicit key.
    Two keys or two scopes tell calls apart. But a release can add or remove a key or a scope, and
    add a scope inside another one.
    """
    scopes = (call.scope, *call.outer_scopes, 0) if call.scope else (0, _ANY_SCOPE)
    for scope in scopes:
        yield scope, False
        if not call.keyed:
            yield scope, True


def _forms_of(record: Record) -> Iterator[tuple[int, bool]]:
    """Yield the forms under which `_rival_forms` looks for this record."""
    yield record.scope, record.is_keyed
    if record.scope:
        yield _ANY_SCOPE, record.is_keyed


def _written_form(record: Record) -> tuple[bool, bool, str]:
    """Return what a release can change in a call that keeps its name and its arguments."""
    return bool(record.scope), record.is_keyed, record.began.work


def _names_with_several_forms(records: Iterable[Record]) -> set[tuple[str, str]]:
    """Return the kinds and names whose records have more than one `_written_form`."""
    forms = {(each.began.kind, each.began.name, _written_form(each)) for each in records}
    counts = Counter((kind, name) for kind, name, _ in forms)
    return {name for name, count in counts.items() if count > 1}


def _equal_keys(record: Record) -> Iterator[Key]:
    """Yield the keys of a record in the table for equal calls."""
    began = record.began
    if record.is_superseded:
        return
    if record.is_saved:
        yield "saved", began.kind, began.name, record.input
        yield "saved", began.kind, began.name, record.input, began.cause
    elif record.is_by_name or record.is_keyed:
        yield "key", began.kind, began.name, began.key
        if began.place:
            yield "place", began.kind, began.name, began.place
    else:
        yield "identical", *recorded_identity(record), record.cause
        if record.in_sequence:
            yield "sequence", *recorded_identity(record)
    yield "input", began.kind, began.name, record.input


def _can_differ(record: Record) -> bool:
    """Whether a call that is not equal to this record could still be its call."""
    if record.is_keyed:
        return not (record.began.optional or record.began.kind == RESULT)
    # Format 1 has rows for failed tries too, and its replay never needs them.
    return not record.is_by_name or record.ended is not None


def _similar_keys(record: Record) -> Iterator[Key]:
    """Yield the keys of a record in the table of candidates."""
    if not _can_differ(record):
        return
    began = record.began
    topic = began.kind, began.name
    yield "name", *topic
    if began.work:
        yield "function", began.kind, began.work
    content = (record.input, record.captured) if began.args is None else _content(began.args)
    for form in _forms_of(record):
        yield "arguments", *topic, *form, content, began.work
        yield "arguments", *topic, *form, content, None
    if not (record.is_keyed or record.is_by_name):
        yield "input", *topic, record.input, record.cause
        yield "order", *topic, record.scope, None if record.in_sequence else record.cause


def _peer_keys(record: Record) -> Iterator[Key]:
    """Yield the keys of a record in the table of peers."""
    if not _can_differ(record):
        return
    began = record.began
    yield "named", began.kind, began.name, record.attempt
    yield "used", began.kind, began.name, record.attempt, began.work
    yield "form", began.kind, began.name, record.attempt, *_written_form(record)
    if not record.in_sequence:
        yield "cause", record.scope, record.cause
    for form in _forms_of(record):
        yield "name", began.kind, began.name, *form
        yield "function", began.kind, began.work, *form
    if record.is_keyed:
        yield "function and key", began.kind, began.work, record.input


def _may_start_from_top(records: Collection[Record]) -> bool:
    """Whether a call can belong to a saved record after the function has read its snapshot.

    If a newer record has the name of a saved one, the function is a loop, and skips the saved ones.
    Only a call after the `save` can show that it is no loop, so a carried record is not enough.
    """
    if all(record.is_saved or record.is_carried for record in records):
        return False
    saved: set[tuple[str, str]] = set()
    newer: set[tuple[str, str]] = set()
    for record in records:
        is_unnamed = record.began.kind == ANSWER and not record.began.place
        name = record.began.name, record.input if is_unnamed else ""
        if record.is_saved:
            saved.add(name)
        else:
            newer.add(name)
    return saved.isdisjoint(newer)
