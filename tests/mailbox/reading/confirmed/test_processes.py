"""The reports of a stock NATS client survive a stop, `kill -9` and `mq9 cluster transfer`.

Each report goes to two mailboxes. One is read before the interruption, and is the oracle.
"""

import asyncio
import json
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, Final

import nats
import pytest
from nats.aio.client import Client

from tests.cli.conftest import Cli
from tests.cluster.processes import Cluster
from tests.mailbox.reading.confirmed.reports import ACK_REPORTS, GROUP, PAUSE_S, TARGET, Report
from tests.meta.cluster import until
from tests.support.nats_py import succeed
from tests.support.server import ServerProcess

pytestmark = [pytest.mark.anyio, pytest.mark.slow]

# A return without a pause of its own waits for `retry_delay`, so that no result depends on time.
MAILBOX: Final = {"max_deliver": 3, "retry_delay": [PAUSE_S]}
CASES: Final = {
    f"{'fenced' if is_fenced else 'unfenced'}.{name.replace(' ', '.')}": (report, is_fenced)
    for name, report in ACK_REPORTS.items()
    for is_fenced in (False, True)
    if (is_fenced or not report.needs_fence) and not report.is_renewal
}
CONFIG: Final = {"max_wait_ms": 0, "ack_wait_ms": 600_000}
Interrupt = Callable[[], Awaitable[None]]


async def fetch(client: Client, box: str, **config: Any) -> list[dict[str, Any]]:
    body = {"group_name": GROUP, "config": CONFIG | config}
    return (await succeed(client, f"MSG.FETCH.{box}", body))["messages"]


async def confirm(client: Client, box: str, report: Report, *, is_fenced: bool) -> set[int]:
    """Report on a new mailbox. Returns the ids of the covered messages."""
    await succeed(client, "MAILBOX.CREATE", {"name": box, "dead_letter": f"{box}.dead", **MAILBOX})
    for number in range(3):
        await succeed(client, f"MSG.SEND.{box}", b"job", **{"mq9-msg-id": str(number)})
    batch = await fetch(client, box, fence=is_fenced)
    body = report.body(batch, time.time())
    await succeed(client, f"MSG.ACK.{box}", body, **{"mq9-msg-id": "report"})
    return report.covered(batch)


async def observe(client: Client, box: str, covered: set[int]) -> list[tuple[int, int]]:
    """The covered messages that a worker gets, with their delivery counts."""
    messages = await fetch(client, box)
    return [(each["msg_id"], each["deliveries"]) for each in messages if each["msg_id"] in covered]


async def check_reports(url: str, interrupt: Interrupt) -> None:
    """Compare mailboxes that are read before the interruption with those that are read after it."""
    client = await nats.connect(url, allow_reconnect=False)
    await succeed(client, "MAILBOX.CREATE", {"name": TARGET})

    async def confirm_all(prefix: str) -> dict[str, set[int]]:
        reports = [
            confirm(client, f"{prefix}.{name}", report, is_fenced=is_fenced)
            for name, (report, is_fenced) in CASES.items()
        ]
        return dict(zip(CASES, await asyncio.gather(*reports), strict=True))

    async def observe_all(prefix: str, covered: dict[str, set[int]]) -> dict[str, Any]:
        seen = [observe(client, f"{prefix}.{name}", ids) for name, ids in covered.items()]
        return dict(zip(covered, await asyncio.gather(*seen), strict=True))

    expected = await observe_all("before", await confirm_all("before"))
    assert expected["unfenced.retry.delay"] == []
    assert expected["unfenced.retry.now"] == [(2, 2)]
    await postpone_in_stream(client)
    covered = await confirm_all("after")
    await interrupt()
    await client.close()
    client = await nats.connect(url, allow_reconnect=False)
    try:
        assert await observe_all("after", covered) == expected
        await check_stream(client)
    finally:
        await client.close()


async def postpone_in_stream(client: Client) -> None:
    """Of three messages in a stream, delay the first, terminate the second, and return the last."""
    stream = client.jetstream(timeout=30)
    await stream.add_stream(name="S", subjects=["s"])
    for _ in range(3):
        await stream.publish("s", b"job")
    messages = await (await stream.pull_subscribe("s", "C")).fetch(3, timeout=30)
    delayed = b"-NAK " + json.dumps({"delay": PAUSE_S * 10**9}).encode()
    for message, word in zip(messages, (delayed, b"+TERM", b"-NAK"), strict=True):
        await client.request(message.reply, word, timeout=30)


async def check_stream(client: Client) -> None:
    """Messages come in their order, so the two others would come first."""
    puller = await client.jetstream(timeout=30).pull_subscribe_bind("C", "S")
    [message] = await puller.fetch(1, timeout=30)
    assert (message.metadata.sequence.stream, message.metadata.num_delivered) == (3, 2)


@pytest.mark.parametrize("is_killed", [False, True], ids=["stop", "kill"])
async def test_reports_survive_a_restart(tmp_path: Path, is_killed: bool) -> None:
    server = ServerProcess(tmp_path, embedding="none").start()

    async def restart() -> None:
        if is_killed:
            server.kill()
        await asyncio.to_thread(server.restart)

    try:
        await check_reports(server.url, restart)
    finally:
        assert server.stop() == 0
    server.check_log()


async def test_reports_survive_a_transfer(tmp_path: Path) -> None:
    settings = {"slots": 1, "replication_factor": 2}
    async with Cluster(tmp_path, metas=1, brokers=2, meta_settings=settings) as cluster:
        leader = await cluster.owner(TARGET)
        [follower] = set(cluster.names) - {leader}

        async def transfer() -> None:
            cli = Cli(cluster.brokers[leader].url)
            cli.env |= {"MQ9_META": cluster.metas.addresses[0], "MQ9_CLUSTER_TOKEN": cluster.token}
            # An imposed change would end this lease, and deliver its message again at once.
            await succeed(worker, f"MSG.SEND.{TARGET}", b"job")
            assert await fetch(worker, TARGET, hold=True)
            await asyncio.to_thread(cli.ok, "cluster", "transfer", "0", follower)

            async def has_moved() -> bool:
                return await cluster.owner(TARGET) == follower

            await until("the transfer", has_moved)
            assert await fetch(worker, TARGET, hold=True) == []

        url = cluster.brokers[leader].url
        async with await nats.connect(url, allow_reconnect=False) as worker:
            await check_reports(url, transfer)
