"""The speed and memory of a registry with 100,000 agents: REGISTER, DISCOVER and restart.

    python -m bench.discovery_scale [--agents 100000] [--skills 1] [--queries 125]

The benchmark creates agents from the labelled cards: a description consists of sentences of two cards, and
the skills use sentences of other cards. So the distribution of words and vectors is realistic. The store is
LMDB with fsync.

Embedding 200,000 texts takes 15 minutes and would only measure the model. Therefore the vector of a document
is the mean of the vectors of its sentences, plus some noise. The benchmark first measures and prints the
speed of the model itself. The model embeds all queries, as in a real registry.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import re
import shutil
import tempfile
import time
from collections.abc import Callable, Iterator
from itertools import count
from pathlib import Path
from typing import Any

import numpy as np

from bench.discovery import LANGUAGES, read
from bench.local_registry import LocalRegistry
from broker_node.registry.embedder import Embedder
from broker_node.registry.embedding import Vectors, unit
from broker_node.registry.multilingual import LocalModel
from mq9.clock import Clock
from mq9.settings import Settings

NOISE = 0.3  # relative to vectors of length 1; agents with the same sentences are similar, but not equal
WARM = 10
PAGE = 10


class SentenceModel:
    """The real model for queries.

    The vector of a document is the mean of the vectors of its sentences, plus noise.
    """

    model_id = "sentences"

    def __init__(self, sentences: list[str]) -> None:
        self.model = LocalModel()
        self._known = dict(zip(sentences, self.model.embed(sentences), strict=True))
        self._random = np.random.default_rng(9)

    def embed(self, texts: list[str], *, query: bool = False) -> Vectors:
        if query:
            return self.model.embed(texts)
        rows = np.stack([self._mean(text) for text in texts])
        return unit(rows + NOISE * unit(self._random.standard_normal(rows.shape).astype(np.float32)))

    def close(self) -> None:
        """Both registries of the benchmark use the same model."""

    def _mean(self, text: str) -> Vectors:
        parts = [self._known[part] for part in re.split(r"\s*\|\s*|: ", text) if part in self._known]
        return np.mean(parts, axis=0) if parts else np.ones(384, np.float32)


def rss_mb() -> float:
    pages = int(Path("/proc/self/statm").read_text().split()[1])
    return pages * os.sysconf("SC_PAGE_SIZE") / 1e6


def sentences_of(cards: list[dict[str, Any]]) -> list[str]:
    """The first sentences of descriptions and skills, without colons and bars, which separate them later."""
    texts = [part["description"] for card in cards for part in (card, *card.get("skills", ()))]
    first = [re.split(r"(?<=[.!?])\s|\n", text.strip())[0].strip() for text in texts if text]
    return sorted({text.replace("|", " ").replace(":", " ").rstrip(".!?") for text in first if 15 < len(text) < 300})


def agents(agent_count: int, skills: int, sentences: list[str]) -> list[dict[str, Any]]:
    draw = random.Random(4)
    words = sorted({word.lower() for text in sentences for word in re.findall(r"[A-Za-z]{4,}", text)})
    bodies = []
    for number in range(agent_count):
        name = f"{draw.choice(words)}-{draw.choice(words)}-{number}"
        described = " | ".join(draw.sample(sentences, 2))
        card = {
            "name": name,
            "description": described,
            "skills": [
                {
                    "id": f"s{each}",
                    "name": draw.choice(words),
                    "description": draw.choice(sentences),
                    "tags": [draw.choice(words)],
                }
                for each in range(skills)
            ],
        }
        bodies.append({"name": name, "mailbox": f"agents.a{number}", "agent_card": card, "tags": [f"team{number % 50}"]})
    return bodies


def percentiles(run: Callable[[str], Any], queries: list[str]) -> str:
    for query in queries[:WARM]:
        run(query)
    durations_ms = []
    for query in queries[WARM:]:
        started_s = time.perf_counter()
        run(query)
        durations_ms.append(1000 * (time.perf_counter() - started_s))
    durations_ms.sort()
    return f"p50 {durations_ms[len(durations_ms) // 2]:7.2f} ms   p99 {durations_ms[int(len(durations_ms) * 0.99)]:7.2f} ms"


def measure_queries(local: LocalRegistry, queries: Iterator[list[str]], label: str) -> None:
    """Each mode gets its own queries, because the registry caches the vectors of earlier queries."""
    modes: dict[str, Callable[[str], Any]] = {
        "list": lambda _: local.discover(limit=PAGE),
        "text": lambda query: local.discover(text=query, limit=PAGE),
        "semantic": lambda query: local.discover(semantic=query, mode="semantic", limit=PAGE),
        "hybrid": lambda query: local.discover(semantic=query, limit=PAGE),
        "not English": lambda query: local.discover(semantic=query, limit=PAGE),
        "hybrid, tag": lambda query: local.discover(semantic=query, tags=["team7"], limit=PAGE),
    }
    for mode, run in modes.items():
        texts = translated_queries() if mode == "not English" else next(queries)
        print(f"  DISCOVER {mode:12} {percentiles(run, texts)}   ({label})", flush=True)


def translated_queries() -> list[str]:
    """Requests in all languages of the labelled data, in a fixed order without repetitions."""
    return [entry[language]["query"] for entry in read("translations.jsonl") for language in LANGUAGES[1:]]


def model_speed(sentences: list[str]) -> None:
    model = LocalModel()
    model.embed(sentences[:16])
    started_s = time.perf_counter()
    model.embed(sentences[:256])
    print(f"model: {256 / (time.perf_counter() - started_s):.0f} texts/s in batches, {rss_mb():.0f} MB resident with it loaded")


def run(options: argparse.Namespace, folder: Path) -> None:
    sentences = sentences_of(read("cards.jsonl"))
    texts = [query["query"] for query in read("queries.jsonl")]
    random.Random(1).shuffle(texts)
    queries = (texts[start : start + options.queries + WARM] for start in count(0, options.queries + WARM))
    model_speed(sentences)
    bodies = agents(options.agents, options.skills, sentences)
    size = sum(len(json.dumps(body)) for body in bodies[:1000]) / 1000
    provider = SentenceModel(sentences)

    def make(settings: Settings, clock: Clock) -> Embedder:
        return Embedder(provider, None, clock)

    before_mb = rss_mb()
    local = LocalRegistry(folder, Settings(), make)
    started_s = time.perf_counter()
    local.register_all(bodies, options.outstanding)
    took_s = time.perf_counter() - started_s
    rate = options.agents / took_s
    print(f"REGISTER: {rate:.0f}/s without embedding, {options.outstanding} outstanding, {size:.0f} B each", flush=True)
    del bodies
    vectors = local.registry.background.engine.vectors if local.registry.background.engine else None
    vector_count = len(vectors) if vectors is not None else 0
    each_kb = (rss_mb() - before_mb) * 1000 / options.agents
    print(f"memory: {each_kb:.1f} kB per agent; {vector_count} vectors; {rss_mb():.0f} MB resident", flush=True)
    measure_queries(local, queries, f"{vector_count} vectors, exact")
    if options.graph:
        print(f"graph: built in the background in {local.wait_until_idle():.0f} s; {rss_mb():.0f} MB resident", flush=True)
        measure_queries(local, queries, "with the graph")
    local.close()
    restart(folder, make, texts[-1])


def restart(folder: Path, make: Any, query: str) -> None:
    started_s = time.perf_counter()
    local = LocalRegistry(folder, Settings(), make)
    listed_s = time.perf_counter() - started_s
    while not local.registry.background.is_ready:
        time.sleep(0.01)
    searchable_s = time.perf_counter() - started_s
    indexer, engine = local.registry.background.indexer, local.registry.background.engine
    assert indexer is not None
    assert engine is not None
    assert engine.embedder is not None
    print(
        f"restart: listed after {listed_s:.2f} s, searchable after {searchable_s:.2f} s; "
        f"{indexer.reused} vectors from the store, {engine.embedder.texts_embedded} texts embedded"
    )
    print(f"  first page after restart: {local.discover(semantic=query, limit=3)['total']} agents ranked")
    local.close()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--agents", type=int, default=100_000)
    parser.add_argument("--skills", type=int, default=1)
    parser.add_argument("--queries", type=int, default=125)
    parser.add_argument("--outstanding", type=int, default=256)
    parser.add_argument(
        "--graph", action=argparse.BooleanOptionalAction, default=True, help="also measure searches with the hnswlib graph"
    )
    options = parser.parse_args()
    folder = Path(tempfile.mkdtemp(prefix="mq9-scale-"))
    try:
        run(options, folder)
    finally:
        shutil.rmtree(folder, ignore_errors=True)


if __name__ == "__main__":
    main()
