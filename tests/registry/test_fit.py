"""Which agents fit a description, with a model for tests and without a model."""

from typing import Any

import numpy as np
import pytest
from aiohttp import web

import mq9
from broker_node.registry.clients import Registrant
from broker_node.registry.embedding import NotReady, Vectors, unit
from broker_node.registry.fit.query import (
    FITTING_MAX,
    BrokerMatches,
    Candidate,
    Evidence,
    FitQuery,
    Match,
)
from broker_node.registry.fit.readable import has_english_words, has_multilingual_script
from broker_node.registry.fit.verdicts import decide
from broker_node.registry.flatten import SKILL_TEXTS_MAX, flatten
from broker_node.registry.ranking import affirmed
from broker_node.registry.records import pack
from broker_node.registry.vector_records import SpaceVectors, VectorRecord, unpack_vectors
from broker_node.registry.visibility import PUBLIC, Patterns, Rule
from broker_node.storage.interface import Batch, Table
from mq9.access.tenants import Names
from mq9.errors import Mq9Error
from tests.conftest import MakeServer
from tests.registry.broker import RegistryBroker, WordModel
from tests.registry.conftest import MakeBroker
from tests.registry.steps import fit, fitting
from tests.support.http_service import serving

pytestmark = pytest.mark.slow

REFUND = "refunds damaged orders"


class NarrowModel(WordModel):
    """Unrelated texts have a cosine of 0.9."""

    def embed(self, texts: list[str], *, query: bool = False) -> Vectors:
        return unit(super().embed(texts) + 3 * np.eye(1, self.dimensions))


class LateModel(WordModel):
    """It is not ready for texts that contain `late`."""

    late: str | None = None

    def embed(self, texts: list[str], *, query: bool = False) -> Vectors:
        if self.late is not None and any(self.late in text for text in texts):
            raise NotReady("the service is slow")
        return super().embed(texts)


@pytest.fixture(params=["model", "narrow model", "failed model", "no model"])
def shop(request: pytest.FixtureRequest, make_broker: MakeBroker) -> RegistryBroker:
    model = NarrowModel(512) if request.param == "narrow model" else WordModel(512)
    model.broken = request.param == "failed model"
    broker = make_broker(None if request.param == "no model" else model)
    broker.register("anna", description=REFUND)
    broker.register(
        "shipping", description="ships heavy bulky orders abroad inside wooden crates", tags=["eu"]
    )
    return broker


def test_one_common_word_is_not_enough(shop: RegistryBroker) -> None:
    assert fitting(shop, REFUND) == {"anna"}
    assert [each.verdict for each in fit(shop, "bake pizza for orders").candidates] == [
        "below_threshold"
    ] * 2
    assert fitting(shop, "?") == set()


@pytest.mark.parametrize(
    ("others", "expected"),
    [
        ([], ["best"]),
        ([(0.1, 2)], ["best"]),
        ([(0.24, 2)], []),  # an unlike agent is as near, so both can be chance
        ([(0.24, 1), (0.1, 2)], ["best", "other0"]),  # an equal agent is no rival
    ],
)
def test_weak_score_needs_a_lead(others: list[tuple[float, int]], expected: list[str]) -> None:
    def match(name: str, score: float, wording: int) -> Match:
        agent = Candidate(name, name, 0, "", "online", is_available=True, is_permitted=True)
        return Match(agent, Evidence(score, "", frozenset(), wording))

    matches = [
        match("best", 0.25, 1),
        *(match(f"other{n}", *each) for n, each in enumerate(others)),
    ]
    assert [each.name for each in decide(FitQuery(""), BrokerMatches(matches)).fitting] == expected


@pytest.mark.parametrize(
    ("text", "is_english", "is_multilingual"),
    [
        ("publish a tweet", True, True),
        ("proofread", True, True),
        ("book a flight to Zürich", True, True),
        ("translate into English: Привет, как дела у тебя сегодня", True, True),
        ("Ich will mein Geld zurück", False, True),
        ("Relis le code", False, True),
        ("pesan tiket pesawat", False, True),
        ("总结 PDF", False, True),
        ("இந்த ஒப்பந்தத்தை மொழிபெயர்க்கவும்", False, False),
    ],
)
def test_which_model_reads_a_text(text: str, is_english: bool, is_multilingual: bool) -> None:
    assert (has_english_words(text), has_multilingual_script(text)) == (is_english, is_multilingual)


