"""Logs the history that a broker deletes because a disk needs space.

A busy broker does this all the time, so one line covers all deletions of an interval.
"""

import logging
import math
from collections import Counter
from typing import Final

from broker_node.mailbox.model import Mailbox

log = logging.getLogger("mq9.reclaim")

INTERVAL_S: Final = 10.0
NAMED_MAILBOXES_MAX: Final = 20  # in one line; the level `debug` names all


class DeletionLog:
    """Collects the deletions of one broker. Call `tick` a few times a second, and `flush` last."""

    def __init__(self) -> None:
        self.total_bytes = 0  # since the start
        self._unlogged_bytes: Counter[str] = Counter()  # by the name of the mailbox
        self._next_line_s = -math.inf

    def add(self, mailbox: Mailbox, size_bytes: int) -> None:
        """Record that a mailbox has lost this many bytes of history."""
        if size_bytes <= 0:
            return
        # The address of a private mailbox can be its only protection, so it stays out of logs.
        name = mailbox.name if mailbox.definition.public else f"$mailboxes.{mailbox.id}"
        self._unlogged_bytes[name] += size_bytes
        self.total_bytes += size_bytes

    def tick(self, now_s: float) -> None:
        """Write a line, unless the last one is too recent."""
        if self._unlogged_bytes and now_s >= self._next_line_s:
            self._next_line_s = now_s + INTERVAL_S
            self.flush()

    def flush(self) -> None:
        """Write a line for all deletions since the last one."""
        deleted, self._unlogged_bytes = self._unlogged_bytes, Counter()
        if not deleted:
            return
        largest_first = [f"{name} ({size} bytes)" for name, size in deleted.most_common()]
        named, others = largest_first[:NAMED_MAILBOXES_MAX], largest_first[NAMED_MAILBOXES_MAX:]
        log.info(
            "a disk needs room: deleted %d bytes of acknowledged messages and finished tasks"
            " in %s%s",
            deleted.total(),
            ", ".join(named),
            f", and {len(others)} more mailboxes" if others else "",
        )
        if others:
            log.debug("the other mailboxes: %s", ", ".join(others))
