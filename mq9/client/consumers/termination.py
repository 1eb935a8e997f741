"""SIGTERM and Ctrl+C end a worker program in order: functions finish, or messages go back.

SIGTERM is how a container stops a program. Without a handler, the program would end in the middle
of its work, or not at all if it is the first process of its container. The client handles the
signals only while the main thread waits in `await client.work(...)` or runs a loop with
`client.consume(...)`, and each of them only if the program has no handler of its own.

    a signal         take no more messages, and let the functions or the body of the loop finish
    20 s later       cancel them, and return their messages
    a second signal  raise the exception at once, also in a function that blocks the event loop

After SIGTERM, this exception is SystemExit with the exit code 0. After Ctrl+C, everything happens
that Python does without the client: `asyncio.run` cancels its main task and raises
KeyboardInterrupt. But if nobody handles it, Python prints no traceback, because nothing has failed.

A program can also leave its loop after SIGTERM, with `break` or an exception. `PendingExit` then
ends it, for every kind of loop.
"""

import _thread
import asyncio
import atexit
import contextlib
import logging
import os
import signal
import sys
import threading
import time
from collections.abc import Callable
from functools import partial
from types import FrameType, TracebackType
from typing import TYPE_CHECKING, Any, Final, NoReturn

from mq9.client.runtime import green
from mq9.client.runtime.background import call_on, process_number
from mq9.client.runtime.calls import Call
from mq9.errors import Mq9Error

if TYPE_CHECKING:
    from mq9.client.consumers.consumer import Consumer

log = logging.getLogger("mq9.client")

GRACE_S: Final = 20.0  # Kubernetes kills a container after 30 s, and closing may take some seconds
INTERRUPT_AFTER_S: Final = 3.0  # more than the time for cleaning up
ABANDON_TIMEOUT_S: Final = 2.0  # for returning messages to the group
TELL_AFTER_S: Final = 0.5  # then a message explains why the program continues after Ctrl+C
CANCEL_S: Final = 1.0  # the cancellation of the main task reaches all others at once
EXIT_S: Final = 5.0  # for a program that has left its loop to exit by itself
ASYNC_DELAY_S: Final = GRACE_S - EXIT_S  # precedes EXIT_S after an asynchronous consumer
CHECK_S: Final = 0.05  # between two checks whether a program can end


class Termination:
    """Drains one consumer at a signal. Use `async with` around the wait for its end."""

    def __init__(self, consumer: Consumer) -> None:
        self._consumer = consumer
        self._loop = asyncio.get_running_loop()
        self._is_ending = False  # the signal has arrived
        self._draining: asyncio.Task[None] | None = None
        self._interrupting: asyncio.Task[None] | None = None  # on the background thread

    async def __aenter__(self) -> None:
        _signal_handlers.add(self)

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if self._is_ending and kind is not asyncio.CancelledError:
            await _signal_handlers.wait()  # the other workers finish too
        _signal_handlers.remove(self)
        if self._interrupting is not None:
            call_on(self._consumer.background, self._interrupting.cancel)
        if not self._is_ending:
            return
        if kind is not None and _signal_handlers.has_sigterm:
            _signal_handlers.on_left()
        # GeneratorExit means that the program has left its `async for` loop.
        elif kind in (None, GeneratorExit):
            _signal_handlers.end()
            await asyncio.sleep(CANCEL_S)

    def begin(self, number: signal.Signals) -> None:
        """Begin to drain. This runs in the signal handler, which can interrupt any code."""
        self._is_ending = True
        self._consumer.hold()
        self._loop.call_soon_threadsafe(self._drain)
        self._consumer.background.call_soon_threadsafe(self._watch, number)

    def _drain(self) -> None:
        # The consumer has ended already if a second signal came while a function blocked the loop.
        if self._consumer.is_running:
            self._draining = asyncio.create_task(self._consumer.finish(GRACE_S))

    def _watch(self, number: signal.Signals) -> None:
        self._interrupting = asyncio.create_task(self._interrupt(number))

    async def _interrupt(self, number: signal.Signals) -> None:
        """Send a second signal after the grace period, in case a function blocks the event loop.

        This runs on the background thread.
        """
        await asyncio.sleep(TELL_AFTER_S)
        if self._consumer.is_running:
            text = "the worker of %s finishes its current messages, for up to %g s%s"
            is_ctrl_c = number == signal.SIGINT
            hint = "; press Ctrl+C again to stop at once" if is_ctrl_c else ""
            level = logging.WARNING if is_ctrl_c else logging.INFO
            log.log(level, text, self._consumer.mail_address, GRACE_S, hint)
        await asyncio.sleep(GRACE_S + INTERRUPT_AFTER_S - TELL_AFTER_S)
        interrupt_main_thread(number)

    def abandon(self) -> Call[None]:
        """Return the messages of the functions that a second signal ends.

        The background thread does this, so it works whatever the functions do.
        """
        return Call(self._consumer.background, self._consumer.abandon())

    async def wait(self) -> None:
        """Wait until the consumer has ended."""
        with contextlib.suppress(Mq9Error):  # the one that waits for this consumer gets the error
            await self._consumer.wait()


