"""Runs the suites of suites.py with tiny internal bounds. Other arguments go to pytest.

    python -m tests.bounds                  the fixed sample of CI
    python -m tests.bounds --seeds 1-10     all suites, with each of these seeds

A bound gets its value at import, so each suite and each seed needs a new process.
"""

import argparse
import os
import subprocess
import sys
from itertools import product

from mq9.common.config.bounds import KEPT_VARIABLE, SEED_VARIABLE
from tests.bounds.suites import ALL, SAMPLE, SAMPLE_SEED, Suite
from tests.support.folders import PARTS, parts_in


def _seeds(text: str) -> range:
    first, _, last = text.partition("-")
    return range(int(first), int(last or first) + 1)


def _of_part(suites: tuple[Suite, ...], part: str) -> tuple[Suite, ...]:
    """Without the files of other parts, because pytest imports each file that it is given."""
    limited = (
        suite._replace(tests=tuple(path for path in suite.tests if part in parts_in(path)))
        for suite in suites
    )
    return tuple(suite for suite in limited if suite.tests)


def _run(suite: Suite, seed: int, arguments: list[str]) -> int:
    """Return the exit code of pytest."""
    print(f"Tiny bounds with seed {seed}: {suite.name}", flush=True)  # noqa: T201  # a program
    selection = ["-m", suite.marks, "-k", suite.keywords, *suite.tests]
    selection += [f"--deselect={test}" for test in suite.without]
    command = [sys.executable, "-m", "pytest", "--timeout=600", *selection, *arguments]
    variables = {SEED_VARIABLE: str(seed), KEPT_VARIABLE: suite.kept}
    return subprocess.run(command, env=os.environ | variables, check=False).returncode


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.bounds", allow_abbrev=False)
    parser.add_argument("--seeds", type=_seeds, help="a number, or a range such as 1-10")
    parser.add_argument("--suite", choices=[suite.name for suite in ALL], help="run only this one")
    parser.add_argument("--part", choices=PARTS, help="run only the tests of this part")
    options, arguments = parser.parse_known_args()
    seeds, suites = (options.seeds, ALL) if options.seeds else ([SAMPLE_SEED], SAMPLE)
    if options.part:
        suites = _of_part(suites, options.part)
        arguments.append(f"--part={options.part}")
    failed = [
        f"{suite.name} with seed {seed}"
        for seed, suite in product(seeds, suites)
        if options.suite in (None, suite.name) and _run(suite, seed, arguments) != 0
    ]
    if failed:
        print(f"FAILED with tiny bounds: {', '.join(failed)}")  # noqa: T201  # a program
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
