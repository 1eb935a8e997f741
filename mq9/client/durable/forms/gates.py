"""Keeps steps from starting in a fan-out that stops, or after the deadline of a timeout.

A step that is canceled halfway has no stored result, so it may run again. The forms therefore hold
back the steps that they are about to cancel. A gate only delays new work, and never a recorded
outcome. So it cannot change the path of a replay, whenever it closes.
"""

import asyncio
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from contextvars import ContextVar
from typing import Final

from mq9.client.durable.forms.decisions import clock_ms
from mq9.client.runs.run import Run
from mq9.client.runs.waits import Wait
from mq9.common.config.limits import FAN_OUT_STOP_S_MAX

current_gates: ContextVar[tuple[Gate, ...]] = ContextVar("current_gates", default=())
_NO_GATES: Final = nullcontext()


class Gate:
    """The gate of one fan-out or timeout. It closes at `deadline_ms`, or with `close`."""

    def __init__(self, run: Run, deadline_ms: int | None = None) -> None:
        self.run = run
        self.deadline_ms = deadline_ms
        self._is_closed = False
        self._is_removed = asyncio.Event()
        self._running_steps = 0
        self._is_idle = asyncio.Event()

    @contextmanager
    def around(self) -> Iterator[None]:
        """The steps of this block pass the gate, also those of the branches that it starts."""
        outer = current_gates.get()
        current_gates.set((*outer, self))
        try:
            yield
        finally:
            current_gates.set(outer)

    async def close(self, timeout_s: float | None = None) -> None:
        """Let no further step start, and wait for the running ones."""
        self._is_closed = True
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s or FAN_OUT_STOP_S_MAX):
                while self._running_steps:
                    self._is_idle.clear()
                    await self._is_idle.wait()

    def remove(self) -> None:
        """The form has canceled its code. Steps in `finally` blocks may run."""
        self._is_removed.set()

    async def admit(self, step_name: str) -> None:
        """Return when a step may start."""
        run = self.run
        is_overdue = self.deadline_ms is not None and clock_ms(run) >= self.deadline_ms
        if not (self._is_closed or is_overdue):
            return
        while not self._is_removed.is_set():
            # If the task is suspended meanwhile, it must continue at once.
            wait = Wait(until_ms=run.store.now_ms(), name=step_name)
            await run.waits.wait(wait, self._is_removed.wait)
        # The cancellation needs some iterations of the event loop to reach a nested branch.
        await run.dispatcher.settled()

    def count_steps(self, change: int) -> None:
        self._running_steps += change
        if not self._running_steps:
            self._is_idle.set()


async def pass_gates(run: Run, step_name: str) -> None:
    """Return when all forms around the caller let a try of this step start."""
    for gate in current_gates.get():
        if gate.run is run:
            await gate.admit(step_name)


def counted_by_gates() -> AbstractContextManager[None]:
    """Around a try of a step, so that `Gate.close` can wait for it."""
    gates = current_gates.get()
    return _counted_by(gates) if gates else _NO_GATES


@contextmanager
def _counted_by(gates: tuple[Gate, ...]) -> Iterator[None]:
    for gate in gates:
        gate.count_steps(1)
    try:
        yield
    finally:
        for gate in gates:
            gate.count_steps(-1)


def is_in_timeout() -> bool:
    """Whether a durable timeout is around the caller."""
    return any(gate.deadline_ms is not None for gate in current_gates.get())
