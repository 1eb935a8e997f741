"""The client's background thread, and the tools with which event loops work together.

A program may block its event loop, for example with a synchronous call of a language model.
Meanwhile, its messages must stay leased, and finished ones must be acknowledged. So everything that
reads mailboxes runs on the event loop of this thread. Each process has one such thread, which runs
while a client needs it. After monkey patching it never ends, because patched sockets give each
thread a hub.

After a `fork`, the child has no such thread. Its copies of the sockets are closed at once, so that
the server notices when the parent ends. `process_number` has changed, and each connection opens
again when the child uses it.

    call_on  calls a function on another loop
    wake_on  does the same, but lets many calls share one wake-up
    run_on   awaits a coroutine on another loop
    Signal   is an event that any thread can set

A client has a second connection on this thread, which opens on first use. A single connection on
this thread would add two thread switches per request, which made requests about eight times slower
on a busy machine. Consumers lose nothing, because a whole FETCH crosses threads at once.
"""

import asyncio
import contextlib
import os
import threading
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from typing import Any, Final
from weakref import WeakValueDictionary

from mq9.client.runtime import green
from mq9.client.runtime.calls import BackgroundLoop

JOIN_S: Final = 5.0  # the thread ends within milliseconds, unless the machine is very busy

open_sockets: Final[set[int]] = set()  # the file descriptors of all connections of this process


class BackgroundThread:
    """A thread with an event loop."""

    def __init__(self) -> None:
        self.loop: asyncio.AbstractEventLoop = BackgroundLoop()
        self.users = 0
        self._id = 0
        if green.library():
            green.start_thread(self._run, ())
        else:
            self._thread = threading.Thread(target=self._run, name="mq9-client", daemon=True)
            self._thread.start()

    def _run(self) -> None:
        self._id = green.thread_id()
        self.loop.run_forever()
        self.loop.run_until_complete(self._finish())
        self.loop.close()

    async def _finish(self) -> None:
        """End the tasks that no client needs any more."""
        tasks = asyncio.all_tasks() - {asyncio.current_task()}
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await self.loop.shutdown_asyncgens()
        await self.loop.shutdown_default_executor()

    @property
    def is_current(self) -> bool:
        """Whether the caller runs on this thread."""
        return green.thread_id() == self._id

    def stop(self) -> None:
        """End the thread, and wait for it."""
        self.loop.call_soon_threadsafe(self.loop.stop)
        if not self.is_current:
            self._thread.join(JOIN_S)


_lock = green.thread_lock()
_thread: BackgroundThread | None = None
_process_number = 0
# The threads from before a `fork`. These references keep Python from cleaning up their selectors,
# which the parent still uses.
_inherited: list[BackgroundThread] = []


def acquire() -> BackgroundThread:
    """Return the background thread, which runs until each `acquire` has had its `release`."""
    global _thread  # one for the process
    with _lock:
        if _thread is None:
            _thread = BackgroundThread()
        _thread.users += 1
        return _thread


def release(thread: BackgroundThread) -> None:
    """Give up one use of the thread, and end the thread after the last one."""
    global _thread
    with _lock:
        thread.users -= 1
        if thread.users or thread is not _thread or green.library():
            return
        _thread = None
    thread.stop()


def process_number() -> int:
    """Return a number that changes in the child of each `fork` after the client's import."""
    return _process_number


def _on_forked() -> None:
    """In the child of a `fork`, forget the thread, and close the sockets without sending."""
    global _lock, _thread, _process_number
    _lock = green.thread_lock()  # another thread of the parent may have held the old one
    _process_number += 1
    if open_sockets:
        null_device = os.open(os.devnull, os.O_RDWR)
        for descriptor in open_sockets:
            # Replace the socket instead of closing it: Python objects still own its number.
            os.dup2(null_device, descriptor)
        os.close(null_device)
        open_sockets.clear()
    if _thread is not None:
        _inherited.append(_thread)
        _thread = None


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_on_forked)


# --- Between event loops --------------------------------------------------------------------------


def running_loop() -> asyncio.AbstractEventLoop | None:
    """Return the running event loop of this thread, or None."""
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None


def call_on(
    loop: asyncio.AbstractEventLoop, function: Callable[..., object], *arguments: Any
) -> bool:
    """Call a function on the thread of an event loop, at once if the caller is there.

    Returns False if the loop has ended.
    """
    if running_loop() is loop:
        function(*arguments)
        return True
    try:
        loop.call_soon_threadsafe(function, *arguments)
    except RuntimeError:
        return False
    return True


class _WakeUps(deque[Callable[[], object]]):
    """The calls that an event loop runs after its next wake-up."""

    is_waiting = True

    def run(self) -> None:
        self.is_waiting = False
        try:
            while self:
                self.popleft()()
        finally:
            if self:  # after an exception
                asyncio.get_running_loop().call_soon(self.run)


