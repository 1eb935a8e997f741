"""DISCOVER for a user who may find 100 of 100,000 agents: its processor time, and whether its ranking is right.

    python -m bench.discovery_grants [--agents 100000] [--queries 30]

A ranking is right if a registry with only the visible agents has the same scores and total. A vector is the sum of random
vectors for the words, so the times do not include a model, which costs every user the same. They include reading the grants.
"""

import argparse
import math
import statistics
import time
import zlib
from typing import Any

import numpy as np

from bench.discovery import read
from bench.fleet.catalog import Catalog
from bench.hardware import print_hardware
from bench.local_registry import LocalRegistry
from broker_node.access.control import ClientAccess
from broker_node.access.rules.policy import Policy
from broker_node.access.rules.principal import Identity, Principal
from broker_node.commands.visibility import visibility_of
from broker_node.registry.embedder import Embedder
from broker_node.registry.embedding import Vectors, unit
from mq9.common.base.clock import SystemClock
from mq9.common.config.settings import Settings

VISIBLE = 100
SCORE_ERROR = 0.003  # a large index has one byte for each dimension


class RandomWords:
    """A model that takes almost no time."""

    model_id = "random words"

    def __init__(self) -> None:
        self._rows = np.random.default_rng(1).standard_normal((4096, 384), np.float32)

    def embed(self, texts: list[str], *, query: bool = False) -> Vectors:
        words = (
            [zlib.crc32(word) % len(self._rows) for word in text.lower().encode().split()]
            for text in texts
        )
        return unit(np.stack([self._rows[each].sum(axis=0) for each in words]))

    def can_read(self, text: str) -> bool:
        return True

    def close(self) -> None:
        """It holds nothing."""


def registry_with(bodies: list[dict[str, Any]]) -> LocalRegistry:
    local = LocalRegistry(None, Settings(), lambda _, clock: Embedder(RandomWords(), None, clock))
    local.register_all(bodies, 2000)
    local.wait_until_idle()
    return local


def user_with(*grants: str) -> ClientAccess:
    policy = Policy("\n".join(f"ann {grant}" for grant in grants))
    return ClientAccess(policy, SystemClock(), Identity(Principal("ann"), "key", ""), "127.0.0.1")


def is_same(reply: dict[str, Any], expected: dict[str, Any]) -> bool:
    """Agents with almost the same score may change places."""
    scores, others = (
        {agent["name"]: agent["score"] for agent in each["agents"]} for each in (reply, expected)
    )
    is_same_set = (reply["total"], scores.keys()) == (expected["total"], others.keys())
    return is_same_set and all(
        math.isclose(score, others[name], abs_tol=SCORE_ERROR) for name, score in scores.items()
    )


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--agents", type=int, default=100_000)
    parser.add_argument("--queries", type=int, default=30)
    options = parser.parse_args()
    print_hardware()
    bodies = list(map(Catalog(options.agents).body, range(options.agents)))
    visible = bodies[:: max(1, options.agents // VISIBLE)][:VISIBLE]
    for body in visible:
        body["name"] = f"acme.{body['name']}.eu"
    few = {
        "acme.>": user_with("may receive $agents.acme.>"),
        "*.*.eu": user_with("may receive $agents.*.*.eu"),
        "100 grants": user_with(*(f"may receive $agents.{body['name']}" for body in visible)),
    }
    users = {
        "no grants": None,
        **few,
        "all but 100": user_with("may receive $agents", "never receive $agents.acme.>"),
    }
    texts = [query["query"] for query in read("queries.jsonl")[::7][: options.queries]]
    whole, part = registry_with(bodies), registry_with(visible)
    for mode in ("list", "keyword", "semantic", "hybrid"):
        queries = [{} if mode == "list" else {"semantic": text, "mode": mode} for text in texts]
        for label, access in users.items():
            times_ms, right = [], 0
            for query in queries:
                started_s = time.process_time()
                whole.discover(visibility_of(access), limit=10, **query)
                times_ms.append(1000 * (time.process_time() - started_s))
                if label in few:
                    full = {**query, "limit": VISIBLE, "min_score": 0}
                    right += is_same(
                        whole.discover(visibility_of(access), **full), part.discover(**full)
                    )
            checked = f"   {right} of {len(queries)} right" if label in few else ""
            print(
                f"{mode:9} {label:12} p50 {statistics.median(times_ms):7.2f} ms   first {times_ms[0]:7.2f} ms{checked}"
            )
    whole.close()
    part.close()


if __name__ == "__main__":
    main()
