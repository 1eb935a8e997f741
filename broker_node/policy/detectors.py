"""Searches the text of a payload for several kinds at once.

The time is proportional to its length, for every pattern.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from functools import cached_property, lru_cache
from itertools import islice
from types import MappingProxyType
from typing import Any, Final, NamedTuple

from broker_node.policy.forms import Candidate, Form, TextKind
from broker_node.policy.kinds import TEXT_KINDS
from broker_node.policy.sentences import unfinished_chars
from mq9.common.config.limits import (
    CHECK_LINES_MAX,
    PATTERN_HELD_CHARS_MAX,
    PATTERN_INSTRUCTIONS_MAX,
    POLICY_CANDIDATES_MAX,
)
from mq9.policy.readers import spend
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


class _Judged(NamedTuple):
    """A match of a form, and whether it has passed the form's test, such as a checksum."""

    match: Match
    candidate: Candidate
    is_real: bool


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

    def find(self, payload: bytes) -> dict[str, int]:
        """How often each kind is in the payload and its attachments; only kinds that are there."""
        counts: dict[str, int] = {}
        for readings in searched_texts(payload) if self._kinds else ():
            for name, (_, matches) in self.best_matches(readings).items():
                counts[name] = counts.get(name, 0) + len(matches)
        return counts

    def best_matches(self, readings: Iterable[bytes]) -> dict[str, tuple[bytes, list[Match]]]:
        """Return, for each kind found, the reading with the most matches and those matches."""
        best: dict[str, tuple[bytes, list[Match]]] = {}
        for text in readings:
            spend(len(text))
            if not self._search_any(text):
                continue
            spend(len(text))
            for name, kind in self._kinds.items():
                matches = self._matches(kind, text)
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

    def _matches(self, kind: TextKind, text: bytes) -> list[Match]:
        """The matches in their order. Several forms can find the same one."""
        by_start = {match.start: match for form in kind.forms for match in self._search(form, text)}
        return sorted(by_start.values())[:POLICY_CANDIDATES_MAX]

    def _search(self, form: Form, text: bytes) -> list[Match]:
        candidates = _candidates(form, self._expressions[form], text)
        read = list(islice(candidates, POLICY_CANDIDATES_MAX))
        found, has_ids = _without_ids(form, read)
        if found or (following := next(candidates, None)) is None:
            return found
        if has_ids:  # Long lists of ids are common, and their rest need not consist of ids.
            return _without_ids(form, [*read, following, *candidates])[0]
        return [following.match]  # the limit must not hide the rest, so the next candidate counts


@lru_cache(CHECK_LINES_MAX)
def _shared_detector(kinds: frozenset[str], patterns: tuple[tuple[str, str], ...]) -> Detector:
    return Detector(kinds, dict(patterns))


def _candidates(form: Form, expression: Any, text: bytes) -> Iterator[_Judged]:
    position = 0
    while (match := _next_match(expression, text, position)) is not None:
        spend(_CANDIDATE_WORK)
        start, end = match
        before, after = text[max(start - _BEFORE_BYTES, 0) : start], text[end : end + _AFTER_BYTES]
        candidate = Candidate(text[start:end], before, after)
        is_real = form.is_real(candidate)
        yield _Judged(match, candidate, is_real)
        # A near miss can contain the beginning of a real match.
        position = max(end - form.overlap_bytes, start + 1) if is_real else start + 1


def _without_ids(form: Form, read: list[_Judged]) -> tuple[list[Match], bool]:
    """Return the real matches outside lists of ids, and whether there is such a list."""
    real = {each.match: each.candidate for each in read if each.is_real}
    near_misses = [each.candidate for each in read if not each.is_real]
    id_fields = _id_fields(real.values(), near_misses) if form.resembles_ids else set()
    if not id_fields:
        return list(real), False
    return [match for match, candidate in real.items() if candidate.field not in id_fields], True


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
