"""Measures the rows of the table on one system."""

import argparse
import asyncio
import selectors
import tempfile
import time
from contextlib import AsyncExitStack, ExitStack
from pathlib import Path
from typing import Final

from bench.latency.clients import Mq9Clients, open_clients
from bench.latency.neighbours import running_neighbour
from bench.latency.servers import Servers, start_cluster, start_server
from bench.latency.timing import OpenLoop, format_percentiles, time_tasks
from bench.workloads.servers import used_s

# The title of each row, in the order of the measurements: the policy and the cards stay.
ROWS: Final = {
    "idle": "idle, share of a core",
    "task": "a task, round trip",
    "quiet": "quiet",
    "bulk": "with a photo, a long read and a monitoring page",
    "policy": "the same with a content policy",
    "registry": "with two searches of the registry",
}
PLACES: Final = {"server": start_server, "cluster": start_cluster}
_WARM_UP_S: Final = 1.0
_SETTLE_S: Final = 4.0  # until a new cluster has stored its reports

Cells = dict[str, str]  # the figures of one system, by row


def _measure_idle(servers: Servers, seconds: float) -> str:
    time.sleep(_SETTLE_S)
    before_s, began_s = used_s(servers.pids), time.monotonic()
    time.sleep(seconds)
    return f"{100 * (used_s(servers.pids) - before_s) / (time.monotonic() - began_s):.1f} %"


async def _measure_latency(servers: Servers, directory: Path, options: argparse.Namespace) -> Cells:
    cells: Cells = {}
    open_loop = OpenLoop(options.rate)
    async with AsyncExitStack() as stack:
        clients = await open_clients(servers, stack, open_loop.on_message)

        async def measure_beside(neighbour: str) -> str:
            async with running_neighbour(neighbour, servers, directory):
                return format_percentiles(await open_loop.measure(clients, options.seconds))

        if "task" in options.rows:
            cells["task"] = format_percentiles(await time_tasks(clients, options.tasks))
        await open_loop.measure(clients, min(_WARM_UP_S, options.seconds))
        if "quiet" in options.rows:
            cells["quiet"] = format_percentiles(await open_loop.measure(clients, options.seconds))
        if "bulk" in options.rows:
            cells["bulk"] = await measure_beside("bulk")
        if not isinstance(clients, Mq9Clients):
            return cells  # JetStream has no content policy and no registry.
        if "policy" in options.rows:
            await clients.set_policy()
            cells["policy"] = await measure_beside("bulk")
        if "registry" in options.rows:
            await clients.register_cards(options.cards)
            cells["registry"] = await measure_beside("registry")
    return cells


def _new_event_loop() -> asyncio.AbstractEventLoop:
    """Return a loop that sends on time: epoll would round each sleep up to a millisecond."""
    return asyncio.SelectorEventLoop(selectors.SelectSelector())


def measure_system(system: str, place: str, rows: list[str], options: argparse.Namespace) -> Cells:
    """Start a system, and measure these rows."""
    cells: Cells = {}
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="mq9-bench-")))
        servers = PLACES[place](system, directory, stack)
        if "idle" in rows:
            cells["idle"] = _measure_idle(servers, options.seconds)
        if rows != ["idle"]:
            with asyncio.Runner(loop_factory=_new_event_loop) as runner:
                cells |= runner.run(_measure_latency(servers, directory, options))
    return cells
