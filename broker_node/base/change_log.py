"""The latest changes of a collection, in memory, for the clients that watch it."""

from secrets import token_bytes
from typing import Any, NamedTuple

from mq9.common.config.limits import WATCH_CHANGES_MAX


class Change(NamedTuple):
    """A member of the collection was added, changed or removed."""

    name: str
    # The new fields. None means that it was removed, or that readers look its state up themselves.
    fields: dict[str, Any] | None = None


class ChangeLog:
    """Numbers the changes in the order in which this broker learned of them.

    The invariant: a log with a given `id` has every change from its first position on. Whenever a
    change may have been missed, the log restarts with another id. A position in the earlier log is
    then useless, and its owner needs a new snapshot.
    """

    def __init__(self) -> None:
        self.id = token_bytes(8)
        self.is_watched = False  # until the first watch, nobody can have a position
        self.limit = WATCH_CHANGES_MAX
        self._first = 0  # the position of the oldest change that is kept
        self._changes: list[Change] = []

    @property
    def end(self) -> int:
        """The position of the next change."""
        return self._first + len(self._changes)

    def add(self, change: Change) -> None:
        """Append a change. A full log drops its older half."""
        if not self.is_watched:
            return
        if len(self._changes) >= self.limit:
            dropped = len(self._changes) // 2
            del self._changes[:dropped]
            self._first += dropped
        self._changes.append(change)

    def restart(self) -> None:
        """Begin a new log with another id, because changes may have been missed."""
        self.id, self._first, self._changes = token_bytes(8), 0, []

    def has(self, log_id: bytes, position: int) -> bool:
        """Return whether the log has all changes from this position on."""
        return log_id == self.id and self._first <= position <= self.end

    def read(self, position: int, count: int) -> list[Change]:
        """Return up to `count` changes, from a position that the log has."""
        start = position - self._first
        return self._changes[start : start + count]
