"""Adds brokers without storage (weight 0) to a cluster of real processes."""

import asyncio
from typing import Any, Final

from tests.cluster.processes import Cluster
from tests.meta.cluster import until
from tests.support.server import ServerProcess

SLOTS: Final = 4
ONE_COPY: Final = {"slots": SLOTS, "replication_factor": 1, "min_in_sync": 1}


async def start(cluster: Cluster, name: str, **settings: Any) -> ServerProcess:
    """Start a broker without storage."""
    return await asyncio.to_thread(cluster.add(name, weight=0, **settings).start)


async def linked(cluster: Cluster, name: str, others: list[str]) -> None:
    """Wait until the broker `name` has links to exactly these other brokers."""

    async def has_links() -> bool:
        shown = await cluster.varz(name)
        return shown is not None and shown["cluster"]["peers_up"] == others

    await until(f"the links of {name} to be {others}", has_links)