def test_caller_sets_the_threshold(shop: RegistryBroker) -> None:
    assert fitting(shop, REFUND, min_confidence=1) == set()
    text = f"{REFUND} heavy bulky"
    found = [each["name"] for each in shop.discover(semantic=text, min_score=None)["agents"]]
    assert (
        [each.name for each in fit(shop, text, min_confidence=0).fitting]
        == found
        == ["anna", "shipping"]
    )


def test_offline_or_forbidden_agent_sets_the_bar(shop: RegistryBroker) -> None:
    shop.call("report", {"name": "anna", "status": "offline"})
    recipients = PUBLIC.within(Rule(Patterns.of(["shipping"]), Patterns(), is_for_mailboxes=True))
    best, other = fit(shop, REFUND, min_confidence=0.001, recipients=recipients).candidates
    assert (best.name, best.verdict, best.is_available, best.is_permitted) == (
        "anna",
        "fits",
        False,
        False,
    )
    assert (other.verdict, other.is_available, other.is_permitted) == ("less_fit", True, True)


def test_hidden_filtered_and_revoked_agents_do_not_exist(shop: RegistryBroker) -> None:
    hidden = fit(
        shop, REFUND, visibility=PUBLIC.within(Rule(Patterns.of([">"]), Patterns.of(["anna"])))
    )
    filtered = fit(shop, REFUND, tags=frozenset(["eu"]))
    shop.call("report", {"name": "anna", "state": "revoked"})
    revoked = fit(shop, REFUND)
    shop.call("unregister", {"name": "anna"})
    assert hidden == filtered == revoked == fit(shop, REFUND)
    assert not hidden.fitting


def test_usable_agent_survives_among_many_equal_ones(shop: RegistryBroker) -> None:
    results = [
        shop.send("register", {"name": f"r{number}", "description": REFUND})
        for number in range(100)
    ]
    shop.loop.run_until(lambda: all(results))
    recipients = PUBLIC.within(Rule(Patterns.of(["r77"]), Patterns(), is_for_mailboxes=True))
    answers = [fitting(shop, REFUND, recipients=recipients, seed=str(seed)) for seed in range(15)]
    assert {len(names) for names in answers} == {FITTING_MAX}
    assert set.intersection(*answers) >= {"r77"}
    assert len(set.union(*answers)) == 101


def test_replaced_card_counts_at_once(shop: RegistryBroker) -> None:
    assert fitting(shop, REFUND) == {"anna"}
    shop.register("anna", description="bakes pizza")
    assert fitting(shop, REFUND) == set()


@pytest.mark.parametrize("late", ["", "anna"], ids=["model", "card"])
def test_no_answer_while_vectors_are_missing(make_broker: MakeBroker, late: str) -> None:
    model = LateModel(512)
    broker = make_broker(model)
    broker.register("shipping", description="ships damaged orders")
    model.late = late
    broker.register("anna", description=REFUND)
    with pytest.raises(Mq9Error) as raised:
        fit(broker, REFUND)
    assert raised.value.code == "UNAVAILABLE"
    model.late = None
    broker.run_until_indexed()
    assert fitting(broker, REFUND) == {"anna"}


def test_prefix_of_a_tenant_is_not_embedded(make_broker: MakeBroker, model: WordModel) -> None:
    broker = make_broker(model)
    results: list[object] = []
    body = b'{"name": "acme.anna", "description": "refunds"}'
    broker.registry.register(
        body, lambda failure, *_: results.append(failure), Registrant(names=Names("acme."))
    )
    broker.loop.run_until(lambda: bool(results))
    broker.run_until_indexed()
    broker.restart()
    broker.run_until_indexed()
    assert (results, model.texts) == ([None], ["anna: refunds"])


