"""Finds the consumers of a subject: a tree of the tokens of their filters.

Thousands of different filters can include one subject. So, unlike in pubsub/sublist.py, a search
can pause after each node.
"""

from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from broker_node.protocols.jetstream.consumers.consumer import Consumer


class Node:
    """One token, and the consumers with a filter that ends here."""

    __slots__ = ("children", "consumers")

    def __init__(self) -> None:
        self.children: dict[bytes, Node] = {}
        self.consumers: dict[Consumer, None] = {}


_NO_MATCH: Final = Node()  # A search yields this empty node only so that its caller can pause.


class FilterTree:
    """The filters of a stream's consumers, as a tree of their tokens.

    A search yields once for each node that it visits. If the filter of a node does not fit, it
    yields a node without consumers.

    Every leaf has a consumer, because `remove` deletes the branches that become empty.
    """

    def __init__(self) -> None:
        self._root = Node()
        # A search may miss a consumer that is added meanwhile. This count shows whether one was.
        self.additions = 0

    def add(self, consumer: Consumer) -> None:
        self.additions += 1
        for pattern in consumer.filter.patterns:
            node = self._root
            for token in pattern.split(b"."):
                if token not in node.children:
                    node.children[token] = Node()
                node = node.children[token]
            node.consumers[consumer] = None

    def remove(self, consumer: Consumer) -> None:
        for pattern in consumer.filter.patterns:
            tokens = pattern.split(b".")
            path = [self._root]
            for token in tokens:
                path.append(path[-1].children[token])
            del path[-1].consumers[consumer]
            for token in reversed(tokens):
                node = path.pop()
                if node.consumers or node.children:
                    break
                del path[-1].children[token]

    def including(self, subject: bytes) -> Iterator[Node]:
        """Yield the nodes of the filters that include a subject."""
        level = [self._root]  # The nodes that match the tokens so far.
        for token in subject.split(b"."):
            parents, level = level, []
            for parent in parents:
                children = parent.children
                if b"*" in children and token != b">":
                    level.append(children[b"*"])
                if token in children and token != b"*":
                    level.append(children[token])
                yield children.get(b">", _NO_MATCH)
        yield from level

    def overlapping(self, pattern: bytes) -> Iterator[Node]:
        """Yield the nodes of the filters that have a subject in common with a pattern."""
        level = [self._root]
        for token in pattern.split(b"."):
            parents, level = level, []
            for parent in parents:
                children = parent.children
                if token in (b"*", b">"):
                    level += children.values()
                else:
                    level += [children[each] for each in (token, b"*") if each in children]
                yield children.get(b">", _NO_MATCH)
        includes_longer_filters = token == b">"
        while level:
            node = level.pop()
            yield node
            if includes_longer_filters:
                level += node.children.values()
