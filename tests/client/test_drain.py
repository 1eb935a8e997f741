"""How a client closes: it waits 30 s for running functions, and all callers of `drain` and `close` share this."""

import asyncio
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from contextvars import Context

import pytest

import mq9
from tests.support.server import ServerProcess


class StoppedLoop(asyncio.SelectorEventLoop):
    """Its time passes only when a test says so."""

    now_s = 0.0

    def time(self) -> float:
        return self.now_s


@pytest.mark.parametrize(("work_s", "state"), [(29, "completed"), (31, "submitted")])
def test_end_of_the_block_waits_for_a_slow_function(
    shared_server: ServerProcess, work_s: int, state: str
) -> None:
    loop, started, is_leaving, finished = (
        StoppedLoop(),
        asyncio.Event(),
        asyncio.Event(),
        asyncio.Event(),
    )

    async def slow(_: str) -> None:
        started.set()
        await finished.wait()

    async def work(box: str) -> None:
        async with mq9.connect(shared_server.url) as worker:
            worker.work(box, slow).start()
            await started.wait()
            is_leaving.set()

    async def main() -> str:
        async with mq9.connect(shared_server.url) as caller:
            box = await caller.mailbox_create(ttl_s=600)
            task, working = await caller.submit(box, "job"), asyncio.create_task(work(box))
            await is_leaving.wait()
            loop.now_s += work_s
            if state == "completed":  # otherwise only the deadline can end the function
                for _ in range(3):  # a deadline that is too early cancels the function meanwhile
                    await task.status()
                finished.set()
            await working
            return (await task.status()).state

    with asyncio.Runner(loop_factory=lambda: loop) as runner:
        assert runner.run(main()) == state


@pytest.mark.anyio
@pytest.mark.parametrize(
    ("second", "state"),
    [("drain", "completed"), ("close", "submitted"), ("impatient", "submitted")],
)
async def test_all_callers_wait_for_one_end(shared_server, client, box, second, state):
    started, finished = asyncio.Event(), asyncio.Event()

    async def slow(_):
        started.set()
        await finished.wait()

    async def end(call):
        await call
        return worker.is_connected

    task, worker = await client.submit(box, "job"), await mq9.connect(shared_server.url)
    worker.work(box, slow).start()
    await started.wait()
    other = worker.drain(0.001) if second == "impatient" else getattr(worker, second)()
    ending = asyncio.gather(end(worker.drain()), end(worker.drain()), end(other))
    if second == "drain":
        assert (await task.status()).state == "working"
        finished.set()
    assert await ending == [False] * 3
    assert (await task.status()).state == state


@pytest.mark.anyio
@pytest.mark.parametrize(("method", "state"), [("drain", "completed"), ("close", "submitted")])
async def test_function_ends_its_own_client(shared_server, client, box, method, state):
    async def last(_):
        await getattr(worker, method)()

    task = await client.submit(box, "job")
    async with mq9.connect(shared_server.url) as worker:
        await worker.work(box, last)
    assert not worker.is_connected
    assert (await task.status()).state == state


@pytest.mark.anyio
async def test_body_of_an_async_loop_drains(shared_server, client, box):
    await client.send(box, "job")
    worker = await mq9.connect(shared_server.url)
    async for message in worker.consume(box):
        await message.ack()
        await worker.drain(3600)
        assert not worker.is_connected


@pytest.mark.anyio
async def test_cancelled_drain_closes_at_once(shared_server, client, box):
    started = asyncio.Event()

    async def endless(_):
        started.set()
        await asyncio.Event().wait()

    await client.send(box, "job")
    worker = await mq9.connect(shared_server.url)
    worker.work(box, endless).start()
    await started.wait()
    draining = asyncio.create_task(worker.drain(3600))
    await client.mailbox_info(box)
    draining.cancel()
    await asyncio.wait([draining])
    assert draining.cancelled()
    assert not worker.is_connected


@pytest.mark.parametrize("method", ["close", "drain", "stop"])
def test_consumer_can_end_with_its_client_and_after_it(shared_server, method):
    """No other client keeps the background thread, so its event loop closes."""

    async def main():
        worker = await mq9.connect(shared_server.url)
        consumer = worker.consume(await worker.mailbox_create(ttl_s=600))
        consumer.start()
        end = getattr(consumer, method)
        await asyncio.gather(
            worker.drain(), worker.drain(), end(), asyncio.to_thread(asyncio.run, end())
        )
        await end()
        return consumer

    consumer = asyncio.run(main())
    assert (consumer.has_ended, consumer.is_running) == (True, False)


def test_threads_close_a_synchronous_client_together(shared_server):
    for _ in range(5):
        client, together = mq9.connect_sync(shared_server.url), threading.Barrier(5)
        box = client.mailbox_create(ttl_s=600)
        client.send(box, "job")

        def end(call, client=client, together=together):
            together.wait()
            call()
            return client.is_closed

        def read(client=client, box=box, together=together):
            for _ in client.consume(box):
                together.wait()

        with ThreadPoolExecutor(5) as threads:
            reading = threads.submit(read)
            assert all(threads.map(end, [client.drain, client.drain, client.drain, client.close]))
            reading.result()


@pytest.mark.parametrize("caller", ["loop", "function", "signal handler"])
def test_synchronous_caller_of_drain_finishes_its_message(shared_server, caller):
    async def interrupted(_):
        # The handler runs outside of the function, as it does for a signal from another process.
        asyncio.get_running_loop().call_soon(signal.raise_signal, signal.SIGUSR1, context=Context())
        await asyncio.to_thread(int)  # lets the event loop run

    earlier = signal.signal(signal.SIGUSR1, lambda *_: worker.drain(3600))
    with mq9.connect_sync(shared_server.url) as client:
        box = client.mailbox_create(ttl_s=600)
        client.send(box, "job")
        with mq9.connect_sync(shared_server.url) as worker:
            if caller == "loop":
                for _ in worker.consume(box):
                    worker.drain(3600)
            else:
                worker.work(
                    box, interrupted if caller == "signal handler" else lambda _: worker.drain(3600)
                )
        signal.signal(signal.SIGUSR1, earlier)
        assert worker.is_closed
        assert client.mailbox_info(box).groups[0].lag == 0
