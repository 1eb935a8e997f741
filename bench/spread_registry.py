"""Several registries that execute DISCOVER together, as in a cluster, to measure the effect of merging.

The steps are those of broker_node/cluster/discovery/coordinator.py, without a network: count the terms, rank
in each registry, merge the results.
"""

from queue import SimpleQueue
from typing import Any

import msgspec

from bench.local_registry import LocalRegistry
from broker_node.registry.discovery import FIRST_PAGE_SPARE, RankRequest
from broker_node.registry.jobs import EmbedJob, QueryVectors
from broker_node.registry.requests import parse_discover
from broker_node.registry.scans import Steps, finish
from broker_node.registry.shard import RegistryShard, ShardRanking, merge, merge_frequencies
from broker_node.storage.layout import slot_of
from mq9.common.config.settings import Settings
from mq9.errors import Mq9Error


class SpreadRegistry:
    """Registries in memory. Registry n of N has the agents of every N-th slot."""

    def __init__(self, settings: Settings, brokers: int) -> None:
        self._parts = [LocalRegistry(settings) for _ in range(brokers)]
        self._shards = [RegistryShard(part.registry) for part in self._parts]

    def close(self) -> None:
        for part in self._parts:
            part.close()

    def register_all(self, bodies: list[dict[str, Any]], outstanding: int) -> None:
        """Register each agent in the registry of its slot."""
        for number, part in enumerate(self._parts):
            bodies_here = [
                body
                for body in bodies
                if slot_of(body["name"].encode()) % len(self._parts) == number
            ]
            part.register_all(bodies_here, outstanding)

    def discover(self, **body: Any) -> dict[str, Any]:
        """Execute one DISCOVER. The reply contains only names and scores."""
        params = parse_discover(msgspec.json.encode(body))
        frequencies = merge_frequencies(
            [each.term_frequencies(params.query) for each in self._shards]
        )
        vectors = self._embed(params.query) if params.mode != "keyword" else None
        request = RankRequest(
            params,
            params.limit,
            params.limit + FIRST_PAGE_SPARE,
            frequencies=frequencies,
            vectors=vectors,
        )
        shares = [self._rank(number, request) for number in range(len(self._parts))]
        ranking = finish(merge(shares, params.mode, 0))
        return {
            "agents": [
                {"name": agent.name, "score": score} for agent, score in ranking.page(params)
            ]
        }

    def _embed(self, query: str) -> QueryVectors | None:
        embedded: list[QueryVectors | None] = []
        self._parts[0].registry.background.searches.submit(EmbedJob(query, embedded.append))
        while not embedded:
            self._parts[0].run_next()
        return embedded[0]

    def _rank(self, number: int, request: RankRequest) -> ShardRanking:
        results: SimpleQueue[ShardRanking] = SimpleQueue()

        def failed(failure: Mq9Error) -> None:
            raise failure

        def on_ranked(share: ShardRanking) -> Steps[None]:
            results.put(share)
            yield 0

        finish(self._shards[number].rank(request, on_ranked, failed))
        while results.empty():
            self._parts[number].run_next()
        return results.get()
