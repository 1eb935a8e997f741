"""Finds the patterns that have a subject in common, without a comparison of each pair.

For example, `a.*` and `*.b` overlap in `a.b`. The functions compare the patterns of one
configuration, and `SubjectOwners` compares new patterns with those of all streams. Both use
`PatternSet`, in which a set of patterns is a number with one bit for each.
"""

from collections.abc import Generator, Hashable, Iterable, Sequence
from typing import Final

from broker_node.core import Sublist, Subscription
from broker_node.protocols.jetstream.streams.subjects import ALL_PATTERNS, PatternSet
from mq9.common.config.bounds import internal_bound

_STEP_NODES: Final = internal_bound("jetstream.overlaps.step_nodes", 1000)  # about 1 ms


def first_overlap(patterns: Sequence[bytes]) -> tuple[bytes, bytes] | None:
    """The first two of these patterns that have a subject in common."""
    index = PatternSet(patterns)
    for number, pattern in enumerate(patterns):
        later = ALL_PATTERNS << (number + 1)
        if found := index.overlapping(pattern, among=later):
            lowest_bit = found & -found
            return pattern, patterns[lowest_bit.bit_length() - 1]
    return None


def has_included(patterns: Sequence[bytes]) -> bool:
    """Whether one of these patterns includes all subjects of another one."""
    index = PatternSet(patterns)
    # Each pattern also includes itself.
    return any(index.including(pattern).bit_count() > 1 for pattern in patterns)


class SubjectOwners(Sublist):
    """The subjects of many streams, in the tree that usually holds subscriptions.

    Each subject is a subscription whose `sid` is the name of its stream.
    """

    def __init__(self) -> None:
        super().__init__()
        self._of_owner: dict[Hashable, dict[bytes, Subscription]] = {}

    def assign(self, owner: Hashable, name: str, subjects: Iterable[bytes]) -> None:
        """Replace the subjects of an owner.

        Those that it keeps stay in the tree, where a search may be on its way.
        """
        former = self._of_owner.pop(owner, {})
        present = {}
        for subject in subjects:
            if (sub := former.pop(subject, None)) is None:
                sub = Subscription(self, subject, b"", name.encode())
                self.add(sub)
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
        """A scan whose result is the streams that have a subject in common with a pattern.

        It can miss later additions.
        """
        names: set[str] = set()
        # Each entry has a node, its depth, and the patterns that agree with the path to it.
        stack = [(self._root, 0, ALL_PATTERNS)]
        visited = 0
        while stack:
            node, position, agreeing = stack.pop()
            children = node.children or {}
            named = wanted.tokens_at(position)
            # If no pattern has a wildcard here, only the named tokens and wildcards can agree.
            is_narrow = len(children) > len(named) and not agreeing & wanted.wild_at(position)
            tokens = {*named, b"*", b">"} if is_narrow else list(children)
            for token in tokens:
                child = children.get(token)
                if child is not None and (found := wanted.after(agreeing, position, token)):
                    if child.plain and wanted.at_end(found, position + 1, token):
                        names.update([sub.sid.decode() for sub in child.plain])
                    if child.children:
                        stack.append((child, position + 1, found))
                visited += 1
                if visited % _STEP_NODES == 0:
                    yield _STEP_NODES // 2
        return names
