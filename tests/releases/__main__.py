"""Runs the manual's programs and the clients of the previous release against this checkout.

docs/contributing/releases.md#earlier-releases describes `make compat`. Further arguments go to pytest.
"""

import argparse
import sys

from tests.releases.mixed_tree import SIDES, MixedTree
from tests.support.releases import PREVIOUS, ROOT, is_in_history

LANGUAGES = ("python", "js", "go", "java", "rust", "csharp")


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.releases", description=__doc__, allow_abbrev=False
    )
    parser.add_argument(
        "--new", choices=SIDES, help="the side that this checkout provides; default: each in turn"
    )
    parser.add_argument(
        "--language", choices=LANGUAGES, action="append", help="repeatable; default: all"
    )
    options, pytest_arguments = parser.parse_known_args()
    if not is_in_history(PREVIOUS):
        parser.error(f"the commit of {PREVIOUS.name} is missing: run `git fetch --unshallow`")

    pytest_arguments += [f"--language={each}" for each in options.language or ()]
    has_failed = False
    for side in [options.new] if options.new else SIDES:
        print(f"Release {PREVIOUS.name} with the new {side}", flush=True)  # noqa: T201
        tree = MixedTree(side, ROOT / "build" / "releases" / side)
        tree.prepare()
        has_failed |= tree.run_tests(pytest_arguments).returncode != 0
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