# Only the loop refers to its calls, so they disappear when it has run them, or is closed.
_wake_ups: Final[WeakValueDictionary[asyncio.AbstractEventLoop, _WakeUps]] = WeakValueDictionary()


def wake_on(loop: asyncio.AbstractEventLoop, function: Callable[[], object]) -> None:
    """Call a function on the thread of another event loop. It may be called twice.

    Waking a loop is a system call, and makes the threads alternate. So all calls that arrive before
    the loop wakes share one wake-up. No lock is needed: the function is queued first, and
    `is_waiting` is read afterwards. If the queue has begun to run by then, it may or may not have
    seen the function, so a new wake-up calls it too.
    """
    waiting = _wake_ups.get(loop)
    if waiting is not None:
        waiting.append(function)
        if waiting.is_waiting:
            return
    waiting = _wake_ups[loop] = _WakeUps((function,))
    with contextlib.suppress(RuntimeError):  # the loop has ended
        loop.call_soon_threadsafe(waiting.run)


def settle(futures: list[tuple[asyncio.Future[Any], Any]]) -> None:
    """Give each of these futures of the current loop its result, or its exception."""
    for future, result in futures:
        if future.done():
            continue
        if isinstance(result, BaseException):
            future.set_exception(result)
        else:
            future.set_result(result)


class Signal:
    """An `asyncio.Event` for several event loops and threads.

    If several threads use it, only one of them may call `clear`. That thread must look for work
    between `clear` and `wait`, or it could miss a `set` that came just before `clear`.
    """

    def __init__(self) -> None:
        self._is_set = False
        self._waiters: deque[asyncio.Future[None]] = deque()

    def is_set(self) -> bool:
        return self._is_set

    def clear(self) -> None:
        self._is_set = False

    def set(self, count: int | None = None) -> None:
        """Set the signal, and wake all waiters, or only the first `count`."""
        self._is_set = True
        if not self._waiters:
            return
        by_loop: dict[asyncio.AbstractEventLoop, list[tuple[asyncio.Future[None], None]]] = {}
        while self._waiters and count != 0:
            try:
                waiter = self._waiters.popleft()
            except IndexError:  # another thread was faster
                break
            by_loop.setdefault(waiter.get_loop(), []).append((waiter, None))
            if count is not None:
                count -= 1
        for loop, waiters in by_loop.items():
            if running_loop() is loop:
                settle(waiters)
            else:
                wake_on(loop, partial(settle, waiters))

    async def wait(self) -> None:
        """Wait until the signal is set."""
        if self._is_set:
            return
        waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiters.append(waiter)
        if self.is_set():  # another thread may have set it meanwhile
            self._forget(waiter)
            return
        try:
            await waiter
        except asyncio.CancelledError:
            self._forget(waiter)
            raise

    def _forget(self, waiter: asyncio.Future[None]) -> None:
        with contextlib.suppress(ValueError):  # it was woken already
            self._waiters.remove(waiter)


async def as_coroutine[Result](work: Awaitable[Result]) -> Result:
    """Wrap any awaitable, because only a coroutine can be handed to another event loop."""
    return await work


async def run_on[Result](
    loop: asyncio.AbstractEventLoop,
    work: Coroutine[Any, Any, Result],
    on_unwanted: Callable[[Result], object] | None = None,
) -> Result:
    """Run `work` on another event loop, and return its result.

    If the caller is cancelled, `work` is cancelled too. It may have finished already, with a result
    that must not be lost, such as a leased message. Such a result goes to `on_unwanted`, which is
    called on `loop`.
    """
    here = asyncio.get_running_loop()
    if here is loop:
        return await work
    reply: asyncio.Future[Result] = here.create_future()
    tasks: list[asyncio.Task[Result]] = []

    # `deliver` runs on the caller's loop, and the other callbacks run on `loop`.
    def start() -> None:
        tasks.append(loop.create_task(work))
        tasks[0].add_done_callback(on_done)

    def on_done(task: asyncio.Task[Result]) -> None:
        if not call_on(here, deliver, task):
            reject(task)

    def deliver(task: asyncio.Task[Result]) -> None:
        if reply.done():  # The caller has been cancelled.
            call_on(loop, reject, task)
            return
        failure = asyncio.CancelledError() if task.cancelled() else task.exception()
        settle([(reply, failure or task.result())])

    def reject(task: asyncio.Task[Result]) -> None:
        if not task.cancelled() and task.exception() is None and on_unwanted is not None:
            on_unwanted(task.result())

    def cancel() -> None:
        tasks[0].cancel()

    loop.call_soon_threadsafe(start)
    try:
        return await reply
    except asyncio.CancelledError:
        if reply.cancelled():
            call_on(loop, cancel)
        else:  # the result has arrived before the cancellation
            call_on(loop, reject, tasks[0])
        raise
