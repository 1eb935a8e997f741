"""Garbage collections stay short, and old reference cycles are freed all the same."""

import gc
import subprocess
import sys
import weakref

import pytest

from mq9.common.config import limits
from mq9.common.process.garbage import Collector, Size, measure_slowdown
from mq9.testing.clock import ManualClock

pytestmark = pytest.mark.slow  # a full collection examines all objects of pytest


class Ring:
    """An object that only the garbage collector can free."""

    def __init__(self):
        self.itself = self


class Box:
    """An object that the garbage collector examines."""

    __slots__ = ("content",)


class Process:
    """The real collector, with a heap of which a full collection takes `size` seconds."""

    def __init__(self):
        self.clock = ManualClock()
        self.size, self.slowdown, self.cpu_s = 0.05, 1.0, 0.0
        self.private_bytes = 1e8
        self.collector = Collector(
            self.clock.monotonic_s,
            lambda: self.cpu_s,
            lambda: Size(round(self.size * 1e6), self.private_bytes),
            lambda: self.slowdown,
            lambda: self.private_bytes,
        )

    def on_collection(self, phase, info):
        if phase == "stop" and info["generation"] == 2:
            self.cpu_s += self.size
        elif phase == "stop":
            self.cpu_s += limits.GC_UNFROZEN_S_MAX / 2

    def frees_old_cycle(self, after_s=limits.GC_GROWTH_PERIOD_S):
        ring = Ring()
        watched = weakref.ref(ring)
        gc.collect(1)
        del ring
        self.clock.advance(after_s)
        self.collector.check()
        self.collector.check_limit()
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
    assert max(examined) < 2.5 * limits.GC_NEW_OBJECTS < len(heap) / 10
    assert young() is None
    assert len(process.collector.pauses) == len(examined)


def test_new_objects_that_replace_frozen_ones_do_not_pile_up(process):
    """The number of objects stays the same, so Python itself starts no collection."""
    heap = [Box() for _ in range(100_000)]
    gc.collect(1)
    for start in range(0, len(heap), 5000):
        for place in range(start, start + 5000):
            heap[place] = Box()
        process.collector.collect_young()
        assert len(gc.get_objects()) < 20_000


def test_time_alone_causes_no_full_collection(process):
    assert not any(process.frees_old_cycle(after_s=86_400) for _ in range(3))


def test_known_garbage_causes_one_short_full_collection(process):
    process.collector.hurry()
    assert process.frees_old_cycle(after_s=0)
    assert not process.frees_old_cycle()
    process.size = 0.09
    process.slowdown = 3
    process.collector.hurry()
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


def test_burst_causes_no_full_collection(process):
    assert not process.frees_old_cycle()
    for process.size in (0.05, 1.0, 1.0) * 3:
        assert not process.frees_old_cycle(after_s=limits.GC_GROWTH_PERIOD_S / 3 + 1)


def test_growth_near_the_limit_is_collected_at_once(process):
    """The pause is far too long for any other reason, and the memory has not even doubled."""
    process.size, process.slowdown = 5.0, 10.0
    process.collector.watch_limit(lambda: 2e8)
    freed_at = []
    for percent in (60, 74, 76, 76, 78, 80, 80, 50, 76):
        process.private_bytes = 2e6 * percent
        if process.frees_old_cycle(after_s=1):
            freed_at.append(percent)
    assert freed_at == [76, 80]  # They have freed nothing, so the last growth is live data too.
    process.private_bytes = 2e6 * 50
    assert not process.frees_old_cycle(after_s=limits.GC_GROWTH_PERIOD_S)
    process.private_bytes = 2e6 * 76
    assert process.frees_old_cycle(after_s=1)
    process.size *= 1.25  # Garbage fills the memory that the collection has freed.
    assert process.frees_old_cycle(after_s=1)


def test_few_large_objects_cause_a_full_collection(process):
    assert not process.frees_old_cycle()
    process.private_bytes *= 2
    assert process.frees_old_cycle()
    assert not process.frees_old_cycle()


@pytest.mark.parametrize(("live_s", "bound"), [(0.05, 2), (2.0, 4)])
def test_steady_leak_of_old_cycles_stays_bounded(process, live_s, bound):
    """Each minute, cycles of 2 % of the data become garbage. The larger heap has long pauses."""
    rings, sizes = weakref.WeakSet(), []

    def measure(*_):
        process.size = live_s * (1 + 0.02 * len(rings))

    gc.callbacks.append(measure)
    process.size = live_s
    process.clock.advance(limits.GC_GROWTH_PERIOD_S)
    process.collector.check()
    for _ in range(400):
        ring = Ring()
        rings.add(ring)
        gc.collect(1)
        del ring
        sizes.append(process.size / live_s)
        process.clock.advance(60)
        process.collector.check()
    # The growth must last for a whole period, and may just have missed the beginning of one.
    assert bound <= max(sizes) <= bound + 0.02 * (2 * limits.GC_GROWTH_PERIOD_S / 60 + 1)


PRINT_GROWTH = """
from mq9.common.process.garbage import measure_size

before = measure_size()
small, large = [[] for _ in range(100_000)], b"x" * 64_000_000
after = measure_size()
print((after.blocks - before.blocks) / len(small))
print((after.private_bytes - before.private_bytes) / len(large))
"""


def test_size_follows_small_and_large_objects():
    """In a new process, because that of pytest can reuse the memory that earlier tests have freed."""
    output = subprocess.check_output([sys.executable, "-c", PRINT_GROWTH], timeout=60)
    small_share, large_share = map(float, output.split())
    assert small_share > 0.5
    if sys.platform == "linux":
        assert large_share > 0.5


def test_thread_gets_at_most_one_processor():
    assert measure_slowdown() > 0.9
