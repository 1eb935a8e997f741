"""Garbage collections stay short, and old reference cycles are freed all the same."""

from __future__ import annotations

import gc
import weakref

import pytest

from mq9.common.config import limits
from mq9.common.process.garbage import Collector, measure_slowdown
from mq9.testing.clock import ManualClock

pytestmark = pytest.mark.slow  # a full collection examines all objects of pytest


class Ring:
    """An object that only the garbage collector can free."""

    def __init__(self):
        self.itself = self


class Process:
    """The real collector, with a heap of which a full collection takes `size` seconds."""

    def __init__(self):
        self.clock = ManualClock()
        self.size, self.slowdown, self.cpu_s = 0.05, 1.0, 0.0
        self.collector = Collector(
            self.clock.monotonic_s,
            lambda: self.cpu_s,
            lambda: round(self.size * 1e6),
            lambda: self.slowdown,
        )

    def on_collection(self, phase, info):
        if phase == "stop" and info["generation"] == 2:
            self.cpu_s += self.size

    def frees_old_cycle(self, after_s=limits.GC_FULL_INTERVAL_S):
        ring = Ring()
        watched = weakref.ref(ring)
        gc.collect(1)
        del ring
        self.clock.advance(after_s)
        self.collector.check()
        return watched() is None


@pytest.fixture
def process():
    process, thresholds, callbacks = Process(), gc.get_threshold(), gc.callbacks[:]
    gc.callbacks.append(process.on_collection)
    process.collector.install()
    yield process
    gc.callbacks[:] = callbacks
    gc.set_threshold(*thresholds)


def test_automatic_collections_examine_only_new_objects(process):
    examined = []

    def count(phase, info):
        if phase == "start":
            examined.append(len(gc.get_objects()))

    gc.callbacks.append(count)
    young = weakref.ref(Ring())
    heap = [[] for _ in range(400_000)]
    assert len(examined) > 10
    assert max(examined) < len(heap) / 4
    assert young() is None
    assert len(process.collector.pauses) == len(examined)


def test_small_process_frees_old_cycles_hourly_or_on_request(process):
    assert not process.frees_old_cycle(after_s=limits.GC_FULL_INTERVAL_S - 1)
    assert process.frees_old_cycle(after_s=1)
    process.collector.hurry()
    assert process.frees_old_cycle(after_s=0)


def test_busy_machine_postpones_a_full_collection(process):
    process.slowdown = 10
    assert not process.frees_old_cycle()
    process.slowdown = 1
    assert process.frees_old_cycle(after_s=limits.GC_CHECK_INTERVAL_S)


def test_longer_pause_needs_more_growth(process, caplog):
    """The data that a server loads at its start does not count as growth."""
    freed_at = []
    for process.size in (0.4, 0.7, 0.8, 1.6, 3.1, 3.2, 3.2):
        if process.frees_old_cycle():
            freed_at.append(process.size)
    assert freed_at == [0.8, 3.2]
    assert "grown 4.0-fold: a full garbage collection stops all work for 3.2 s" in caplog.text


def test_thread_gets_at_most_one_processor():
    assert measure_slowdown() > 0.9
