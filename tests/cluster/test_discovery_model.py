"""Three registries reply like one with all agents: filters, pages, totals and order."""

from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from mq9.errors import Mq9Error
from tests.cluster.discovery_cluster import SLOTS, DiscoveryCluster
from tests.registry.broker import RegistryBroker, WordModel, memory_opener

FRUIT = ("apples", "pears", "cherries", "plums")
AGENTS = [f"{part}{number}" for part in ("geo.", "law.", "x") for number in range(8)]

bodies = st.fixed_dictionaries(
    {"description": st.lists(st.sampled_from(FRUIT), max_size=4).map(" ".join)},
    optional={
        "tags": st.lists(st.sampled_from(FRUIT), max_size=2),
        "status": st.sampled_from(("online", "busy", "offline")),
        "state": st.sampled_from(("active", "deprecated", "revoked")),
        "ttl": st.sampled_from((5, 1000)),
    },
)
steps: st.SearchStrategy[tuple[str, str, Any]] = st.one_of(
    st.tuples(st.just("register"), st.sampled_from(AGENTS), bodies),
    st.tuples(
        st.just("report"),
        st.sampled_from(AGENTS),
        st.fixed_dictionaries({}, optional={"status": st.just("busy")}),
    ),
    st.tuples(st.just("unregister"), st.sampled_from(AGENTS), st.just({})),
    st.tuples(st.just("wait"), st.just(""), st.integers(1, 6)),
    st.tuples(st.just("move"), st.sampled_from("abc"), st.integers(0, SLOTS - 1)),
)
filters_ = st.fixed_dictionaries(
    {},
    optional={
        "tags": st.lists(st.sampled_from(FRUIT), max_size=2),
        "status": st.sampled_from(("any", "busy", "online")),
        "state": st.sampled_from(("revoked", "deprecated")),
        "prefix": st.sampled_from(("geo.", "x", "none")),
        "limit": st.integers(1, 12),
    },
)
queries = st.sampled_from(
    (
        {},
        {"text": "pears"},
        {"semantic": "plums and pears"},
        {"semantic": "figs", "mode": "semantic"},
    )
)


def all_pages(node: RegistryBroker, params: dict[str, Any]) -> tuple[list[dict[str, Any]], int]:
    """The agents of all pages, and their total."""
    agents: list[dict[str, Any]] = []
    for page in range(1, 30):
        reply = node.discover(page=page, **params)
        assert "partial" not in reply
        agents += reply["agents"]
        if not reply["agents"]:
            return agents, reply["total"]
    raise AssertionError("the pages do not end")


def apply(nodes: DiscoveryCluster, one: RegistryBroker, step: tuple[str, str, Any]) -> None:
    """Do the same in the cluster and in the single registry."""
    verb, name, body = step
    if verb == "wait":
        nodes.clock.advance(body)
    elif verb == "move":
        nodes.lead(body, name)
    else:
        nodes.clock.advance(0.001)
        request = {"name": name, **body}
        outcomes = []
        for node in (nodes.leader(name), one):
            try:
                node.call(verb, request)
                outcomes.append("")
            except Mq9Error as failure:
                outcomes.append(str(failure))
        assert outcomes[0] == outcomes[1]


@pytest.mark.parametrize("name", ["a", pytest.param("c", marks=pytest.mark.slow)])
@settings(max_examples=25, deadline=None)
@given(
    history=st.lists(steps, max_size=40),
    requests=st.lists(st.tuples(queries, filters_), min_size=1, max_size=4),
)
def test_three_registries_reply_like_one(
    name: str,
    history: list[tuple[str, str, Any]],
    requests: list[tuple[dict[str, Any], dict[str, Any]]],
) -> None:
    with TemporaryDirectory() as directory:
        nodes = DiscoveryCluster(Path(directory))
        one = RegistryBroker(memory_opener(), WordModel())
        one.clock = nodes.clock
        one.restart()
        try:
            for step in history:
                apply(nodes, one, step)
            for query, filters in requests:
                params = {**query, **filters}
                compare(all_pages(nodes[name], params), all_pages(one, params), query)
        finally:
            nodes.close()
            one.stop()


def compare(
    found: tuple[list[dict[str, Any]], int],
    expected: tuple[list[dict[str, Any]], int],
    query: dict[str, Any],
) -> None:
    """The agents must be the same. Lists must have the same order, and semantic rankings the same scores.

    The keyword score of an agent depends on the average length of texts, which each broker only knows for its
    own agents. Therefore these scores are only similar.
    """
    assert found[1] == expected[1]
    by_name = {agent["name"]: agent for agent in expected[0]}
    assert sorted(agent["name"] for agent in found[0]) == sorted(by_name)
    if not query:
        assert [agent["name"] for agent in found[0]] == [agent["name"] for agent in expected[0]]
    assert [agent["score"] for agent in found[0]] == sorted(
        (agent["score"] for agent in found[0]), reverse=True
    )
    tolerance = 2e-6 if query.get("mode") == "semantic" else 0.2
    for agent in found[0]:
        other = by_name[agent["name"]]
        assert agent["score"] == pytest.approx(other["score"], abs=tolerance)
        assert {**agent, "score": 0} == {**other, "score": 0}
