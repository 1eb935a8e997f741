"""Lets a run suspend although steps are running, if none of them can go on before it has ended.

A running step keeps its run from suspending, and the caller gets a question only then. So a step
that itself waits for the answer would wait for ever. There are two such *stalled* steps:

    a tool whose own call has asked a question
    work on a framework's event loop, while a call without `async` blocks that loop
"""

from asyncio import AbstractEventLoop
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager


class Stalls:
    """The stalled steps of one run, by their keys. It needs the event loop of the worker.

    `add_work` changes the number of steps that keep the run from suspending.
    """

    def __init__(self, add_work: Callable[[int], None]) -> None:
        self._add_work = add_work
        self._asking: list[str] = []
        self._working: list[tuple[str, AbstractEventLoop]] = []
        self._blocked: list[AbstractEventLoop] = []
        self._count = 0

    def asking(self, step: str) -> AbstractContextManager[None]:
        """Return a block during which this step waits for an answer."""
        return self._listed(step, self._asking)

    def working(self, step: str, loop: AbstractEventLoop) -> AbstractContextManager[None]:
        """Return a block during which this step needs a framework's loop."""
        return self._listed((step, loop), self._working)

    def blocking(self, loop: AbstractEventLoop) -> AbstractContextManager[None]:
        """Return a block during which a framework's loop runs nothing else."""
        return self._listed(loop, self._blocked)

    def steps_on_blocked_loops(self) -> set[str]:
        return {step for step, loop in self._working if loop in self._blocked}

    @contextmanager
    def _listed[Item](self, item: Item, items: list[Item]) -> Iterator[None]:
        items.append(item)
        self._count_again()
        try:
            yield
        finally:
            items.remove(item)
            self._count_again()

    def _count_again(self) -> None:
        earlier, self._count = self._count, len({*self._asking, *self.steps_on_blocked_loops()})
        if earlier != self._count:
            self._add_work(earlier - self._count)
