"""SIGTERM lets a loop with `receive` finish its message.

After the signal, `receive` acknowledges the previous message, and returns no other one. The program
then ends with SystemExit(0): as soon as each of its loops waits or its inboxes are closed, or after
20 s. If they are closed, or its main thread has returned, it first has 3 s to exit by itself,
unless it starts a worker. A second signal ends it at once.

A program that neither waits for a message nor has one ends as it does without the client.

The client installs the handler when the main thread calls `receive`, and only if the program has
none of its own.
"""

from __future__ import annotations

import signal
import threading
import time
from types import FrameType
from typing import TYPE_CHECKING, Final
from weakref import WeakValueDictionary

from mq9.client.consumers import termination
from mq9.client.runtime import green
from mq9.client.runtime.background import call_on, process_number

if TYPE_CHECKING:
    import asyncio

    from mq9.client.consumers.receive import Inbox

CHECK_S: Final = 0.05  # between two checks whether the loops have finished


class ReceiveLoops:
    """Handles SIGTERM for the inboxes of all clients of the program."""

    def __init__(self) -> None:
        self._inboxes: WeakValueDictionary[int, Inbox] = WeakValueDictionary()
        self._ending_process = -1  # the process that has got the signal; its children have not
        termination.YIELDING_HANDLERS.append(self._on_signal)

    @property
    def is_ending(self) -> bool:
        """Whether the signal has arrived."""
        return self._ending_process == process_number()

    def add(self, inbox: Inbox) -> None:
        self._inboxes[id(inbox)] = inbox

    def install(self) -> None:
        """Install the handler, if this is the main thread and SIGTERM has none yet."""
        if green.is_main() and signal.getsignal(signal.SIGTERM) == signal.SIG_DFL:
            signal.signal(signal.SIGTERM, self._on_signal)

    def uninstall(self) -> None:
        """Restore the default handler after a client has closed, if no inbox needs this one."""
        is_own = green.is_main() and signal.getsignal(signal.SIGTERM) == self._on_signal
        if is_own and not self.is_ending and not self._open_inboxes():
            signal.signal(signal.SIGTERM, signal.SIG_DFL)

    def _open_inboxes(self) -> list[Inbox]:
        """Return the open inboxes. Any thread can call this, because `valuerefs` makes a copy."""
        inboxes = (reference() for reference in self._inboxes.valuerefs())
        return [each for each in inboxes if each is not None and each.is_open]

    def _on_signal(self, number: int, _frame: FrameType | None) -> None:
        if self.is_ending:
            termination.end_program(number)
        if not any(each.is_receiving or each.has_message for each in self._open_inboxes()):
            signal.signal(number, signal.SIG_DFL)
            signal.raise_signal(number)
            return
        self._ending_process = process_number()
        main_task = termination.main_task_of(signal.getsignal(signal.SIGINT))
        threading.Thread(
            target=self._end_program, args=[main_task], name="mq9-sigterm", daemon=True
        ).start()

    def _end_program(self, main_task: asyncio.Task[object] | None) -> None:
        """Wait for the loops in a thread, because the main thread runs one of them."""
        end_s = time.monotonic() + termination.GRACE_S
        while not self._have_finished() and time.monotonic() < end_s:
            time.sleep(CHECK_S)  # the loops run in different threads, and share no event
        # SystemExit would abort the cleanup and the `atexit` handlers of a program that exits.
        exit_end_s = time.monotonic() + termination.INTERRUPT_AFTER_S
        while self._may_be_exiting() and time.monotonic() < exit_end_s:
            time.sleep(CHECK_S)  # poll, because closing and exiting share no event
        if main_task is not None and not main_task.done():
            call_on(main_task.get_loop(), termination.exit_in, main_task)
            # the program may block its event loop
            time.sleep(max(0, end_s - time.monotonic()) + termination.INTERRUPT_AFTER_S)
        termination.interrupt_main_thread(signal.SIGTERM)

    def _may_be_exiting(self) -> bool:
        """Return whether the program has closed its inboxes, or its main thread has returned."""
        if signal.getsignal(signal.SIGTERM) != self._on_signal:
            return False  # A worker has started, and must not keep taking messages.
        return not self._open_inboxes() or not threading.main_thread().is_alive()

    def _have_finished(self) -> bool:
        """Return whether the program can end without interrupting the work on a message.

        That is so if all clients are closed, or if the program waits in `receive`, and so does
        each task or thread that still has a message of another inbox.
        """
        inboxes = self._open_inboxes()
        if not inboxes:
            return True
        waiting = {each.worker for each in inboxes if each.is_receiving and not each.has_message}
        if not waiting:
            return False
        return all(each.worker in waiting for each in inboxes if each.has_message)


receive_loops: Final = ReceiveLoops()
