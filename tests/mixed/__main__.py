"""All features at once on a cluster of real processes, under faults, with a checker for each feature.

    python -m tests.mixed --seconds 3600 --seed 1 --keep mixed-logs
    python -m tests.mixed --seconds 0 --faults old-copy-and-crash,restore

The last line is a summary. The exit code is 0 without a violation, and 1 with one. The seed selects the faults and their
victims, but real processes never repeat a run exactly. Faults of the network and full disks need root, and are skipped
otherwise. After each ten faults, all jobs of the cluster must end, and the checkers read all data.
"""

import argparse
import asyncio
import logging
import os
import signal
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

from tests.mixed.run import FAULTS, SABOTAGE, Options, run


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        "python -m tests.mixed", description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument(
        "--seconds",
        type=float,
        default=300,
        help="no fault begins later; each of --faults happens at least once",
    )
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--load", type=float, default=1, help="multiplies the rates of all senders")
    parser.add_argument(
        "--faults",
        type=lambda text: text.split(","),
        default=[],
        help="only these, in this order, again and again:\n"
        + "\n".join([*FAULTS, f"{SABOTAGE} (must cause violations)"]),
    )
    parser.add_argument(
        "--keep",
        type=Path,
        help="a new directory for the logs, the history, and the data after a violation",
    )
    arguments = parser.parse_args()
    if unknown := set(arguments.faults) - {*FAULTS, SABOTAGE}:
        parser.error(f"no such faults: {', '.join(sorted(unknown))}")
    if arguments.keep is not None and any(arguments.keep.glob("*")):
        parser.error(f"{arguments.keep} is not empty")
    return arguments


async def _main(arguments: argparse.Namespace) -> None:
    with ExitStack() as stack:
        directory = (
            arguments.keep
            or Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="mq9-mixed-")))
        ).absolute()
        directory.mkdir(parents=True, exist_ok=True)
        logging.basicConfig(
            filename=directory / "clients.log", format="%(asctime)s %(name)s %(message)s"
        )
        options = Options(arguments.seconds, arguments.seed, arguments.faults, arguments.load)
        running = asyncio.ensure_future(run(options, directory, sys.stdout))
        for number in (signal.SIGINT, signal.SIGTERM):
            asyncio.get_running_loop().add_signal_handler(number, running.cancel)
        history = await running
    # after an interruption, clients would try to connect for ever
    os._exit(1 if history.verdict.found else 0)


if __name__ == "__main__":
    asyncio.run(_main(_arguments()))
