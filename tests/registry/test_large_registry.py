"""A large registry loads stored terms, and reads cards on first use. Its results are those of a small one."""

import hashlib
import threading

import msgspec
import pytest

from bench.discovery import read
from broker_node.registry.card_terms import ANALYSIS_VERSION, terms_of
from broker_node.registry.clients import Registrant
from broker_node.registry.flatten import flatten
from broker_node.registry.ranking import meaning_texts
from broker_node.registry.records import pack
from broker_node.registry.vector_records import VectorRecord, read_vectors
from broker_node.storage.interface import Batch, Table
from mq9.access.tenants import Names
from mq9.errors import Mq9Error
from tests.registry.broker import WordModel
from tests.registry.steps import fit, fitting

CARDS = {
    "refunds": {"description": "refunds damaged orders", "tags": ["shop"]},
    "shipping": {
        "description": "ships parcels",
        "skills": [{"name": "track", "description": "tracks orders"}],
        "tags": ["shop"],
    },
    "weather": {"description": "forecasts rain. Argument: city"},
    "übersetzer": {"description": "Übersetzt Verträge 八字算命"},
}
QUERIES = ["damaged orders", "city", "ship", "vertrage", "算命"]


@pytest.fixture(params=["model", "no model"])
def provider(request):
    return WordModel() if request.param == "model" else None


def filled(make_broker, provider, small_cards_max):
    broker = make_broker(provider)
    broker.small_cards_max = small_cards_max
    broker.restart()
    for name, card in CARDS.items():
        broker.register(name, **card)
    broker.run_until_indexed()
    return broker


def restart(broker):
    broker.restart()
    broker.run_until_indexed()


def results(broker):
    searches = [{field: query} for query in QUERIES for field in ("text", "semantic")]
    found = [
        {agent["name"]: agent["score"] for agent in broker.discover(**each)["agents"]}
        for each in searches
    ]
    return found, [
        fitting(broker, "refunds damaged orders", **only)
        for only in ({}, {"tags": frozenset({"shop"})})
    ]


def record_of(broker, name):
    return read_vectors(broker.store, broker.registry.table.by_name[name].key)


def put_record(broker, name, record):
    key, batch = broker.registry.table.by_name[name].key, Batch()
    batch.put(Table.AGENT_VECTOR, key, pack(key, record))
    broker.store.commit(batch)


def test_large_registry_has_the_results_of_a_small_one(make_broker, provider):
    expected = results(filled(make_broker, provider, small_cards_max=100))
    assert expected[1] == [{"refunds"}] * 2
    broker = filled(make_broker, provider, small_cards_max=0)
    assert results(broker) == expected
    restart(broker)
    assert results(broker) == expected


def test_load_uses_stored_terms_instead_of_the_card(make_broker, provider):
    broker = filled(make_broker, provider, small_cards_max=0)
    for name in CARDS:
        record = record_of(broker, name)
        terms = msgspec.structs.replace(record.terms.terms, details="marker")
        put_record(
            broker,
            name,
            VectorRecord(record.spaces, msgspec.structs.replace(record.terms, terms=terms)),
        )
    restart(broker)
    # the first card tells the vector space
    assert len(broker.names(text="marker")) >= len(CARDS) - 1


@pytest.mark.parametrize("field", ["checksum", "analysis"])
def test_terms_of_another_card_or_analysis_are_replaced(make_broker, provider, field):
    broker = filled(make_broker, provider, small_cards_max=0)
    expected, records = results(broker), {name: record_of(broker, name) for name in CARDS}
    for name, record in records.items():
        terms = msgspec.structs.replace(
            record.terms, terms=record_of(broker, "weather").terms.terms, **{field: 1}
        )
        put_record(broker, name, VectorRecord(record.spaces, terms))
    restart(broker)
    assert results(broker) == expected
    assert {name: record_of(broker, name) for name in CARDS} == records


def test_load_stores_missing_terms(make_broker, provider):
    broker = filled(make_broker, provider, small_cards_max=100)
    assert record_of(broker, "weather").terms is None
    broker.small_cards_max = 0
    restart(broker)
    assert record_of(broker, "weather").terms.terms.name == "weather"


def test_card_that_changed_without_a_model_is_embedded_again(make_broker):
    model = WordModel()
    broker = filled(make_broker, model, small_cards_max=0)
    broker.provider = None
    restart(broker)
    for name in CARDS:
        broker.register(name, description=f"paints {name}")
    broker.run_until_indexed()
    broker.provider = model
    restart(broker)
    assert all(any(f"paints {name}" in text for text in model.texts) for name in CARDS)


