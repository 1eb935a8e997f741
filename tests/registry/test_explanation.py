"""DISCOVER explains its results: the skill and the sentence that match best, and the common words."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from broker_node.registry.discovery import EXPLAINED_MAX
from tests.cluster.discovery_cluster import DiscoveryCluster
from tests.registry.broker import RegistryBroker, WordModel
from tests.registry.conftest import MakeBroker

GEO = {
    "description": "Knows maps.",
    "skills": [
        {"name": "route", "description": "Plans a route between cities. Takes two names."},
        {
            "name": "weather",
            "description": "Returns the forecast.",
            "examples": ["will it rain tomorrow"],
        },
    ],
}


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[DiscoveryCluster]:
    instance = DiscoveryCluster(tmp_path)
    yield instance
    instance.close()


def match_of(broker: RegistryBroker, **query: Any) -> dict[str, Any]:
    match: dict[str, Any] = broker.discover(**query, explain=True)["agents"][0]["match"]
    return match


@pytest.mark.parametrize(
    ("query", "match"),
    [
        (
            "Plans a route",
            {
                "skill": "route",
                "sentence": "Plans a route between cities.",
                "words": ["Plans", "route"],
            },
        ),
        (
            "will it rain",
            {"skill": "weather", "sentence": "will it rain tomorrow", "words": ["rain"]},
        ),
        (
            "geo: Knows maps",
            {"skill": "", "sentence": "Knows maps.", "words": ["geo:", "Knows", "maps"]},
        ),
    ],
)
def test_result_names_the_best_skill_and_sentence(
    make_broker: MakeBroker, model: WordModel, query: str, match: dict[str, Any]
) -> None:
    broker = make_broker(model)
    broker.register("geo", agent_card=GEO)
    assert match_of(broker, semantic=query) == match


def test_search_by_words_names_the_common_words(make_broker: MakeBroker, model: WordModel) -> None:
    broker = make_broker(model)
    broker.register("geo", agent_card=GEO)
    assert match_of(broker, text="planning routes for dogs") == {"words": ["planning", "routes"]}
    assert "match" not in broker.discover(text="route")["agents"][0]
    assert "match" not in broker.discover(explain=True)["agents"][0]


def test_later_pages_have_explanations_up_to_the_limit(
    make_broker: MakeBroker, model: WordModel
) -> None:
    broker = make_broker(model)
    for number in range(EXPLAINED_MAX + 10):
        broker.register(f"agent{number}", description="sells apples")
    assert (
        sum(
            "match" in agent
            for agent in broker.discover(semantic="apples", limit=100, explain=True)["agents"]
        )
        == EXPLAINED_MAX
    )
    for page in (1, 2):
        reply = broker.discover(semantic="apples", limit=5, page=page, explain=True)
        assert [agent["match"]["sentence"] for agent in reply["agents"]] == ["sells apples"] * 5


def test_explanations_are_the_same_in_a_cluster(nodes: DiscoveryCluster) -> None:
    nodes.register_all([{"name": f"geo{number}", "agent_card": GEO} for number in range(6)])
    for member in nodes.members.values():
        agents = member.discover(semantic="Plans a route", explain=True)["agents"]
        assert [agent["match"]["skill"] for agent in agents] == ["route"] * 6
