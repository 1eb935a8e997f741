"""A mirror and a source with nats-py, while real brokers are killed."""

import asyncio
from collections import Counter
from functools import partial
from pathlib import Path

import nats
import pytest
from nats.js import JetStreamContext
from nats.js.api import StreamSource

from tests.cli.conftest import Cli
from tests.cli.sample_data import running
from tests.cluster import faults
from tests.cluster.processes import Cluster
from tests.conftest import MakeServer
from tests.meta.cluster import until
from tests.protocols.jetstream.retrying import TIMEOUT_S, connect, repeated
from tests.support.server import ServerProcess

pytestmark = [pytest.mark.anyio, pytest.mark.timeout(900)]


async def create_copies(js: JetStreamContext) -> None:
    await repeated(partial(js.add_stream, name="MIRROR", mirror=StreamSource("ORIGIN")))
    await repeated(partial(js.add_stream, name="SOURCED", sources=[StreamSource("ORIGIN")]))


async def check_copies(js: JetStreamContext) -> None:
    """Each message has a subject of its own, so a second copy would show in the numbers."""
    count = (await repeated(partial(js.stream_info, "ORIGIN"))).state.messages
    last = (await repeated(partial(js.get_msg, "ORIGIN", count))).subject

    async def subjects_of(name: str) -> dict[str, int]:
        return (await repeated(partial(js.stream_info, name, ">"))).state.subjects or {}

    async def has_last(name: str) -> bool:
        return last in await subjects_of(name)

    for name in ("MIRROR", "SOURCED"):
        await until(f"the last message in {name}", partial(has_last, name), 60)
        # a new list: one that grew while it was read can have gaps
        counts = Counter((await subjects_of(name)).values())
        assert counts == {1: count}


@pytest.mark.slow
async def test_copies_continue_after_a_kill(server: ServerProcess) -> None:
    client = await nats.connect(server.url, allow_reconnect=False)
    js = client.jetstream(timeout=30)
    await js.add_stream(name="ORIGIN", subjects=["o.*"])
    for number in range(3000):
        await client.publish(f"o.{number}", b"m")
    await js.publish("o.last", b"m")
    await create_copies(js)
    await client.close()
    server.kill()
    server.restart()
    client = await nats.connect(server.url, allow_reconnect=False)
    await check_copies(client.jetstream(timeout=30))
    await client.close()


@pytest.mark.long
async def test_copies_and_schedules_after_backup_and_conversion(
    start_server: MakeServer, tmp_path: Path
) -> None:
    server = start_server(data_dir=tmp_path / "original")
    async with await nats.connect(server.url) as client:
        js = client.jetstream(timeout=30)
        await js.add_stream(name="ORIGIN", subjects=["o.*"])
        await js.publish("o.before", b"m")
        await create_copies(js)
        await check_copies(js)
        await client.request(
            "$JS.API.STREAM.CREATE.CLOCK",
            b'{"name":"CLOCK","subjects":["c.*"],"allow_msg_schedules":true}',
            30,
        )
        await js.publish(
            "c.plan", b"m", headers={"Nats-Schedule": "@every 1s", "Nats-Schedule-Target": "c.tick"}
        )
    server.kill()
    Cli(None).ok("backup", str(tmp_path / "original"), str(tmp_path / "backup"))
    Cli(None).ok("restore", str(tmp_path / "backup"), str(tmp_path / "restored"))
    Cli(None).ok("verify", str(tmp_path / "restored"))

    (tmp_path / "access").write_text(
        "anyone may publish, subscribe >\nanyone may receive, manage $js.>\n"
    )
    with running(tmp_path / "restored", "--workers", "2") as workers:
        async with await nats.connect(f"nats://{workers.url.rpartition('@')[2]}") as client:
            js = client.jetstream(timeout=30)
            await repeated(partial(js.publish, "o.after", b"m", headers={"Nats-Msg-Id": "after"}))
            await check_copies(js)
            ticks = (await js.stream_info("CLOCK")).state.last_seq

            async def has_ticked() -> bool:
                return (await js.stream_info("CLOCK")).state.last_seq > ticks

            await until("a run of the schedule", has_ticked, 60)


@pytest.mark.long
async def test_copies_are_exact_while_leaders_are_killed(tmp_path: Path) -> None:
    async with Cluster(tmp_path, metas=1) as cluster:
        client = await connect(cluster, 0)
        js, is_over = client.jetstream(timeout=TIMEOUT_S), asyncio.Event()
        await repeated(partial(js.add_stream, name="ORIGIN", subjects=["o.*"]))
        await create_copies(js)

        async def publish() -> None:
            for number in range(50_000):
                if not is_over.is_set():
                    await repeated(
                        partial(
                            js.publish, f"o.{number}", b"m", headers={"Nats-Msg-Id": str(number)}
                        )
                    )

        publisher = asyncio.create_task(publish())
        try:
            for stream in ("SOURCED", "ORIGIN", "MIRROR"):
                await wait_for_more(js, stream)
                name = await cluster.owner(f"$js.{stream}") or cluster.names[0]
                cluster.kill(name)
                await wait_for_more(js, stream)
                await faults.start(cluster, name)
                await cluster.settled()
        finally:
            is_over.set()
            await publisher
        await check_copies(js)
        await client.close()


async def wait_for_more(js: JetStreamContext, stream: str) -> None:
    """Wait until the stream has some more messages."""
    goal = (await repeated(partial(js.stream_info, stream))).state.messages + 30

    async def is_reached() -> bool:
        return (await repeated(partial(js.stream_info, stream))).state.messages >= goal

    await until(f"more messages in {stream}", is_reached, 60)
