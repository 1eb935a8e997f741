"""The processor time that the client of each language needs for an exchange between two agents, and for a task (agents.py).

    python -m bench.sdks.costs [--count 5000] [--rounds 5] [--only go rust] [--also NAME COMMAND]
                               [--baseline CHECKOUT]

The programs alternate. `--also` adds another one. Printed are medians.
`--baseline` adds the programs of another commit, which `git worktree add CHECKOUT COMMIT` provides.
"""

import argparse
import json
import shlex
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from typing import Final

from bench.broker import cpu_s
from bench.cluster import end
from bench.hardware import print_hardware
from bench.sdks.agents import TOGETHER
from bench.sdks.programs import AGENTS, commands
from tests.support.server import ServerProcess

WORKS: Final = ("exchange", "task")
WARM_ROUNDS: Final = 12  # in which Java and .NET compile their code


class Agents:
    """A running program, with mailboxes of its own."""

    def __init__(
        self, stack: ExitStack, server: ServerProcess, command: list[str], work: str, count: int
    ) -> None:
        name = f"agents{time.monotonic_ns()}"
        with server.raw() as client:
            for number in range(TOGETHER):
                client.call(b"$mq9.AI.MAILBOX.CREATE", {"name": f"{name}.{number}"})
        arguments = [*command, server.url, work, name, str(count)]
        self._process = stack.enter_context(
            subprocess.Popen(arguments, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)
        )
        stack.callback(self._process.kill)
        self._pids, self._count = (self._process.pid, server.pid), count

    def run(self) -> list[float]:
        """One round. Returns the microseconds of the program and of the broker for each exchange or task."""
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        before_s = [*map(cpu_s, self._pids)]
        self._process.stdin.write(b"\n")
        if not self._process.stdout.readline():
            raise SystemExit(f"{self._process.args!r} has ended")
        return [
            (cpu_s(pid) - start_s) * 1e6 / self._count
            for pid, start_s in zip(self._pids, before_s, strict=True)
        ]


def baseline_commands(checkout: Path, languages: list[str]) -> dict[str, list[str]]:
    """The programs of another checkout, which builds them with its own clients."""
    in_checkout = ["env", f"--chdir={checkout}"]
    script = (
        "import json, sys; from bench.sdks.programs import commands; "
        "print(json.dumps(commands('agents', sys.argv[1:])))"
    )
    output = subprocess.check_output(
        [*in_checkout, sys.executable, "-c", script, *languages], text=True
    )
    built = json.loads(output.splitlines()[-1])
    return {f"{language} base": [*in_checkout, *command] for language, command in built.items()}


def measure(programs: dict[str, list[str]], work: str, count: int, rounds: int) -> None:
    """Print a line for each program."""
    with ExitStack() as stack:
        directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="mq9-bench-"))
        server = ServerProcess(Path(directory), embedding="none").start()
        stack.callback(server.stop)
        running = [Agents(stack, server, command, work, count) for command in programs.values()]
        results = [[agents.run() for agents in running] for _ in range(WARM_ROUNDS + rounds)][
            WARM_ROUNDS:
        ]
    for name, figures in zip(programs, zip(*results, strict=True), strict=True):
        client_us, broker_us = map(median, zip(*figures, strict=True))
        print(f"{work:10}{name:12}{client_us:>12.0f}{broker_us:>12.0f}", flush=True)


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--count", type=int, default=5000, help="of exchanges or tasks in one round"
    )
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument(
        "--only",
        nargs="*",
        choices=AGENTS,
        default=AGENTS,
        metavar="LANGUAGE",
        help=", ".join(AGENTS),
    )
    parser.add_argument("--also", nargs=2, action="append", default=[], metavar=("NAME", "COMMAND"))
    parser.add_argument("--baseline", type=Path, metavar="CHECKOUT")
    options = parser.parse_args()
    print_hardware()
    signal.signal(signal.SIGTERM, end)
    programs = commands("agents", options.only) | {
        name: shlex.split(command) for name, command in options.also
    }
    if options.baseline:
        programs |= baseline_commands(options.baseline, options.only)
    print(f"{'':22}{'client, µs':>12}{'broker, µs':>12}")
    for work in WORKS:
        measure(programs, work, options.count, options.rounds)


if __name__ == "__main__":
    main()
