"""Compares the arguments of a call with those of its *peers*: the records with one name. No IO.

An argument can differ for two reasons. It names another item, or it varies between runs, as a token
or a timestamp does. One record cannot show which reason applies, but several can: the item is what
tells them apart. Each question takes constant time for a call, after one pass over the records.
"""

from collections import Counter, OrderedDict, defaultdict
from collections.abc import Collection, Sequence

from mq9.client.replay.calls import ALL_CAPTURED, WHOLE_INPUT, Call
from mq9.client.replay.journal import Record

_Value = tuple[str, str]  # The name of an argument, and its digest.
_Values = tuple[_Value, ...]
_Origin = tuple[bool, int, frozenset[str]]  # See `Peers._origin`.
_Group = tuple[_Origin, _Values, bool]  # The flag is `twin`.


class Peers:
    """Records with one name or one function. `remove` must learn of each that is claimed."""

    def __init__(self, records: Sequence[Record]) -> None:
        self.size = len(records)
        self.unclaimed: OrderedDict[Record, None] = OrderedDict()
        self.firm_count = 0  # How many unclaimed records have followed no void error.
        self.fallback_count = 0  # How many unclaimed records may be failed fallbacks.
        self._has_old_records = any(each.began.args is None for each in records)
        self._records = records
        self._owners: defaultdict[_Value, list[Record]] = defaultdict(list)
        self._origin_sizes = Counter(map(self._origin, records))
        self._unclaimed_values: Counter[_Value] = Counter()
        self._unclaimed_names: Counter[str] = Counter()
        self._unclaimed_causes: Counter[int] = Counter()
        # The results of `_variants`, for each tuple of argument names.
        self._projections: dict[tuple[str, ...], dict[_Group, set[_Values]]] = {}
        for record in records:
            for value in self._recorded(record).items():
                self._owners[value].append(record)
            if not record.is_claimed:
                self.unclaimed[record] = None
                self._count(record, 1)
        self._telling = self._telling_names()

    def remove(self, record: Record) -> None:
        """Stop counting a record as unclaimed."""
        if record in self.unclaimed:
            del self.unclaimed[record]
            self._count(record, -1)

    def _count(self, record: Record, change: int) -> None:
        for name, digest in self._recorded(record).items():
            self._unclaimed_values[name, digest] += change
            self._unclaimed_names[name] += change
        self._unclaimed_causes[record.cause] += change
        if not record.is_after_void:
            self.firm_count += change
        if record.may_be_failed_fallback:
            self.fallback_count += change

    # --- Arguments --------------------------------------------------------------------------------

    def _given(self, call: Call) -> dict[str, str]:
        """Return the arguments of a call, in the form that all of these records have."""
        return _as_old_arguments(call.input, call.captured) if self._has_old_records else call.args

    def _recorded(self, record: Record) -> dict[str, str]:
        """Return the arguments of a record, in the form that all of these records have."""
        if self._has_old_records:
            return _as_old_arguments(record.input, record.captured)
        return record.began.args or {}

    def _origin(self, record: Record) -> _Origin:
        """Return what the items of one fan-out have in common: their cause and their parameters."""
        return record.in_sequence, record.cause, frozenset(self._recorded(record))

    def _telling_names(self) -> set[str]:
        """Return the arguments that tell the records of one run apart. A token does not."""
        return {
            name
            for (_, name), digests in self._digests_by_run_and_name().items()
            if len(digests) > 1
        }

    def _digests_by_run_and_name(self) -> dict[tuple[int, str], set[str]]:
        digests: defaultdict[tuple[int, str], set[str]] = defaultdict(set)
        for (name, digest), owners in self._owners.items():
            for record in owners:
                digests[record.attempt, name].add(digest)
        return digests

    def _variants(self, origin: _Origin, values: _Values) -> set[_Values]:
        """Return how the records with this origin and these values differ from each other."""
        names = tuple(name for name, _ in values)
        if names not in self._projections:
            projection = self._projections[names] = defaultdict(set)
            for record in self._records:
                recorded = self._recorded(record)
                projected = tuple((name, recorded.get(name, "")) for name in names)
                telling = sorted(each for each in recorded.items() if each[0] in self._telling)
                projection[self._origin(record), projected, record.began.twin].add(tuple(telling))
        # A twin was equal to an earlier call of its run, so it is no further item.
        groups = self._projections[names]
        return groups[origin, values, False] or groups[origin, values, True]

    # --- Questions --------------------------------------------------------------------------------

    def singled_out(self, call: Call, ignored: Collection[str] = ()) -> list[Record]:
        """Return the records that share a value with the call which no other record has.

        The arguments with the `ignored` names do not count.
        """
        if self.size < 2:
            return []
        values = (each for each in self._given(call).items() if each[0] not in ignored)
        owners = (self._owners.get(value, ()) for value in values)
        return [each[0] for each in owners if len(each) == 1]

    def unclaimed_singled_out(self, call: Call) -> Record | None:
        """Return the first unclaimed record that an argument of the call singles out."""
        return next((each for each in self.singled_out(call) if each in self.unclaimed), None)

    def is_alone(self, record: Record) -> bool:
        """Whether no other record has the cause and the parameters of this one."""
        return self._origin_sizes[self._origin(record)] == 1

    def has_parameters_of(self, call: Call, record: Record) -> bool:
        return self._given(call).keys() == self._recorded(record).keys()

    def agrees_in_item(self, call: Call, record: Record) -> bool:
        """Whether the agreeing arguments together exclude each record for another item."""
        agreeing = tuple(sorted(self._given(call).items() & self._recorded(record).items()))
        return len(self._variants(self._origin(record), agreeing)) == 1

    def differs_in_item(self, call: Call, record: Record) -> bool:
        """Whether the call differs in an argument that tells the records apart."""
        differing = self._given(call).items() - self._recorded(record).items()
        return any(name in self._telling for name, _ in differing)

    def is_shared(self, record: Record, name: str) -> bool:
        """Whether another record has the value that this one has for an argument."""
        value = name, self._recorded(record).get(name, "")
        return len(self._owners.get(value, ())) > 1

    def has_unclaimed_cause(self, cause: int) -> bool:
        return self._unclaimed_causes[cause] > 0

    def differs_from_unclaimed(self, call: Call) -> bool:
        """Whether the call has nothing in common with any unclaimed record, except constants."""
        given = self._given(call).items()
        for value in given:
            is_constant = self.size > 1 and len(self._owners.get(value, ())) == self.size
            if self._unclaimed_values[value] and not is_constant:
                return False

        # A record that lacks an argument could belong to any item.
        return any(
            self._unclaimed_names[name] == len(self.unclaimed)
            and not self._unclaimed_values[name, digest]
            for name, digest in given
        )


def _as_old_arguments(whole_input: str, captured: str) -> dict[str, str]:
    """Return the two digests that release 0.7 has stored, as if they were arguments."""
    if captured:
        return {WHOLE_INPUT: whole_input, ALL_CAPTURED: captured}
    return {WHOLE_INPUT: whole_input}
