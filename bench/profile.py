"""Where the processor time goes: the shares of the parts of mq9, in all its processes together.

    python -m bench.profile [--seconds 5] [CASE ...]

    many, workers, replicas   SENDs with ids to 1,000 mailboxes, as in bench.mailboxes: one broker, two workers, three replicas
    one                       one SEND at a time
    ask                       questions and answers between 1,000 agents, 10 pairs at once
    fetch                     FETCH and ACK, one consumer
    tasks                     a caller and two workers with the Python client, as in bench.tasks

The load generator is not in the result. bench/sampler.py defines the parts.
"""

import argparse
import asyncio
import os
import signal
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Final

from bench import tasks
from bench.broker import BATCH, MANY, Load
from bench.cluster import end
from bench.hardware import print_hardware
from bench.mailboxes import CLUSTERS, System, create_mailboxes, start
from bench.sampler import Sampler
from bench.systems import HOST, ask
from tests.support.server import ROOT

CASES: Final = ("many", *CLUSTERS, "one", "ask", "fetch", "tasks")
GOOD: Final = '"error":""'
FILL_S: Final = 2.0  # a mailbox holds a million messages
TASKS_PER_S: Final = 500  # about
# Python imports the module `sitecustomize` when it starts.
START_SAMPLER: Final = (
    "import atexit, bench.sampler\natexit.register(bench.sampler.Sampler({!r}).stop)\n"
)


def _prepare_load(case: str, system: System, load: Load, seconds: float) -> Callable[[], object]:
    """What to measure."""
    name, port, ports = create_mailboxes(system), system.ports[0], ",".join(map(str, system.ports))
    run = partial(load.run, seconds=seconds)
    if case == "one":
        return partial(run, "send", port, f"$mq9.AI.MSG.SEND.{name}.0", 1, 1, 256, seconds, GOOD)
    if case == "ask":
        return partial(run, "ask-mq9", port, name, MANY, 10, 256, seconds, GOOD, "mq9-msg-id")
    if case == "fetch":
        stored = run("send", port, f"$mq9.AI.MSG.SEND.{name}.0", 8, 256, 256, FILL_S, GOOD)[
            "messages"
        ]
        return partial(run, "mq9", port, f"{name}.0", 1, BATCH, stored, seconds)
    return partial(
        run,
        "send",
        ports,
        f"$mq9.AI.MSG.SEND.{name}.#{MANY}",
        64,
        16,
        256,
        seconds,
        GOOD,
        "mq9-msg-id",
    )


def _prepare_tasks(
    system: System, directory: Path, stack: ExitStack, seconds: float
) -> Callable[[], object]:
    """This process is the caller."""
    url = f"nats://{HOST}:{system.ports[0]}"
    ask(system.ports[0], "$mq9.AI.MAILBOX.CREATE", {"name": tasks.QUEUE})
    stack.enter_context(
        tasks.processes(*[[sys.executable, "-m", "bench.tasks", "--worker", url]] * tasks.WORKERS)
    )
    asyncio.run(tasks.call(url, 10 * tasks.TOGETHER))  # the workers are ready
    stack.callback(Sampler(str(directory)).stop)
    return lambda: asyncio.run(tasks.call(url, int(seconds * TASKS_PER_S)))


def profile(case: str, seconds: float) -> dict[str, float]:
    """The processor seconds of each part."""
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="mq9-bench-")))
        (directory / "sitecustomize.py").write_text(START_SAMPLER.format(str(directory)))
        os.environ["PYTHONPATH"] = os.pathsep.join([str(directory), str(ROOT)])
        system = start(case if case in CLUSTERS else "single", directory / "data", stack, slots=256)
        if case == "tasks":
            run = _prepare_tasks(system, directory, stack, seconds)
        else:
            run = _prepare_load(case, system, Load(directory), seconds)
        started_s = time.monotonic()
        run()
        ended_s = time.monotonic()
        used_s: dict[str, float] = defaultdict(float)
        for path in directory.glob("*.samples"):
            for line in path.read_text().split("\n")[:-1]:  # the last one may be incomplete
                at_s, sample_s, part = line.split(" ", 2)
                if started_s <= float(at_s) <= ended_s:
                    used_s[part] += float(sample_s)
        return used_s


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("cases", nargs="*", metavar="CASE", help="default: all")
    parser.add_argument("--seconds", type=float, default=5.0, help="of one measurement")
    options = parser.parse_args()
    print_hardware()
    if unknown := set(options.cases).difference(CASES):
        parser.error(f"no such case: {', '.join(sorted(unknown))}; choose from {', '.join(CASES)}")
    signal.signal(signal.SIGTERM, end)
    for case in options.cases or CASES:
        used_s = profile(case, options.seconds)
        total_s = sum(used_s.values())
        shares = [
            f"{part} {100 * used_s[part] / total_s:.0f} %"
            for part in sorted(used_s, key=used_s.__getitem__, reverse=True)
        ]
        print(f"{case} ({total_s:.1f} processor seconds): {', '.join(shares)}", flush=True)


if __name__ == "__main__":
    main()
