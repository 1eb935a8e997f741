"""Subjects, and patterns with the wildcards `*` (one token) and `>` (all further tokens)."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import accumulate
from operator import or_
from typing import Final

JS_PREFIX: Final = b"$JS."
# only inside brokers: the name of a stream and the subject of a publication follow
JS_PUBLISH_PREFIX: Final = b"$JS.PUB."

_WILDCARDS: Final = (b"*", b">")
_FORBIDDEN: Final = b"\0\t\n\x0c\r "


def is_valid(pattern: bytes) -> bool:
    """Whether this is a subject or a pattern."""
    tokens = pattern.split(b".")
    return (
        all(tokens)
        and b">" not in tokens[:-1]
        and len(pattern.translate(None, _FORBIDDEN)) == len(pattern)
    )


def is_literal(pattern: bytes) -> bool:
    """Whether the pattern has no wildcard."""
    return (b"*" not in pattern and b">" not in pattern) or not any(
        token in _WILDCARDS for token in pattern.split(b".")
    )


def literal_start(pattern: bytes) -> bytes:
    """The part of the pattern before its first wildcard."""
    tokens = pattern.split(b".")
    for position, token in enumerate(tokens):
        if token in _WILDCARDS:
            return b".".join([*tokens[:position], b""])
    return pattern


class PatternSet:
    """Compares a subject with hundreds of valid patterns in one step for each token. Each pattern is one bit of a number."""

    __slots__ = ("_by_length", "_columns", "_open")

    def __init__(self, patterns: Iterable[bytes]) -> None:
        self._columns: list[dict[bytes, int]] = []  # for each position: the patterns by their token
        self._by_length: dict[int, int] = {}
        for number, pattern in enumerate(patterns):
            tokens = pattern.split(b".")
            self._columns += [{b"*": 0, b">": 0} for _ in tokens[len(self._columns) :]]
            self._by_length[len(tokens)] = self._by_length.get(len(tokens), 0) | 1 << number
            for column, token in zip(self._columns, tokens, strict=False):
                column[token] = column.get(token, 0) | 1 << number
        # For each position: the patterns with `>` here or earlier.
        self._open: list[int] = list(
            accumulate([column[b">"] for column in self._columns], or_)
        ) or [0]

    def including(self, subject: bytes) -> int:
        """The patterns for which `matches` is true."""
        tokens, found, left = subject.split(b"."), 0, -1
        for column, token in zip(self._columns, tokens, strict=False):
            found |= left & column[b">"]
            left &= column.get(token, 0) | column[b"*"]
            if not left or token == b">":
                return found
        return found | left & self._by_length.get(len(tokens), 0)

    def overlapping(self, pattern: bytes, among: int = -1) -> int:
        """The patterns for which `overlap` is true."""
        tokens = pattern.split(b".")
        for position, token in enumerate(tokens):
            if not (among := self.after(among, position, token)):
                return 0
        return self.at_end(among, len(tokens), tokens[-1])

    def after(self, found: int, position: int, token: bytes) -> int:
        """Return the patterns in `found` that agree with this token: one step of `overlapping`."""
        if token not in _WILDCARDS:
            return found & (self.tokens_at(position).get(token, 0) | self.wild_at(position))
        if not position:
            return found & sum(self._by_length.values())
        return found & (~self._by_length.get(position, 0) | self._open_at(position))

    def at_end(self, found: int, count: int, last: bytes) -> int:
        """Return the patterns in `found` that fit a pattern of `count` tokens.

        This is the last step of `overlapping`.
        """
        return (
            found
            if last == b">"
            else found & (self._by_length.get(count, 0) | self._open_at(count - 1))
        )

    def tokens_at(self, position: int) -> dict[bytes, int]:
        """The patterns by their token at this position."""
        return self._columns[position] if position < len(self._columns) else {}

    def wild_at(self, position: int) -> int:
        """The patterns that accept every token at this position."""
        return self._open_at(position) | self.tokens_at(position).get(b"*", 0)

    def _open_at(self, position: int) -> int:
        return self._open[position if position < len(self._open) else -1]


class Filter:
    """Some valid patterns. A filter without patterns includes all subjects."""

    __slots__ = ("_others", "_starts", "is_all", "is_literal", "literals", "patterns")

    def __init__(self, patterns: Iterable[bytes] = ()) -> None:
        self.patterns = tuple(patterns) or (b">",)
        self.is_all = b">" in self.patterns
        self.literals = frozenset(filter(is_literal, self.patterns))
        wild = [pattern for pattern in self.patterns if pattern not in self.literals]
        self.is_literal = not wild
        # the most frequent filter
        is_start = len(wild) == 1 and literal_start(wild[0]) + b">" == wild[0]
        self._starts = (wild[0][:-1],) if is_start else ()
        self._others = PatternSet(wild) if wild and not is_start else None

    def matches(self, subject: bytes) -> bool:
        """Whether one of the patterns includes the subject."""
        if subject.startswith(self._starts) or subject in self.literals:
            return True
        return self._others is not None and self._others.including(subject) > 0

    def starts(self) -> list[bytes]:
        """The starts of all subjects that match, ascending; none begins with another one. A whole subject ends with byte 0."""
        found: list[bytes] = []
        for start in sorted(
            each + b"\0" if each in self.literals else literal_start(each) for each in self.patterns
        ):
            if not found or not start.startswith(found[-1]):
                found.append(start)
        return found


ALL: Final = Filter()
