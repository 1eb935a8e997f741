"""Searches that need more hits than the filter allows."""

import json

from broker_node.registry.card_terms import terms_of
from broker_node.registry.cards import Cards
from broker_node.registry.engine import KEYWORD_HITS, SearchEngine
from broker_node.registry.flatten import CardText
from broker_node.registry.jobs import SearchQuery
from broker_node.registry.requests import parse_discover
from broker_node.registry.scans import finish
from broker_node.storage.memory_store import MemoryStore
from tests.registry.broker import WordModel
from tests.registry.conftest import MakeBroker


def test_semantic_search_with_strict_filter_ends(make_broker: MakeBroker, model: WordModel) -> None:
    """The registry once repeated such a search endlessly, because it returned fewer agents than needed."""
    broker = make_broker(model)
    broker.register("painter", description="paints landscapes in oil", tags=["art"])
    broker.register("translator", description="translates contracts", tags=["nlp"])
    broker.run_until_indexed()
    found = broker.discover(semantic="landscapes", tags=["art"])
    assert [agent["name"] for agent in found["agents"]] == ["painter"]
    assert found["total"] == 1
    assert broker.names(semantic="landscapes", tags=["nobody"]) == []


def test_deeper_keyword_search_examines_more_documents() -> None:
    """The engine once ignored the depth, so the registry repeated the same search endlessly."""
    engine = SearchEngine(None, Cards(MemoryStore(), small_max=0))
    count = 10 * KEYWORD_HITS + 1
    terms = terms_of(CardText(name="agent", description="sorts letters"))
    for number in range(count):
        engine.text.add(number, terms)
    engine.text.commit()
    assert not engine.search_keywords(SearchQuery("sorts", "keyword", 10, only=[3])).complete
    found = engine.search_keywords(SearchQuery("sorts", "keyword", count, only=[3]))
    assert (found.docs, found.complete) == ([3], True)


def test_search_by_tags_counts_only_available_agents(make_broker: MakeBroker) -> None:
    broker = make_broker(None)
    broker.register("both", description="paints", tags=["art", "oil"])
    broker.register("one", description="paints", tags=["art"])
    broker.register("silent", description="paints", tags=["art", "oil"], heartbeat=1)
    broker.register("expired", description="paints", tags=["art", "oil"], ttl=5)
    broker.register("revoked", description="paints", tags=["art", "oil"], state="revoked")
    broker.register("moved", description="paints", tags=["art", "oil"])
    broker.register("moved", description="paints", tags=["oil"])
    broker.clock.advance(60)
    table, now_ms = broker.registry.table, broker.registry.expire()

    def matching(**filters: object) -> list[str]:
        params = parse_discover(json.dumps(filters).encode())
        docs = finish(table.matching_docs(params, now_ms, None))
        return sorted(table.by_doc[doc].name for doc in docs)

    assert matching(tags=["art"]) == ["both", "one"]
    assert matching(tags=["oil", "art"]) == ["both"]
    assert matching(tags=["art", "unknown"]) == []
    assert matching(tags=["art"], prefix="o") == ["one"]
    assert matching(tags=["art"], status="offline") == ["silent"]
    assert broker.discover(text="paints", tags=["oil"])["total"] == 2
