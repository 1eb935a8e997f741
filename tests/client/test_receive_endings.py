"""`receive` acknowledges a message only if its own task or thread has finished it."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import mq9
from tests.support.server import ServerProcess

pytestmark = pytest.mark.anyio

DEADLINE_S = 30  # only a failing test reaches it


@pytest.fixture
async def orders(client: mq9.Client, box: mq9.Mailbox) -> mq9.Mailbox:
    for text in ("a", "b"):
        await client.send(box, text)
    return box


async def _job(client: mq9.Client, address: str, failure: BaseException | None = None) -> None:
    await client.receive(address)
    if failure is not None:
        raise failure


async def test_clean_end_of_a_task_finishes_its_message(client: mq9.Client, orders: str) -> None:
    await asyncio.create_task(_job(client, orders))
    assert (await client.receive(orders)).text == "b"


@pytest.mark.parametrize("failure", [ConnectionError, asyncio.CancelledError])
async def test_message_of_a_dead_task_comes_again(
    client: mq9.Client, orders: str, failure: type[BaseException]
) -> None:
    await asyncio.gather(_job(client, orders, failure()), return_exceptions=True)
    message = await client.receive(orders)
    assert (message.text, message.deliveries) == ("a", 2)


async def test_dead_task_frees_its_message_for_others(
    shared_server: ServerProcess, client: mq9.Client, box: mq9.Mailbox
) -> None:
    await client.send(box, "a")
    async with mq9.connect(shared_server.url) as failing:
        await asyncio.gather(_job(failing, box, ConnectionError()), return_exceptions=True)
        assert (await client.receive(box, timeout_s=DEADLINE_S)).deliveries == 2


async def test_caller_owns_a_call_that_another_task_runs(client: mq9.Client, orders: str) -> None:
    texts = [(await asyncio.create_task(client.receive(orders))).text for _ in range(2)]
    assert texts == ["a", "b"]


async def test_task_that_returns_the_message_has_not_done_it(
    client: mq9.Client, orders: str
) -> None:
    async def get() -> mq9.Message:
        return await client.receive(orders)

    await asyncio.create_task(get())
    with pytest.raises(mq9.RequestError, match=r"call `message\.ack\(\)`"):
        await client.receive(orders)
    assert (await client.receive(orders)).text == "a"


def test_end_of_a_thread_acknowledges_nothing(shared_server: ServerProcess) -> None:
    def receive_in_thread(client: mq9.SyncClient, address: str) -> None:
        thread = threading.Thread(target=client.receive, args=[address])
        thread.start()
        thread.join()

    with mq9.connect_sync(shared_server.url) as client:
        box = client.mailbox_create()
        client.send(box, "a")
        with mq9.connect_sync(shared_server.url) as closing:
            receive_in_thread(closing, box)
        receive_in_thread(client, box)
        with pytest.raises(mq9.RequestError, match="has ended without saying"):
            client.receive(box)
        assert client.receive(box).deliveries == 3
        client.mailbox_remove(box)


@pytest.mark.parametrize("pools", [1, 2], ids=["same thread", "other thread"])
def test_outcome_of_a_pools_job_decides(shared_server: ServerProcess, pools: int) -> None:
    def job(*, fails: bool) -> str:
        message = client.receive(box)
        if fails:
            raise ConnectionError
        return message.text

    with (
        mq9.connect_sync(shared_server.url) as client,
        ThreadPoolExecutor(1) as first,
        ThreadPoolExecutor(1) as second,
    ):
        box, turns = client.mailbox_create(), (first, second)[:pools]
        for text in "ab":
            client.send(box, text)
        assert isinstance(first.submit(job, fails=True).exception(), ConnectionError)
        assert turns[-1].submit(job, fails=False).result() == "a"
        assert first.submit(job, fails=False).result() == "b"
        client.mailbox_remove(box)
