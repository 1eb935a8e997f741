"""A program that was written for the first release: it works, and each warning names the new form."""

import asyncio
import re
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest

import mq9
from tests.support.server import ServerProcess

pytestmark = pytest.mark.anyio


@contextmanager
def _warns(new: str) -> Iterator[None]:
    """The block must cause one warning, which names `new` and the line of this file."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", DeprecationWarning)
        yield
    assert [str(each.message).partition(": use ")[2] for each in caught] == [new]
    assert caught[0].filename == __file__


async def test_arguments_of_the_first_release_work(shared_server: ServerProcess) -> None:
    client: Any
    async with mq9.connect(shared_server.url) as client:
        with _warns("ttl_s=300"):
            creating = client.mailbox_create("older.forms", ttl=300, exist_ok=True)
        box = await creating
        with _warns("ttl_s"):
            assert box.ttl == 300
        with _warns("ttl_s"):
            assert (await client.mailbox_info(box)).ttl == 300
        with _warns("delay_s=0.01"):
            sending = client.send(box, "later", delay=0.01)
        assert (await sending).delayed
        with _warns("max_wait_s=5.0"):
            fetching = client.fetch(box, group_name="g", max_wait_ms=5000)
        (message,) = await fetching
        assert message.text == "later"
        await client.nack(box, "g", message.msg_id)
        with _warns("ack_wait_s=30.0"):
            fetching = client.fetch(box, group_name="g", ack_wait_ms=30_000)
        assert [each.msg_id for each in await fetching] == [message.msg_id]


@pytest.mark.parametrize("group_name", ["workers", None])
async def test_consumer_with_a_handler_runs_in_the_background(
    shared_server: ServerProcess, group_name: str | None
) -> None:
    client: Any
    handled: asyncio.Queue[str] = asyncio.Queue()
    failures: asyncio.Queue[str] = asyncio.Queue()

    async def handler(message: mq9.Message) -> None:
        if message.text == "fails" and message.deliveries <= 1:
            raise ValueError(message.text)
        await handled.put(message.text)

    async def error_handler(message: mq9.Message, failure: Exception) -> None:
        await failures.put(f"{message.text}: {failure}")

    async with mq9.connect(shared_server.url) as client:
        box = await client.mailbox_create(exist_ok=True)
        with _warns("work(address, function)"):
            starting = client.consume(
                box,
                handler,
                group_name=group_name,
                deliver="earliest",
                error_handler=error_handler,
                max_wait_ms=1000,
            )
        consumer = await starting
        await client.send(box, "fails")
        await client.send(box, "works")
        async with asyncio.timeout(20):
            assert await failures.get() == "fails: fails"
            assert await handled.get() == "works"
        await consumer.stop()


@pytest.mark.slow
async def test_search_by_meaning_or_by_words(shared_server: ServerProcess) -> None:
    client: Any
    async with mq9.connect(shared_server.url) as client:
        await client.agent_register(
            {
                "name": "older.forms.agent",
                "mailbox": "older.forms.agent",
                "description": "Paints zebras",
            }
        )
        for argument in ("semantic", "text"):
            with _warns("query='paints zebras'"):
                searching = client.agent_discover(**{argument: "paints zebras"})
            assert "older.forms.agent" in [agent["name"] for agent in await searching]


async def test_published_client_has_the_options_of_the_first_release(
    shared_server: ServerProcess,
) -> None:
    client: Any
    async with mq9.Mq9Client(shared_server.url) as client:
        assert all(isinstance(client, kind) for kind in (mq9.Client, mq9.Mq9Client))
        box = await client.mailbox_create(name="older.published", ttl=300, exist_ok=True)
        first = await client.send(box, "x", headers={"a": "b"}, msg_id="same", tags=["t"])
        assert (await client.send(box, "x", msg_id="same")).duplicate
        (message,) = await client.fetch(box, deliver="earliest", tags=["t"])
        assert (message.msg_id, message.headers) == (first, {"a": "b"})
        assert (await client.mailbox_info(box)).messages == 1


async def test_consumer_accepts_its_address_by_name(shared_server: ServerProcess) -> None:
    async with mq9.connect(shared_server.url) as client:
        box = await client.mailbox_create()
        await client.send(box, "x")
        async for message in client.consume(mail_address=box):
            assert message.text == "x"
            break


async def test_unknown_arguments_are_still_errors(shared_server: ServerProcess) -> None:
    client: Any
    async with mq9.connect(shared_server.url) as client:
        with pytest.raises(TypeError, match=re.escape("unexpected keyword argument 'dealy'")):
            await client.send("box", "x", dealy=1)


async def test_sets_and_bytes_work_in_all_values_of_a_task(
    client: mq9.Client, box: mq9.Mailbox
) -> None:
    value, arrived = {"tags": {"a"}, "data": b"\xff"}, {"tags": ["a"], "data": "/w=="}

    async def run(given: dict[str, Any], task: mq9.RunningTask) -> Any:
        await task.progress(value)
        if task.snapshot is None:
            await task.save(value)
        return [given, await task.ask(value), task.snapshot, b"hi"]

    with pytest.warns(DeprecationWarning, match="JSON with"):  # noqa: PT031  # each step warns
        async with asyncio.timeout(60), client.work(box, run):
            task = await client.submit(box, value)
            async for event in task.events():
                if event.state == "input-required":
                    assert event.value == arrived
                    assert await task.answer(value)
            assert await task.result() == [arrived, arrived, arrived, "aGk="]
