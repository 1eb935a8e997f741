"""Finds the moment at which one connection can end without a lost request (decision 0076).

    observed --`begin`--> the output is held back --all requests have replies, and the client is quiet--> due

A client that waits for replies sends nothing more while they are held back. Then it gets them together with the end of the
connection. A client that sends without waiting never becomes quiet: the broker stops reading it, and replies to what it has read.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

QUIET_S: Final = 0.05  # in this time, a client sends the requests that its earlier replies cause
IDLE_S: Final = 0.25  # how long the broker waits for a request, because the safest moment is that of a reply
READ_S: Final = 0.4  # how long it reads a client that does not become quiet
WAIT_S: Final = 0.25  # for a reply that may never come: that of another client, or of a request that waits for messages
REPLY_S: Final = 3.0  # for any other reply: longer than a change of leader, and shorter than the 10 s of `docker stop`
_OPEN_MAX: Final = 10_000  # requests; of more, only the latest ones are remembered, whose replies come last


class Farewell:
    """The open requests of one connection. A key is a reply subject, or the id of an MQTT packet."""

    __slots__ = ("_began_s", "_has_replied", "_idle_s", "_input_s", "_now_s", "_open", "_reply_s")

    def __init__(self, now_s: Callable[[], float], idle_s: float = IDLE_S, reply_s: float = REPLY_S) -> None:
        self._reply_s = reply_s
        self._now_s = now_s
        self._idle_s = idle_s
        self._open: dict[bytes | int, float] = {}  # until when the reply is expected
        self._began_s = self._input_s = now_s()
        self._has_replied = False

    @property
    def has_open_requests(self) -> bool:
        return bool(self._open)

    def on_input(self) -> None:
        """The client has sent something."""
        self._input_s = self._now_s()

    def on_request(self, key: bytes | int, *, may_wait: bool = False) -> None:
        """The broker processes a request. `may_wait`: see WAIT_S."""
        if len(self._open) >= _OPEN_MAX:
            del self._open[next(iter(self._open))]
        self._open[key] = self._now_s() + (WAIT_S if may_wait else self._reply_s)

    def on_reply(self, key: bytes | int) -> None:
        """A reply is queued."""
        if self._open.pop(key, None) is not None:
            self._has_replied = True

    def begin(self) -> None:
        """The output is held back from now on."""
        self._began_s = self._input_s = self._now_s()
        self._has_replied = False

    @property
    def has_read_enough(self) -> bool:
        """Whether the client still sends, although it has not got a reply for a long time."""
        return self._input_s >= self._began_s + READ_S

    def is_due(self) -> bool:
        """Whether the connection should end now."""
        now_s = self._now_s()
        is_quiet = now_s >= self._input_s + QUIET_S and (self._has_replied or now_s >= self._began_s + self._idle_s)
        return (is_quiet or self.has_read_enough) and all(until_s <= now_s for until_s in self._open.values())
