"""SIGTERM and Ctrl+C let the `for` loop of a synchronous client finish its message.

While the loop waits for a message, a signal ends the program at once. While the body of the loop
runs, the signal has to wait until the body requests the next message, which acknowledges the
current one. After 20 s, or after a second signal, the body ends too, and its message returns to the
group.

As in termination.py, this happens only in the main thread, and only for signals for which the
program has no handler of its own.
"""

import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Any, Final, Self

from mq9.client.consumers.termination import (
    DEFAULT_HANDLERS,
    GRACE_S,
    end_program,
    interrupt_main_thread,
    is_default,
    pending_exit,
)
from mq9.client.runtime import green

LEAVE_S: Final = 0.1  # for closing the generator of a loop


class LoopSignals:
    """Handles the signals during one loop: `with LoopSignals(hold) as signals:`.

    `hold` is called to let the loop get no more messages.
    """

    def __init__(self, hold: Callable[[], None]) -> None:
        self._hold = hold
        # The previous handler of each signal that this object handles.
        self._handlers: dict[signal.Signals, Any] = {}
        # The signal that waits for the body of the loop to finish.
        self._received: signal.Signals | None = None
        self._is_waiting = False  # for a message
        self._timer: threading.Timer | None = None

    def __enter__(self) -> Self:
        if green.is_main():
            if pending_exit.has_begun and not pending_exit.was_raised:
                end_program(signal.SIGTERM)  # A loop that starts now must take no messages.
            current = {number: signal.getsignal(number) for number in DEFAULT_HANDLERS}
            self._handlers = {
                number: handler
                for number, handler in current.items()
                if is_default(number, handler)
            }
            for number in self._handlers:
                signal.signal(number, self._on_signal)
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if self._timer is not None:
            self._timer.cancel()
        for number, handler in self._handlers.items():
            if signal.getsignal(number) == self._on_signal:
                signal.signal(number, handler)
        if self._received == signal.SIGTERM:
            pending_exit.begin(reports_signal=True)
        elif self._received is not None and kind is GeneratorExit:
            # The program has left its loop, so Ctrl+C should have its usual effect. Python
            # would ignore an exception while it closes the generator, so send the signal again.
            threading.Timer(LEAVE_S, interrupt_main_thread, [self._received]).start()

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """Mark the block in which the loop waits for a message. There, a signal acts at once."""
        self._is_waiting = True
        try:
            yield
        finally:
            self._is_waiting = False

    def finish(self) -> None:
        """The loop has ended. If a signal is the reason, the program ends too."""
        if self._received is not None:
            end_program(self._received)

    def _on_signal(self, received: int, _frame: FrameType | None) -> None:
        is_first = self._received is None
        self._received = signal.Signals(received)
        if self._is_waiting or not is_first:
            end_program(received)
        pending_exit.on_signal()
        self._hold()
        self._timer = threading.Timer(GRACE_S, interrupt_main_thread, [self._received])
        self._timer.daemon = True
        self._timer.start()
