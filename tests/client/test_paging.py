"""Readers of a backlog that needs several replies. `make cluster` runs this on a cluster."""

import asyncio
from typing import Any

import pytest

import mq9
from mq9.common.config.limits import FETCH_MESSAGES_MAX

pytestmark = pytest.mark.anyio


@pytest.mark.slow
async def test_urgent_message_makes_no_reader_skip(client: mq9.Client, box: mq9.Mailbox) -> None:
    for _ in range(22):
        await asyncio.gather(*(client.send(box, b"") for _ in range(FETCH_MESSAGES_MAX // 10)))
    last_id = await client.send(box, b"", priority="urgent")
    stored = await client.query(box, limit=last_id + 1)
    ids = list(range(1, last_id + 1))
    assert [message.msg_id for message in stored] == ids
    assert [message.msg_id async for message in client.query_all(box)] == ids

    middle = stored[last_id // 2]
    time_ms = middle.create_time_ms
    first_of_time = next(each for each in stored if each.create_time_ms == time_ms)
    starts: list[tuple[dict[str, Any], int]] = [
        ({}, 1),
        ({"deliver": "from_id", "from_id": middle.msg_id}, middle.msg_id),
        ({"deliver": "from_time", "from_time": time_ms}, first_of_time.msg_id),
    ]
    for start, first_id in starts:
        seen = []
        async for message in client.watch(box, **start):
            seen.append(message.msg_id)
            if message.msg_id == last_id:
                break
        assert seen == ids[first_id - 1 :], start


async def test_urgent_first_with_tags(client: mq9.Client, box: mq9.Mailbox) -> None:
    await client.send(box, b"other")
    for priority in ("low", "urgent"):
        await client.send(box, b"", priority=priority, tags=["a"])
    messages = client.watch(box, urgent_first=True, tags=iter(["a"]))
    assert [(await anext(messages)).msg_id for _ in range(2)] == [3, 2]


async def test_watch_from_an_id_with_an_empty_deliver(client: mq9.Client, box: mq9.Mailbox) -> None:
    for _ in range(2):
        await client.send(box, b"")
    assert (await anext(client.watch(box, deliver="", from_id=2))).msg_id == 2
