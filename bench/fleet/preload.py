"""Writes the rows of registered cards into the stores of stopped brokers, several times faster than REGISTER on one machine."""

import time
from collections.abc import Callable, Iterable
from contextlib import ExitStack, closing
from pathlib import Path

import msgspec

from bench.fleet.catalog import Catalog
from broker_node.registry.agents import order_at
from broker_node.registry.card_terms import ANALYSIS
from broker_node.registry.cards import Card
from broker_node.registry.clients import NOBODY
from broker_node.registry.embedding import Vectors
from broker_node.registry.ranking import meaning_texts
from broker_node.registry.records import ACTIVE, pack
from broker_node.registry.requests import parse_agent
from broker_node.registry.rows import AddressClaim, make_registration
from broker_node.registry.vector_records import SpaceVectors, StoredTerms, VectorRecord, digest
from broker_node.storage.interface import Batch, Table
from broker_node.storage.layout import agent_key, slot_of
from broker_node.storage.lmdb_store import LmdbStore
from mq9.common.config.limits import DISK_RESERVE_BYTES, SLOTS

Embed = Callable[[list[str]], Vectors]


def preload(
    catalog: Catalog, count: int, model_id: str, embed: Embed, directories: Iterable[Path]
) -> None:
    """Store the first cards of the catalog, as brokers with this model would store them."""
    slots: dict[int, list[int]] = {}
    for number in range(count):
        slots.setdefault(slot_of(catalog.name(number).encode(), SLOTS), []).append(number)
    first_ms = time.time_ns() // 1_000_000 - count
    with ExitStack() as stack:
        stores = [
            stack.enter_context(closing(LmdbStore(directory, reserve_bytes=DISK_RESERVE_BYTES)))
            for directory in directories
        ]
        for slot, numbers in sorted(slots.items()):
            batch = Batch()
            cards = [
                _stage_registration(batch, catalog.body(each), slot, now_ms=first_ms + each)
                for each in numbers
            ]
            _stage_vectors(batch, cards, embed, model_id)
            for store in stores:
                store.commit(batch)


def _stage_registration(batch: Batch, fields: object, slot: int, now_ms: int) -> Card:
    body = parse_agent(msgspec.json.encode(fields))
    claim = AddressClaim(body.mailbox, may_create=True, order=order_at(now_ms))
    registration = make_registration(
        body, claim, current=None, state=ACTIVE, client=NOBODY, now_ms=now_ms
    )
    key = agent_key(body.name.encode(), slot)
    batch.put(Table.AGENT, key, pack(key, registration))
    return Card.of(0, key, registration)


def _stage_vectors(batch: Batch, cards: list[Card], embed: Embed, model_id: str) -> None:
    texts = [list(meaning_texts(card.text)) for card in cards]
    vectors = embed([text for pair in texts for text in pair])
    for card, pair, rows in zip(cards, texts, vectors.reshape(len(cards), 2, -1), strict=True):
        space = SpaceVectors.of(f"{model_id}/{rows.shape[1]}", tuple(map(digest, pair)), rows)
        record = VectorRecord(
            (space,), StoredTerms(card.terms, card.checksum, ANALYSIS, has_all_vectors=True)
        )
        batch.put(Table.AGENT_VECTOR, card.key, pack(card.key, record))
