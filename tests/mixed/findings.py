"""The kinds of violations that a checker reports for a history."""

from collections.abc import Callable
from typing import Any

from tests.mixed.verdict import Kind, Verdict

LOST, REPEATED, WRONG = Kind.LOST, Kind.REPEATED, Kind.WRONG


def kinds(check: Callable[..., None], *history: Any) -> set[Kind]:
    """Run a checker on a history, and return the kinds of its findings."""
    verdict = Verdict()
    check(verdict, *history)
    return {finding.kind for finding in verdict.found}
