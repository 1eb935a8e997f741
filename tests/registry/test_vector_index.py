"""The vector index, compared with a plain search, with and without the graph."""

from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from broker_node.registry.embedding import Vectors, unit
from broker_node.registry.vector_index import (
    CANDIDATES_PER_AGENT,
    GRAPH_BREADTH,
    GRAPH_ROWS_PER_STEP,
    VectorIndex,
)

RANDOM = np.random.default_rng(5)
BYTE_ERROR = 0.01  # of a similarity, with one byte for each of only 16 dimensions


def rows(count: int, dimensions: int = 16) -> Vectors:
    return unit(RANDOM.standard_normal((count, dimensions)).astype(np.float32))


def plain(agents: dict[int, Vectors], queries: Vectors) -> dict[int, list[float]]:
    return {
        doc: [float(max(vectors @ query)) for query in queries] for doc, vectors in agents.items()
    }


def answer(index: VectorIndex, queries: Vectors, **asked: Any) -> dict[int, list[float]]:
    found = index.scores(queries, **asked)
    return {
        int(doc): [float(value) for value in row]
        for doc, row in zip(found.docs, found.best, strict=True)
        if doc >= 0
    }


def same(
    found: dict[int, list[float]], expected: dict[int, list[float]], error: float = 1e-5
) -> bool:
    return found.keys() == expected.keys() and all(
        np.allclose(found[doc], expected[doc], atol=error) for doc in expected
    )


CHANGES = st.lists(st.tuples(st.integers(0, 12), st.integers(0, 4)), max_size=60)


@settings(deadline=None)
@given(CHANGES)
def test_any_changes_match_plain_search(changes: list[tuple[int, int]]) -> None:
    """A change (doc, n) sets n vectors for a document; n = 0 removes it."""
    index = VectorIndex(16)
    agents: dict[int, Vectors] = {}
    for doc, count in changes:
        vectors = rows(count)
        index.add(doc, vectors)
        agents[doc] = vectors
        if not count:
            del agents[doc]
    queries = rows(2)
    assert same(answer(index, queries), plain(agents, queries))
    assert len(index) == sum(map(len, agents.values()))
    assert index.agents == len(agents)
    only = np.asarray([1, 3, 5, 99], np.int64)
    assert same(
        answer(index, queries, only=only),
        plain({doc: agents[doc] for doc in (1, 3, 5) if doc in agents}, queries),
    )


def test_compaction_keeps_remaining_agents() -> None:
    index = VectorIndex(16)
    agents = {doc: rows(3) for doc in range(3000)}
    for doc, vectors in agents.items():
        index.add(doc, vectors)
    index.remove(range(0, 3000, 2))
    agents = {doc: vectors for doc, vectors in agents.items() if doc % 2}
    index.add(7000, rows(1))
    index.remove([7000])
    queries = rows(1)
    assert same(answer(index, queries), plain(agents, queries))


@pytest.mark.parametrize("removed", [0, 1000])
def test_large_index_keeps_scores_in_one_byte_for_each_dimension(removed: int) -> None:
    index = VectorIndex(384, exact_vectors_max=100)
    agents = {doc: rows(1 + doc % 3, 384) for doc in range(1500)}
    agents[1499] = np.zeros((1, 384), np.float32)  # a text for which the model has no vector
    for doc in range(60):
        index.add(doc, agents[doc])
    index.add_all(
        list(agents), [len(each) for each in agents.values()], np.concatenate(list(agents.values()))
    )
    index.remove(range(removed))
    queries = rows(2, 384)
    assert same(
        answer(index, queries),
        plain({doc: agents[doc] for doc in range(removed, 1500)}, queries),
        error=0.002,
    )
    assert np.allclose(index.rows(1200), agents[1200], atol=0.002)


def test_included_documents_have_positions() -> None:
    index = VectorIndex(16)
    for doc in range(10):
        index.add(doc, rows(2))
    found = index.scores(rows(1), include=(3, 77))
    assert list(found.positions) == [3]
    assert found.docs[found.positions[3]] == 3


def test_empty_index_returns_no_scores() -> None:
    assert answer(VectorIndex(16), rows(2)) == {}
    assert answer(VectorIndex(16), rows(2), only=np.asarray([1], np.int64)) == {}


@pytest.fixture
def graph() -> tuple[VectorIndex, dict[int, Vectors]]:
    pytest.importorskip("hnswlib")
    index = VectorIndex(16, exact_vectors_max=500)
    agents = {doc: rows(2) for doc in range(2000)}
    for doc, vectors in agents.items():
        index.add(doc, vectors)
    while index.step():
        pass
    return index, agents


@pytest.mark.slow  # it installs hnswlib
def test_graph_search_scores_with_all_dimensions(
    graph: tuple[VectorIndex, dict[int, Vectors]],
) -> None:
    index, agents = graph
    overlap = 0
    for _ in range(20):
        query = rows(1)
        found = index.scores(query, limit=10)
        assert not found.complete
        expected = plain(agents, query)
        assert all(
            abs(row[0] - expected[int(doc)][0]) < BYTE_ERROR
            for doc, row in zip(found.docs, found.best, strict=True)
        )
        best = sorted(expected, key=lambda doc: -expected[doc][0])[:10]
        overlap += len(set(best) & set(found.docs.tolist()))
    assert overlap >= 180  # of 200


@pytest.mark.slow  # it installs hnswlib
def test_graph_search_scores_few_candidates_once_each(
    graph: tuple[VectorIndex, dict[int, Vectors]],
) -> None:
    index, agents = graph
    query, included = agents[7][:1], (7, 8, 1999)
    docs = index.scores(query, include=included, limit=10).docs.tolist()
    assert set(included) <= set(docs)
    assert len(set(docs)) == len(docs) <= 10 * CANDIDATES_PER_AGENT + len(included)


