"""Workers with brokers that store no journal order, as during a rolling upgrade from 0.6."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any, cast

import pytest

from mq9.common.config.features import FEATURE_LEVEL, JOURNALS
from mq9.testing.server import MemoryServer
from sdk.conformance.driver import Driver, DriverError
from sdk.conformance.stepping import begin_step, clocked, model, new_box, run_step, until
from tests.client.proxy import Proxy

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(60, func_only=True)]
__all__ = ["clocked"]  # a fixture


class JournalHider(Proxy):
    """Acts like a broker of 0.7 beside one of 0.6: it stores `order`, but does not confirm it."""

    is_hiding = True

    async def _accepted(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await super()._accepted(reader, cast("asyncio.StreamWriter", _HidingWriter(self, writer)))


class _HidingWriter:
    def __init__(self, proxy: JournalHider, writer: asyncio.StreamWriter) -> None:
        self._proxy = proxy
        self._writer = writer

    def write(self, data: bytes) -> None:
        if self._proxy.is_hiding:
            data = data.replace(b'"journal":', b'"unknown":')  # The length must not change.
        self._writer.write(data)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._writer, name)


class OlderBroker:
    def __init__(self, server: MemoryServer, proxy: JournalHider, *, keeps_order: bool) -> None:
        self.url = proxy.url
        self._proxy = proxy
        self._cluster = cast(Any, server.server.broker.cluster)  # its level is read-only
        if not keeps_order:
            self._cluster.feature_level = JOURNALS - 1

    def finish_upgrade(self) -> None:
        self._cluster.feature_level = FEATURE_LEVEL
        self._proxy.is_hiding = False


@pytest.fixture(params=[False, True], ids=["drops order", "keeps order"])
async def older(
    request: pytest.FixtureRequest, clocked: MemoryServer
) -> AsyncIterator[OlderBroker]:
    async with JournalHider(clocked.port) as proxy:
        yield OlderBroker(clocked, proxy, keeps_order=request.param)


@pytest.fixture
async def client(older: OlderBroker, sdk: Driver) -> Any:
    return await sdk.connect(older.url)


@pytest.mark.parametrize("is_upgraded", [False, True], ids=["during", "after"])
async def test_concurrent_steps_run_once(
    client: Any, older: OlderBroker, is_upgraded: bool
) -> None:
    """S16: the first row of a run has an order, and the second one has none."""
    box, receipt, stock = await new_box(client), model(), model()
    task, worker = await client.submit(box, "order"), await client.work(box)
    run = await worker.event("run")
    reserving, reservation = await begin_step(await run.branch(), "reserve")
    await run_step(await run.branch(), "pay", receipt)
    await reservation.finish(stock)
    await reserving
    await run.wait_for("shipped")
    await until(task, waiting_code="signal")

    if is_upgraded:
        older.finish_upgrade()
    await task.signal("shipped")
    run = await worker.event("run")
    first, second = await run.branch(), await run.branch()
    results = await asyncio.gather(first.step("reserve"), second.step("pay"))
    assert list(results) == [stock, receipt]
    await run.wait_for("shipped")
    await run.finish("done")
    assert await task.result() == "done"
    assert [each.name for each in await task.steps() if each.kind == "step"] == ["pay", "reserve"]


async def test_failed_first_step_runs_again(client: Any) -> None:
    """S32: the broker has the error, but not the event that makes it void."""
    box = await new_box(client)
    task, worker = await client.submit(box, "order"), await client.work(box)
    run = await worker.event("run")
    call, attempt = await begin_step(run, "pay")
    await attempt.fail("the bank is down")
    with pytest.raises(DriverError, match="the bank is down"):
        await call
    await run.rethrow()

    run = await worker.event("run")
    await run.finish(await run_step(run, "pay", "receipt"))
    assert await task.result() == "receipt"


@pytest.mark.parametrize("steps_before", [0, 1])
async def test_patch_marker_survives(client: Any, older: OlderBroker, steps_before: int) -> None:
    """S34: a task that has taken the new path keeps it, also after the upgrade."""
    box, verdict = await new_box(client), model()
    await client.submit(box, "order")
    worker = await client.work(box)
    run = await worker.event("run")
    for _ in range(steps_before):
        await run_step(run, "charge", "receipt")
    assert await run.patched("fraud check") is True
    await run_step(run, "check", verdict)

    for is_upgraded in (False, True):
        await run.fail("crash")
        run = await worker.event("run")
        for _ in range(steps_before):
            await run.step("charge")
        assert [await run.patched("fraud check"), await run.step("check")] == [True, verdict]
        if not is_upgraded:
            older.finish_upgrade()
