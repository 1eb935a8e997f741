"""Sends the parts that a function emits as live output. docs/build/web.md has the rules.

The function never waits for its parts. The requests run on the background thread, so parts also
leave while the function blocks its event loop.

A request costs the broker far more than a part in it. So the first part leaves at once, and those
of the next BATCH_S share one request. The wait ends early for a full request, a restart, a
subtask and a flush. Only one request is in flight.

Parts are a preview of the result, and must not cost the work. So if the broker rejects parts, or is
not available at the end of the attempt, the client drops them and logs a warning.
"""

import asyncio
import logging
import math
from collections import deque
from collections.abc import Callable
from typing import Any, Final, NamedTuple

import msgspec

from mq9.client.consumers.leases import Lease
from mq9.client.requests.commands import CommandClient
from mq9.client.runtime import green
from mq9.client.runtime.background import Signal, call_on
from mq9.client.transport.retry import Closed
from mq9.common.config.bounds import internal_bound
from mq9.errors import DeliveryLost, Mq9Error, TaskEnded, UnavailableError

log = logging.getLogger("mq9.client")

PART_BYTES_MAX: Final = 64 * 1024  # The broker's limit for the JSON of one part.
# The broker's limit.
REQUEST_PARTS_MAX: Final = internal_bound("client.live_output.request_parts", 1000)
REQUEST_BYTES_MAX: Final = 128 * 1024  # This is well below the maximum payload.
UNSENT_BYTES_MAX: Final = 1024 * 1024  # Beyond this, the client drops the oldest parts.
BATCH_S: Final = 0.09  # No part may wait for 100 ms, and timers are a little late.


class SentPart(NamedTuple):
    """The JSON of a part and of its label, as the broker gets them."""

    value: bytes
    label: bytes = b""

    @property
    def size_bytes(self) -> int:
        return len(self.value) + len(self.label)