@pytest.mark.slow  # it installs hnswlib
def test_deep_and_filtered_searches_are_exact(
    graph: tuple[VectorIndex, dict[int, Vectors]],
) -> None:
    index, agents = graph
    assert index.scores(rows(1), limit=1500).complete
    only = np.arange(0, 2000, 3)
    query = rows(1)
    assert same(
        answer(index, query, only=only, limit=10),
        plain({int(doc): agents[int(doc)] for doc in only}, query),
        BYTE_ERROR,
    )


@pytest.mark.slow  # it installs hnswlib
def test_graph_never_proposes_removed_agents(graph: tuple[VectorIndex, dict[int, Vectors]]) -> None:
    index, agents = graph
    for doc in range(400):
        query = agents[doc][:1]
        index.remove([doc])
        assert doc not in index.scores(query, limit=10).docs.tolist()


@pytest.mark.slow  # it installs hnswlib
def test_new_agent_is_found_before_graph_contains_it(
    graph: tuple[VectorIndex, dict[int, Vectors]],
) -> None:
    index, _ = graph
    vector = rows(1)
    index.add(9000, vector)
    assert 9000 in answer(index, vector, limit=1)  # only `step` adds to the graph
    while index.step():
        pass
    assert 9000 in answer(index, vector, limit=1)


@pytest.mark.slow  # it installs hnswlib
def test_graph_search_limit_may_exceed_size() -> None:
    pytest.importorskip("hnswlib")
    index = VectorIndex(16, exact_vectors_max=0)
    index.add(1, rows(1))
    while index.step():
        pass
    assert list(answer(index, rows(1), limit=50)) == [1]


@pytest.mark.slow  # it installs hnswlib
def test_incomplete_graph_finds_all_agents_but_the_removed() -> None:
    pytest.importorskip("hnswlib")
    index, vectors = VectorIndex(16, exact_vectors_max=500), rows(6000)
    index.add_all(range(6000), [1] * 6000, vectors)
    for _ in range(3000 // GRAPH_ROWS_PER_STEP):
        assert index.step()
    index.remove([5, 5995])
    for _ in range(2):
        found = [
            doc in answer(index, vectors[doc : doc + 1], limit=10) for doc in (4, 5, 5994, 5995)
        ]
        assert found == [True, False, True, False]
        while index.step():
            pass


@pytest.mark.slow  # it installs hnswlib
def test_agent_with_many_skills_does_not_hide_all_others(
    graph: tuple[VectorIndex, dict[int, Vectors]],
) -> None:
    index, _ = graph
    query = rows(1)
    index.add(9000, unit(query + 0.1 * rows(2 * GRAPH_BREADTH)))
    while index.step():
        pass
    assert len(answer(index, query, limit=10)) >= 10


@pytest.mark.slow  # it installs hnswlib
def test_graph_follows_agents_on_new_subjects() -> None:
    """The first agents use 16 of 64 dimensions, and the later ones 16 others."""
    pytest.importorskip("hnswlib")
    index = VectorIndex(64, exact_vectors_max=500)
    vectors = np.zeros((8000, 64), np.float32)
    vectors[:1000, :16], vectors[1000:, 48:] = rows(1000), rows(7000)
    for docs in (range(1000), range(1000, 8000)):
        index.add_all(docs, [1] * len(docs), vectors[docs])
        while index.step():
            pass
    assert all(
        doc in answer(index, vectors[doc : doc + 1], limit=10) for doc in range(0, 8000, 200)
    )
    assert not index.scores(vectors[-1:], limit=10).complete


@pytest.mark.slow  # it installs hnswlib
def test_copies_of_some_vectors_hide_no_other_agent() -> None:
    pytest.importorskip("hnswlib")
    random = np.random.default_rng(1)
    subjects = random.standard_normal((60, 64))
    different = unit(
        (subjects[np.arange(3000) % 60] + 0.7 * random.standard_normal((3000, 64))).astype(
            np.float32
        )
    )
    sources = random.permutation(np.append(np.arange(3000), np.repeat(np.arange(10), 600)))
    index = VectorIndex(64, exact_vectors_max=100)
    index.add_all(range(len(sources)), [1] * len(sources), different[sources])
    while index.step():
        pass
    for source in range(100):
        first_copies = np.flatnonzero(sources == source)[:20]
        assert set(first_copies) <= set(index.scores(different[[source]], limit=20).docs)


@pytest.mark.slow  # it installs hnswlib
def test_copies_of_a_vector_are_found_until_each_is_removed() -> None:
    pytest.importorskip("hnswlib")
    index, vector = VectorIndex(16, exact_vectors_max=10), rows(1)
    index.add_all(range(100, 150), [1] * 50, rows(50))
    kept: set[int] = set()
    for doc in (1, 2, 3, 1, 3, 2, 4, 4, 5, 6, 6, 5):
        kept ^= {doc}
        index.add(doc, vector[: doc in kept])
        while index.step():
            pass
        found = index.scores(vector, limit=5)
        assert not found.complete
        assert {each for each in found.docs.tolist() if each < 100} == kept


def test_unit_converts_invalid_rows_to_zero() -> None:
    given_rows = np.asarray([[3, 4], [0, 0], [np.nan, 1], [np.inf, 1]], np.float32)
    assert np.allclose(unit(given_rows), np.asarray([[0.6, 0.8], [0, 0], [0, 0], [0, 0]]))
