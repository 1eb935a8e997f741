"""What the audit log costs: SEND and FETCH+ACK on two brokers, one of them with an audit log.

    python -m bench.audit [--seconds 1] [--rounds 7]

The brokers are measured alternately, so that other programs disturb both. Printed are medians of the processor time of the broker
for 100,000 messages, and the size of the log on the disk.
"""

import argparse
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from typing import Final

from bench.broker import BATCH, Load, Target, cpu_s
from bench.hardware import print_hardware
from tests.support.server import ServerProcess

SENDS: Final = ((64, 1), (1, 256), (64, 16))  # connections x outstanding requests
PULLED_MESSAGES: Final = 50_000


def _measure(load: Load, target: Target, seconds: float) -> Iterator[tuple[str, float]]:
    """(case, processor seconds for 100,000 messages)"""

    def run(*arguments: object) -> float:
        before_s = cpu_s(target.pid)
        messages: int = load.run(*arguments, seconds=seconds)["messages"]
        return 100_000 * (cpu_s(target.pid) - before_s) / messages

    boxes = [target.fresh() for _ in SENDS]
    for box, (connections, outstanding) in zip(boxes, SENDS, strict=True):
        subject, good = target.send_arguments(box)
        yield (
            f"SEND {connections}x{outstanding}",
            run("send", target.port, subject, connections, outstanding, 256, seconds, good),
        )
    mode, source = target.pull_arguments(boxes[-1])
    for batch in (1, BATCH):
        count = PULLED_MESSAGES if batch > 1 else PULLED_MESSAGES // 10
        yield f"FETCH+ACK of {batch}", run(mode, target.port, source, 8, batch, count, 4 * seconds)
    for box in boxes:
        target.drop(box)


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--seconds", type=float, default=1.0, help="of one measurement")
    parser.add_argument("--rounds", type=int, default=7)
    options = parser.parse_args()
    print_hardware()
    results: dict[str, dict[str, list[float]]] = {}
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="mq9-bench-")))
        load = Load(directory)
        targets = []
        for name, retention_s in (("off", 0), ("on", 86_400)):
            server = ServerProcess(
                directory / name, embedding="none", audit_retention_s=retention_s
            ).start()
            stack.callback(server.stop)
            targets.append(Target(name, server.port, server.raw(), is_mq9=True, pid=server.pid))
        for _ in range(options.rounds):
            for target in targets:
                for case, used_s in _measure(load, target, options.seconds):
                    results.setdefault(case, {}).setdefault(target.name, []).append(used_s)
    print(f"{'cpu s/100k':20}{'off':>8}{'on':>8}")
    for case, found in results.items():
        off, on = median(found["off"]), median(found["on"])
        print(f"{case:20}{off:8.2f}{on:8.2f}  {100 * (on / off - 1):+.0f} %")


if __name__ == "__main__":
    main()
