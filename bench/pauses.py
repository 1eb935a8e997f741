"""The longest pauses of a broker with many mailboxes, in CPU time.

python -m bench.pauses [--mailboxes 10000]
"""

import argparse
import gc
import time
from collections.abc import Callable

from bench.hardware import print_hardware
from mq9.common.process.garbage import Collector, count_blocks
from mq9.testing.broker import InProcessBroker


def cpu_s(work: Callable[[], object]) -> float:
    """The CPU time of a call."""
    started_s = time.thread_time()
    work()
    return time.thread_time() - started_s


def main() -> None:
    """Fill a broker, and time its collections and the freeing of its closed partition."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--mailboxes", type=int, default=10_000)
    options = parser.parse_args()
    print_hardware()
    collector = Collector(now_s=time.thread_time)
    collector.install()
    server = InProcessBroker(embedding="none")
    client = server.client()
    for number in range(options.mailboxes):
        address = client.command("MAILBOX.CREATE", {"name": f"box{number}"})["mail_address"]
        client.send(address, b"hello")
        client.command(f"MSG.FETCH.{address}", {"group_name": "g", "deliver": "earliest"})
    automatic_s = max((end_s - start_s for start_s, end_s in collector.pauses), default=0.0)
    print(f"longest automatic collection: {automatic_s:.3f} s")
    gc.unfreeze()
    print(f"full collection: {cpu_s(gc.collect):.3f} s for {count_blocks()} blocks")
    partition = server.broker.partition
    partition.close()
    steps_s = []
    while partition.mailboxes.active:
        steps_s.append(cpu_s(partition.free_some))
    print(f"longest step of freeing: {max(steps_s):.3f} s, down to {count_blocks()} blocks")


if __name__ == "__main__":
    main()
