"""DISCOVER: filters, ranking and pages."""

import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from broker_node.registry.paging import KEPT_DEPTH, KEPT_RANKINGS, Ranking, RankingCache
from broker_node.registry.requests import parse_discover
from broker_node.registry.shard import AgentRef
from mq9.common.config.limits import DISCOVER_DEPTH_MAX
from mq9.errors import RequestError
from tests.registry.broker import RegistryBroker, WordModel
from tests.registry.conftest import MakeBroker


@pytest.fixture
def fruit(make_broker: MakeBroker, model: WordModel) -> RegistryBroker:
    """Four agents with different names, words and tags."""
    broker = make_broker(model)
    broker.register("apple.picker", description="picks apples from trees", tags=["fruit", "Farm"])
    broker.register("apple.seller", description="sells apples at the market", tags="fruit,shop")
    broker.register("cherry.picker", description="picks cherries from trees", tags=["fruit"])
    broker.register(
        "book.seller",
        description="sells novels and maps",
        agent_card={"skills": [{"id": "x", "tags": ["shop"]}]},
    )
    return broker


def test_empty_query_lists_all_agents_newest_first(fruit: RegistryBroker) -> None:
    reply = fruit.discover()
    assert [agent["name"] for agent in reply["agents"]] == [
        "book.seller",
        "cherry.picker",
        "apple.seller",
        "apple.picker",
    ]
    assert reply["total"] == 4
    assert reply["mode"] == "list"
    assert fruit.names(text="", semantic=None, tags=None) == fruit.names()
    answers = fruit.send_discover(b"")
    assert answers[0]["total"] == 4


def test_text_matches_words_and_semantic_ranks_all_agents(fruit: RegistryBroker) -> None:
    reply = fruit.discover(text="apples")
    assert {agent["name"] for agent in reply["agents"]} == {"apple.picker", "apple.seller"}
    assert reply["total"] == 2
    assert reply["mode"] == "keyword"
    reply = fruit.discover(semantic="picks cherries from trees", text="novels")
    assert reply["agents"][0]["name"] == "cherry.picker"
    assert reply["total"] == 4
    assert reply["mode"] == "hybrid"
    scores = [agent["score"] for agent in reply["agents"]]
    assert scores == sorted(scores, reverse=True)
    assert 0 <= scores[-1] < scores[0] <= 1


@pytest.mark.parametrize(
    ("filters", "names"),
    [
        ({"tags": ["fruit"]}, ["cherry.picker", "apple.seller", "apple.picker"]),
        ({"tags": "fruit, FARM"}, ["apple.picker"]),
        ({"tags": ["shop"]}, ["book.seller", "apple.seller"]),
        ({"tags": ["fruit", "nothing"]}, []),
        ({"name": "apple.seller"}, ["apple.seller"]),
        ({"name": "apple.*"}, ["apple.seller", "apple.picker"]),
        ({"prefix": "apple."}, ["apple.seller", "apple.picker"]),
        ({"prefix": "apple.", "tags": ["shop"]}, ["apple.seller"]),
        ({"name": "nobody"}, []),
        ({"status": "online"}, ["book.seller", "cherry.picker", "apple.seller", "apple.picker"]),
        ({"status": ["busy", "idle"]}, []),
    ],
)
def test_filters_apply_to_every_mode(
    fruit: RegistryBroker, filters: dict[str, Any], names: list[str]
) -> None:
    assert fruit.names(**filters) == names
    assert fruit.discover(**filters)["total"] == len(names)
    assert sorted(fruit.names(**filters, semantic="picks apples")) == sorted(names)
    both = {"apple.picker", "apple.seller"} & set(names)
    assert set(fruit.names(**filters, text="apples")) == both


def test_mode_field_selects_ranking(fruit: RegistryBroker) -> None:
    assert fruit.discover(semantic="apples", mode="keyword")["total"] == 2
    assert fruit.discover(text="apples", mode="hybrid")["total"] == 4
    assert fruit.discover(text="apples", mode="semantic")["mode"] == "semantic"


def test_equal_scores_keep_order_of_registration(make_broker: MakeBroker, model: WordModel) -> None:
    broker = make_broker(model)
    for number in range(30):
        broker.register(
            f"twin{number}",
            description="",
            agent_card={"name": "same", "description": "identical duties"},
            mailbox="m",
        )
    first = broker.names(text="identical", limit=30)
    assert first == [f"twin{number}" for number in range(30)]
    assert broker.names(text="identical", limit=30) == first


