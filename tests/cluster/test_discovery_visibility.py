"""A client that sees a part of the agents gets the replies of a registry that has no others."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from random import Random
from typing import Any

import msgspec
import pytest

from broker_node.registry.agents import SELECTION_KEPT_MIN
from broker_node.registry.clients import Registrant
from broker_node.registry.visibility import PUBLIC, Patterns, Rule, Visibility
from tests.cluster.discovery_cluster import SLOTS, DiscoveryCluster
from tests.registry.broker import RegistryBroker, WordModel, memory_opener

pytestmark = pytest.mark.slow

VISIBILITY = PUBLIC.within(Rule(Patterns.of(["*.shown"]), Patterns()))
WORDS = ("apple", "pear", "plum", "cherry", "lemon", "melon", "grape", "peach")


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[DiscoveryCluster]:
    with closing(DiscoveryCluster(tmp_path)) as nodes:
        yield nodes


def bodies(kind: str, count: int, words_max: int) -> list[dict[str, Any]]:
    draw = Random(count)
    texts = (" ".join(draw.choices(WORDS, k=draw.randint(1, words_max))) for _ in range(count))
    return [
        {"name": f"{draw.choice(WORDS)}{n}.{kind}", "description": text, "note": text[:12]}
        for n, text in enumerate(texts)
    ]


def search(
    nodes: DiscoveryCluster, visibility: Visibility = VISIBILITY, **body: Any
) -> dict[str, Any]:
    replies: list[bytes] = []
    payload = msgspec.json.encode({"min_score": 0, **body})
    nodes["a"].coordinator.discover(
        payload, 1, lambda _, reply: replies.append(reply), "", visibility
    )
    nodes.loop.run_until(lambda: bool(replies))
    return msgspec.json.decode(replies[0])


def scores(reply: dict[str, Any]) -> dict[str, float]:
    return {"total": reply["total"], **{agent["name"]: agent["score"] for agent in reply["agents"]}}


def test_hidden_agents_change_no_count_and_no_score(
    nodes: DiscoveryCluster, request: pytest.FixtureRequest
) -> None:
    alone = RegistryBroker(memory_opener(), WordModel())
    request.addfinalizer(alone.stop)
    for body in bodies("shown", 12, 90):
        alone.register(**body)
    nodes.register_all(bodies("shown", 12, 90) + bodies("hidden", 60, 4))
    queries = [
        {"semantic": text, "mode": mode}
        for text in ("apple and pear", "che", "hidden", "?")
        for mode in ("keyword", "hybrid")
    ]
    for leaders in ("abc", "b", "a"):
        for slot in range(SLOTS):
            nodes.lead(slot, leaders[slot % len(leaders)])
        for name in leaders:
            nodes[name].run_until_indexed()
        search(nodes, PUBLIC, limit=3)  # the next page must not continue this ranking
        for query in ({"limit": 3, "page": 2}, *queries):
            assert scores(search(nodes, **query)) == pytest.approx(
                scores(alone.discover(**query)), abs=2e-4
            ), query


def test_large_selection_follows_each_change(nodes: DiscoveryCluster) -> None:
    for slot in range(SLOTS):
        nodes.lead(slot, "b")
    nodes.register_all(bodies("shown", SELECTION_KEPT_MIN, 2))
    assert search(nodes)["total"] == SELECTION_KEPT_MIN
    for word in ("walnut", "almond"):
        nodes.register_all(
            {"name": name, "description": word} for name in ("new.shown", "new.hidden")
        )
        found = search(nodes, semantic=word)
        assert (found["agents"][0]["name"], found["total"]) == ("new.shown", SELECTION_KEPT_MIN + 1)
    nodes.call("report", "new.shown", status="offline")
    assert search(nodes)["total"] == SELECTION_KEPT_MIN
    nodes.call("unregister", "new.shown")
    assert search(nodes)["total"] == SELECTION_KEPT_MIN


def test_signer_belongs_to_one_version_and_to_present_trust(nodes: DiscoveryCluster) -> None:
    trusted, done = {("key",): "acme"}, []
    for member in nodes.members.values():
        member.registry.table.signer_of = lambda keys: trusted.get(keys, "")
    nodes.register("pay", description="unsigned")
    nodes.leader("pay").registry.register(
        b'{"name":"pay"}', lambda *_: done.append(1), Registrant(signing_keys=("key",))
    )
    nodes.loop.run_until(lambda: bool(done))
    for slot in range(SLOTS):
        nodes.lead(slot, "c")
    assert [agent["signer"] for agent in search(nodes, PUBLIC, verified=True)["agents"]] == ["acme"]
    assert not search(nodes, PUBLIC, verified=True, version=1)["agents"]
    trusted.clear()
    assert search(nodes, PUBLIC, verified=True)["total"] == 0
