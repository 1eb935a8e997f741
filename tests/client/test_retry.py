"""Deadlines and retries, without a server."""

import asyncio
from itertools import islice

import pytest

from mq9.client.transport.retry import PAUSE_MAX_S, Attempts, Closed, ResponseLost, backoff_s
from mq9.errors import CapacityError, Mq9Error, NotFound, RequestTimeout, UnavailableError, error


def _response_lost() -> Mq9Error:
    return ResponseLost("UNAVAILABLE", "unavailable: broke", status=503)


class _Script:
    """An attempt that fails with each of these one after another and then succeeds."""

    def __init__(self, *failures: Mq9Error) -> None:
        self._failures = list(failures)
        self.attempts = 0

    async def __call__(self) -> str:
        self.attempts += 1
        if self._failures:
            raise self._failures.pop(0)
        return "done"


def test_backoff_doubles_up_to_a_limit_and_is_random() -> None:
    assert list(islice(backoff_s(lambda _, high: high), 8)) == [
        0.05,
        0.1,
        0.2,
        0.4,
        0.8,
        1.6,
        PAUSE_MAX_S,
        PAUSE_MAX_S,
    ]
    assert list(islice(backoff_s(lambda low, _: low), 2)) == [0.005, 0.01]
    assert len({next(backoff_s()) for _ in range(20)}) > 1


@pytest.mark.anyio
async def test_unavailable_and_lost_responses_are_retried() -> None:
    script = _Script(error("UNAVAILABLE", reason="draining"), _response_lost())
    attempts = Attempts(30)
    assert await attempts.run(script) == "done"
    assert (script.attempts, attempts.responses_lost) == (3, 1)


@pytest.mark.anyio
@pytest.mark.parametrize(
    "failure",
    [
        error("MAILBOX_NOT_FOUND", name="x"),
        error("MAILBOX_FULL", name="x", reason="messages"),
        error("STORAGE_FULL"),
        Closed("UNAVAILABLE", "unavailable: closed"),
    ],
)
async def test_other_errors_are_raised_without_retry(failure: Mq9Error) -> None:
    script = _Script(failure)
    with pytest.raises((NotFound, CapacityError, Closed)) as caught:
        await Attempts(30).run(script)
    assert caught.value is failure
    assert script.attempts == 1


@pytest.mark.anyio
async def test_deadline_raises_the_last_known_reason() -> None:
    async def refuse() -> None:
        raise error("UNAVAILABLE", reason="draining")

    with pytest.raises(UnavailableError, match="draining") as caught:
        await Attempts(0.02).run(refuse)
    assert not isinstance(caught.value, RequestTimeout)


@pytest.mark.anyio
async def test_deadline_without_response_raises_timeout() -> None:
    async def silence() -> None:
        await asyncio.Event().wait()

    with pytest.raises(RequestTimeout, match=r"no reply within 0\.02 s"):
        await Attempts(0.02).run(silence)

    async def breaks() -> None:
        raise _response_lost()

    with pytest.raises(RequestTimeout):
        await Attempts(0.02).run(breaks)


@pytest.mark.anyio
async def test_deadline_of_an_unsent_request_raises_unavailable() -> None:
    attempts = Attempts(0.02)

    async def blocked() -> None:
        attempts.set_blocked("not connected to nats://a")
        await asyncio.Event().wait()

    with pytest.raises(UnavailableError, match="not connected to nats://a") as caught:
        await attempts.run(blocked)
    assert not isinstance(caught.value, RequestTimeout)


@pytest.mark.anyio
async def test_cancelled_call_raises_cancelled_error() -> None:
    begun = asyncio.Event()

    async def silence() -> None:
        begun.set()
        await asyncio.Event().wait()

    call = asyncio.create_task(Attempts(30).run(silence))
    await begun.wait()
    call.cancel()
    with pytest.raises(asyncio.CancelledError):
        await call
