"""Commands for the parts of the project, which tests/support/folders.py defines.

python -m scripts.parts times FILE              sum a file of `pytest --times=FILE` by part
python -m scripts.parts types PART [OPTION...]  run mypy on the product's modules in this part
"""

import argparse
import subprocess
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path

from tests.support.folders import PARTS, part_of
from tests.support.releases import PACKAGES, ROOT


def table_of_times(lines: Iterable[str]) -> Iterator[str]:
    """The rows of a Markdown table. tests/support/times.py describes the lines."""
    times_s: dict[str, list[tuple[float, float]]] = {part: [] for part in PARTS}
    for line in lines:
        wall_s, cpu_s, test = line.split("\t", 2)
        times_s[part_of(test)].append((float(wall_s), float(cpu_s)))
    yield "| part | tests | sum of wall times | CPU time |"
    yield "| --- | ---: | ---: | ---: |"
    for part, tests in times_s.items():
        wall_sum_s = sum(wall_s for wall_s, _ in tests)
        cpu_sum_s = sum(cpu_s for _, cpu_s in tests)
        yield f"| `{part}` | {len(tests):,} | {wall_sum_s:,.0f} s | {cpu_sum_s:,.0f} s |"


def modules_of(part: str) -> list[str]:
    """The paths of the product's modules in a part. A stub replaces its module."""
    files = {
        file.with_suffix(""): file
        for pattern in ("*.py", "*.pyi")
        for package in PACKAGES
        for file in (ROOT / package).rglob(pattern)
    }
    paths = (file.relative_to(ROOT).as_posix() for file in files.values())
    return sorted(path for path in paths if part_of(path) == part)


def check_types(part: str, options: list[str]) -> int:
    """Errors in the modules of other parts do not count, because their packages may be missing."""
    modules = modules_of(part)
    if not modules:
        print(f"The part {part} has no module in {', '.join(PACKAGES)}")
        return 0
    command = [sys.executable, "-m", "mypy", "--follow-imports=silent", *options, *modules]
    return subprocess.run(command, cwd=ROOT, check=False).returncode  # noqa: S603  # the user's own options


def main() -> int:
    """Return the exit code."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    commands = parser.add_subparsers(dest="command", required=True)
    commands.add_parser("times").add_argument("file", type=Path)
    types = commands.add_parser("types")
    types.add_argument("part", choices=PARTS)
    types.add_argument("options", nargs=argparse.REMAINDER)
    arguments = parser.parse_args()
    if arguments.command == "types":
        return check_types(arguments.part, arguments.options)
    print(*table_of_times(arguments.file.read_text().splitlines()), sep="\n")
    return 0


if __name__ == "__main__":
    sys.exit(main())
