"""Searches the text of a payload for several kinds at once. The time is proportional to its length, for every pattern."""

from __future__ import annotations

from collections.abc import Mapping
from functools import cached_property
from types import MappingProxyType
from typing import Any, Final

from mq9.limits import PATTERN_INSTRUCTIONS_MAX, POLICY_CANDIDATES_MAX
from mq9.policy.kinds import TEXT_KINDS, TextKind
from mq9.policy.texts import searched_texts

_BEFORE_BYTES: Final = 40  # that a kind sees of the text before a candidate


def _compile(expression: str, *, has_groups: bool = False) -> Any:
    """Raises ValueError. RE2 keeps the latest expressions, so a new version of the access document compiles only new ones."""
    import re2  # noqa: PLC0415  # a package of the server, which most commands do not need

    options = re2.Options()
    options.log_errors = False
    options.never_capture = not has_groups
    try:
        return re2.compile(expression.encode(), options)
    except re2.error as failure:
        raise ValueError(failure.args[0].decode(errors="replace")) from None


def check_pattern(pattern: str) -> None:
    """Raise ValueError with the reason if an operator cannot use this pattern."""
    compiled = _compile(pattern)
    _compile(f"(?:{pattern})")  # an open \Q would take the patterns after it
    if compiled.programsize > PATTERN_INSTRUCTIONS_MAX:
        raise ValueError(
            r"it is too large: use fewer repetitions, or a range of letters instead of \pL"
        )
    if compiled.search(b""):
        raise ValueError("it matches an empty text, and so every message")


class Detector:
    """Finds these kinds. `patterns` contains the expressions of the operator; kinds that are not in text are ignored."""

    def __init__(
        self, kinds: frozenset[str], patterns: Mapping[str, str] = MappingProxyType({})
    ) -> None:
        self._own = {
            name: TextKind(f"(?:{pattern})") for name, pattern in patterns.items() if name in kinds
        }
        self._kinds = {name: kind for name, kind in TEXT_KINDS.items() if name in kinds} | self._own

    def __bool__(self) -> bool:
        return bool(self._kinds)

    @cached_property
    def _search_any(self) -> Any:
        return _compile("|".join(f"(?:{kind.expression})" for kind in self._kinds.values())).search

    @cached_property
    def _expressions(self) -> dict[str, Any]:
        return {
            name: _compile(kind.expression, has_groups=name not in self._own)
            for name, kind in self._kinds.items()
        }

    def find(self, payload: bytes) -> dict[str, int]:
        """How often each kind is in the payload; only kinds that are there."""
        found: dict[str, int] = {}
        for text in searched_texts(payload) if self._kinds else ():
            if self._search_any(text):
                for name in self._kinds:
                    if (count := self._count(name, text)) > found.get(name, 0):
                        found[name] = count
        return found

    def _count(self, name: str, text: bytes) -> int:
        expression, kind = self._expressions[name], self._kinds[name]
        count = position = 0
        for _ in range(POLICY_CANDIDATES_MAX):
            match = expression.search(text, position) if position < len(text) else None
            if match is None:
                return count
            start, end = match.span(match.lastindex or 0)
            is_found = kind.is_real(text[start:end], text[max(start - _BEFORE_BYTES, 0) : start])
            count += is_found
            # A number before a card can be a part of a candidate that is no finding.
            position = max(end - kind.overlap_bytes, start + 1) if is_found else start + 1
        return count or int(expression.search(text, position) is not None)
