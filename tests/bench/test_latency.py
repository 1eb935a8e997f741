"""The benchmark of latency runs through. No figure is asserted."""

import math
import re
import subprocess
import sys

import pytest

from bench.latency.timing import format_percentiles


def filled_cells(*arguments: str) -> list[list[bool]]:
    """Run the benchmark briefly, and return which cells of its table have finite figures."""
    sizes = ["--seconds", "0.1", "--tasks", "2", "--cards", "5"]
    command = [sys.executable, "-m", "bench.latency", *arguments, *sizes]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr[-2000:]
    hardware, _header, _, *rows = done.stdout.splitlines()
    assert re.search(r"Python [\w.+]+ \(.+\)$", hardware)
    figures = re.compile(r" ([\d,.]+ / [\d,.]+ / [\d,.]+|[\d.]+ %) ")
    return [[bool(figures.fullmatch(cell)) for cell in row.split("|")[2:-1]] for row in rows]


def test_lost_message_is_not_left_out_of_the_percentiles() -> None:
    times_s = [math.inf, *(number / 1000 for number in range(199))]
    assert format_percentiles(times_s) == "100.0 / 198.0 / inf"


@pytest.mark.slow
def test_server_has_figures_for_a_task_and_for_messages() -> None:
    assert filled_cells("task", "quiet", "--places", "server", "--systems", "mq9") == [[True]] * 2


@pytest.mark.long
@pytest.mark.timeout(600)
def test_command_prints_a_full_table() -> None:
    all_systems, only_mq9 = [True, True, True], [True, False, False]
    server = [all_systems] * 3 + [only_mq9] * 2
    assert filled_cells() == [*server, all_systems, *server]
