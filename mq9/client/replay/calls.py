"""A call of the present run, and the ways in which it can differ from the journal. No IO."""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

from mq9.client.replay.journal import Began, Record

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

# Records of release 0.7 and older have two digests in place of `args`. These are their names.
WHOLE_INPUT: Final = "(input)"
ALL_CAPTURED: Final = "(captured)"


@dataclass(slots=True, eq=False)
class Call:
    """A call as the client describes it. The machine sets only the last group of fields."""

    kind: str
    name: str

    # What the call is given. Everything is a digest.
    input: str  # The scope, and the explicit key or else the arguments. Idempotency keys use it.
    plain: str = ""  # `input` without the scope and the key, if the call has one of them.
    args: dict[str, str] = field(default_factory=dict)  # Each argument, by its name.
    captured: str = ""  # The arguments that `input` lacks, such as the variables of a closure.
    work: str = ""  # The name of a step's function.
    shape: str = ""  # The field names in the input. Other clients compare them in a replay.
    # The objects that the call uses, and that no argument describes. They are never stored.
    unseen: tuple[object, ...] = ()

    # Where the call comes from.
    cause: int = 0  # The id of the call whose outcome the branch has received last.
    scope: int = 0  # The number of the `task.branch` around the call, or 0.
    outer_scopes: Sequence[int] = ()  # The scopes around that one, from the inside.
    main: bool = False  # The function itself makes the call, outside every scope.
    ordered: bool = False  # The branch that owns the scope makes the call.
    forked: bool = False  # The branch has inherited the cause, and has received no outcome.
    shuffled: bool = False  # The order of a set can have given the call another item.
    raced: bool = False  # An argument can name the branch of its sequence that has ended first.
    # If something other than an outcome has woken the branch, this is how long that took.
    late_ms: int = 0
    site: str = ""  # The file and the line, for people.

    # How it is matched.
    keyed: bool = False  # `input` is an explicit key.
    exact: bool = False  # Its position says nothing: it has no name of its own, or is an approval.
    optional: bool = False  # A replay may skip the call.
    is_decision: bool = False  # The call is a step of a form or a race, and can wait for others.
    is_value: bool = False  # The call only records a time, an id or a random seed.
    placed: bool = False  # The call gets a `place`.
    place_base: int = 0  # If not 0, the scope counts its own places, starting after this number.
    child: str = ""  # For a subtask without a name, the start of its key in the broker.

    # Which error it reacts to.
    follows: Call | None = None  # The call whose outcome the branch has received last, or handles.
    handles: bool = False  # The call is in an `except` clause for the error of `follows`.
    joins: bool = False  # The branch has waited for others, and may have seen their errors.
    joined: frozenset[Call] = frozenset()  # The calls with those errors, if the client knows them.

    # Set by the machine.
    number: int = 0  # The count among all calls of the run.
    key: str = ""  # The explicit key, or else `input` with the count among the equal calls.
    place: int = 0  # The count among the calls with this name, or 0.
    timed: bool = False  # The call was made out of lockstep.
    twin: bool = False  # An earlier call is equal, but uses other unseen objects.
    passed: int = 0  # The highest id that earlier calls with this name have claimed.
    record: Record | None = None

    @property
    def in_sequence(self) -> bool:
        """Whether the call is in a sequence: the calls of the function itself, or of a scope."""
        return self.main or self.ordered


class Mismatch(Exception):
    """A difference between the replay and the journal. If it is raised, the task pauses.

    `token` names the difference, if an operator can decide it: see repairs.py.
    """

    def __init__(
        self,
        code: str,
        expected: Record | None = None,
        actual: Call | None = None,
        detail: str = "",
        token: str = "",
    ) -> None:
        super().__init__(code)
        self.code = code
        self.expected = expected
        self.actual = actual
        self.detail = detail
        self.token = token


def record_of(call: Call) -> Record:
    """Return the record of a call that the machine has released."""
    assert call.record is not None
    return call.record


def differing_arguments(call: Call, record: Record) -> list[str]:
    """Return the sorted names of the arguments in which a call differs from a record."""
    recorded = record.began.args
    if recorded is None:
        if record.input not in (call.input, call.plain):
            return [WHOLE_INPUT]
        return [ALL_CAPTURED] if record.captured != call.captured else []

    # A digest covers the position of its argument, so a renamed parameter makes no difference.
    if sorted(recorded.values()) == sorted(call.args.values()):
        return []
    names = recorded.keys() | call.args.keys()
    return sorted(name for name in names if recorded.get(name) != call.args.get(name))


class CallKeys:
    """Gives each call the `key` and the `place` from which its idempotency key derives."""

    def __init__(self) -> None:
        self._counts: defaultdict[tuple[str, ...], int] = defaultdict(int)
        self._used: set[tuple[str, str, str | int]] = set()  # The keys and places of records.

    def assign(self, call: Call) -> None:
        """Count a call among the equal ones, and among those with its name."""
        call.key = call.input if call.keyed else self._next_key(call)
        if call.placed:
            call.place = self._next_place(call)

    def make_unique(self, call: Call) -> None:
        """Advance the key and place of a new call past the recorded ones.

        Otherwise it would get the idempotency key of a call that has already run.
        """
        if not self._used:
            return
        while not call.keyed and (call.kind, call.name, call.key) in self._used:
            call.key = self._next_key(call)
        while call.placed and (call.kind, call.name, call.place) in self._used:
            call.place = self._next_place(call)

    def reserve(self, began: Began) -> None:
        """Keep new calls from getting the key and the place of this record."""
        self._used.add((began.kind, began.name, began.key))
        self._used.add((began.kind, began.name, began.place))

    def restart(self) -> None:
        """Count like a run that starts from a snapshot."""
        self._counts.clear()

    def _next_key(self, call: Call) -> str:
        return f"{call.input}.{self._next(call.kind, call.name, call.input)}"

    def _next_place(self, call: Call) -> int:
        return call.place_base + self._next(call.kind, call.name, str(call.place_base))

    def _next(self, *names: str) -> int:
        self._counts[names] += 1
        return self._counts[names]