class _SignalHandlers:
    """Owns the signal handlers while the main thread waits for consumers."""

    def __init__(self) -> None:
        self._waiting: dict[Termination, None] = {}
        self._handlers: dict[signal.Signals, Any] = {}  # what the signals did before, by number
        self._received: signal.Signals | None = None  # the first signal
        # The usual effect of the first signal, which is put off until all consumers have ended.
        self._end: Callable[[], object] | None = None

    @property
    def has_sigterm(self) -> bool:
        """Whether the first signal was SIGTERM."""
        return self._received == signal.SIGTERM

    def add(self, termination: Termination) -> None:
        """Handle the signals for one more consumer, if the client may do this."""
        if not green.is_main():
            return
        if not self._waiting:
            self._received = None
        self._waiting[termination] = None
        for number in DEFAULT_HANDLERS:
            handler = signal.getsignal(number)
            if is_default(number, handler) or main_task_of(handler) is not None:
                self._handlers[number] = handler
                signal.signal(number, self._on_signal)
        # A consumer that starts after the signal must take no messages.
        if self.has_sigterm:
            termination.begin(signal.SIGTERM)
        elif pending_exit.has_begun and not pending_exit.was_raised:
            self._on_signal(signal.SIGTERM, None)

    def remove(self, termination: Termination) -> None:
        """Forget a consumer, and restore the previous handlers after the last one."""
        self._waiting.pop(termination, None)
        while self._handlers and not self._waiting:
            number, handler = self._handlers.popitem()
            main_task = main_task_of(handler)
            if signal.getsignal(number) != self._on_signal:
                continue  # The program has installed a handler of its own meanwhile.
            if main_task is not None and main_task.done():
                # The previous handler belongs to an `asyncio.run` whose main task has ended.
                handler = signal.default_int_handler
            signal.signal(number, handler)

    async def wait(self) -> None:
        """Wait until all consumers have ended."""
        for termination in tuple(self._waiting):
            await termination.wait()

    def on_left(self) -> None:
        """The program has left a loop after SIGTERM. The last consumer sees to its exit."""
        if not self._waiting:
            # The program may be in a slow `finally` already, which a cancellation would cut.
            pending_exit.begin(delay_s=ASYNC_DELAY_S)

    def end(self) -> None:
        """Let the signal end the program, after all consumers. Only the first call does this."""
        end, self._end = self._end, None
        if end is not None:
            end()

    def _on_signal(self, received: int, _frame: FrameType | None) -> None:
        number = signal.Signals(received)
        if number == signal.SIGINT:
            _hide_interrupt()
        if self._received is not None:  # This is the second signal.
            end_s = time.monotonic() + ABANDON_TIMEOUT_S
            for call in [termination.abandon() for termination in self._waiting]:
                with contextlib.suppress(Exception):  # the program ends in any case
                    call.result(max(0, end_s - time.monotonic()))
            end_program(number)
        self._received = number
        pending_exit.on_signal()
        if number == signal.SIGINT:
            self._end = partial(self._handlers[number], number, None)
        else:
            self._end = partial(exit_in, main_task_of(self._handlers.get(signal.SIGINT)))
        for termination in tuple(self._waiting):
            termination.begin(number)


class PendingExit:
    """Ends a program after SIGTERM, if no loop is left that could raise SystemExit.

    The default action of the signal would skip `finally` and the exit handlers, and an immediate
    SystemExit could interrupt them. So the program first has EXIT_S to exit by itself.
    """

    def __init__(self) -> None:
        self.was_raised = False  # The program has got its SystemExit, and is cleaning up.
        self._process = -1  # The process that has got the signal; its children have not.

    @property
    def has_begun(self) -> bool:
        return self._process == process_number()

    def on_signal(self) -> None:
        """Forget an earlier SystemExit, which the program has caught, because a loop runs again."""
        self.was_raised = False

    def begin(
        self,
        is_working: Callable[[], bool] = lambda: False,
        may_be_exiting: Callable[[], bool] = lambda: True,
        *,
        delay_s: float = 0,
        reports_signal: bool = False,
    ) -> None:
        """Watch the program from a thread, after `delay_s`. Only the main thread can call this.

        With `reports_signal`, a program that must be interrupted gets the exit status of SIGTERM.
        """
        if self.has_begun or self.was_raised:
            return
        self._process = process_number()
        if is_default(signal.SIGTERM, signal.getsignal(signal.SIGTERM)):
            signal.signal(signal.SIGTERM, _end_as_killed if reports_signal else _on_second_signal)
        main_task = main_task_of(signal.getsignal(signal.SIGINT))
        watcher = threading.Timer(delay_s, self._watch, [main_task, is_working, may_be_exiting])
        watcher.name, watcher.daemon = "mq9-sigterm", True
        watcher.start()

    def _watch(
        self,
        main_task: asyncio.Task[Any] | None,
        is_working: Callable[[], bool],
        may_be_exiting: Callable[[], bool],
    ) -> None:
        end_s = time.monotonic() + GRACE_S
        _wait_while(is_working, end_s)
        _wait_while(may_be_exiting, time.monotonic() + EXIT_S)
        if main_task is not None and not (main_task.done() or self.was_raised):
            call_on(main_task.get_loop(), exit_in, main_task)
            # The program may block its event loop.
            time.sleep(max(0, end_s - time.monotonic()) + INTERRUPT_AFTER_S)
        _wait_while(lambda: self.was_raised or _runs_exit_handlers(), end_s)
        interrupt_main_thread(signal.SIGTERM)


