"""Finds the moment at which one connection can end without a lost request.

See docs/design/deployment.md#shutdown. A connection passes these stages:

1. *Observed*: the session reports its requests and their replies.
2. After `begin`, the output is *held back*. A client that waits for replies then sends nothing
   more. A client that sends without waiting never becomes quiet, so the broker stops reading it
   after READ_S, and replies to what it has read.
3. The close is *due* when all requests have replies, and the client is quiet. Most clients get
   their last replies together with the end, which saves them a request without a reply.
4. Some clients drop replies that arrive together with the end, and repeat requests that have
   succeeded: those of AMQP and Kafka, and any client whose next write fails first. After `release`,
   they read their last replies while their input is ignored. Then the close is due again.

nats-py gets `-ERR 'Stale Connection'` with its last replies. That is the only error after which it
reconnects, and it then knows of the close before the application sends again; the TCP close would
arrive too late. After stage 4, the broker closes in 1 s, or in 0.25 s if the client sends more. The
output for Kafka and HTTP is not held back, and they close 0.25 s after the last reply.
"""

import asyncio
from collections.abc import Callable, Collection
from typing import Any, Final

QUIET_S: Final = 0.05  # in this time, a client sends the requests that its earlier replies cause
# How long the broker waits for a request, because the safest moment is that of a reply.
IDLE_S: Final = 0.25
READ_S: Final = 0.4  # how long the broker reads a client that does not become quiet
# How long it waits for a reply that may never come: that of another client, or of a long poll.
WAIT_S: Final = 0.25
# How long it waits for any other reply. This is longer than a change of leader, and shorter than
# the 10 s of `docker stop`.
REPLY_S: Final = 3.0
# A client that shows no sign of having read its last replies gets this many times IDLE_S.
PATIENCE: Final = 4
# The most open requests that are remembered. The latest ones stay, whose replies come last.
_OPEN_MAX: Final = 10_000


async def end_requests(requests: Collection[asyncio.Future[Any]], idle_s: float) -> None:
    """Wait until a connection whose requests are asyncio tasks can close.

    The caller must begin no more requests.
    """
    if requests:
        await asyncio.wait(requests, timeout=REPLY_S)
    await asyncio.sleep(idle_s)


class GracefulClose:
    """Tracks the open requests and the input of one connection, until its close is due.

    The key of a request is its reply subject, or the id of an MQTT packet.
    """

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
        self._open: dict[bytes | int, float] = {}  # by key: until when the reply is expected
        self._began_s = self._input_s = now_s()  # the start of this stage, and the latest input
        self._has_replied = False  # since `begin`
        self.is_released = False

    @property
    def has_open_requests(self) -> bool:
        return bool(self._open)

    def on_input(self) -> None:
        """Note that the client has sent something."""
        self._input_s = self._now_s()

    def on_request(self, key: bytes | int, *, may_wait: bool = False) -> None:
        """Note an open request. `may_wait` says that its reply may never come."""
        if len(self._open) >= _OPEN_MAX:
            del self._open[next(iter(self._open))]
        self._open[key] = self._now_s() + (WAIT_S if may_wait else self._reply_s)

    def on_reply(self, key: bytes | int) -> None:
        """Note that the reply to a request is queued."""
        if self._open.pop(key, None) is not None:
            self._has_replied = True

    def begin(self) -> None:
        """Begin the stage in which the output is held back."""
        self._began_s = self._input_s = self._now_s()
        self._has_replied = False

    def release(self) -> None:
        """Begin the stage in which the client reads its last replies."""
        self.is_released = True
        self._began_s = self._input_s = self._now_s()

    @property
    def has_read_enough(self) -> bool:
        """Whether the client still sends, although it has not got a reply for a long time."""
        return self._input_s >= self._began_s + READ_S

    def is_due(self) -> bool:
        """Return whether the connection should end now."""
        now_s = self._now_s()
        if self.is_released:
            has_continued = self._input_s > self._began_s
            return now_s >= self._began_s + self._idle_s * (1 if has_continued else PATIENCE)

        is_silent = now_s >= self._input_s + QUIET_S
        has_reply_or_is_idle = self._has_replied or now_s >= self._began_s + self._idle_s
        is_quiet = is_silent and has_reply_or_is_idle
        if not (is_quiet or self.has_read_enough):
            return False
        return all(expected_until_s <= now_s for expected_until_s in self._open.values())
