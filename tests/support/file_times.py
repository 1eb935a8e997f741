"""Prints the files whose tests took the most time, with their fixtures. tests/conftest.py imports the hook."""

from collections import defaultdict
from itertools import chain
from typing import Final

import pytest

FILES: Final = 20


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    times_s: defaultdict[str, float] = defaultdict(float)
    for report in chain.from_iterable(terminalreporter.stats.values()):
        if isinstance(report, pytest.TestReport):
            times_s[report.fspath] += report.duration
    if len(times_s) > FILES:
        terminalreporter.section(
            f"slowest of {len(times_s)} files, which took {sum(times_s.values()):.0f} s in all processes"
        )
        for file in sorted(times_s, key=times_s.__getitem__, reverse=True)[:FILES]:
            terminalreporter.write_line(f"{times_s[file]:6.1f} s  {file}")
