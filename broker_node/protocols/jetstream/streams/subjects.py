"""Subjects, and patterns with the wildcards `*` (one token) and `>` (all further tokens).

A `Filter` tells whether any of its patterns matches a subject, and which parts of the sorted index
can have matches. A `PatternSet` tells which of its patterns match.
"""

from collections.abc import Iterable
from itertools import accumulate
from operator import or_
from typing import Final

JS_PREFIX: Final = b"$JS."
# Only brokers use this prefix. The name of a stream and the subject of a publication follow.
JS_PUBLISH_PREFIX: Final = b"$JS.PUB."
ALL_PATTERNS: Final = -1  # of a `PatternSet`: every bit is set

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
    if b"*" not in pattern and b">" not in pattern:
        return True
    return not any(token in _WILDCARDS for token in pattern.split(b"."))


def literal_start(pattern: bytes) -> bytes:
    """The part of the pattern before its first wildcard."""
    tokens = pattern.split(b".")
    for position, token in enumerate(tokens):
        if token in _WILDCARDS:
            return b".".join([*tokens[:position], b""])
    return pattern


class PatternSet:
    """Compares a subject with hundreds of valid patterns, in one step for each token.

    A set of patterns is a number, in which bit n stands for the nth pattern. A comparison begins
    with all patterns, and each token removes those that disagree with it. For the patterns `a.*`,
    `b.c` and `a.>`, `including(b"a.c")` is 0b101.
    """

    __slots__ = ("_by_length", "_columns", "_open")

    def __init__(self, patterns: Iterable[bytes]) -> None:
        self._columns: list[dict[bytes, int]] = []  # for each position: the patterns by their token
        self._by_length: dict[int, int] = {}  # the patterns by their number of tokens
        for number, pattern in enumerate(patterns):
            bit = 1 << number
            tokens = pattern.split(b".")
            while len(self._columns) < len(tokens):
                self._columns.append({b"*": 0, b">": 0})
            self._by_length[len(tokens)] = self._by_length.get(len(tokens), 0) | bit
            for column, token in zip(self._columns, tokens, strict=False):
                column[token] = column.get(token, 0) | bit
        open_ends = [column[b">"] for column in self._columns]
        # For each position: the patterns with `>` here or earlier.
        self._open: list[int] = list(accumulate(open_ends, or_)) or [0]

    def including(self, subject: bytes) -> int:
        """Return the patterns that match a subject, or all subjects of a pattern."""
        tokens = subject.split(b".")
        found = 0  # the patterns that have reached their `>`
        left = ALL_PATTERNS  # the patterns that agree with the tokens so far
        for column, token in zip(self._columns, tokens, strict=False):
            found |= left & column[b">"]
            left &= column.get(token, 0) | column[b"*"]
            if not left or token == b">":
                return found
        return found | (left & self._by_length.get(len(tokens), 0))

    def overlapping(self, pattern: bytes, among: int = ALL_PATTERNS) -> int:
        """Return the patterns in `among` that have a subject in common with `pattern`."""
        tokens = pattern.split(b".")
        for position, token in enumerate(tokens):
            among = self.after(among, position, token)
            if not among:
                return 0
        return self.at_end(among, len(tokens), tokens[-1])

    def after(self, found: int, position: int, token: bytes) -> int:
        """Return the patterns in `found` that agree with this token: one step of `overlapping`."""
        if token not in _WILDCARDS:
            return found & (self.tokens_at(position).get(token, 0) | self.wild_at(position))
        # A wildcard agrees with each pattern that is long enough.
        if not position:
            return found & sum(self._by_length.values())
        ended = self._by_length.get(position, 0)
        return found & (~ended | self._open_at(position))

    def at_end(self, found: int, count: int, last: bytes) -> int:
        """Return the patterns in `found` that fit a pattern of `count` tokens.

        This is the last step of `overlapping`.
        """
        if last == b">":
            return found
        return found & (self._by_length.get(count, 0) | self._open_at(count - 1))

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
        # The most frequent filter is one pattern such as `a.b.>`, which needs only `startswith`.
        is_start = len(wild) == 1 and literal_start(wild[0]) + b">" == wild[0]
        self._starts = (wild[0][:-1],) if is_start else ()
        self._others = PatternSet(wild) if wild and not is_start else None

    def matches(self, subject: bytes) -> bool:
        """Whether one of the patterns includes the subject."""
        if subject.startswith(self._starts) or subject in self.literals:
            return True
        return self._others is not None and self._others.including(subject) > 0

    def starts(self) -> list[bytes]:
        """Return the prefixes of all subjects that match, ascending.

        No prefix begins with another one. A whole subject ends with a zero byte, as in the index.
        """
        found: list[bytes] = []
        starts = [
            each + b"\0" if each in self.literals else literal_start(each) for each in self.patterns
        ]
        for start in sorted(starts):
            if not found or not start.startswith(found[-1]):
                found.append(start)
        return found


ALL: Final = Filter()