def test_routing_reads_the_active_revision(make_broker):
    model = WordModel()
    broker = filled(make_broker, model, small_cards_max=0)
    cards, doc = (
        broker.registry.background.engine.cards,
        broker.registry.table.by_name["refunds"].doc,
    )
    model.hold = threading.Event()
    broker.send("register", {"name": "refunds", "description": "paints landscapes"})
    broker.loop.run_waiting()
    assert b"landscapes" in broker.store.get(
        Table.AGENT, broker.registry.table.by_name["refunds"].key
    )
    assert "damag" in cards.outline(doc).abilities()[0].terms
    model.hold.set()


def test_routing_fails_if_it_cannot_read_a_near_card(make_broker, provider):
    broker = filled(make_broker, provider, small_cards_max=0)
    batch = Batch()
    batch.put(Table.AGENT, broker.registry.table.by_name["refunds"].key, b"damaged")
    broker.store.commit(batch)
    with pytest.raises(Mq9Error, match="retry") as raised:
        fit(broker, "refunds damaged orders")
    assert raised.value.code == "UNAVAILABLE"


def test_removed_cards_leave_nothing_in_memory(make_broker, provider):
    broker = filled(make_broker, provider, small_cards_max=2)
    results(broker)
    for name in CARDS:
        broker.call("unregister", {"name": name, "release": True})
    broker.run_until_indexed()
    cards = broker.registry.background.engine.cards
    assert cards.places == cards._outlines == cards._term_lists == {}


def test_load_after_a_failed_model_uses_the_fallback(make_broker):
    model = WordModel()
    broker = filled(make_broker, model, small_cards_max=0)
    broker.fallback = WordModel(32, "fallback")
    restart(broker)
    slots = {int.from_bytes(agent.key[:2]) for agent in broker.registry.table.by_name.values()}
    broker.registry.slots.update(dict.fromkeys(slots, 0))  # as in a cluster
    broker.registry.unload_shard(slots)
    broker.run_until_indexed()
    model.broken = True
    broker.registry.background.engine.embed_query("rain")
    broker.run_until_indexed()
    broker.registry.load_shard(slots)
    broker.run_until_indexed()
    assert broker.discover(semantic="rain")["mode"] == "hybrid"


@pytest.mark.slow
def test_same_body_with_another_tenant_prefix_is_routed(make_broker):
    broker = filled(make_broker, None, small_cards_max=0)
    body, replies = {"name": "acme.painter", "description": "paints walls"}, []
    broker.call("register", body)
    broker.registry.register(
        msgspec.json.encode(body),
        lambda *reply: replies.append(reply),
        Registrant(names=Names("acme.")),
    )
    broker.loop.run_until(lambda: bool(replies))
    assert fitting(broker, "paints walls") == {"acme.painter"}


@pytest.mark.parametrize("name", ["weather", "new"])
def test_large_card_is_embedded_despite_a_slow_commit(make_broker, name):
    broker = filled(make_broker, WordModel(), small_cards_max=0)
    background, skills = (
        broker.registry.background,
        [{"name": f"skill{number}"} for number in range(300)],
    )
    replies = broker.send("register", {"name": name, "skills": skills})
    rests = background.indexer.rests
    while background.indexer.rests < rests + 2:  # the loop stands still, so nothing is committed
        background.jobs.wake()
    broker.loop.run_until(lambda: bool(replies))
    broker.run_until_indexed()
    assert len(background.engine.vectors.rows(broker.registry.table.by_name[name].doc)) == 1 + len(
        skills
    )
    assert not background.in_progress


@pytest.mark.parametrize("dimensions", [None, 0, 32])
def test_inconsistent_vectors_do_not_stop_a_load(make_broker, dimensions):
    broker = filled(make_broker, WordModel(), small_cards_max=0)
    expected = results(broker)
    for name in ("refunds", "weather"):
        record = record_of(broker, name)
        odd = msgspec.structs.replace(
            record.spaces[0], dimensions=dimensions, data=bytes(2 * (dimensions or 0))
        )
        put_record(broker, name, VectorRecord(() if dimensions is None else (odd,), record.terms))
    restart(broker)
    assert results(broker) == expected


def test_analysis_has_the_version_of_its_results():
    """If this fails, increase ANALYSIS_VERSION, and then update both values."""
    bodies = [*read("cards.jsonl"), *({"name": name, **card} for name, card in CARDS.items())]
    cards = [flatten(body["name"], body) for body in bodies]
    analysed = msgspec.json.encode([(terms_of(card), list(meaning_texts(card))) for card in cards])
    assert (ANALYSIS_VERSION, hashlib.sha256(analysed).hexdigest()[:16]) == (1, "629ad0f428a5d9db")
