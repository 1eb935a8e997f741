"""The work that waits to learn who owns a missing mailbox.

In a cluster, that answer takes time, and work for an existing mailbox does not wait. So whoever
creates the mailbox resumes all that wait for it, or later requests would overtake them.
"""

from collections.abc import Callable

Resume = Callable[[], None]


class AwaitedMailboxes:
    """The waiting commands and transfers of one partition, by address and in their order."""

    def __init__(self) -> None:
        self._waiting: dict[bytes, dict[Resume, None]] = {}

    def __len__(self) -> int:
        return len(self._waiting)

    def add(self, address: bytes, resume: Resume) -> None:
        self._waiting.setdefault(address, {})[resume] = None

    def has(self, address: bytes, resume: Resume) -> bool:
        return resume in self._waiting.get(address, ())

    def remove(self, address: bytes, resume: Resume) -> bool:
        """End a wait without resuming it. Returns False if it has ended already."""
        if not self.has(address, resume):
            return False
        del self._waiting[address][resume]
        if not self._waiting[address]:
            del self._waiting[address]
        return True

    def resume(self, address: bytes) -> None:
        """Run everything that waits for a mailbox, which now exists.

        A waiter's exception is raised after all have run. On a single server, the only waiter is
        the current request, which then gets its error reply.
        """
        failures: list[Exception] = []
        for resume in self._waiting.pop(address, ()):
            try:
                resume()
            except Exception as failure:  # noqa: BLE001  # The waiters behind it must still run.
                failures.append(failure)
        if len(failures) > 1:
            raise ExceptionGroup("several waiters for a mailbox have failed", failures)
        if failures:
            raise failures[0]
