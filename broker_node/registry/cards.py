"""The card of each document in the search engine, for routing and for searches among some
documents.

A small registry has what they need in memory. A large one reads it from the store on first use, and
then keeps it. The indexing thread adds and removes documents, and any thread may read.

The store can be ahead of the index, so the checksum of the terms selects among the revisions of a
card. Routing fails with a retryable error if none matches.
"""

from collections.abc import Iterable
from typing import Final, NamedTuple

import msgspec

from broker_node.registry.card_terms import ANALYSIS, terms_of
from broker_node.registry.fit.outline import Outline
from broker_node.registry.flatten import CardText, flatten
from broker_node.registry.jobs import IndexJob
from broker_node.registry.records import Registration, checksum_of
from broker_node.registry.rows import read_registrations
from broker_node.registry.term_lists import TermList, term_list
from broker_node.registry.vector_records import StoredTerms, Terms, VectorRecord, read_vectors
from broker_node.storage.interface import Store

# a row stays small enough for replication; a load analyses a larger card again
STORED_TERMS_CHARS_MAX: Final = 64 * 1024


class Card(NamedTuple):
    """An analysed revision of an agent."""

    doc: int
    key: bytes
    checksum: int
    text: CardText
    terms: Terms

    @classmethod
    def of(cls, doc: int, key: bytes, source: IndexJob | Registration) -> Card:
        text = _text_of(source)
        return cls(doc, key, checksum_of(source.body, source.tenant_prefix), text, terms_of(text))


class Cards:
    """All documents of the engine."""

    def __init__(self, store: Store, small_max: int) -> None:
        """The registry is large if it has more than `small_max` documents."""
        # by document: the key of the agent, and the checksum of the card
        self.places: dict[int, tuple[bytes, int]] = {}
        self._store = store
        self._small_max = small_max
        self._outlines: dict[int, Outline] = {}
        self._term_lists: dict[int, TermList] = {}

    @property
    def is_large(self) -> bool:
        """Whether the terms of further cards belong in the store."""
        return len(self.places) > self._small_max

    def add(self, card: Card) -> None:
        self.places[card.doc] = card.key, card.checksum
        if not self.is_large:
            self._outlines[card.doc] = Outline(card.text)
            self._term_lists[card.doc] = term_list(card.terms)

    def remove(self, docs: Iterable[int]) -> None:
        for doc in docs:
            self.places.pop(doc, None)
            self._outlines.pop(doc, None)
            self._term_lists.pop(doc, None)

    def with_terms(
        self, record: VectorRecord, card: Card, *, has_all_vectors: bool
    ) -> VectorRecord:
        """Return the record to store for a card: in a large registry, with its terms."""
        if not self.is_large:
            return record
        if sum(map(len, msgspec.structs.astuple(card.terms))) > STORED_TERMS_CHARS_MAX:
            return record
        return VectorRecord(
            record.spaces, StoredTerms(card.terms, card.checksum, ANALYSIS, has_all_vectors)
        )

    def outline(self, doc: int) -> Outline | None:
        """Return what routing needs of a card.

        The result is None if the document is removed, or if the store lacks its revision.
        """
        outline = self._outlines.get(doc)
        if outline is not None:
            return outline
        place = self.places.get(doc)
        text = None if place is None else self._read_text(*place)
        return None if text is None else self._keep(self._outlines, doc, Outline(text))

    def term_list(self, doc: int) -> TermList | None:
        """Return what a search among some documents needs of a card, or None as `outline` does."""
        found = self._term_lists.get(doc)
        if found is not None:
            return found
        place = self.places.get(doc)
        terms = None if place is None else self._read_terms(*place)
        return None if terms is None else self._keep(self._term_lists, doc, term_list(terms))

    def _keep[Part](self, parts: dict[int, Part], doc: int, part: Part) -> Part:
        parts[doc] = part
        if doc not in self.places:  # the indexing thread has just removed it
            parts.pop(doc, None)
        return part

    def _read_terms(self, key: bytes, checksum: int) -> Terms | None:
        if stored := valid_terms(read_vectors(self._store, key), checksum):
            return stored.terms
        text = self._read_text(key, checksum)
        return None if text is None else terms_of(text)

    def _read_text(self, key: bytes, checksum: int) -> CardText | None:
        """Return the text of the revision with this checksum. The store can have a newer one."""
        for registration in read_registrations(self._store, key):
            if (
                registration is not None
                and checksum_of(registration.body, registration.tenant_prefix) == checksum
            ):
                return _text_of(registration)
        return None


def valid_terms(record: VectorRecord, checksum: int) -> StoredTerms | None:
    """Return the terms of a record, unless they come from another card or another analysis."""
    stored = record.terms
    if stored is None or stored.checksum != checksum or stored.analysis != ANALYSIS:
        return None
    return stored


def _text_of(source: IndexJob | Registration) -> CardText:
    return flatten(source.name, msgspec.json.decode(source.body), source.tenant_prefix)