@pytest.mark.parametrize(
    ("body", "text"),
    [
        ({"limit": 0}, "limit must be at least 1"),
        ({"limit": -5}, "limit must be at least 1"),
        ({"limit": "5"}, "limit"),
        ({"limit": 1.5}, "limit"),
        ({"page": 0}, "page must be at least 1"),
        ({"page": -1}, "page must be at least 1"),
        ({"text": 5}, "text"),
        ({"semantic": ["a"]}, "semantic"),
        ({"tags": 5}, "tags"),
        ({"tags": ["x"] * 1000}, "tags"),
        ({"mode": "magic"}, "mode must be one of"),
        ({"semantic": "word " * 200_000}, "longer than"),
        ({"text": "x" * 70_000}, "longer than"),
        (b"hello", "malformed"),
        (b"[1]", "object"),
        (b'{"text":"\xff\xfe"}', "UTF-8|malformed|utf"),
        (b'{"text":' + b"[" * 100_000, "invalid request"),
    ],
)
def test_invalid_query_is_rejected(fruit: RegistryBroker, body: Any, text: str) -> None:
    with pytest.raises(RequestError, match=text):
        fruit.send_discover(body)


def test_huge_limit_is_reduced(fruit: RegistryBroker) -> None:
    reply = fruit.discover(limit=1 << 40)
    assert reply["limit"] == 1000
    assert len(reply["agents"]) == 4


