"""Finds the patterns that have a subject in common, without a comparison of each pair."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Generator, Hashable, Iterable, Sequence
from typing import Final

from broker_node.protocols.jetstream.streams.subjects import PatternSet
from broker_node.pubsub.sublist import Sublist, Subscription

_STEP_NODES: Final = 1000  # about 1 ms


class Patterns:
    """A few hundred valid patterns. A set of them is a number: bit 0 stands for the first one."""

    def __init__(self, patterns: Sequence[bytes]) -> None:
        self.all = (1 << len(patterns)) - 1
        self.tokens: defaultdict[int, dict[bytes, int]] = defaultdict(dict)  # by position: the patterns with each token
        self.ending: defaultdict[int, int] = defaultdict(int)  # by the number of tokens: those without `>`
        self._open = [0]  # by position: those with `>` here or earlier. The last entry is for all further positions
        for number, pattern in enumerate(patterns):
            tokens = pattern.split(b".")
            for position, token in enumerate(tokens):
                self.tokens[position][token] = self.tokens[position].get(token, 0) | 1 << number
            if tokens[-1] != b">":
                self.ending[len(tokens)] |= 1 << number
        for position in range(len(self.tokens)):
            self._open[-1] |= self.tokens[position].get(b">", 0)
            self._open.append(self._open[-1])

    def _open_at(self, position: int) -> int:
        return self._open[min(position, len(self._open) - 1)]

    def wild_at(self, position: int) -> int:
        """Those that accept every token at this position."""
        return self._open_at(position) | self.tokens[position].get(b"*", 0)

    def after(self, found: int, position: int, token: bytes) -> int:
        """Those of `found` that still overlap with a pattern whose next token is this one."""
        if token in (b"*", b">"):
            return found & ~self.ending[position]
        return found & (self.tokens[position].get(token, 0) | self.wild_at(position))

    def at_end(self, found: int, count: int, last: bytes) -> int:
        """The same at the end of the pattern, after `count` tokens."""
        return found if last == b">" else found & (self.ending[count] | self._open_at(count - 1))

    def overlapping(self, pattern: bytes, among: int = -1) -> int:
        """Those that have a subject in common with this pattern."""
        found, tokens = self.all & among, pattern.split(b".")
        for position, token in enumerate(tokens):
            if not (found := self.after(found, position, token)):
                return 0
        return self.at_end(found, len(tokens), tokens[-1])


def first_overlap(patterns: Sequence[bytes]) -> tuple[bytes, bytes] | None:
    """The first two of these patterns that have a subject in common."""
    index = Patterns(patterns)
    for number, pattern in enumerate(patterns):
        if later := index.overlapping(pattern, among=-2 << number):
            return pattern, patterns[(later & -later).bit_length() - 1]
    return None


def has_included(patterns: Sequence[bytes]) -> bool:
    """Whether one of these patterns includes all subjects of another one."""
    index = PatternSet(patterns)
    return any(index.including(pattern).bit_count() > 1 for pattern in patterns)


class SubjectOwners(Sublist):
    """A subscription for each subject of many streams. Its `sid` is the name of the stream."""

    def __init__(self) -> None:
        super().__init__()
        self._of_owner: dict[Hashable, dict[bytes, Subscription]] = {}

    def assign(self, owner: Hashable, name: str, subjects: Iterable[bytes]) -> None:
        """Replace the subjects of an owner. Those that it keeps stay in the tree, where a search may be on its way."""
        former, present = self._of_owner.pop(owner, {}), {}
        for subject in subjects:
            if (sub := former.pop(subject, None)) is None:
                self.add(sub := Subscription(self, subject, b"", name.encode()))
            present[subject] = sub
        for sub in former.values():
            self.remove(sub)
        if present:
            self._of_owner[owner] = present

    def receive(self, sub: Subscription, subject: bytes, reply: bytes, header: bytes, payload: bytes) -> None:
        """Never called: the subscriptions are only searched."""

    def search(self, wanted: Patterns) -> Generator[int, None, set[str]]:
        """A scan whose result is the streams that have a subject in common with a pattern. It can miss later additions."""
        names: set[str] = set()
        stack, work = [(self._root, 0, wanted.all)], 0
        while stack:
            node, position, before = stack.pop()
            children = node.children or {}
            is_narrow = len(children) > len(wanted.tokens[position]) and not before & wanted.wild_at(position)
            for token in {*wanted.tokens[position], b"*", b">"} if is_narrow else list(children):
                if (child := children.get(token)) is not None and (found := wanted.after(before, position, token)):
                    if child.plain and wanted.at_end(found, position + 1, token):
                        names.update([sub.sid.decode() for sub in child.plain])
                    if child.children:
                        stack.append((child, position + 1, found))
                if not (work := work + 1) % _STEP_NODES:
                    yield _STEP_NODES // 2
        return names
