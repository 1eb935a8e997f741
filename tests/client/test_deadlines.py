"""The requests of a connection share one timer, and each of them keeps its own deadline."""

import asyncio

import pytest

import mq9
from mq9.nats.frames import Publish
from tests.client.server import ScriptedServer

pytestmark = pytest.mark.anyio


class SilentServer(ScriptedServer):
    """Does not answer requests for the mailbox `silent`."""

    def _answer(self, frame: object, writer: asyncio.StreamWriter) -> None:
        if not (isinstance(frame, Publish) and frame.subject.endswith(b".silent")):
            super()._answer(frame, writer)


async def test_each_request_ends_at_its_own_deadline() -> None:
    async with (
        SilentServer() as server,
        mq9.connect(f"nats://{server.address}") as client,
        asyncio.timeout(60),
    ):
        patient = asyncio.create_task(client.send("silent", "a", timeout_s=600))
        # the timer now waits for a request that has ended
        assert await client.send("box", "a", timeout_s=300) == 1
        limits_s = (0.06, 0.02, 0.021, 0)
        calls = (client.send("silent", "a", timeout_s=limit_s) for limit_s in limits_s)
        for limit_s, failure in zip(
            limits_s, await asyncio.gather(*calls, return_exceptions=True), strict=True
        ):
            assert isinstance(failure, mq9.RequestTimeout)
            assert f"no reply within {limit_s}" in str(failure)
        assert not patient.done()
        patient.cancel()
        await asyncio.wait([patient])
        assert not client._connection.exchange.is_waiting
