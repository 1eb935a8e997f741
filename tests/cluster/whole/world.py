"""Simulated time, and the scheduler of all threads of all processes.

Each thread is a greenlet. It runs until it waits, and no time passes meanwhile. The scheduler then
takes the earliest event from one queue, and moves the time there. Events of the same time keep
their order, and all random choices come from the seed, so a seed always has the same schedule.

Threads are never preempted. So the simulation finds races between waits, but no data races.
"""

import logging
from asyncio import AbstractEventLoop, _enter_task, _leave_task, _set_running_loop, current_task
from collections.abc import Callable
from heapq import heappop, heappush
from itertools import count
from random import Random
from typing import Any, Final

from greenlet import getcurrent, greenlet

log = logging.getLogger("simulation")

EPOCH_S: Final = 1_800_000_000.0  # the real time at which each simulation begins
WAKE_S: Final = 0.00002  # until a thread that was woken runs


class Machine:
    """A host with its clocks. Its processes come and go."""

    def __init__(self, name: str, ip: str, uptime_s: float = 1000.0) -> None:
        self.name = name
        self.ip = ip
        self.uptime_s = uptime_s  # at the start of the simulation
        self.clock_error_s = 0.0
        self.is_on = True

    def monotonic_s(self) -> float:
        return WORLD.now_s + self.uptime_s

    def calendar_s(self) -> float:
        return EPOCH_S + WORLD.now_s + self.clock_error_s


class Process:
    """The threads and the resources of one run of a program."""

    def __init__(self, machine: Machine) -> None:
        self.machine = machine
        self.is_alive = True
        self.is_running = True  # neither frozen nor dead
        self.resources: dict[Callable[[], None], None] = {}  # what the system does at its end
        self.overdue: list[tuple[Thread, int]] = []  # threads that would have run meanwhile

    def freeze(self) -> None:
        """Stop all threads, like SIGSTOP. The machine still acknowledges packets."""
        self.is_running = False

    def thaw(self) -> None:
        self.is_running = self.is_alive
        overdue, self.overdue = self.overdue, []
        WORLD.random.shuffle(overdue)
        for thread, wait in overdue:
            WORLD.after(WAKE_S, thread.resume, wait)

    def kill(self) -> None:
        """End all threads where they are, like SIGKILL: no `finally` runs."""
        self.is_alive = self.is_running = False
        for release in reversed(list(self.resources)):
            release()
        self.resources.clear()


class Thread:
    """A thread of a process. It begins to run soon after its creation."""

    def __init__(self, process: Process, work: Callable[[], object]) -> None:
        self.process = process
        self.loop: AbstractEventLoop | None = None  # that runs on this thread
        self._work = work
        self._greenlet = greenlet(self._run, WORLD.scheduler)
        self._wait = 0  # numbers the waits, so that the timeout of an earlier one is ignored
        # The garbage collector would raise GreenletExit in the threads of a killed process.
        WORLD.threads.append(self)
        self.wake()

    def _run(self) -> None:
        try:
            self._work()
        except Exception:  # As in a real process, the other threads continue.
            log.exception("a thread has ended with an error")

    def wait(self, timeout_s: float | None = None) -> None:
        """Let the other threads run, until `wake` or the timeout. Only this thread calls it."""
        if timeout_s is not None:
            until_s, events = WORLD.now_s + timeout_s, WORLD.events
            if self.process.is_running and (not events or events[0][0] > until_s):
                WORLD.now_s = until_s  # Nothing else happens meanwhile, which saves two switches.
                return
            WORLD.at(until_s, self.resume, self._wait)
        # From Python 3.14 on, the current task belongs to the real thread, which all of these share.
        task = current_task(self.loop) if self.loop is not None else None
        if task is not None:
            _leave_task(task.get_loop(), task)
        WORLD.scheduler.switch()
        if task is not None:
            _enter_task(task.get_loop(), task)

    def wake(self) -> None:
        WORLD.after(WAKE_S, self.resume, self._wait)

    def resume(self, wait: int) -> None:
        """Run this thread until it waits again. Only the scheduler calls it."""
        if wait != self._wait:
            return
        process = self.process
        if not process.is_running:
            process.overdue.append((self, wait))
            return
        self._wait += 1
        WORLD.thread, WORLD.machine = self, process.machine
        _set_running_loop(self.loop)
        self._greenlet.switch()


class World:
    """The time and the events of the simulation."""

    def __init__(self) -> None:
        self.now_s = 0.0
        self.random = Random(0)  # for the timing of threads, packets and disks
        self.events: list[tuple[float, int, Callable[..., object], tuple[Any, ...]]] = []
        self.threads: list[Thread] = []
        self.thread: Thread  # that runs, or ran last
        self.machine = Machine("", "")  # of that thread
        self.scheduler = getcurrent()
        self.has_ended = False
        self._numbers = count()

    def at(self, time_s: float, event: Callable[..., object], *arguments: object) -> None:
        """Call `event` at this time, outside of all threads. It must not wait."""
        heappush(self.events, (time_s, next(self._numbers), event, arguments))

    def after(self, delay_s: float, event: Callable[..., object], *arguments: object) -> None:
        heappush(self.events, (self.now_s + delay_s, next(self._numbers), event, arguments))

    def run(self, limit_s: float) -> None:
        """Process events until a thread sets `has_ended`. Raises TimeoutError at the limit."""
        events = self.events
        try:
            while not self.has_ended:
                if not events or self.now_s > limit_s:
                    raise TimeoutError(f"the simulation has not ended after {self.now_s:.0f} s")
                self.now_s, _, event, arguments = heappop(events)
                event(*arguments)
        finally:
            _set_running_loop(None)


# Like the operating system that it replaces, it exists once. Each run has a process of its own.
WORLD: Final = World()
