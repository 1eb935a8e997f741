"""Records the wall time and the CPU time of each test: `pytest --times=FILE`.

Each line has both times in seconds, and the id of the test, separated by tabs. They include the
fixtures, and the CPU time includes all servers and programs that the test process has started.
"""

import os
import time
from collections.abc import Generator
from contextlib import suppress
from pathlib import Path
from typing import Final

import pytest

# utime, stime, cutime and cstime of proc_pid_stat(5), counted from the field after the name.
_TIME_FIELDS: Final = slice(11, 15)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--times",
        type=lambda text: Path(text).absolute(),
        metavar="FILE",
        help="append the wall time and the CPU time of each test to this file; needs Linux",
    )


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    path = item.config.getoption("times")
    if path is None:
        return (yield)
    start_s, start_cpu_s = time.monotonic(), _cpu_s()
    result = yield
    wall_s, cpu_s = time.monotonic() - start_s, _cpu_s() - start_cpu_s
    with path.open("a") as file:
        file.write(f"{wall_s:.2f}\t{cpu_s:.2f}\t{item.nodeid}\n")
    return result


def _cpu_s() -> float:
    return _ticks(str(os.getpid())) / os.sysconf("SC_CLK_TCK")


def _ticks(pid: str) -> int:
    """The CPU time of a process and its descendants. `os.times` omits those that still run."""
    folder = Path("/proc", pid)
    try:
        fields = (folder / "stat").read_text().rpartition(")")[2].split()
    except OSError:
        return 0  # It has just ended, and counts for its parent.
    children: list[str] = []
    with suppress(OSError):  # A thread can end too.
        for path in folder.glob("task/*/children"):
            children += path.read_text().split()
    return sum(map(int, fields[_TIME_FIELDS])) + sum(map(_ticks, children))
