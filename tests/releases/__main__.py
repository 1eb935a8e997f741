"""Runs the tests of an earlier release, unchanged, against this checkout: `make compat`.

docs/contributing/releases.md#earlier-releases describes the command. Further arguments go to pytest.
"""

import argparse
import sys

from tests.releases.mixed_tree import SIDES, MixedTree
from tests.support.releases import BY_NAME, PREVIOUS, ROOT, is_in_history

LANGUAGES = ("python", "js", "go", "java", "rust", "csharp")
# Earlier releases lack parts of the test tools that plugin.py and mixed_tree.py rely on.
TESTED_RELEASES = [name for name, each in BY_NAME.items() if each.feature_level >= 7]


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.releases", description=__doc__, allow_abbrev=False
    )
    parser.add_argument("--release", choices=TESTED_RELEASES, default=PREVIOUS.name)
    parser.add_argument(
        "--new", choices=SIDES, help="the side that this checkout provides; default: each in turn"
    )
    parser.add_argument(
        "--language", choices=LANGUAGES, action="append", help="repeatable; default: all"
    )
    options, pytest_arguments = parser.parse_known_args()
    release = BY_NAME[options.release]
    if not is_in_history(release):
        parser.error(f"the commit of {release.name} is missing: run `git fetch --unshallow`")

    pytest_arguments += [f"--language={each}" for each in options.language or ()]
    has_failed = False
    for side in [options.new] if options.new else SIDES:
        print(f"Release {release.name} with the new {side}", flush=True)  # noqa: T201
        tree = MixedTree(release, side, ROOT / "build" / "releases" / f"{release.name}-{side}")
        tree.prepare()
        has_failed |= tree.run_tests(pytest_arguments).returncode != 0
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
