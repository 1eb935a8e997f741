"""Deadlines, and which failures the client retries.

A call has one deadline. Until then, the client retries an attempt that fails because the broker
cannot answer at the moment (`UnavailableError`: not connected, connection lost, broker draining, no
leader). The pauses double and are random, so that a thousand clients of a restarted broker do not
all return at the same time. All other errors go to the caller at once: a wrong request stays wrong,
and only the caller knows whether to wait until a full mailbox has capacity.

The deadline moves by the time for which the link is congested: see monitoring/congestion.py.

No retry begins just before the deadline: its reply would be late, and TIMEOUT would hide why the
earlier attempts have failed.

Retries are safe: SEND has an `mq9-msg-id`, and other changes have an `mq9-request-id`. A broker
remembers such an id only for a limited time, so `Attempts.responses_lost` marks the cases in which
an earlier attempt may have had an effect.
"""

import asyncio
import math
import random
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from contextlib import asynccontextmanager
from typing import Any, Final

from mq9.client.transport.monitoring.congestion import Congestion
from mq9.common.base.backoff import next_pause
from mq9.errors import Mq9Error, UnavailableError, error

PAUSE_FIRST_S = 0.05
PAUSE_MAX_S = 2.0
# A broker may first have to load its embedding model, so the default timeout of REGISTER and
# DISCOVER is this many times longer.
MODEL_PATIENCE = 4
# A retry begins only if its reply has a tenth of the timeout or this time, whichever is less.
REPLY_TIME_S_MAX = 1.0
# After the limit of a call that waits, such as `result`, a reply still has this long. It is enough
# to notice a congested link, which then moves the deadline.
GRACE_S = 1.5


class ResponseLost(UnavailableError):
    """The connection ended before the reply arrived. The broker may have executed the request."""


class LinkRejected(ResponseLost):
    """The server has sent an error and closed the link, perhaps because of this request."""


class Closed(UnavailableError):
    """The client is closed or has stopped reconnecting. A retry cannot succeed."""

    retryable = False


# Gets a function that sends a request, and decides how often to call it.
Repeat = Callable[[Callable[[], Awaitable[Any]]], Awaitable[Any]]


def once[Result](request: Callable[[], Awaitable[Result]]) -> Awaitable[Result]:
    """The `Repeat` of an ordinary caller, who gets an outage as an error."""
    return request()


def backoff_s(uniform: Callable[[float, float], float] = random.uniform) -> Iterator[float]:
    """Yield the pauses between attempts, in seconds.

    Each pause is random, between a tenth of a step and the whole step. The steps double.
    """
    step = PAUSE_FIRST_S
    while True:
        yield uniform(step / 10, step)
        step = next_pause(step, PAUSE_FIRST_S, PAUSE_MAX_S)


class CallLimit:
    """The `timeout_s` of a call that waits for something, and sends several requests meanwhile.

    Their usual deadlines would let a silent broker hold the call long after its limit.
    """

    def __init__(self, timeout_s: float | None) -> None:
        self.timeout_s = timeout_s
        self.start_s = time.monotonic()
        self._end_s = math.inf if timeout_s is None else self.start_s + timeout_s

    @property
    def left_s(self) -> float:
        return max(0.0, self._end_s - time.monotonic())

    def reply_timeout_s(self, usual_s: float, wait_s: float = 0.0) -> float:
        """Return how long a reply may take, after its request has waited `wait_s` at the broker."""
        return min(usual_s, max(0.0, self.left_s - wait_s) + GRACE_S)


NO_LIMIT: Final = CallLimit(None)


class Outage:
    """For how long the waiting calls of a client have been failing at their limits.

    The client's health does not show that a broker refuses requests, or loses each new link.
    """

    _first_s = _last_s = -math.inf

    def on_failure(self, start_s: float, gap_s: float) -> float:
        """Take the failure of a call with this start, and return the age of the outage.

        An outage has ended if no call has failed in the `gap_s` before the start.
        """
        now_s = time.monotonic()
        if start_s - self._last_s >= gap_s:
            self._first_s = now_s
        self._last_s = now_s
        return now_s - self._first_s + GRACE_S


