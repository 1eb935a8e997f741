"""Stalls each test at random, as a busy machine does: `pytest --stalls SEED`.

A test that assumes that its loop is faster than a timer, a thread or a server fails only on a busy
machine, and rarely. This plugin provokes such a schedule: it blocks the main thread before each
iteration of its loop, so that other threads and processes overtake the test. The opposite
assumption is that a background thread ends in time, so the test's new threads also start late.

The seed and the id of a test decide its stalls, so a test gets the same ones when it runs alone.
Threads that start together may exchange theirs.
"""

import shlex
import sys
import threading
from asyncio import BaseEventLoop
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from random import Random
from typing import Final

import pytest

from tests.support.real_time import block_for

STALL_S_MAX: Final = 0.02
# A test with thousands of iterations or threads must end in time, so later ones are not stalled.
TOTAL_S_MAX: Final = 3.0


class Stalls:
    """A seeded series of stalls, which ends after TOTAL_S_MAX."""

    def __init__(self, seed: str) -> None:
        self._rng = Random(seed)
        self._left_s = TOTAL_S_MAX

    def block(self) -> None:
        if self._left_s > 0:
            stall_s = self._rng.uniform(0, STALL_S_MAX)
            self._left_s -= stall_s
            block_for(stall_s)


@contextmanager
def stalled_loop(stalls: Stalls) -> Iterator[None]:
    run_once = BaseEventLoop._run_once

    def stall_and_run_once(loop: BaseEventLoop) -> None:
        if threading.current_thread() is threading.main_thread():
            stalls.block()
        run_once(loop)

    # asyncio has no hook for an iteration, and a subclass would miss the loops of `asyncio.run`.
    BaseEventLoop._run_once = stall_and_run_once
    try:
        yield
    finally:
        BaseEventLoop._run_once = run_once


@contextmanager
def late_threads(stalls: Stalls) -> Iterator[None]:
    def stall_once(*_event: object) -> None:
        sys.setprofile(None)
        stalls.block()

    # A new thread calls its profiler after `start` has been released, and before `run`.
    previous = threading.getprofile()
    threading.setprofile(stall_once)
    try:
        yield
    finally:
        threading.setprofile(previous)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--stalls", type=int, metavar="SEED", help="stall event loops and new threads at random"
    )


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None, object, object]:
    seed = item.config.getoption("stalls")
    if seed is None:
        return (yield)
    # With one series for both, the moment at which a thread starts would change those of the loop.
    with (
        stalled_loop(Stalls(f"{seed} {item.nodeid}")),
        late_threads(Stalls(f"{seed} {item.nodeid} threads")),
    ):
        return (yield)


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    seed, stats = terminalreporter.config.getoption("stalls"), terminalreporter.stats
    failures = [*stats.get("failed", ()), *stats.get("error", ())]
    if seed is None or not failures:
        return
    terminalreporter.section("stalls")
    for test in dict.fromkeys(report.nodeid for report in failures):
        terminalreporter.write_line(f"REPEAT pytest --stalls {seed} -m '' {shlex.quote(test)}")
