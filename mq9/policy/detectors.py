"""Searches the text of a payload for several kinds at once.

The time is proportional to its length, for every pattern.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import cached_property, lru_cache
from types import MappingProxyType
from typing import Any, Final, NamedTuple

from mq9.common.config.limits import (
    CHECK_LINES_MAX,
    PATTERN_HELD_CHARS_MAX,
    PATTERN_INSTRUCTIONS_MAX,
    POLICY_CANDIDATES_MAX,
)
from mq9.policy.forms import Candidate, Form, TextKind
from mq9.policy.kinds import TEXT_KINDS
from mq9.policy.readers import spend
from mq9.policy.sentences import unfinished_chars
from mq9.policy.texts import searched_texts, with_ascii_digits

# What a form sees around a candidate. The headers of a PEM file come before its key.
_BEFORE_BYTES: Final = 64
_AFTER_BYTES: Final = 200
_CANDIDATE_WORK: Final = 400  # One candidate takes as long as a pass over so many bytes.


def _compile(expression: str, *, has_groups: bool = False) -> Any:
    """Compile an RE2 expression. Raises ValueError.

    RE2 caches recent expressions, so a new access document compiles only the new ones.
    """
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


class Match(NamedTuple):
    """Where a kind is in a text, in bytes."""

    start: int
    end: int


@dataclass(slots=True)
class Coverage:
    """Tells the caller of a search whether a limit has ended it without a finding."""

    is_complete: bool = True


class Detector:
    """Finds these kinds, and ignores those that are not in text.

    `patterns` has the expressions of the operator. One with the name of a kind replaces it.
    """

    def __init__(
        self, kinds: frozenset[str], patterns: Mapping[str, str] = MappingProxyType({})
    ) -> None:
        self._own = {
            name: TextKind((Form(f"(?:{pattern})"),))
            for name, pattern in patterns.items()
            if name in kinds
        }
        self._kinds = {name: kind for name, kind in TEXT_KINDS.items() if name in kinds} | self._own
        self._patterns = tuple((name, patterns[name]) for name in self._own)

    def __reduce__(self) -> tuple[object, ...]:
        """Pickle only the definition. The other process compiles it once."""
        return _shared_detector, (frozenset(self._kinds), self._patterns)

    def __bool__(self) -> bool:
        return bool(self._kinds)

    @cached_property
    def _search_any(self) -> Any:
        forms = [form for kind in self._kinds.values() for form in kind.forms]
        return _compile("|".join(f"(?:{form.expression})" for form in forms)).search

    @cached_property
    def _expressions(self) -> dict[Form, Any]:
        return {
            form: _compile(form.expression, has_groups=name not in self._own)
            for name, kind in self._kinds.items()
            for form in kind.forms
        }

    @cached_property
    def _search_beginning(self) -> Any:
        """The function that finds the start of a match at the end of a text.

        It is None if no kind defines a `beginning`, as when all kinds are custom patterns.
        """
        beginnings = [f"(?:{kind.beginning})" for kind in self._kinds.values() if kind.beginning]
        return _compile(rf"(?:{'|'.join(beginnings)})\z").search if beginnings else None

    def find(self, payload: bytes, coverage: Coverage | None = None) -> dict[str, int]:
        """How often each kind is in the payload and its attachments; only kinds that are there."""
        counts: dict[str, int] = {}
        for readings in searched_texts(payload) if self._kinds else ():
            for name, (_, matches) in self.best_matches(readings, coverage).items():
                counts[name] = counts.get(name, 0) + len(matches)
        return counts

    def count(self, payload: bytes) -> tuple[dict[str, int], Coverage]:
        """Return the result of `find` with its coverage. This is a search for a `Reader`."""
        coverage = Coverage()
        return self.find(payload, coverage), coverage

    def best_matches(
        self, readings: Iterable[bytes], coverage: Coverage | None = None
    ) -> dict[str, tuple[bytes, list[Match]]]:
        """Return, for each kind found, the reading with the most matches and those matches."""
        best: dict[str, tuple[bytes, list[Match]]] = {}
        for text in readings:
            spend(len(text))
            if not self._search_any(text):
                continue
            spend(len(text))
            for name, kind in self._kinds.items():
                matches = self._matches(kind, text, coverage or Coverage())
                if matches and (name not in best or len(matches) > len(best[name][1])):
                    best[name] = text, matches
        return best

    def undecided_chars(self, text: str) -> int:
        """How many characters at the end of a text can be the beginning of a match."""
        encoded = with_ascii_digits(text).encode()
        found = self._search_beginning and self._search_beginning(encoded)
        built_in = len(encoded[found.start() :].decode()) if found else 0
        if not self._own:
            return built_in
        return max(built_in, min(unfinished_chars(text), PATTERN_HELD_CHARS_MAX))

    def _matches(self, kind: TextKind, text: bytes, coverage: Coverage) -> list[Match]:
        """The matches in their order. Several forms can find the same one."""
        by_start = {
            match.start: match
            for form in kind.forms
            for match in self._search(form, text, coverage)
        }
        return sorted(by_start.values())[:POLICY_CANDIDATES_MAX]

    def _search(self, form: Form, text: bytes, coverage: Coverage) -> list[Match]:
        expression = self._expressions[form]
        real: dict[Match, Candidate] = {}
        near_misses: list[Candidate] = []
        position = 0
        match = _next_match(expression, text, position)
        for _ in range(POLICY_CANDIDATES_MAX):
            if match is None:
                break
            spend(_CANDIDATE_WORK)
            start, end = match
            before, after = (
                text[max(start - _BEFORE_BYTES, 0) : start],
                text[end : end + _AFTER_BYTES],
            )
            candidate = Candidate(text[start:end], before, after)
            if form.is_real(candidate):
                real[match] = candidate
                position = max(end - form.overlap_bytes, start + 1)
            else:
                near_misses.append(candidate)
                position = start + 1  # a near miss can contain the beginning of a real match
            match = _next_match(expression, text, position)

        id_fields = _id_fields(real.values(), near_misses) if form.resembles_ids else set()
        if id_fields:
            found = [each for each, candidate in real.items() if candidate.field not in id_fields]
            if match is not None and not found:
                coverage.is_complete = False  # The rest need not consist of ids.
            return found
        if match is not None and not real:
            return [match]  # the limit must not hide the rest, so the next candidate counts
        return list(real)


@lru_cache(CHECK_LINES_MAX)
def _shared_detector(kinds: frozenset[str], patterns: tuple[tuple[str, str], ...]) -> Detector:
    return Detector(kinds, dict(patterns))


def _next_match(expression: Any, text: bytes, position: int) -> Match | None:
    found = expression.search(text, position) if position < len(text) else None
    return None if found is None else Match(*found.span(found.lastindex or 0))


def _id_fields(real: Iterable[Candidate], near_misses: list[Candidate]) -> set[bytes]:
    """The fields whose numbers are ids.

    Nine of ten ids fail a checksum, whereas nearly all card numbers pass it. So a field has ids if
    at least two different numbers in it fail, and clearly more fail than pass. The allowance of one
    is for chance in short lists.
    """
    failed = Counter(field for field, _ in {(each.field, each.text) for each in near_misses})
    passed = Counter(each.field for each in real) if failed else Counter()
    return {
        field for field, count in failed.items() if count >= 2 and passed[field] <= count // 2 + 1
    }
