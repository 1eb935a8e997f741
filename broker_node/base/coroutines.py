"""The one way to await the core, which reports its results to callbacks.

    async def remove(partition, mailbox):
        await wait(partition.mailboxes.remove, mailbox)
    spawn(remove(partition, mailbox), done)

`wait` and `gather` work in an asyncio task, and in a coroutine that `spawn` runs. `spawn` needs no
event loop, so its coroutines work with the test clock, and continue inside the callback that brings
their result. They cannot await anything of asyncio.

If the callback is called before the function returns, `wait` and `gather` do not suspend at all.
"""

import asyncio
import logging
import threading
from collections.abc import Callable, Coroutine, Generator, Sequence
from functools import partial
from typing import Any, Final

from broker_node.base.callbacks import ignore_result
from mq9.errors import Mq9Error, error

log = logging.getLogger("mq9.broker")

# A function that begins some work. Its argument is the callback for the result.
Start = Callable[[Callable[..., None]], object]


class ExpectedError(Exception):
    """The base class for errors of a protocol. Like an Mq9Error, it is a result, and not a bug."""


class _Thread(threading.local):
    """The state of this module, by thread, because a process can have a broker on each thread."""

    runner: Runner | None = None  # the runner whose coroutine runs now; None in an asyncio task


_thread: Final = _Thread()


class Runner:
    """Runs one coroutine without an event loop.

    `done` gets its result or its error, unless it is cancelled.
    """

    __slots__ = ("_done", "_is_cancelled", "_is_running", "_work")

    def __init__(self, work: Coroutine[Any, None, object], done: Callable[[Any], object]) -> None:
        self._work = work
        self._done = done
        self._is_running = False
        self._is_cancelled = False

    def resume(self) -> None:
        """Begin or continue the coroutine, until it ends or must wait."""
        if not self._is_cancelled:
            self._after_step(*self._advance())

    def _after_step(self, has_ended: bool, result: object) -> None:
        if self._is_cancelled:  # The coroutine has cancelled itself, and could not be closed then.
            self._work.close()
        elif has_ended:
            self._done(result)

    def cancel(self) -> None:
        """End the coroutine at its `await`. If it cancels itself, it runs up to its next wait."""
        self._is_cancelled = True
        self._done = ignore_result  # The owner of the callback usually keeps this runner.
        if not self._is_running:
            self._work.close()

    def _advance(self) -> tuple[bool, object]:
        """Run the coroutine up to its next wait. Returns whether it has ended, and its result."""
        # A callback can resume one coroutine inside another, so the outer runner is restored.
        outer, _thread.runner = _thread.runner, self
        self._is_running = True
        try:
            self._work.send(None)
        except StopIteration as end:
            return True, end.value
        except (Mq9Error, ExpectedError) as failure:
            return True, failure.with_traceback(None)
        except Exception:  # a bug must not leave a client without a reply
            log.exception("a bug in a coroutine")
            return True, error("INTERNAL")
        finally:
            self._is_running = False
            _thread.runner = outer
        return False, None


def spawn(work: Coroutine[Any, None, object], done: Callable[[Any], object]) -> None:
    """Begin a coroutine now. `done` gets its result or its error."""
    Runner(work, done).resume()


class _Results:
    """Collects the results of `gather`. It is awaited only while some are missing."""

    __slots__ = ("_resume", "missing", "values")

    def __init__(self, count: int) -> None:
        self.values: list[Any] = [None] * count
        self.missing = set(range(count))
        self._resume: Callable[[], object] | None = None

    def set(self, index: int, result: object = None, *_: object) -> None:
        """Store a result, and resume the coroutine after the last one. Repeats are ignored."""
        if index not in self.missing:
            return
        self.missing.remove(index)
        self.values[index] = result
        if not self.missing and self._resume is not None:
            resume, self._resume = self._resume, None
            resume()

    def __await__(self) -> Generator[Any]:
        if _thread.runner is not None:
            self._resume = _thread.runner.resume
            yield
        else:
            arrived = asyncio.Event()
            self._resume = arrived.set
            yield from arrived.wait().__await__()


async def gather(starts: Sequence[Start]) -> list[Any]:
    """Call all `starts`, and return their results in order. Errors are returned, not raised.

    A result is the first argument of the first call of its callback.
    """
    results = _Results(len(starts))
    for index, start in enumerate(starts):
        start(partial(results.set, index))
    if results.missing:
        await results
    # The traceback of an error would otherwise refer to the error, through `results`.
    values, results.values = results.values, []
    return values


async def wait(start: Callable[..., object], *args: object) -> Any:
    """Call a function whose last parameter is a callback, and return the result that it reports.

    If the result is an exception, it is raised.
    """
    # This does not call `gather`, which saves a coroutine for each wait. Each publication to an
    # AMQP exchange waits several times.
    results = _Results(1)
    start(*args, partial(results.set, 0))
    if results.missing:
        await results
    if isinstance(results.values[0], Exception):
        raise results.values.pop()
    return results.values.pop()
