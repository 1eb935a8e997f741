"""The `example` lines of the access document, which define topics.

    example  banking  What is the balance of my savings account?
    example  other    Where is my parcel?

The examples of all other topics are the counter-examples of a topic. So several topics share their
counter-examples, and the document contains each text once.
"""

from collections.abc import Mapping
from collections.abc import Set as AbstractSet


class Examples:
    """All examples of one version of the document. Equal ones are interchangeable."""

    def __init__(self, topics_by_text: Mapping[str, AbstractSet[str]]) -> None:
        self.topics_by_text = {text: frozenset(each) for text, each in topics_by_text.items()}
        self.topics = sorted({topic for each in topics_by_text.values() for topic in each})
        self._hash = hash(frozenset(self.topics_by_text.items()))

    def __hash__(self) -> int:
        return self._hash

    def __eq__(self, other: object) -> bool:
        return self is other or (
            isinstance(other, Examples) and self.topics_by_text == other.topics_by_text
        )
