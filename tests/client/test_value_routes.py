"""A value keeps its type on every way through the broker."""

import asyncio
from typing import Any

import pytest

import mq9
from tests.support.server import ServerProcess

pytestmark = pytest.mark.anyio

DEADLINE_S = 60  # only a failing test reaches it
VALUES: list[Any] = [False, None, "[1]", 5]


async def _values(client: mq9.Client, address: str) -> list[Any]:
    return [message.value for message in await client.query(address)]


async def test_copies_and_dead_letters(client: mq9.Client) -> None:
    letters = await client.mailbox_create(ttl_s=600)
    box = await client.mailbox_create(ttl_s=600, dead_letter=letters)
    session = await client.mailbox_create(ttl_s=600)
    for value in VALUES:
        await client.send(box, value, session=session.send_address)
    assert await _values(client, box) == await _values(client, session) == VALUES
    fetched = await client.fetch(box, group_name="g", stream=True)
    assert [message.value for message in fetched] == VALUES
    await client.ack(box, "g", [message.msg_id for message in fetched], outcome="dead")
    async with asyncio.timeout(DEADLINE_S):
        while len(found := await client.fetch(letters, max_wait_s=5)) < len(VALUES):
            pass
    assert [message.value for message in found] == VALUES


async def test_messages_of_a_function(client: mq9.Client) -> None:
    box, out = await client.mailbox_create(ttl_s=600), await client.mailbox_create(ttl_s=600)

    async def run(_: Any, task: mq9.RunningTask) -> None:
        for value in VALUES:
            task.send(out, value)

    async with asyncio.timeout(DEADLINE_S), client.work(box, run):
        await (await client.submit(box, None)).result()
    assert await _values(client, out) == VALUES


def test_without_an_event_loop(shared_server: ServerProcess) -> None:
    """The synchronous client, and a function that runs in a thread."""

    def run(value: Any, task: mq9.SyncRunningTask) -> list[Any]:
        task.save(value)
        return [value, task.ask("Sure?")]

    with mq9.connect_sync(shared_server.url) as client:
        box = client.mailbox_create(ttl_s=600)
        consumer = client.run(lambda each: _start(each, box, run))
        for value in VALUES:
            task = client.submit(box, value)
            for event in task.events():
                if event.state == "input-required":
                    assert task.answer(value)
            assert task.result(timeout_s=DEADLINE_S) == [value, value]
        client.run(lambda _: consumer.drain())


async def _start(client: mq9.Client, address: str, function: Any) -> mq9.Consumer:
    consumer = client.work(address, function)
    consumer.start()
    return consumer
