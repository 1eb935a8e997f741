"""The work that waits to learn who owns a missing mailbox.

In a cluster, that answer takes time, and work for an existing mailbox does not wait. So whoever
creates the mailbox resumes all that wait for it, or later requests would overtake them.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

log = logging.getLogger("mq9.mailboxes")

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
        """Run everything that waits for a mailbox, which now exists."""
        for resume in self._waiting.pop(address, ()):
            try:
                resume()
            except Exception:  # It must reach neither the other waiters nor the mailbox's creator.
                log.exception("a bug in work that waited for a mailbox")