@pytest.mark.anyio
async def test_routed_send_embeds_its_description_once(start_server: MakeServer) -> None:
    model = WordModel(256)

    async def answer(request: web.Request) -> web.Response:
        vectors = model.embed((await request.json())["input"]).tolist()
        return web.json_response(
            {"data": [{"index": index, "embedding": each} for index, each in enumerate(vectors)]}
        )

    with serving(answer) as port:
        server = start_server(embedding="http", embedding_url=f"http://127.0.0.1:{port}/v1")
        async with mq9.connect(server.url, timeout_s=60) as client:
            await client.agent_register({"name": "anna", "description": REFUND})
            await client.agent_route(REFUND)  # now the broker has embedded its reference texts
            model.texts.clear()
            text = f"{REFUND}, and refunds them soon"
            for _ in range(3):
                assert (await client.send(mq9.Capability(text), "x")).mail_address == "anna"
            assert model.texts == [text]


@pytest.mark.parametrize(
    ("text", "rest"),
    [
        (
            "Ships orders. It doesn't refund, or bill. Prints labels.",
            "Ships orders. Prints labels.",
        ),
        ("Ships orders but never refunds them", "Ships orders"),
        ("Cannot refund but ships", "but ships"),
        ("Finds code that does not compile", "Finds code that does not compile"),
        ("Never miss a deadline", "Never miss a deadline"),
    ],
)
def test_what_an_agent_does_not_do_is_not_embedded(text: str, rest: str) -> None:
    assert affirmed(text) == rest


def many_skills(count: int) -> list[dict[str, Any]]:
    """They have this many texts. The last one is about a refund."""
    examples = [*(f"sample {number}" for number in range(20)), REFUND]
    return [
        *({"name": f"tool {number}"} for number in range(count - 22)),
        {"name": "last", "examples": examples},
    ]


def test_every_example_counts_up_to_the_limit(make_broker: MakeBroker) -> None:
    broker = make_broker(WordModel(256))
    broker.register("office", skills=many_skills(SKILL_TEXTS_MAX))
    broker.run_until_indexed()
    assert [each.skill for each in fit(broker, f"{REFUND} now").fitting] == ["last"]
    assert broker.discover(semantic=REFUND, mode="semantic")["agents"][0]["score"] > 0.99


@pytest.mark.parametrize(("tools", "examples"), [(100, 10), (100, 100), (1100, 0)])
def test_larger_card_is_accepted_with_a_warning(make_broker, caplog, tools, examples):
    """Release 0.6 accepted it, and searched the first 256 skills with eight examples each."""
    skills = [
        {
            "name": f"tool {tool}",
            "description": REFUND if tool == 99 else f"changes table {tool}",
            "examples": [f"field{tool}x{field}" for field in range(examples)],
        }
        for tool in range(tools)
    ]
    broker = make_broker(WordModel(256))
    broker.register("gateway", skills=skills)
    broker.run_until_indexed()
    assert "skills and examples of the agent 'gateway'" in caplog.text
    for words in (REFUND, "field99x7") if examples else (REFUND,):
        assert [each["name"] for each in broker.discover(text=words)["agents"]] == ["gateway"]


def test_long_descriptions_do_not_hide_later_examples() -> None:
    skills = [
        {"name": f"s{number}", "description": f"{number} " * 4000, "examples": f"case {number}"}
        for number in range(50)
    ]
    card = flatten("a", {"skills": skills, "examples": ["of the agent"]})
    assert [each.examples for each in card.skills[-2:]] == [("case 49",), ("of the agent",)]


def test_32_stored_vectors_are_completed_once(make_broker: MakeBroker) -> None:
    """Release 0.6 has stored no more."""
    model = WordModel(256)
    broker = make_broker(model)
    broker.register("office", skills=many_skills(99))
    broker.run_until_indexed()
    key, batch = broker.registry.find("office").key, Batch()
    (stored,) = unpack_vectors(key, broker.store.get(Table.AGENT_VECTOR, key)).spaces
    first = SpaceVectors.of(stored.space, stored.digests, stored.vectors()[:32])
    batch.put(Table.AGENT_VECTOR, key, pack(key, VectorRecord((first,))))
    broker.store.commit(batch)
    for embedded in (68, 0):
        model.texts.clear()
        broker.restart()
        broker.run_until_indexed()
        assert len(model.texts) == embedded
        assert fitting(broker, f"{REFUND} now") == {"office"}
