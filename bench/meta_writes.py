"""What the meta nodes of a cluster write to their disks, at rest and at four messages a second.

python -m bench.meta_writes [--seconds 30]
"""

import argparse
import itertools
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from bench.hardware import print_hardware
from bench.mq9_cluster import Mq9Cluster
from bench.systems import Box, ask

INTERVAL_S: Final = 0.25
META_NODES: Final = 3
SETTLE_S: Final = 6.0  # until the last reports are stored


def written_bytes(pid: int) -> int:
    """The bytes that a process has caused to be written to storage."""
    lines = Path(f"/proc/{pid}/io").read_text().splitlines()
    return int(dict(line.split(": ") for line in lines)["write_bytes"])


def pass_message(box: Box) -> None:
    """Send a message, fetch it and acknowledge it."""
    port, group = box.ports["leader"], {"group_name": "g"}
    sent = ask(port, f"$mq9.AI.MSG.SEND.{box.name}", {})
    ask(port, f"$mq9.AI.MSG.FETCH.{box.name}", {**group, "deliver": "earliest"})
    if sent is None or sent["error"]:
        raise SystemExit(f"a SEND has failed: {sent}")
    ack = {**group, "mail_address": box.name, "msg_id": sent["msg_id"]}
    acknowledged = ask(port, f"$mq9.AI.MSG.ACK.{box.name}", ack)
    if acknowledged is None or acknowledged["error"]:
        raise SystemExit(f"an ACK has failed: {acknowledged}")


def measure(name: str, pids: list[int], seconds: float, step: Callable[[], object]) -> None:
    """Call `step` four times a second, and print the writes of each process."""
    before, started_s = [written_bytes(pid) for pid in pids], time.monotonic()
    for number in range(1, round(seconds / INTERVAL_S) + 1):
        step()
        # Writes are batched by time, so the rate must not depend on how long a step takes.
        next_step_s = started_s + number * INTERVAL_S
        time.sleep(max(0.0, next_step_s - time.monotonic()))
    minutes = (time.monotonic() - started_s) / 60
    sizes = [written_bytes(pid) - old for pid, old in zip(pids, before, strict=True)]
    rates = ", ".join(f"{size / 1e6 / minutes:.2f}" for size in sizes)
    print(f"{name}: {rates} MB a minute, in {minutes * 60:.0f} s", flush=True)


def main() -> None:
    """Measure three meta nodes with three brokers, each of which leads a mailbox."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=30.0)
    options = parser.parse_args()
    print_hardware()
    with ExitStack() as stack:
        cluster = Mq9Cluster(Path(stack.enter_context(tempfile.TemporaryDirectory())), stack)
        pids, boxes = cluster.pids()[:META_NODES], itertools.cycle(cluster.boxes(3))
        # the first report of each broker after a change of the shards is written at once
        measure("first messages", pids, SETTLE_S, lambda: pass_message(next(boxes)))
        measure("4 messages/s", pids, options.seconds, lambda: pass_message(next(boxes)))
        time.sleep(SETTLE_S)  # the reports on the last messages must not count as writes at rest
        measure("at rest", pids, options.seconds, lambda: None)


if __name__ == "__main__":
    main()