class Attempts:
    """The deadline of one call, and what is known about its attempts so far.

    `responses_lost` counts the attempts that were sent and got no response. If it is not 0, "does
    not exist" for a DELETE means that the earlier attempt deleted the object, and "already exists"
    for a CREATE may mean that it created the object.
    """

    # These defaults are class attributes, so that a call without a failure need not set them.
    responses_lost = 0
    final: type[UnavailableError] = Closed  # the caller gets these errors at once
    is_suspect = False  # the latest attempt may have ended the connection
    token = b""  # of the reply subject, by which the broker recognises a repeated FETCH
    has_failed = False  # so the next attempt is a retry
    # The fields of a long poll, from which each retry makes a payload with the rest of the wait.
    wait_fields: Mapping[str, Any] | None = None
    refusal: UnavailableError | None = None  # the broker's reply to the latest failed attempt
    _blocked_by = ""
    _last_failure: UnavailableError | None = None

    def __init__(self, timeout_s: float, congestion: Congestion | None = None) -> None:
        self.timeout_s = timeout_s
        self.loop = asyncio.get_running_loop()  # of the caller: the call must run on this loop
        self.deadline_s = self.loop.time() + timeout_s
        self._congestion = congestion
        self._congested_s = 0.0 if congestion is None else congestion.total_s

    def postpone(self) -> float:
        """Move the deadline by the congested time that it does not include yet, and return it."""
        if self._congestion is not None:
            total_s = self._congestion.total_s
            self.deadline_s += total_s - self._congested_s
            self._congested_s = total_s
        return self.deadline_s

    @asynccontextmanager
    async def until_deadline(self) -> AsyncIterator[None]:
        """Limit a block as `asyncio.timeout_at` does, but with a deadline that can move."""
        loop = asyncio.get_running_loop()
        timer: asyncio.TimerHandle

        def on_deadline(due_s: float) -> None:
            nonlocal timer
            if self.postpone() > due_s:
                timer = loop.call_at(self.deadline_s, on_deadline, self.deadline_s)
            else:
                limit.reschedule(loop.time())

        async with asyncio.timeout(None) as limit:
            timer = loop.call_at(self.deadline_s, on_deadline, self.deadline_s)
            try:
                yield
            finally:
                timer.cancel()

    @property
    def age_s(self) -> float:
        """Time since the call began, without congestion."""
        return asyncio.get_running_loop().time() - self.postpone() + self.timeout_s

    def wait_left_ms(self, wait_ms: int) -> int:
        """Return how long the next attempt of a long poll can wait at the broker.

        A retry, for example after the renewal of a token, would miss the deadline with a full wait.
        """
        return max(0, wait_ms - round(self.age_s * 1000)) if self.has_failed else wait_ms

    def set_blocked(self, reason: str) -> None:
        """Record why the current attempt cannot be sent yet; an empty reason means that it can."""
        self._blocked_by = reason

    async def run[Result](self, attempt: Callable[[], Awaitable[Result]]) -> Result:
        """Call `attempt` until it succeeds, and return its result.

        If the caller has already reported a failure with `on_failure`, a pause comes first.

        Raises an exception of `attempt` unless a retry may help. At the deadline, raises TIMEOUT if
        the client waited for a response, otherwise the error that prevented the request.
        """
        pauses_s = backoff_s()
        try:
            async with self.until_deadline():
                while True:
                    if self._last_failure is not None:
                        await self._pause(next(pauses_s))
                        self._last_failure = None
                    try:
                        return await attempt()
                    except UnavailableError as failure:
                        self.on_failure(failure)
        except TimeoutError as failure:
            raise self.deadline_error() from failure

    async def _pause(self, pause_s: float) -> None:
        """Wait before a retry. If too little time remains after it, wait for the deadline."""
        await asyncio.sleep(pause_s)
        left_s = self.timeout_s - self.age_s
        reply_time_s = min(self.timeout_s / 10, REPLY_TIME_S_MAX)
        # A late retry would end in TIMEOUT, and hide the last failure. A lost response is
        # reported as TIMEOUT anyway, so that retry can hide nothing.
        if left_s < reply_time_s and not isinstance(self._last_failure, ResponseLost):
            await asyncio.Event().wait()  # The deadline cancels this wait.

    def on_failure(self, failure: UnavailableError) -> None:
        """Record a failed attempt. Raises the failure if a retry cannot help."""
        if isinstance(failure, self.final):
            raise failure
        self._last_failure = failure
        self.refusal = None if isinstance(failure, ResponseLost) else failure
        self.has_failed = True
        # A reply that was lost between two brokers has no code of its own.
        is_lost_by_broker = "it is not known whether" in failure.text
        if isinstance(failure, ResponseLost) or is_lost_by_broker:
            self.responses_lost += 1
        self.is_suspect = isinstance(failure, LinkRejected)

    def deadline_error(self) -> Mq9Error:
        """Return the error that the caller gets at the deadline."""
        if self._blocked_by:
            return error("UNAVAILABLE", reason=self._blocked_by)
        if self._last_failure is None or isinstance(self._last_failure, ResponseLost):
            return error("TIMEOUT", seconds=self.timeout_s)
        return self._last_failure
