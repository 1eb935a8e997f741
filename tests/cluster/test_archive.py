"""An archive in a cluster: the leader of its slot is killed while it archives messages and uploads them."""

import asyncio
from contextlib import closing
from pathlib import Path
from typing import Any, Final

import boto3
import nats
import pytest
from nats.aio.client import Client

from tests.cluster import faults
from tests.cluster.load import pause
from tests.cluster.processes import Cluster
from tests.cluster.replicas import wait_until_equal
from tests.meta.cluster import until
from tests.support.nats_py import succeed
from tests.support.s3 import BUCKET, s3_server

pytestmark = [pytest.mark.anyio, pytest.mark.slow]

KILLS: Final = 3
# new messages, so that the archiver has work however long a change of leader takes
PER_KILL: Final = 600
MESSAGES: Final = KILLS * PER_KILL
PAGE: Final = 1000


async def _ignore(_: Exception) -> None:
    """The client reports each broken connection."""


def _objects() -> set[str]:
    with closing(boto3.client("s3")) as s3:
        return {each["Key"] for each in s3.list_objects_v2(Bucket=BUCKET).get("Contents", ())}


async def _send(client: Client, numbers: range) -> None:
    for first in numbers[::100]:
        some = range(first, first + 100)
        await asyncio.gather(
            *(
                succeed(client, "MSG.SEND.box", b"message %d" % n, **{"mq9-msg-id": str(n)})
                for n in some
            )
        )


async def test_next_leader_continues_the_archive(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings: dict[str, Any] = {
        "archive": f"s3://{BUCKET}/cluster",
        "archive_after_s": 0,
        "archive_upload_after_s": 0,
        "archive_block": 20,
    }
    with s3_server() as variables:
        for name, value in variables.items():
            monkeypatch.setenv(name, value)
        async with Cluster(tmp_path, metas=1, **settings) as cluster:
            servers = [broker.url for broker in cluster.brokers.values()]
            client = await nats.connect(
                servers, max_reconnect_attempts=-1, reconnect_time_wait=0.05, error_cb=_ignore
            )
            await succeed(client, "MAILBOX.CREATE", {"name": "box", "storage": "archive"})
            for kill in range(KILLS):
                earlier = await asyncio.to_thread(_objects)
                await _send(client, range(kill * PER_KILL, (kill + 1) * PER_KILL))

                async def has_uploaded(earlier: set[str] = earlier) -> bool:
                    await pause(0.2)  # the S3 server of the test is slow
                    return bool(await asyncio.to_thread(_objects) - earlier)

                await until("the archiver", has_uploaded, 60)
                leader = await cluster.owner("box")
                cluster.kill(leader)
                await faults.start(cluster, leader)
                await cluster.settled()
            payloads: list[str] = []
            while len(payloads) < MESSAGES:
                query = {"from_id": len(payloads) + 1, "limit": PAGE, "encoding": "text"}
                payloads += [
                    each["payload"]
                    for each in (await succeed(client, "MSG.QUERY.box", query))["messages"]
                ]
            assert sorted(payloads) == sorted(f"message {number}" for number in range(MESSAGES))
            await client.close()
            await wait_until_equal(cluster)
