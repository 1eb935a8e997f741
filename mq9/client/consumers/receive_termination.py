"""SIGTERM lets a loop with `receive` finish its message.

After the signal, `receive` acknowledges the previous message, and returns no other one. The program
then ends with SystemExit(0): as soon as each of its loops waits or its inboxes are closed, or after
20 s. If they are closed, or its main thread has returned, it first has 5 s to exit by itself,
unless it starts a worker. A second signal ends it at once.

A program that neither waits for a message nor has one ends as it does without the client.

The client installs the handler when the main thread calls `receive`, and only if the program has
none of its own.
"""

import signal
import threading
from types import FrameType
from typing import TYPE_CHECKING, Final
from weakref import WeakValueDictionary

from mq9.client.consumers import termination
from mq9.client.runtime import green

if TYPE_CHECKING:
    from mq9.client.consumers.receive import Inbox


class ReceiveLoops:
    """Handles SIGTERM for the inboxes of all clients of the program."""

    def __init__(self) -> None:
        self._inboxes: WeakValueDictionary[int, Inbox] = WeakValueDictionary()
        termination.YIELDING_HANDLERS.append(self._on_signal)

    @property
    def is_ending(self) -> bool:
        """Whether the signal has arrived."""
        return termination.pending_exit.has_begun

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
        if not any(each.is_receiving or each.has_message for each in self._open_inboxes()):
            signal.signal(number, signal.SIG_DFL)
            signal.raise_signal(number)
            return
        termination.pending_exit.on_signal()
        termination.pending_exit.begin(lambda: not self._have_finished(), self._may_be_exiting)

    def _may_be_exiting(self) -> bool:
        """Return whether the program has closed its inboxes, or its main thread has returned."""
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
