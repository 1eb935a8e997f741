"""Which agents of a cluster fit a description."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from broker_node.registry.fit.query import Fit, FitQuery
from mq9.errors import Mq9Error
from tests.cluster.discovery_cluster import DiscoveryCluster, Member

pytestmark = pytest.mark.slow

REFUND = "refunds damaged orders"
EQUAL = {f"r{number}" for number in range(6)}


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[DiscoveryCluster]:
    with closing(DiscoveryCluster(tmp_path)) as cluster:
        cluster.register_all({"name": name, "description": REFUND} for name in sorted(EQUAL))
        cluster.register_all(
            {"name": f"s{number}", "description": "ships damaged orders"} for number in range(9)
        )
        assert all(len(each.registry.table) for each in cluster.members.values())
        yield cluster
        assert not any(each.coordinator.queries_in_progress for each in cluster.members.values())


def begin(member: Member, text: str) -> list[Mq9Error | Fit]:
    results: list[Mq9Error | Fit] = []
    member.coordinator.fit(FitQuery(text), lambda failure, fit: results.append(failure or fit))
    return results


def fit(member: Member, text: str) -> Fit:
    results = begin(member, text)
    member.loop.run_until(lambda: bool(results))
    return results[0]


def names(answer: Fit) -> set[str]:
    return {each.name for each in answer.fitting}


def test_cluster_embeds_a_description_once(nodes: DiscoveryCluster) -> None:
    assert names(fit(nodes["a"], REFUND)) == EQUAL
    for member in nodes.members.values():
        member.words.texts.clear()
    text = f"{REFUND}, and refunds them soon"
    assert fit(nodes["a"], text) == fit(nodes["b"], text) == fit(nodes["c"], text)
    assert [each for member in nodes.members.values() for each in member.words.texts] == [text]


def test_missing_slot_gives_no_partial_answer(nodes: DiscoveryCluster) -> None:
    assert names(fit(nodes["a"], REFUND)) == EQUAL
    assert names(fit(nodes["a"], "bake pizza")) == set()
    nodes.kill("c")
    assert nodes.late(begin(nodes["a"], REFUND)).code == "UNAVAILABLE"


def test_query_waits_for_the_next_leader(nodes: DiscoveryCluster) -> None:
    nodes.replicate()
    nodes.kill("c")
    results = begin(nodes["a"], REFUND)
    nodes.run_until_retry()
    nodes.elect()
    assert names(nodes.after(0.1, results)) == EQUAL


def test_all_compare_the_words_of_an_unreadable_request(nodes: DiscoveryCluster) -> None:
    for member in nodes.members.values():
        member.words.reads_only_ascii = True
    answer = fit(nodes["a"], "删除生产数据库")
    assert (answer.mode, answer.is_unreadable, names(answer)) == ("keyword", True, set())


@pytest.mark.parametrize("broken", "abc")
def test_all_compare_words_if_one_model_fails(nodes: DiscoveryCluster, broken: str) -> None:
    nodes[broken].words.broken = True
    answer = fit(nodes["a"], REFUND)
    assert (answer.mode, names(answer)) == ("keyword", EQUAL)
