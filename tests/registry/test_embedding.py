"""The embedding models, and the choice of the current one."""

import importlib.util
import threading
from contextlib import suppress
from pathlib import Path

import numpy as np
import pytest

from broker_node.registry import hub
from broker_node.registry.embedder import CACHED_TEXTS, RETRY_S_MIN, Embedder, make_embedder
from broker_node.registry.embedding import (
    MINILM_DIMENSIONS,
    Blend,
    EmbeddingFailed,
    MiniLm,
    NotReady,
    Vectors,
    WordLlama,
    verified,
)
from mq9.common.config.settings import Settings
from mq9.testing.clock import ManualClock
from tests.registry.broker import WordModel


@pytest.fixture(scope="module")
def minilm() -> MiniLm:
    return MiniLm(threads=1)


def test_minilm_vectors_of_similar_texts_are_similar(minilm: MiniLm) -> None:
    texts = [
        "a cat sleeps on the sofa",
        "a kitten naps on the couch",
        "quarterly revenue of the company",
    ]
    vectors = minilm.embed(texts)
    assert vectors.shape == (3, MINILM_DIMENSIONS)
    assert np.allclose(np.linalg.norm(vectors, axis=1), 1, atol=1e-5)
    assert vectors[0] @ vectors[1] > 0.6
    assert vectors[0] @ vectors[2] < 0.2


def test_minilm_vector_does_not_depend_on_the_batch(minilm: MiniLm) -> None:
    texts = ["short", "a somewhat longer text about ships and the sea", "", "word " * 1000]
    together = minilm.embed(texts * 9)
    alone = np.concatenate([minilm.embed([text]) for text in texts])
    assert np.allclose(together[:4], alone, atol=2e-3)
    assert np.isfinite(together).all()
    assert minilm.embed([]).shape == (0, MINILM_DIMENSIONS)


def test_other_file_is_not_used_as_a_model(tmp_path: Path) -> None:
    path = tmp_path / "model.onnx"
    path.write_bytes(b"another program")
    with pytest.raises(EmbeddingFailed, match="SHA-256"):
        verified(path, hub.SHA256)


def test_blend_combines_both_models(minilm: MiniLm) -> None:
    pytest.importorskip("wordllama")
    light = WordLlama()
    vectors = light.embed(["a cat", "", "a kitten"])
    assert np.isfinite(vectors).all()
    both = Blend(minilm, light).embed(["a cat", "a kitten"])
    expected = (
        0.7 * (minilm.embed(["a cat"]) @ minilm.embed(["a kitten"]).T)
        + 0.3 * vectors[0] @ vectors[2]
    )
    assert abs(float(both[0] @ both[1]) - float(expected)) < 1e-3


def test_missing_model_raises_embedding_failed() -> None:
    if importlib.util.find_spec("wordllama") is not None:
        pytest.skip("wordllama is installed")
    with pytest.raises(EmbeddingFailed, match="not installed"):
        WordLlama().embed(["a"])


@pytest.mark.parametrize(
    ("choice", "model"),
    [
        ("minilm", "all-minilm"),
        ("wordllama", "wordllama"),
        ("blend", "all-minilm"),
        ("http", "all-minilm"),
    ],
)
def test_setting_selects_model(choice: str, model: str) -> None:
    embedder = make_embedder(Settings(embedding=choice), ManualClock())
    assert embedder is not None
    assert embedder.model_id.startswith(model)


def test_setting_none_selects_no_model() -> None:
    assert make_embedder(Settings(embedding="none"), ManualClock()) is None


def test_slow_service_fills_the_cache_in_the_background() -> None:
    model = WordModel()
    model.hold = threading.Event()
    embedder = Embedder(model, None, ManualClock(), wait_s=0.001)
    for text in "ab":
        with pytest.raises(NotReady):
            embedder.embed([text])
    model.hold.set()
    embedded = None
    while embedded is None:
        with suppress(NotReady):
            embedded = embedder.embed(["a"])
    assert (model.texts, embedder.is_failing) == (["a"], False)


def test_repeated_text_comes_from_cache() -> None:
    model = WordModel()
    embedder = Embedder(model, None, ManualClock())
    first = embedder.embed(["a", "b", "a"])
    again = embedder.embed(["b", "a", "b"])
    assert model.texts == ["a", "b"]
    assert np.array_equal(first.vectors[0], again.vectors[1])
    assert first.space == "words/64"
    embedder.embed([f"text {n}" for n in range(CACHED_TEXTS)])
    embedder.embed(["a"])
    assert model.texts.count("a") == 2  # the size of the cache is limited


def test_fallback_replaces_failing_model_temporarily() -> None:
    main, other, clock = WordModel(), WordModel(dimensions=8, name="other"), ManualClock()
    embedder = Embedder(main, other, clock)
    main.broken = True
    assert embedder.embed(["a"]).space == "other/8"
    assert embedder.is_failing
    main.broken = False
    embedder.probe()
    assert embedder.is_failing, "the retry time has not come"
    assert embedder.embed(["a"]).space == "other/8"
    clock.advance(RETRY_S_MIN + 1)
    embedder.probe()
    assert embedder.embed(["a"]).space == "words/64"


def test_retries_of_failing_model_slow_down() -> None:
    main, clock = WordModel(), ManualClock()
    embedder = Embedder(main, None, clock)
    main.broken = True
    for _ in range(3):
        with pytest.raises(EmbeddingFailed):
            embedder.embed(["a"])
    waits = []
    for _ in range(7):
        start_ms = clock.wall_ms()
        before = embedder._retry_at_s
        clock.advance(before - clock.monotonic_s() + 0.001)
        embedder.probe()
        waits.append(clock.wall_ms() - start_ms)
    assert waits == sorted(waits)
    assert waits[-1] <= 601_000


def test_failing_model_is_not_called_before_retry_time() -> None:
    main, clock = WordModel(), ManualClock()
    calls: list[int] = []

    class Counting(WordModel):
        def embed(self, texts: list[str], *, query: bool = False) -> Vectors:
            calls.append(1)
            return main.embed(texts, query=query)

    embedder = Embedder(Counting(), None, clock)
    main.broken = True
    for _ in range(10):
        with pytest.raises(EmbeddingFailed):
            embedder.embed(["a"], query=True)
    assert len(calls) == 1
    main.broken = False
    clock.advance(RETRY_S_MIN + 1)
    assert embedder.embed(["a"]).space == "words/64"
