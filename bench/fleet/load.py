"""The CPU time in which one broker makes stored cards searchable, and the parts of that time.

    OPENBLAS_NUM_THREADS=1 python -m bench.fleet.load --cards 30000

The registry runs in this process, on a store with the cards of catalog.py and random vectors.
After a *restart*, it loads all slots. After a *failover*, it has two thirds of the slots and loads
the rest, like each survivor among three brokers. Each part is then measured alone, for all cards.
Figures are the minimum of several rounds, and include the threads of tantivy. A load ends when
searches are complete, which is before the graph is built.
"""

import argparse
import gc
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from queue import SimpleQueue
from typing import Final

import numpy as np

from bench.fleet.catalog import Catalog
from bench.fleet.preload import preload
from broker_node.registry.embedder import Embedder
from broker_node.registry.embedding import Vectors, unit
from broker_node.registry.indexer import LOAD_PER_STEP
from broker_node.registry.records import decode, registration_decoder
from broker_node.registry.registry import Registry, RegistryHost
from broker_node.registry.text_index import TextIndex
from broker_node.registry.vector_index import VectorIndex
from broker_node.registry.vector_records import unpack_vectors, vectors_of
from broker_node.storage.commit import GroupCommit
from broker_node.storage.interface import Store, Table
from broker_node.storage.lmdb_store import LmdbStore
from mq9.common.base.clock import SystemClock
from mq9.common.config.limits import SLOTS
from mq9.common.config.settings import Settings

DIMENSIONS: Final = 384
TIMEOUT_S: Final = 600.0
PARTS: Final = ("read rows", "decode rows", "keyword index", "vector index")


class RandomModel:
    """An embedding model with random vectors, whose values do not matter to a load."""

    model_id = "random"

    def __init__(self) -> None:
        self._random = np.random.default_rng(0)

    def embed(self, texts: list[str], *, query: bool = False) -> Vectors:
        return unit(self._random.standard_normal((len(texts), DIMENSIONS), np.float32))

    def can_read(self, text: str) -> bool:
        return True

    def close(self) -> None:
        """Release nothing."""


class Profile:
    """The lowest CPU time for each card that each subject has needed, in microseconds."""

    def __init__(self) -> None:
        self.times_us: dict[str, float] = {}

    def add(self, subject: str, cpu_s: float, cards: int) -> None:
        time_us = 1e6 * cpu_s / cards
        self.times_us[subject] = min(time_us, self.times_us.get(subject, time_us))

    @contextmanager
    def measure(self, subject: str, cards: int) -> Iterator[None]:
        started_s = time.process_time()
        yield
        self.add(subject, time.process_time() - started_s, cards)

    def show(self) -> None:
        """Print all times, and what remains of each load without the measured parts."""
        times_us = dict(self.times_us)
        parts_us = sum(times_us[part] for part in PARTS)
        for load in ("restart", "failover"):
            times_us[f"{load}: Python objects, and the rest"] = times_us[load] - parts_us
        for subject, time_us in times_us.items():
            print(f"{time_us:6.1f} µs for each card  {subject}")


def measure_load(
    profile: Profile, subject: str, store: Store, shards: Sequence[range], cards: int
) -> None:
    """Load the shards into a new registry, and measure the last one."""
    calls: SimpleQueue[Callable[[], None]] = SimpleQueue()
    clock = SystemClock()
    commit = GroupCommit(
        store, clock, call_soon=calls.put, call_soon_threadsafe=calls.put, mode="inline"
    )
    host = RegistryHost(make_embedder=lambda *_: Embedder(RandomModel(), None, clock))
    registry = Registry(store, commit, clock, Settings(max_agents=cards), calls.put, host)
    with closing(commit), closing(registry):
        registry.join_cluster(lambda _: commit, SLOTS)

        def load(shard: range) -> None:
            registry.load_shard(shard)
            while registry.is_moving():
                calls.get()()
            if not registry.background.loads.wait(TIMEOUT_S):
                raise TimeoutError("the load does not end")

        for shard in shards[:-1]:
            load(shard)
        cards_before = len(registry.table)
        process_s, loop_s = time.process_time(), time.thread_time()
        load(shards[-1])
        process_s, loop_s = time.process_time() - process_s, time.thread_time() - loop_s
        loaded = len(registry.table) - cards_before
        profile.add(subject, process_s, loaded)
        profile.add(f"{subject}: of this, on the event loop", loop_s, loaded)


def measure_parts(profile: Profile, store: Store, cards: int) -> None:
    """Measure each part of a load alone, with the functions that the registry uses."""
    with profile.measure("read rows", cards):
        agent_rows = store.scan(Table.AGENT, b"", b"\xff" * 8, cards)
        vector_rows = [(key, store.get(Table.AGENT_VECTOR, key) or b"") for key, _ in agent_rows]
    with profile.measure("decode rows", cards):
        for key, value in agent_rows:
            decode(registration_decoder, key, value)
        for key, value in vector_rows:
            unpack_vectors(key, value)

    records = [unpack_vectors(key, value) for key, value in vector_rows]
    with profile.measure("keyword index", cards):
        text = TextIndex(lambda _: None)
        for doc, record in enumerate(records):
            assert record.terms is not None
            text.add(doc, record.terms.terms)
        text.commit()
    with profile.measure("vector index", cards):
        # A large index quantizes nearly all its vectors as they arrive.
        index = VectorIndex(DIMENSIONS, exact_vectors_max=0)
        for start in range(0, cards, LOAD_PER_STEP):
            spaces = [record.spaces[0] for record in records[start : start + LOAD_PER_STEP]]
            sizes = [len(space.digests) for space in spaces]
            index.add_all(range(start, start + len(spaces)), sizes, vectors_of(spaces))


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--cards", type=int, default=30_000)
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    cards, profile, model = options.cards, Profile(), RandomModel()
    if cards < SLOTS or options.rounds < 1:
        parser.error(f"the profile needs at least {SLOTS} cards and one round")
    # A broker examines each new object only once (mq9/common/process/garbage.py), unlike Python's default.
    gc.disable()
    kept = 2 * SLOTS // 3
    with tempfile.TemporaryDirectory(prefix="mq9-bench-") as name:
        preload(Catalog(cards), cards, model.model_id, model.embed, [Path(name)])
        with closing(LmdbStore(Path(name))) as store:
            for _ in range(options.rounds):
                measure_load(profile, "restart", store, [range(SLOTS)], cards)
                measure_load(profile, "failover", store, [range(kept), range(kept, SLOTS)], cards)
                measure_parts(profile, store, cards)
                gc.collect()
    profile.show()


if __name__ == "__main__":
    main()