class PartSender:
    """Sends the parts of one attempt in their order."""

    def __init__(
        self,
        client: CommandClient,
        loop: asyncio.AbstractEventLoop,
        task: str,
        lease: Callable[[], Lease | None],
        batch_s: float = 0.0,
    ) -> None:
        """`client` belongs to `loop`, and `task` is the id without the address.

        `lease` returns the current lease, or None if it has ended. `batch_s` is the usual time
        between two requests.
        """
        self._client = client
        self._loop = loop
        self._task = task
        self._lease = lease
        self._batch_s = batch_s
        self._batch_end_s = -math.inf  # Until this time of `loop`, parts wait for others.
        self._batch_ended = asyncio.Event()
        self._lock = green.thread_lock()
        self._unsent: deque[SentPart] = deque()
        self._unsent_bytes = 0
        self._next_number = 1  # The number of the first unsent part.
        self._first_valid = 0  # The parts before this number are void.
        self._is_restart_unsent = False
        self._idle = Signal()  # No request is in flight, and no part is unsent.
        self._idle.set()
        self._sending: asyncio.Task[None] | None = None
        self._is_flushing = False
        self._is_closed = False
        self._has_warned = False

    def add(self, part: SentPart) -> None:
        """Send a part. Any thread can call this."""
        with self._lock:
            if self._is_closed:
                return
            had_full_request = self._has_full_request()
            self._unsent.append(part)
            self._unsent_bytes += part.size_bytes
            fills_request = self._has_full_request() and not had_full_request
            is_full = self._unsent_bytes > UNSENT_BYTES_MAX
            while self._unsent_bytes > UNSENT_BYTES_MAX:
                self._take_oldest()
            was_idle = self._idle.is_set()
            self._idle.clear()
        if is_full:
            self._warn("the function emits them faster than the broker takes them")
        if was_idle:
            call_on(self._loop, self._start)
        elif fills_request:
            self._end_batch()

    def restart(self) -> None:
        """Make all earlier parts void. Any thread can call this."""
        with self._lock:
            if self._is_closed:
                return
            while self._unsent:
                self._take_oldest()
            self._first_valid, self._is_restart_unsent = self._next_number, True
            was_idle = self._idle.is_set()
            self._idle.clear()
        if was_idle:
            call_on(self._loop, self._start)
        else:
            self._end_batch()

    def send_now(self) -> None:
        """End the wait of the unsent parts. Any thread can call this."""
        with self._lock:
            if not self._unsent or self._batch_end_s == -math.inf:
                return
            self._batch_end_s = -math.inf
        self._end_batch()

    async def flush(self, timeout_s: float) -> None:
        """Wait until the broker has all parts, or has not answered within a request's deadline.

        `timeout_s` limits the whole wait, and can be infinite.
        """
        if self._idle.is_set():
            return
        self._is_flushing = True
        self._end_batch()
        try:
            async with asyncio.timeout(None if timeout_s == math.inf else timeout_s):
                await self._idle.wait()
        except TimeoutError:
            self._warn("the attempt is near its time limit")
        finally:
            self._is_flushing = False

    def close(self) -> None:
        """The attempt has ended: drop all parts."""
        with self._lock:
            self._is_closed = True
            self._is_restart_unsent = False
            self._unsent.clear()
        if not self._idle.is_set():
            self._end_batch()

    def _has_full_request(self) -> bool:
        return len(self._unsent) >= REQUEST_PARTS_MAX or self._unsent_bytes >= REQUEST_BYTES_MAX

    def _end_batch(self) -> None:
        call_on(self._loop, self._batch_ended.set)

    def _start(self) -> None:
        self._sending = self._loop.create_task(self._send_all())

    async def _send_all(self) -> None:
        while not self._become_idle():
            await self._wait_for_more_parts()
            if (batch := self._next_batch()) is not None:
                await self._send(batch)

    def _become_idle(self) -> bool:
        """Become idle if nothing is unsent, and return whether that is so."""
        with self._lock:
            if self._unsent or self._is_restart_unsent:
                return False
            self._idle.set()
            return True

    async def _wait_for_more_parts(self) -> None:
        is_urgent = self._is_flushing or self._is_restart_unsent or self._has_full_request()
        end_s = self._batch_end_s  # Another thread can change it.
        if is_urgent or not self._unsent or self._loop.time() >= end_s:
            return
        self._batch_ended.clear()
        timer = self._loop.call_at(end_s, self._batch_ended.set)
        try:
            await self._batch_ended.wait()
        finally:
            timer.cancel()

    def _next_batch(self) -> dict[str, Any] | None:
        """Take the next parts, and return the fields of their request, or None if closed."""
        with self._lock:
            if self._is_closed:
                return None
            number, size_bytes = self._next_number, 0
            parts: list[SentPart] = []
            while self._unsent and len(parts) < REQUEST_PARTS_MAX:
                size_bytes += self._unsent[0].size_bytes
                if size_bytes > REQUEST_BYTES_MAX:
                    break
                parts.append(self._take_oldest())
            self._is_restart_unsent = False
            # Parts that did not fit have waited already. The part after a restart is a first one.
            begins_batch = bool(parts) and not self._unsent
            self._batch_end_s = self._loop.time() + self._batch_s if begins_batch else -math.inf
            fields = {
                "number": number,
                "parts": [msgspec.Raw(part.value) for part in parts],
                "first": self._first_valid or None,
            }
        if any(part.label for part in parts):
            fields["labels"] = [msgspec.Raw(part.label or b"null") for part in parts]
        return fields

    def _take_oldest(self) -> SentPart:
        part = self._unsent.popleft()
        self._unsent_bytes -= part.size_bytes
        self._next_number += 1
        return part

    async def _send(self, batch: dict[str, Any]) -> None:
        """Send one request, and repeat it while the function runs and no broker is available.

        A repetition is safe, because the broker ignores the numbers that it knows.
        """
        while not self._is_closed and (lease := self._lease()) is not None:
            fields = {"fence": lease.fence, **batch}
            try:
                await self._client.command(
                    "TASK.EMIT", lease.mail_address, self._task, fields=fields
                )
            except Closed, DeliveryLost, TaskEnded:
                break
            except UnavailableError as failure:
                if self._is_flushing:
                    self._warn(failure)
                    break
            except Mq9Error as failure:  # The broker may still accept the next parts.
                self._warn(failure)
                return
            else:
                return
        self.close()

    def _warn(self, reason: object) -> None:
        if not self._has_warned:
            self._has_warned = True
            log.warning("parts of the live output of a task are dropped: %s", reason)
