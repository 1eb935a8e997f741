"""Finds the patterns that have a subject in common, without a comparison of each pair."""

from __future__ import annotations

from collections.abc import Generator, Hashable, Iterable, Sequence
from typing import Final

from broker_node.core import Sublist, Subscription
from broker_node.protocols.jetstream.streams.subjects import PatternSet
from mq9.bounds import internal_bound

_STEP_NODES: Final = internal_bound("jetstream.overlaps.step_nodes", 1000)  # about 1 ms


def first_overlap(patterns: Sequence[bytes]) -> tuple[bytes, bytes] | None:
    """The first two of these patterns that have a subject in common."""
    index = PatternSet(patterns)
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

    def receive(
        self, sub: Subscription, subject: bytes, reply: bytes, header: bytes, payload: bytes
    ) -> None:
        """Never called: the subscriptions are only searched."""

    def search(self, wanted: PatternSet) -> Generator[int, None, set[str]]:
        """A scan whose result is the streams that have a subject in common with a pattern. It can miss later additions."""
        names: set[str] = set()
        stack, work = [(self._root, 0, -1)], 0
        while stack:
            node, position, before = stack.pop()
            children = node.children or {}
            is_narrow = len(children) > len(
                wanted.tokens_at(position)
            ) and not before & wanted.wild_at(position)
            for token in {*wanted.tokens_at(position), b"*", b">"} if is_narrow else list(children):
                if (child := children.get(token)) is not None and (
                    found := wanted.after(before, position, token)
                ):
                    if child.plain and wanted.at_end(found, position + 1, token):
                        names.update([sub.sid.decode() for sub in child.plain])
                    if child.children:
                        stack.append((child, position + 1, found))
                if not (work := work + 1) % _STEP_NODES:
                    yield _STEP_NODES // 2
        return names
