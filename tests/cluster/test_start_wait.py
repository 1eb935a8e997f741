"""A broker that waits for the meta service at its start, and the probes of real brokers and meta nodes."""

import asyncio
import shutil
from pathlib import Path

import pytest

from broker_node.base.start_wait import Postponed, StartWait
from broker_node.monitor.starting import StartingMonitor
from mq9.errors import Forbidden, UnavailableError, error
from mq9.testing.clock import ManualClock
from tests.cluster.broker_processes import SETTINGS, BrokerProcesses
from tests.cluster.monitor_pages import IN_SYNC, get, wait_for
from tests.meta.cluster import MetaCluster
from tests.support.ports import free_ports
from tests.support.process import StartError

pytestmark = pytest.mark.anyio


async def test_attempts_are_repeated_and_their_reason_is_logged(
    caplog: pytest.LogCaptureFixture,
) -> None:
    failures = [
        error("UNAVAILABLE", reason="no reply"),
        Postponed("not its turn"),
        error("FORBIDDEN", reason="wrong token"),
    ]
    begun: list[str] = []

    async def on_begin() -> None:
        begun.append(wait.reason)

    async def attempt() -> None:
        raise failures.pop(0)

    wait = StartWait(ManualClock(), on_begin)
    with pytest.raises(Forbidden, match="wrong token"):
        await wait.until(attempt)
    assert begun == ["no reply"]
    assert [text.partition(": ")[2] for text in caplog.messages] == ["no reply", "not its turn"]


async def test_stop_ends_the_running_attempt_and_later_ones() -> None:
    wait = StartWait(ManualClock())
    asyncio.get_running_loop().call_soon(wait.stop)
    for _ in range(2):
        with pytest.raises(UnavailableError, match="stopping"):
            await wait.until(asyncio.Event().wait)


async def test_only_a_postponed_broker_counts_as_in_sync() -> None:
    wait = StartWait(ManualClock())
    monitor = StartingMonitor(wait)
    port = await monitor.start("127.0.0.1", 0, "")
    try:
        for is_in_sync, status in ((False, 503), (True, 200)):
            await wait.show("a reason", is_in_sync=is_in_sync)
            assert [
                (await get(port, path))[0] for path in ("/varz", "/healthz", "/metrics", IN_SYNC)
            ] == [200, 503, 503, status]
        assert (await get(port, "/healthz"))[1] == {
            "status": "unavailable",
            "error": "starting: a reason",
        }
    finally:
        await monitor.close()


@pytest.mark.slow
async def test_brokers_wait_for_the_meta_service_and_their_data(tmp_path: Path) -> None:
    meta = MetaCluster(tmp_path / "meta", size=1, **SETTINGS)
    nodes, ports = BrokerProcesses(meta, tmp_path), dict(zip("abc", free_ports(3), strict=True))
    a, b, c = (nodes.make(name, monitor_port=port) for name, port in ports.items())
    starts = [asyncio.ensure_future(asyncio.to_thread(each.start, 120)) for each in (a, b)]
    try:
        for name in "ab":
            await wait_for(ports[name], IN_SYNC, 503, "starting: the meta service did not reply")
        assert (await get(ports["a"], "/varz"))[0] == 200
        assert "keeps trying: the meta service did not reply" in a.log
        b.process.signal(15)
        with pytest.raises(StartError) as stopped:
            await starts[1]
        assert stopped.value.code == 0

        async with meta:
            await starts[0]
            await wait_for(
                ports["a"],
                IN_SYNC,
                503,
                "8 slots are not assigned to brokers yet: the cluster has too few brokers",
            )
            assert (await get(ports["a"], "/healthz"))[0] == 200
            await asyncio.gather(*(asyncio.to_thread(each.start) for each in (b, c)))
            for port in ports.values():
                await wait_for(port, IN_SYNC, 200)
            await asyncio.to_thread(c.stop)
            shutil.rmtree(c.data_dir)
            assert [(await get(ports[name], IN_SYNC))[0] for name in "ab"] == [200, 200]
            await asyncio.to_thread(c.start)
            await wait_for(ports["c"], IN_SYNC, 200)
            async with meta.client() as client:
                assert all("c" in slot.isr for slot in (await client.view()).slots)
            assert await asyncio.gather(*(asyncio.to_thread(each.stop) for each in (a, b, c))) == [
                0,
                0,
                0,
            ]
    finally:
        for each in (a, b, c):
            if each.running:
                each.kill()
            each.check_log()
        await asyncio.gather(*starts, return_exceptions=True)
