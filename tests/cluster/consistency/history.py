"""A history of operations, and Porcupine's verdict on it.

An object, such as a task, is a record of fields, which begin empty. Each reply makes a `Claim`
about them. A history is linearizable if each operation has a moment between its request and its
reply, such that all claims hold in this order. For a read that may be stale, this moment may be
so much earlier than its request.
"""

import json
import subprocess
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final

from tests.interop.programs import Program, prepare

PORCUPINE: Final = Program(
    "the linearizability checker",
    "porcupine",
    ("go",),
    (("go", "mod", "download"),),
    (("go", "build", "-o", "{build}/check", "."),),
    ("{build}/check",),
    root=Path(__file__).parent,
)


def _text(value: object) -> str:
    """None, False and 0 all mean an empty field."""
    return str(value or "")


def _alternatives(fields: dict[str, object]) -> dict[str, list[str]]:
    return {
        name: [_text(each) for each in (value if isinstance(value, tuple) else (value,))]
        for name, value in fields.items()
    }


@dataclass(frozen=True)
class Claim:
    """What the fields of an object were before an operation, and how it has changed them."""

    needs: dict[str, list[str]] = field(default_factory=dict)
    excludes: dict[str, list[str]] = field(default_factory=dict)
    writes: dict[str, str] = field(default_factory=dict)
    counter: str = ""

    def sets(self, **fields: object) -> Claim:
        return replace(self, writes={name: _text(value) for name, value in fields.items()})

    def increments(self, name: str) -> Claim:
        return replace(self, counter=name)


ALWAYS: Final = Claim()


def was(**fields: object) -> Claim:
    """Each field had this value, or one of a tuple."""
    return Claim(needs=_alternatives(fields))


def was_not(**fields: object) -> Claim:
    return Claim(excludes=_alternatives(fields))


@dataclass(frozen=True)
class Operation:
    """One request. Without `end_s`, its outcome is unknown: it takes effect at most once."""

    key: str  # the name of its object
    command: str
    claim: Claim
    start_s: float
    end_s: float | None
    stale_s: float = 0.0
    is_success: bool = True
    details: str = ""

    def __str__(self) -> str:
        end = "unknown" if self.end_s is None else f"{self.end_s:.3f}"
        claim = {name: part for name, part in vars(self.claim).items() if part}
        return f"{self.start_s:.3f} to {end}: {self.command} {claim} {self.details}"


def _encode(operation: Operation) -> dict[str, Any]:
    start_s = max(0.0, operation.start_s - operation.stale_s)
    times = {"start": round(start_s * 1e9), "end": round((operation.end_s or 0) * 1e9)}
    return times | vars(operation.claim)


def violations(history: Iterable[Operation]) -> dict[str, str]:
    """Return a report for each object whose replies contradict each other."""
    objects: dict[str, list[Operation]] = defaultdict(list)
    for operation in sorted(history, key=lambda each: each.start_s):
        if operation.claim != ALWAYS:  # It would fit anywhere, and only lengthen the search.
            objects[operation.key].append(operation)
    encoded = json.dumps({key: list(map(_encode, each)) for key, each in objects.items()})
    verdict = subprocess.check_output(prepare(PORCUPINE), input=encoded, text=True)
    return {key: _report(objects[key], index) for key, index in json.loads(verdict).items()}


def _report(operations: list[Operation], index: int) -> str:
    impossible = operations[index]
    earlier = [f"    {each}" for each in operations if each.start_s <= impossible.end_s]
    return "\n".join([f"{impossible.key}: no order explains {impossible}", *earlier[-30:]])