@pytest.mark.parametrize("query", [{}, {"text": "apples"}, {"semantic": "apples"}])
def test_page_beyond_the_depth_limit_is_rejected(
    fruit: RegistryBroker, query: dict[str, Any]
) -> None:
    assert fruit.names(page=3, limit=2, **query) == []
    assert fruit.names(page=DISCOVER_DEPTH_MAX // 1000, limit=1000, **query) == []
    for page, limit in ((1_000_000, 1000), (DISCOVER_DEPTH_MAX // 1000 + 1, 1000), (1 << 40, 1)):
        with pytest.raises(RequestError, match="use filters"):
            fruit.discover(page=page, limit=limit, **query)


def test_deep_rankings_share_the_memory_of_the_cache() -> None:
    cache: RankingCache[AgentRef] = RankingCache()
    ranking = Ranking(
        [(AgentRef("a", 1), 0.0)] * DISCOVER_DEPTH_MAX,
        complete=False,
        total=0,
        mode="list",
        made_ms=0,
        newest=0,
    )
    queries = [
        parse_discover(json.dumps({"text": f"query {number}"}).encode())
        for number in range(KEPT_RANKINGS)
    ]
    for query in queries:
        cache.keep(1, query, ranking)
    kept = [query for query in queries if cache.find(1, query, 0) is not None]
    assert kept[-1] == queries[-1]
    assert len(kept) <= KEPT_RANKINGS * KEPT_DEPTH // DISCOVER_DEPTH_MAX + 1


@pytest.mark.parametrize(
    "query", ["it's", 'c++: "', "AND OR", "\x00\x01", "🚀" * 2000, "\u202e", "]]]}}}", " " * 500]
)
@pytest.mark.parametrize("field", ["text", "semantic"])
def test_query_may_be_any_text(fruit: RegistryBroker, field: str, query: str) -> None:
    assert fruit.discover(**{field: query})["error"] == ""


@pytest.mark.fuzz
@given(
    st.binary(max_size=200)
    | st.recursive(st.none() | st.integers() | st.text(), st.lists, max_leaves=5).map(
        lambda value: json.dumps({"text": value, "limit": value, "tags": value}).encode()
    )
)
def test_parse_discover_raises_only_request_errors(body: bytes) -> None:
    try:
        asked = parse_discover(body)
    except RequestError:
        return
    assert 1 <= asked.limit <= 1000
    assert asked.page >= 0


# --- Pages ------------------------------------------------------------------------------------------------------


def pages(broker: RegistryBroker, connection_id: int = 1, **query: Any) -> list[list[str]]:
    found: list[list[str]] = []
    while names := broker.names(connection_id, page=len(found) + 1, **query):
        found.append(names)
    return found


@pytest.fixture
def crowd(make_broker: MakeBroker, model: WordModel) -> RegistryBroker:
    broker = make_broker(model)
    for number in range(25):
        broker.register(f"agent{number:02}", description=f"sorts mail number {number}")
    return broker


@pytest.mark.parametrize("query", [{}, {"text": "mail"}, {"semantic": "sort the mail"}])
def test_pages_are_parts_of_one_ranking(crowd: RegistryBroker, query: dict[str, Any]) -> None:
    whole = crowd.names(limit=100, **query)
    assert len(whole) == 25
    cut = pages(crowd, limit=10, **query)
    assert [len(page) for page in cut] == [10, 10, 5]
    assert [name for page in cut for name in page] == whole


@pytest.mark.parametrize("query", [{}, {"text": "mail"}, {"semantic": "sort the mail"}])
def test_pages_are_stable_while_agents_change(crowd: RegistryBroker, query: dict[str, Any]) -> None:
    whole = crowd.names(limit=100, **query)
    first = crowd.names(limit=10, **query)
    crowd.register("newcomer", description="sorts mail mail mail")
    crowd.call("unregister", {"name": first[0]})  # on the first page, which the client has read
    crowd.call("unregister", {"name": whole[12]})  # on the second page
    # an existing agent with a new body
    crowd.register(whole[14], description="sorts mail otherwise")
    second = crowd.names(limit=10, page=2, **query)
    third = crowd.names(limit=10, page=3, **query)
    assert second == [name for name in whole[10:20] if name != whole[12]]
    assert third == whole[20:]
    assert "newcomer" in crowd.names(limit=100, **query)


def test_each_connection_has_its_own_pages(crowd: RegistryBroker) -> None:
    first = crowd.names(1, limit=10)
    crowd.register("newcomer")
    other = crowd.names(2, limit=10)
    assert other[0] == "newcomer"
    assert crowd.names(1, limit=10, page=2)[0] not in first
    assert crowd.names(2, limit=10, page=2)[0] == first[9]
    # a connection without page 1 continues the newest ranking
    assert crowd.names(3, limit=10, page=2)[0] == first[9]


def test_ranking_expires_after_a_minute(crowd: RegistryBroker) -> None:
    first = crowd.names(limit=10)
    crowd.register("newcomer")
    crowd.clock.advance(61)
    # the broker ranks again, so every agent moves by one position
    assert crowd.names(limit=10, page=2)[0] == first[9]


@pytest.mark.slow
def test_page_beyond_ranking_continues_it(make_broker: MakeBroker) -> None:
    broker = make_broker(None)
    answers = [
        broker.send("register", {"name": f"a{number:04}", "description": "sorts mail"})
        for number in range(1500)
    ]
    broker.loop.run_until(lambda: all(answers))
    seen = broker.names(limit=400)
    for page in (2, 3, 4):
        broker.register(f"new{page}", description="sorts mail")
        seen += broker.names(limit=400, page=page)
    assert seen == [f"a{number:04}" for number in reversed(range(1500))]


def test_available_agents_are_found_behind_offline_ones(
    make_broker: MakeBroker, model: WordModel
) -> None:
    broker = make_broker(model)
    answers = [
        broker.send("register", {"name": f"a{number}", "description": "sorts mail"})
        for number in range(300)
    ]
    answers += [
        broker.send("report", {"name": f"a{number}", "status": "offline"}) for number in range(140)
    ]
    broker.loop.run_until(lambda: all(answers))
    for query in ({"text": "mail"}, {"semantic": "mail"}, {}):
        reply = broker.discover(limit=10, **query)
        assert len(reply["agents"]) == 10
        assert reply["total"] == 160 or query.get("text")


def test_large_reply_omits_bodies(make_broker: MakeBroker) -> None:
    broker = make_broker(None)
    for number in range(9):
        broker.register(f"big{number}", description="large", blob="word " * 190_000)
    agents = broker.discover()["agents"]
    assert len(agents) == 9
    assert [agent.get("truncated", False) for agent in agents] == [False] * 4 + [True] * 5
    assert all(agent["mailbox"] and agent["description"] == "large" for agent in agents)


def test_search_without_model_uses_keywords(make_broker: MakeBroker) -> None:
    broker = make_broker(None)
    broker.register("a", description="apples")
    reply = broker.discover(semantic="apples")
    assert reply["mode"] == "keyword"
    assert reply["agents"][0]["name"] == "a"
