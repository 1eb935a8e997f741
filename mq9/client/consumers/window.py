"""The window of a consumer: a FETCH that stays open, so that each message arrives at once and needs no request of its own.

A window saves requests while messages arrive one by one. For many messages at once, ordinary FETCHes are cheaper, because one
reply contains all of them. So a consumer alternates:

    a FETCH has found all messages           the window opens
    all messages of the window are in work,
        and the workers are fast             the window grows, up to BEYOND_WORKERS more than there are workers
        and it cannot grow                   it closes, and the consumer fetches the rest in batches
    the workers have become slow             the window shrinks: other members of the group can have the messages

A consumer whose messages must not arrive unasked has a window only while it is idle. An idle window needs no request or timer.

A broker of an earlier release replies to the request once, as to an ordinary FETCH, or with an error. Then the consumer continues
with FETCH until the next reconnect. All of this runs on the background thread.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from mq9.client.consumers.inflight import STALLED_S
from mq9.client.runtime.background import Signal
from mq9.limits import FETCH_MESSAGES_MAX

if TYPE_CHECKING:
    from mq9.client.requests.channel import Batch
    from mq9.client.requests.commands import CommandClient

# messages that the window holds while all workers are busy, so that they never wait for the network
BEYOND_WORKERS: Final = 16
CLOSE_TIMEOUT_S: Final = 2.0

Take = Callable[[list["Batch"]], None]


class Window:
    """See the module."""

    def __init__(
        self,
        client: CommandClient,
        mail_address: str,
        group_name: str,
        lease_s: float,
        workers: int,
        take: Take,
    ) -> None:
        """`take` gets the messages."""
        self.is_open = False
        self.worker: str | None = None
        self.version: str | None = None
        self.tags: list[str] = []
        self._client = client
        self._mail_address = mail_address
        self._group_name = group_name
        self._lease_s = lease_s
        self._workers = workers
        self._take = take
        self._size_max = min(workers + BEYOND_WORKERS, FETCH_MESSAGES_MAX)
        self._size = 0
        self._token = b""  # identifies the window for the broker
        # for each end that the broker has not confirmed
        self._closing: list[asyncio.Future[None]] = []
        self._changed = Signal()
        self._timer: asyncio.TimerHandle | None = None  # while messages are in flight
        self._refused_by = 0  # the connection whose broker has no windows
        self._blocked_until_s = 0.0  # see `on_dropped`

    def open(self, soon: int, others: int) -> None:
        """Get the next messages, or change the size of the window.

        `soon`: how many messages the workers can start soon. `others`: how many are in flight that a FETCH has got.
        """
        size = self._size_for(soon, others)
        if (
            size > 0
            and self._refused_by != self._client.generation
            and time.monotonic() >= self._blocked_until_s
        ):
            self._size = size
            self.is_open = True
            self._send(size)

    def _size_for(self, soon: int, others: int) -> int:
        return max(self._workers, min(soon, self._size_max)) - others

    @property
    def _next_size(self) -> int:
        """The smallest larger size that is worth a request."""
        return (
            2 * self._size
            if self._workers <= self._size and 2 * self._size <= self._size_max
            else self._size + 1
        )

    def _send(self, size: int) -> None:
        set_window = self._client.channel.set_window
        self._token = set_window(
            self._token, self._mail_address, self._group_name, size, self._lease_s, self
        )

    def on_messages(self, batches: list[Batch]) -> None:
        """Messages have arrived."""
        if batches:
            self._take(batches)
            self._set_timer(STALLED_S)

    def on_end(self) -> None:
        """The broker has confirmed the end of a window, or has ended it by itself."""
        if self._closing:
            self._closing.pop(0).set_result(None)
        else:
            self.on_lost()

    def on_lost(self, *, is_refused: bool = False) -> None:
        """The connection is lost, or the broker knows no windows."""
        if is_refused:
            self._refused_by = self._client.generation
        while self._closing:
            self._closing.pop(0).set_result(None)
        self.is_open = False
        self._changed.set()

    def on_dropped(self) -> None:
        """The consumer has dropped a message: it keeps its place in the window until its lease ends. Any thread can call this."""
        self._blocked_until_s = time.monotonic() + self._lease_s
        self.wake()

    def on_taken(self, count: int, soon: int) -> None:
        """`count` messages are in flight. If the workers could start more, end `wait`."""
        if count >= self._size and (
            max(soon, self._workers) >= self._next_size or self._size == self._size_max
        ):
            self._changed.set()

    def fit(self, count: int, soon: int, others: int) -> None:
        """Change the size of the window, or close it because the consumer can fetch batches."""
        if not self.is_open:
            return
        is_full = count >= self._size
        if (
            is_full and self._size == self._size_max and soon > self._size
        ) or time.monotonic() < self._blocked_until_s:
            self._end()
        elif (is_full and self._size_for(soon, others) >= self._next_size) or max(
            2 * soon, self._workers
        ) < self._size:
            self.open(soon, others)

    def _end(self) -> asyncio.Future[None]:
        """Close the window. Messages that are on their way still arrive until the future is done."""
        self.is_open = False
        self._closing.append(asyncio.get_running_loop().create_future())
        ended = self._closing[-1]
        self._send(0)
        return ended

    def wake(self) -> None:
        """End `wait`. Any thread can call this."""
        self._changed.set()

    async def wait(self, timeout_s: float | None) -> None:
        """Wait until the window may need another size or has ended: at most `timeout_s`, or STALLED_S after a message."""
        if timeout_s is not None:
            self._set_timer(timeout_s)
        await self._changed.wait()
        self._changed.clear()

    def _set_timer(self, delay_s: float) -> None:
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(delay_s, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        self._changed.set()

    async def close(self) -> None:
        """Get no more messages. All that were on their way have arrived when this method returns."""
        if self.is_open:
            self._end()
        if self._closing:
            await asyncio.wait(self._closing, timeout=CLOSE_TIMEOUT_S)

    def forget(self) -> None:
        """After `close`: the window does not open again, so the connection expects nothing more for it."""
        self._client.channel.connection.exchange.end_request(self._token)
