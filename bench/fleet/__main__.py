"""What running agents cost three brokers and three etcd nodes, and what registered cards cost the brokers.

    python -m bench.fleet                                      all sizes: about an hour
    python -m bench.fleet --agents 2000 --parts rest kill      some parts of one size
    python -m bench.fleet --cards 100000                       only these cards

A running agent uses `client.agent` and `work`; its brokers have no embedding model. Each size has a new cluster, and all parts
but `etcd` follow one start of the fleet. CPU time, memory and writes are sums over the processes; memory excludes mapped files.
catalog.py describes the cards and their vectors. The benchmark needs Linux, hnswlib (`make hnsw`), and `etcd` on the PATH.
"""

import argparse
import shutil
import signal
from typing import Final

from bench.cluster import end
from bench.fleet import agents, cards, etcd
from bench.hardware import print_hardware

AGENTS: Final = [2000, 20_000, 100_000]
CARDS: Final = [100_000, 1_000_000]
PARTS: Final = (*agents.PARTS, "etcd")


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--agents", type=int, nargs="+", default=[], metavar="N", help="numbers of running agents"
    )
    parser.add_argument(
        "--cards", type=int, nargs="+", default=[], metavar="N", help="numbers of registered cards"
    )
    parser.add_argument(
        "--per-client", type=int, default=100, help="running agents that share a client"
    )
    parser.add_argument("--seconds", type=float, default=30.0, help="of a measurement at rest")
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=PARTS, help="what to measure")
    parser.add_argument(
        "--directory", help="where the stores are: a directory on the disk to measure"
    )
    options = parser.parse_args()
    if not (options.agents or options.cards):
        options.agents, options.cards = AGENTS, CARDS
    if min(*options.agents, *options.cards, options.per_client, options.seconds) <= 0:
        parser.error("all numbers must be above 0")
    if options.agents and "etcd" in options.parts and shutil.which("etcd") is None:
        parser.error("etcd is not on the PATH: install it, or choose other --parts")
    signal.signal(signal.SIGTERM, end)
    print_hardware(options.directory)
    for count in options.agents:
        plan = agents.Plan(
            agents=count,
            per_client=options.per_client,
            seconds=options.seconds,
            directory=options.directory,
            parts=options.parts,
        )
        if set(options.parts) & set(agents.PARTS):
            agents.measure(plan)
        if "etcd" in options.parts:
            etcd.measure(plan)
    for count in options.cards:
        cards.measure(count, options.directory)


if __name__ == "__main__":
    main()
