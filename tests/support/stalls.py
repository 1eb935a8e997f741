"""Stalls the event loop of each test at random, as a busy machine does: `pytest --stalls SEED`.

A test that assumes that its loop is faster than a timer, a thread or a server fails only on a busy
machine, and rarely. This plugin provokes such a schedule: it blocks the main thread before each
iteration of its loop. Other threads and processes keep their speed, so they overtake the test.

The seed and the id of a test decide its stalls, so a test gets the same ones when it runs alone.
"""

from __future__ import annotations

import shlex
import threading
from asyncio import BaseEventLoop
from collections.abc import Generator
from random import Random
from typing import Final

import pytest

from tests.support.real_time import block_for

STALL_S_MAX: Final = 0.02
# A test with thousands of iterations must still end in time, so its later ones are not stalled.
TOTAL_S_MAX: Final = 3.0


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--stalls", type=int, metavar="SEED", help="stall the event loop of each test at random"
    )


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None, object, object]:
    seed = item.config.getoption("stalls")
    if seed is None:
        return (yield)
    rng, left_s = Random(f"{seed} {item.nodeid}"), TOTAL_S_MAX
    run_once = BaseEventLoop._run_once

    def stall_and_run_once(loop: BaseEventLoop) -> None:
        nonlocal left_s
        if left_s > 0 and threading.current_thread() is threading.main_thread():
            stall_s = rng.uniform(0, STALL_S_MAX)
            left_s -= stall_s
            block_for(stall_s)
        run_once(loop)

    # asyncio has no hook for an iteration, and a subclass would miss the loops of `asyncio.run`.
    BaseEventLoop._run_once = stall_and_run_once
    try:
        return (yield)
    finally:
        BaseEventLoop._run_once = run_once


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    seed, stats = terminalreporter.config.getoption("stalls"), terminalreporter.stats
    failures = [*stats.get("failed", ()), *stats.get("error", ())]
    if seed is None or not failures:
        return
    terminalreporter.section("stalls")
    for test in dict.fromkeys(report.nodeid for report in failures):
        terminalreporter.write_line(f"REPEAT pytest --stalls {seed} -m '' {shlex.quote(test)}")
