"""Clients of every broker use the mailboxes of all others, while one broker is killed."""

from __future__ import annotations

import asyncio
import json
from collections import Counter
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import nats
import pytest
from nats.aio.client import Client
from nats.aio.msg import Msg

from tests.cluster.processes import Cluster
from tests.meta.cluster import until

pytestmark = pytest.mark.anyio

BOXES = [f"box{number}" for number in range(40)]  # more slots than brokers
WATCHED = BOXES[:10]
BEFORE, DURING = 5, 100  # messages for each mailbox


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Cluster]:
    async with Cluster(tmp_path, metas=1) as started:
        yield started


async def command(
    client: Client, name: str, body: bytes | dict[str, Any], **headers: str
) -> dict[str, Any]:
    payload = body if isinstance(body, bytes) else json.dumps(body).encode()
    reply = await client.request(f"$mq9.AI.{name}", payload, timeout=10, headers=headers or None)
    reply_body: dict[str, Any] = json.loads(reply.data)
    return reply_body


async def send_all(client: Client, box: str, under_way: asyncio.Event) -> list[str]:
    """Send messages to one mailbox, and repeat each until it is acknowledged. Returns the errors."""
    errors = []
    for number in range(DURING):
        while (
            reply_body := await command(
                client, f"MSG.SEND.{box}", b"late %d" % number, **{"mq9-msg-id": str(number)}
            )
        )["error"]:
            errors.append(reply_body["code"])
        if number == DURING // 10:
            under_way.set()
    return errors


@pytest.mark.slow
async def test_mailboxes_work_everywhere_when_a_broker_is_killed(cluster: Cluster) -> None:
    clients = [
        await nats.connect(broker.url, allow_reconnect=False) for broker in cluster.brokers.values()
    ]
    survivors = [clients[0], clients[2]]
    for number, box in enumerate(BOXES):
        assert (await command(clients[number % 3], "MAILBOX.CREATE", {"name": box}))["error"] == ""
    pushed: Counter[str] = Counter()

    async def on_push(message: Msg) -> None:
        pushed[message.subject] += 1

    for number, box in enumerate(WATCHED):
        await survivors[number % 2].subscribe(f"$mq9.AI.MAILBOX.MSG.{box}.*", cb=on_push)
    for number, box in enumerate(BOXES):
        sends = [
            command(clients[(number + early) % 3], f"MSG.SEND.{box}", b"early %d" % early)
            for early in range(BEFORE)
        ]
        assert sorted(reply_body["msg_id"] for reply_body in await asyncio.gather(*sends)) == list(
            range(1, BEFORE + 1)
        )
    polls = [
        asyncio.create_task(
            command(
                survivors[number % 2],
                f"MSG.FETCH.{box}",
                {"group_name": "g", "num_msgs": 100, "deliver": "earliest"},
            )
        )
        for number, box in enumerate(BOXES)
    ]
    assert {len(reply_body["messages"]) for reply_body in await asyncio.gather(*polls)} == {BEFORE}
    under_way = asyncio.Event()
    sending = [
        asyncio.create_task(send_all(survivors[number % 2], box, under_way))
        for number, box in enumerate(BOXES)
    ]
    await under_way.wait()
    cluster.kill("b1")
    assert {code for errors in await asyncio.gather(*sending) for code in errors} <= {"UNAVAILABLE"}
    expected = sorted(
        [f"early {number}" for number in range(BEFORE)]
        + [f"late {number}" for number in range(DURING)]
    )
    for number, box in enumerate(BOXES):
        found = await command(
            survivors[number % 2], f"MSG.QUERY.{box}", {"limit": 1000, "encoding": "text"}
        )
        assert sorted(message["payload"] for message in found["messages"]) == expected

    async def all_pushed() -> bool:
        return pushed.total() >= len(WATCHED) * (BEFORE + DURING)

    await until("every message to be pushed", all_pushed)
    assert pushed == {f"$mq9.AI.MAILBOX.MSG.{box}.normal": BEFORE + DURING for box in WATCHED}
    for client in clients:
        await client.close()
