"""What a fleet of running agents costs three brokers, and three etcd nodes.

    python -m bench.fleet                              all sizes: more than an hour
    python -m bench.fleet --agents 2000 --only mq9     one of them

A running agent uses `client.agent` and `work`; its brokers have no embedding model. Each size has a new cluster. CPU time, memory
and writes are sums over the processes. It needs Linux, and `etcd` on the PATH for the comparison.
"""

from __future__ import annotations

import argparse
import shutil
import signal
from typing import Final

from bench.cluster import end
from bench.fleet import agents, etcd
from bench.hardware import print_hardware

AGENTS: Final = [2000, 20_000, 100_000]
SYSTEMS: Final = {"mq9": agents.measure, "etcd": etcd.measure}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--agents", type=int, nargs="+", default=AGENTS, metavar="N", help="numbers of running agents")
    parser.add_argument("--per-client", type=int, default=100, help="running agents that share a client")
    parser.add_argument("--seconds", type=float, default=60.0, help="of a measurement at rest")
    parser.add_argument("--only", choices=SYSTEMS, help="run the agents on only one system")
    parser.add_argument("--directory", help="where the stores are: a directory on the disk to measure")
    options = parser.parse_args()
    if min(*options.agents, options.per_client, options.seconds) <= 0:
        parser.error("all numbers must be above 0")
    if options.only != "mq9" and shutil.which("etcd") is None:
        parser.error("etcd is not on the PATH: install it, or use --only mq9")
    signal.signal(signal.SIGTERM, end)
    print_hardware(options.directory)
    for count in options.agents:
        plan = agents.Plan(agents=count, per_client=options.per_client, seconds=options.seconds, directory=options.directory)
        for name in [options.only] if options.only else SYSTEMS:
            SYSTEMS[name](plan)


if __name__ == "__main__":
    main()
