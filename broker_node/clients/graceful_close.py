"""Finds the moment at which one connection can end without a lost request (docs/design/deployment.md#shutdown).

    observed --`begin`--> the output is held back --all requests have replies, and the client is quiet--> due
    due --`release`--> the client reads its last replies, and its input is ignored --> due again

A client that waits for replies sends nothing more while they are held back. A client that sends without waiting never becomes
quiet: the broker stops reading it, and replies to what it has read.

Some clients drop replies that arrive together with the end of the connection, and repeat requests that have succeeded: those of
AMQP and Kafka, and any client whose next write fails first. So they get their last replies earlier. The others get both together,
which saves them a request without a reply.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection
from typing import Any, Final

QUIET_S: Final = 0.05  # in this time, a client sends the requests that its earlier replies cause
# how long the broker waits for a request, because the safest moment is that of a reply
IDLE_S: Final = 0.25
READ_S: Final = 0.4  # how long it reads a client that does not become quiet
# for a reply that may never come: that of another client, or of a request that waits for messages
WAIT_S: Final = 0.25
# for any other reply: longer than a change of leader, and shorter than the 10 s of `docker stop`
REPLY_S: Final = 3.0
# times IDLE_S: for the last replies of a client that shows no sign of having read them
PATIENCE: Final = 4
# requests; of more, only the latest ones are remembered, whose replies come last
_OPEN_MAX: Final = 10_000


async def end_requests(requests: Collection[asyncio.Future[Any]], idle_s: float) -> None:
    """The same steps for the connections of a protocol whose requests are tasks. The caller begins no more of them."""
    if requests:
        await asyncio.wait(requests, timeout=REPLY_S)
    await asyncio.sleep(idle_s)


class GracefulClose:
    """The open requests of one connection. A key is a reply subject, or the id of an MQTT packet."""

    __slots__ = (
        "_began_s",
        "_has_replied",
        "_idle_s",
        "_input_s",
        "_now_s",
        "_open",
        "_reply_s",
        "is_released",
    )

    def __init__(
        self, now_s: Callable[[], float], idle_s: float = IDLE_S, reply_s: float = REPLY_S
    ) -> None:
        self._reply_s = reply_s
        self._now_s = now_s
        self._idle_s = idle_s
        self._open: dict[bytes | int, float] = {}  # until when the reply is expected
        self._began_s = self._input_s = now_s()
        self._has_replied = False
        self.is_released = False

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

    def release(self) -> None:
        """The client gets its last replies now."""
        self.is_released = True
        self._began_s = self._input_s = self._now_s()

    @property
    def has_read_enough(self) -> bool:
        """Whether the client still sends, although it has not got a reply for a long time."""
        return self._input_s >= self._began_s + READ_S

    def is_due(self) -> bool:
        """Whether the connection should end now."""
        now_s = self._now_s()
        if self.is_released:
            has_continued = self._input_s > self._began_s
            return now_s >= self._began_s + self._idle_s * (1 if has_continued else PATIENCE)
        is_quiet = now_s >= self._input_s + QUIET_S and (
            self._has_replied or now_s >= self._began_s + self._idle_s
        )
        return (is_quiet or self.has_read_enough) and all(
            until_s <= now_s for until_s in self._open.values()
        )
