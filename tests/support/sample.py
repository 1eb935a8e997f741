"""The fixed set of slow tests that CI runs: every test function, with its large parameter matrix reduced pairwise.

The cases of a function depend only on this function. The constants below set the size of the set.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable, Iterable
from hashlib import sha256
from itertools import combinations
from typing import Final, NamedTuple

WHOLE_CASES_MAX: Final = 20  # a function with more cases keeps each pair of parameter values
PAIRWISE_CASES_MAX: Final = 400  # a function whose pairs need more cases keeps each single value
LANGUAGES_MAX: Final = 2  # for one conformance test: the reference, and others that the name of the test selects
REFERENCE_LANGUAGE: Final = "python"


class Case(NamedTuple):
    """One call of a test function."""

    name: str  # the path of its file, `::`, and its name with the parameters
    values: tuple[Hashable, ...] = ()  # one for each parameter
    language: str = ""  # of the client that a test of the conformance suite uses

    @property
    def path(self) -> str:
        return self.name.partition("::")[0]

    @property
    def function(self) -> str:
        return self.name.partition("[")[0]


def sample(cases: Iterable[Case], *, languages_max: int = LANGUAGES_MAX) -> set[Case]:
    """The cases that CI runs. Their order has no effect."""
    functions: defaultdict[str, list[Case]] = defaultdict(list)
    for case in sorted(cases, key=lambda case: _digest(case.name)):
        functions[case.function].append(case)
    return {case for matrix in functions.values() for case in _reduced(_in_languages(matrix, languages_max))}


def _digest(text: str) -> bytes:
    """For an order that is the same on all machines, and does not favour the first values of the alphabet."""
    return sha256(text.encode()).digest()


def _in_languages(matrix: list[Case], count: int) -> list[Case]:
    languages = dict.fromkeys(case.language for case in matrix)
    kept = sorted(languages, key=lambda language: language != REFERENCE_LANGUAGE)[:count]
    return [case for case in matrix if case.language in kept]


def _reduced(matrix: list[Case]) -> list[Case]:
    if len(matrix) <= WHOLE_CASES_MAX or len(matrix[0].values) < 2:
        return matrix
    pairwise = _cover(matrix, strength=2)
    return pairwise if len(pairwise) <= PAIRWISE_CASES_MAX else _cover(matrix, strength=1)


def _cover(matrix: list[Case], *, strength: int) -> list[Case]:
    """Cases that contain each combination of `strength` values in the matrix. Greedy: the next case adds the most."""
    missing = {case: set(combinations(enumerate(case.values), strength)) for case in matrix}
    selected = []
    while missing:
        best = max(missing, key=lambda case: len(missing[case]))
        selected.append(best)
        covered = missing[best]
        missing = {case: rest for case, own in missing.items() if (rest := own - covered)}
    return selected
