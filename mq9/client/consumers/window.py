"""The window of a consumer: a FETCH that stays open, so that the broker can push messages.

A window saves requests while messages arrive one by one. For many messages at once, ordinary
FETCHes are cheaper, because one reply contains all of them. So a consumer alternates:

- When a FETCH has found all messages, the window opens.
- When the window is full and the workers are fast, it grows, up to BEYOND_WORKERS more messages
  than there are workers.
- When it is full and cannot grow, it closes, and the consumer fetches the rest in batches.
- When the workers become slow, it shrinks, so that other members of the group get the messages.

A consumer whose messages must not arrive unasked has a window only while it is idle. An idle window
needs no request or timer.

The methods take three numbers from `InflightMessages`:

    count   the messages in flight
    soon    how many messages the workers can start soon
    others  the unfinished messages that came by FETCH, by which the window is smaller

All of this runs on the background thread.
"""

import asyncio
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from mq9.client.consumers.inflight import STALLED_S
from mq9.client.data.wire import TagsField
from mq9.client.runtime.background import Signal
from mq9.common.config.limits import FETCH_MESSAGES_MAX

if TYPE_CHECKING:
    from mq9.client.requests.channel import Batch
    from mq9.client.requests.commands import CommandClient

# The window holds so many extra messages, so that fast workers never wait for the network.
BEYOND_WORKERS: Final = 16
CLOSE_TIMEOUT_S: Final = 2.0

Take = Callable[[list["Batch"]], None]


class Window:
    """Opens, resizes and closes the window of one consumer, and receives its events."""

    def __init__(
        self,
        client: CommandClient,
        mail_address: str,
        group_name: str,
        lease_s: float,
        workers: int,
        take: Take,
    ) -> None:
        """Create a closed window. `take` gets the messages that arrive through it."""
        self.is_open = False
        self.worker: str | None = None
        self.version: str | None = None
        self.is_reader = False
        self.is_agent = False
        self.tags: TagsField = None
        self._client = client
        self._mail_address = mail_address
        self._group_name = group_name
        self._lease_s = lease_s
        self._workers = workers
        self._take = take
        self._size_max = min(workers + BEYOND_WORKERS, FETCH_MESSAGES_MAX)
        self._size = 0
        self._token = b""  # identifies the window for the broker
        # One future for each request to close that the broker has not confirmed, in order.
        self._closing: list[asyncio.Future[None]] = []
        self._changed = Signal()
        self._timer: asyncio.TimerHandle | None = None  # while messages are in flight
        self._blocked_until_s = 0.0  # see `on_dropped`

    def open(self, soon: int, others: int) -> None:
        """Open the window or change its size, unless it is blocked."""
        size = self._size_for(soon, others)
        if size <= 0 or time.monotonic() < self._blocked_until_s:
            return
        self._size = size
        self.is_open = True
        self._send(size)

    def _size_for(self, soon: int, others: int) -> int:
        return max(self._workers, min(soon, self._size_max)) - others

    @property
    def _next_size(self) -> int:
        """The smallest larger size that is worth a request."""
        doubled = 2 * self._size
        if self._workers <= self._size and doubled <= self._size_max:
            return doubled
        return self._size + 1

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

    def on_lost(self) -> None:
        """The connection is lost, or the broker has replied with an error."""
        while self._closing:
            self._closing.pop(0).set_result(None)
        self.is_open = False
        self._changed.set()

    def on_dropped(self) -> None:
        """Do without a window for the time of one lease. Any thread can call this.

        A message that the consumer has dropped keeps its place in the window until its lease ends.
        """
        self._blocked_until_s = time.monotonic() + self._lease_s
        self.wake()

    def on_taken(self, count: int, soon: int) -> None:
        """End `wait` if the window is full, and `fit` may let it grow or close it."""
        if count < self._size:
            return
        could_grow = max(soon, self._workers) >= self._next_size
        if could_grow or self._size == self._size_max:
            self._changed.set()

    def fit(self, count: int, soon: int, others: int) -> None:
        """Change the size of the window, or close it because the consumer can fetch batches."""
        if not self.is_open:
            return
        is_full = count >= self._size
        prefers_batches = is_full and self._size == self._size_max and soon > self._size
        if prefers_batches or time.monotonic() < self._blocked_until_s:
            self._end()
            return
        should_grow = is_full and self._size_for(soon, others) >= self._next_size
        should_shrink = 2 * soon < self._size and self._workers < self._size
        if should_grow or should_shrink:
            self.open(soon, others)

    def _end(self) -> asyncio.Future[None]:
        """Close the window. Messages on their way still arrive until the future is done."""
        self.is_open = False
        self._closing.append(asyncio.get_running_loop().create_future())
        ended = self._closing[-1]
        self._send(0)
        return ended

    def wake(self) -> None:
        """End `wait`. Any thread can call this."""
        self._changed.set()

    async def wait(self, timeout_s: float | None) -> None:
        """Wait until the window may need another size, or has ended.

        This takes at most `timeout_s`, or STALLED_S after a message. A timer that runs already is
        not moved.
        """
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
        """Close the window, and wait for the messages that are on their way."""
        if self.is_open:
            self._end()
        if self._closing:
            await asyncio.wait(self._closing, timeout=CLOSE_TIMEOUT_S)

    def forget(self) -> None:
        """Let the connection forget a closed window that will not open again."""
        if self._token:  # Otherwise it never opened, and the connection may have no exchange yet.
            self._client.channel.connection.exchange.end_request(self._token)