def _wait_while(condition: Callable[[], bool], end_s: float) -> None:
    while condition() and time.monotonic() < end_s:
        time.sleep(CHECK_S)  # Loops, closing and exiting share no event, so this polls.


def _runs_exit_handlers() -> bool:
    """Return whether all threads have ended for which Python waits."""
    return not any(each.is_alive() for each in threading.enumerate() if not each.daemon)


def _on_second_signal(number: int, _frame: FrameType | None) -> None:
    end_program(number)


def _end_as_killed(number: int, _frame: FrameType | None) -> None:
    """End the program with its clean-up, but do not report its unfinished work as a success."""
    atexit.register(_kill_after_exit_handlers)
    end_program(number)


def _kill_after_exit_handlers() -> None:
    """Run the other exit handlers from this one, because Python calls the newest one first."""
    atexit.unregister(_kill_after_exit_handlers)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    atexit._run_exitfuncs()  # noqa: SLF001  # No public function runs them.
    for stream in filter(None, (sys.stdout, sys.stderr)):
        with contextlib.suppress(OSError, ValueError):  # The stream may be closed.
            stream.flush()
    signal.raise_signal(signal.SIGTERM)
    os._exit(128 + signal.SIGTERM)  # The first process of a container survives the signal.


DEFAULT_HANDLERS: Final = {
    signal.SIGINT: signal.default_int_handler,
    signal.SIGTERM: signal.SIG_DFL,
}
# Handlers of the client itself, which a worker or a loop may replace while it runs.
YIELDING_HANDLERS: Final[list[object]] = [_on_second_signal, _end_as_killed]
pending_exit: Final = PendingExit()
_signal_handlers: Final = _SignalHandlers()


def is_default(number: signal.Signals, handler: object) -> bool:
    """Return whether a handler is Python's or the client's, and not one of the program."""
    return handler == DEFAULT_HANDLERS[number] or handler in YIELDING_HANDLERS


def main_task_of(handler: Any) -> asyncio.Task[Any] | None:
    """Return the main task of `asyncio.run`, if `handler` is its handler for Ctrl+C."""
    task = handler.keywords.get("main_task") if isinstance(handler, partial) else None
    return task if isinstance(task, asyncio.Task) else None


def exit_in(main_task: asyncio.Task[Any] | None) -> None:
    """Raise SystemExit in the main task, or when the main task has ended.

    asyncio would log the exception of any other task, and could not clean up.
    """
    if main_task is None or main_task is asyncio.current_task():
        end_program(signal.SIGTERM)
    pending_exit.was_raised = True
    main_task.add_done_callback(_raise_exit)
    main_task.cancel()


def _raise_exit(_: object) -> None:
    end_program(signal.SIGTERM)


def interrupt_main_thread(number: signal.Signals) -> None:
    """Run the handler of a signal, also while the main thread waits for the operating system.

    Windows cannot interrupt such a call: there, the handler runs after it.
    """
    if not hasattr(signal, "pthread_kill"):
        _thread.interrupt_main(number)
    elif green.library():  # `threading` has only the id of a greenlet
        os.kill(os.getpid(), number)
    else:
        signal.pthread_kill(threading.main_thread().ident or 0, number)


def end_program(number: int) -> NoReturn:
    """End the program as the signal would, but without a traceback, because nothing has failed."""
    if number == signal.SIGINT:
        _hide_interrupt()
        raise KeyboardInterrupt
    pending_exit.was_raised = True
    raise SystemExit(0)


def _hide_interrupt() -> None:
    """If the next exception that ends the program is a KeyboardInterrupt, Python prints nothing."""
    if sys.excepthook is sys.__excepthook__:
        sys.excepthook = _print_exception


def _print_exception(
    kind: type[BaseException], failure: BaseException, trace: TracebackType | None
) -> None:
    sys.excepthook = sys.__excepthook__
    if not issubclass(kind, KeyboardInterrupt):
        sys.__excepthook__(kind, failure, trace)
