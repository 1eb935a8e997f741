"""The latency from the planned time of a send until a consumer has the message, beside JetStream.

    python -m bench.latency [ROW ...] [--seconds 6] [--places server cluster]

    idle       no latency, but the CPU share of a cluster without clients
    task       the round trip of one task at a time
    quiet      messages without a neighbour
    bulk       each second, a neighbour sends a photo, and reads 1,000 messages and a page
    policy     the same, and mq9 searches the photo for cards, IBANs and secrets
    registry   each second, a neighbour searches the registry of mq9 twice

The data of the servers is in TMPDIR. bench/README.md has the method.
"""

from __future__ import annotations

import argparse
import asyncio
import selectors
import signal
import tempfile
import time
from contextlib import AsyncExitStack, ExitStack
from pathlib import Path
from typing import Final

from bench.cluster import end
from bench.hardware import print_hardware
from bench.latency.clients import Mq9Clients, open_clients
from bench.latency.neighbours import running_neighbour
from bench.latency.servers import SYSTEMS, Servers, start_cluster, start_server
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
_PLACES: Final = {"server": start_server, "cluster": start_cluster}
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


def _measure(system: str, place: str, rows: list[str], options: argparse.Namespace) -> Cells:
    """Start a system, and measure these rows."""
    cells: Cells = {}
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="mq9-bench-")))
        servers = _PLACES[place](system, directory, stack)
        if "idle" in rows:
            cells["idle"] = _measure_idle(servers, options.seconds)
        if rows != ["idle"]:
            with asyncio.Runner(loop_factory=_new_event_loop) as runner:
                cells |= runner.run(_measure_latency(servers, directory, options))
    return cells


def _parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("rows", nargs="*", metavar="ROW", default=list(ROWS), help="default: all")
    parser.add_argument("--seconds", type=float, default=6.0, help="of each row")
    parser.add_argument("--rate", type=int, default=300, help="messages per second")
    parser.add_argument("--tasks", type=int, default=200, help="in the row `task`")
    parser.add_argument("--cards", type=int, default=1000, help="in the row `registry`")
    parser.add_argument("--places", nargs="+", choices=_PLACES, default=list(_PLACES))
    parser.add_argument("--systems", nargs="+", choices=SYSTEMS, default=list(SYSTEMS))
    options = parser.parse_args()
    if unknown := [name for name in options.rows if name not in ROWS]:
        parser.error(f"unknown row {unknown[0]}; choose from {', '.join(ROWS)}")
    if min(options.seconds, options.rate, options.tasks) <= 0:
        parser.error("--seconds, --rate and --tasks must be above 0")
    return options


def main() -> None:
    options = _parse_options()
    signal.signal(signal.SIGTERM, end)
    print_hardware()
    print("| p50 / p99 / max, ms |", *(f"{SYSTEMS[system]} |" for system in options.systems))
    print("| --- " * (1 + len(options.systems)) + "|", flush=True)
    for place in options.places:
        rows = [row for row in ROWS if row in options.rows and (place, row) != ("server", "idle")]
        if not rows:
            continue
        columns = [_measure(system, place, rows, options) for system in options.systems]
        for row in rows:
            cells = (f"{column[row]} |" if row in column else "|" for column in columns)
            print(f"| {place}: {ROWS[row]} |", *cells, flush=True)


if __name__ == "__main__":
    main()
