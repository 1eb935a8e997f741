"""The violations of a run, and the comparisons that several checkers need. This module knows no broker."""

from collections import Counter
from collections.abc import Hashable, Iterable
from enum import StrEnum
from itertools import pairwise
from typing import Final, NamedTuple

EXAMPLES: Final = 6  # that a line shows
LINE_CHARACTERS_MAX: Final = 900


class Kind(StrEnum):
    LOST = "lost"  # a confirmed operation, or its consequence, is missing
    REPEATED = "repeated"
    # a reply or a delivery contradicts another one: a stale read, a wrong result, a wrong order
    WRONG = "wrongly confirmed"
    FAILED = "other failures"  # a process ends, logs a traceback, or does not recover


class Finding(NamedTuple):
    subject: str
    kind: Kind
    text: str


class Verdict:
    """Each violation counts once, also if several checks find it."""

    def __init__(self) -> None:
        self.found: dict[Finding, dict[str, None]] = {}  # the values are ordered sets

    def report(self, subject: str, kind: Kind, text: str, items: Iterable[object]) -> None:
        """Each of the items is one violation."""
        for item in items:
            self.found.setdefault(Finding(subject, kind, text), {})[str(item)] = None

    def present(
        self, subject: str, expected: Iterable[Hashable], found: Iterable[Hashable]
    ) -> None:
        have = set(found)
        self.report(subject, Kind.LOST, "missing", (each for each in expected if each not in have))

    def once(self, subject: str, expected: Iterable[Hashable], found: Iterable[Hashable]) -> None:
        """All expected values are found. Others may be found too, because an operation without a reply can have happened."""
        counts = Counter(found)
        self.present(subject, expected, counts)
        self.report(
            subject,
            Kind.REPEATED,
            "more than once",
            (each for each, count in counts.items() if count > 1),
        )

    def in_order(self, subject: str, found: Iterable[int]) -> None:
        """The numbers rise. Only the first occurrence of each one matters."""
        self.report(
            subject,
            Kind.WRONG,
            "out of order",
            ((a, b) for a, b in pairwise(dict.fromkeys(found)) if b < a),
        )

    def once_in_order(self, subject: str, expected: Iterable[int], found: list[int]) -> None:
        self.once(subject, expected, found)
        self.in_order(subject, found)

    def count(self, kind: Kind) -> int:
        return sum(len(items) for finding, items in self.found.items() if finding.kind is kind)

    def merge(self, other: Verdict, kinds: Iterable[Kind] = Kind) -> list[str]:
        """Add the violations of these kinds. Returns one line for each finding that has new ones."""
        lines, wanted = [], set(kinds)
        for finding, items in other.found.items():
            new = [item for item in items if item not in self.found.get(finding, ())]
            if new and finding.kind in wanted:
                self.report(*finding, new)
                line = f"VIOLATION {finding.subject}: {len(new)} {finding.kind}, {finding.text}: {'; '.join(new[:EXAMPLES])}"
                lines.append(line[:LINE_CHARACTERS_MAX])
        return lines
