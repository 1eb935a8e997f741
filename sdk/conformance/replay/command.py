"""Runs random programs and prints their verdicts: `python -m sdk.conformance.replay --count 10000`"""

# ruff: noqa: T201  # this program reports on standard output

import argparse
import asyncio
import json
import tempfile
from collections import Counter
from pathlib import Path

from sdk.conformance.replay.interpreters import PYTHON_INTERPRETER, interpreter_command
from sdk.conformance.replay.trials import Verdict, run_trials
from sdk.conformance.sdks import LANGUAGES
from tests.support.server import ServerProcess

BATCH_SIZE = 500  # programs with one broker; their faults are printed when all have ended


def run(command: list[str], seeds: list[int], *, in_contract: bool = False) -> list[Verdict]:
    with tempfile.TemporaryDirectory() as folder:
        server = ServerProcess(Path(folder), storage="memory").start()
        try:
            return asyncio.run(run_trials(server.url, command, seeds, in_contract=in_contract))
        finally:
            server.kill()


def describe(verdict: Verdict) -> str:
    program = verdict.program
    traits = [program[name] for name in ("disorder", "varying", "release")]
    traits += [name for name in ("scoped", "retries") if program[name]]
    return f"{verdict.name}, seed {program['seed']} ({', '.join(traits)}): {verdict.detail:.150} ... {verdict.detail[-150:]}"


def keep_evidence(verdict: Verdict, folder: Path) -> None:
    """Timing differs in each trial, so a fault may never occur again."""
    folder.mkdir(parents=True, exist_ok=True)
    (folder / f"{verdict.program['seed']}.json").write_text(json.dumps(verdict._asdict()))


def compare(verdicts: list[Verdict], python: str) -> None:
    """Run the paused programs with another release. Its timing differs, so this is an estimate."""
    paused = [each.program["seed"] for each in verdicts if each.name.endswith(("paused", "pause"))]
    counts: Counter[tuple[str, ...]] = Counter()
    for each in run([python, PYTHON_INTERPRETER], paused) if paused else ():
        arguments = "stable" if each.program["varying"] == "stable" else "varying"
        code = "unchanged" if each.program["release"] == "none" else "changed"
        counts[f"{arguments} arguments", f"{code} code", each.name] += 1
    print(f"Of {len(paused)} paused programs, the baseline has:")
    for labels, count in sorted(counts.items()):
        print(f"{count:6} {', '.join(labels)}")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--count", type=int, default=1000)
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--language", choices=LANGUAGES, default="python")
    parser.add_argument(
        "--evidence", type=Path, help="a folder for the program, runs and journal of each fault"
    )
    parser.add_argument("--baseline", help="a Python with the client of an earlier release")
    parser.add_argument("--contract", action="store_true", help="only programs within the contract")
    options = parser.parse_args()

    command = interpreter_command(options.language)
    seeds = list(range(options.first, options.first + options.count))
    verdicts: list[Verdict] = []
    for start in range(0, len(seeds), BATCH_SIZE):
        batch = run(command, seeds[start : start + BATCH_SIZE], in_contract=options.contract)
        verdicts += batch
        for fault in (each for each in batch if each.is_fault):
            print(describe(fault))
            if options.evidence:
                keep_evidence(fault, options.evidence)
        run_count = sum(len(each.runs) for each in verdicts)
        print(dict(Counter(each.name for each in verdicts)), run_count, "runs", flush=True)
    if options.baseline:
        compare(verdicts, options.baseline)
    return int(any(each.is_fault for each in verdicts))
