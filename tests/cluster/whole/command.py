"""Runs seeds of the simulation, and exits with 1 if one of them fails."""

import argparse
import gc
import os
import pickle
import signal
import sys
from collections.abc import Callable
from contextlib import suppress
from time import monotonic as real_time_s

from tests.cluster.whole import controls, system
from tests.cluster.whole.runner import Job, Outcome


def _seeds(text: str) -> list[int]:
    """Parse a text like 7, 1-2000 or 3,10-12."""
    spans = [part.split("-") for part in text.split(",")]
    return [seed for span in spans for seed in range(int(span[0]), int(span[-1]) + 1)]


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser("python -m tests.cluster.whole", description=__doc__)
    parser.add_argument("--seed", "--seeds", dest="seeds", type=_seeds, default="1", metavar="A-B")
    parser.add_argument("--log", action="store_true", help="print the log of all hosts")
    parser.add_argument(
        "--control",
        default="",
        choices=["", *controls.CONTROLS],
        metavar="NAME",
        help="put a fault of controls.py into the product",
    )
    parser.add_argument("--scenario", metavar="MODULE:FUNCTION", help="run this instead of run.py")
    parser.add_argument("-x", "--exit-first", action="store_true", help="stop after a failure")
    parser.add_argument("--serve", action="store_true", help=argparse.SUPPRESS)
    return parser.parse_args()


def _serve(run: Callable[[Job], Outcome]) -> int:
    """Run the jobs of a `Simulator`, until it closes the pipe."""
    with os.fdopen(os.dup(1), "wb") as outcomes, suppress(EOFError):
        os.dup2(2, 1)  # A scenario may print.
        while True:
            pickle.dump(run(pickle.load(sys.stdin.buffer)), outcomes)
            outcomes.flush()
    return 0


def _run_seeds(run: Callable[[Job], Outcome], arguments: argparse.Namespace) -> int:
    began_s, simulated_s, failed = real_time_s(), 0.0, []
    runs = 0
    for seed in arguments.seeds:
        runs += 1
        job = Job.of_seed(seed)
        if arguments.scenario:
            job = Job(*arguments.scenario.split(":"), arguments={}, seed=seed)
        outcome = run(job._replace(prints_log=arguments.log))
        simulated_s += outcome.simulated_s
        verdict = f"FAILED\n{outcome.problem}" if outcome.problem else "ok"
        print(f"seed {seed}: {outcome.simulated_s:.0f} s, history {outcome.digest}, {verdict}")
        if outcome.problem:
            failed.append(seed)
        if failed and arguments.exit_first:
            break
    real_s, times = real_time_s() - began_s, os.times()
    print(
        f"{runs} seeds, failed: {failed or 'none'}. Simulated {simulated_s:.0f} s in "
        f"{real_s:.1f} s ({times.children_user + times.children_system:.1f} s of CPU time): "
        f"{simulated_s / real_s / 60:.2f} hours in each minute"
    )
    return 1 if failed else 0


def main() -> int:
    arguments = _arguments()
    if os.environ.get("PYTHONHASHSEED") != "0":  # It decides the order of a set of names.
        os.execve(sys.executable, sys.orig_argv, os.environ | {"PYTHONHASHSEED": "0"})
    signal.signal(signal.SIGINT, signal.SIG_DFL)  # Otherwise each simulated loop would catch it.
    system.install()
    if arguments.control:
        controls.install(arguments.control)
    from tests.cluster.whole.jobs import import_lazy_modules, run_forked  # noqa: PLC0415  # It imports the product.

    import_lazy_modules()
    system.hide_addresses()
    gc.freeze()
    return _serve(run_forked) if arguments.serve else _run_seeds(run_forked, arguments)
