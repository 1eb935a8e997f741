"""Consumers: each message is handled once, and no message stays leased. tests/client/test_leases.py adds faults."""

import asyncio
import functools
import logging
import threading
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any

import pytest

import mq9
from mq9.client.consumers.tail import Tail

pytestmark = pytest.mark.anyio


async def _fill(client: mq9.Client, mailbox: str, count: int) -> None:
    await asyncio.gather(*(client.send(mailbox, str(number)) for number in range(1, count + 1)))


def _start(
    client: mq9.Client, mailbox: str, function: Callable[..., Any], **options: Any
) -> mq9.Consumer:
    consumer = client.work(mailbox, function, **options)
    consumer.start()
    return consumer


async def _lag(client: mq9.Client, mailbox: str, group: str = "g") -> tuple[int, int]:
    """The number of unacknowledged messages of the group, and how many of them are delivered."""
    (info,) = [each for each in (await client.mailbox_info(mailbox)).groups if each.name == group]
    return info.lag, info.unacked


async def _returned(client: mq9.Client, mailbox: str, count: int) -> list[tuple[int, int]]:
    """The ids and delivery counts of messages that a consumer has returned, perhaps one after the other."""
    messages: list[mq9.Message] = []
    while len(messages) < count:
        messages += await client.fetch(mailbox, group_name="g", max_wait_s=20, hold=True)
    return sorted((message.msg_id, message.deliveries) for message in messages)


@asynccontextmanager
async def _deadline() -> AsyncIterator[None]:
    """A time limit that only a failing test reaches."""
    async with asyncio.timeout(30):
        yield


async def test_loop_reads_and_acknowledges_every_message_once(
    client: mq9.Client, box: mq9.Mailbox
) -> None:
    await _fill(client, box, 250)
    seen: list[int] = []
    async with _deadline(), client.consume(box, group_name="g", num_msgs=20) as consumer:
        async for message in consumer:
            seen.append(message.msg_id)
            if len(seen) == 250:
                await message.ack()
                break
    assert seen == list(range(1, 251))
    assert await _lag(client, box) == (0, 0)
    assert not consumer.is_running


async def test_function_gets_new_messages(client: mq9.Client, box: mq9.Mailbox) -> None:
    got: asyncio.Queue[bytes] = asyncio.Queue()

    async def handler(message: mq9.Message) -> None:
        got.put_nowait(message.payload)

    async with _deadline():
        consumer = _start(client, box, handler, group_name="g")
        for number in range(5):
            await client.send(box, str(number))
            assert await got.get() == str(number).encode()
        await consumer.drain()
    assert consumer.processed_count == 5
    assert await _lag(client, box) == (0, 0)


async def test_functions_run_concurrently(client: mq9.Client, box: mq9.Mailbox) -> None:
    await _fill(client, box, 8)
    together = asyncio.Barrier(4)

    async def handler(_: mq9.Message) -> None:
        await together.wait()  # continues only when four handlers run

    async with _deadline():
        consumer = _start(client, box, handler, group_name="g", concurrency=4)
        while consumer.processed_count < 8:
            await client.mailbox_info(box)
        await consumer.stop()
    assert await _lag(client, box) == (0, 0)


async def test_leaving_the_loop_returns_the_current_message(
    client: mq9.Client, box: mq9.Mailbox
) -> None:
    await _fill(client, box, 3)
    async with _deadline():
        async for message in client.consume(box, group_name="g", max_wait_s=0.05):
            if message.msg_id == 2:
                break
        # Message 2 was in progress and message 3 in the buffer.
        # The consumer returned both before their leases expired.
        # The attempt for message 2 counts, because the program may have failed.
        assert await _returned(client, box, 2) == [(2, 2), (3, 1)]


async def test_exception_in_the_loop_returns_the_message(
    client: mq9.Client, box: mq9.Mailbox
) -> None:
    await _fill(client, box, 1)

    async def read() -> None:
        async with client.consume(box, group_name="g", max_wait_s=0.05) as consumer:
            async for _ in consumer:
                raise ZeroDivisionError

    async with _deadline():
        with pytest.raises(ZeroDivisionError):
            await read()
        (message,) = await client.fetch(box, group_name="g", max_wait_s=20, hold=True)
    assert message.deliveries == 2


async def test_failed_function_gets_its_message_again(
    client: mq9.Client, caplog: pytest.LogCaptureFixture
) -> None:
    dead = await client.mailbox_create()
    mailbox = await client.mailbox_create(
        retry_delay_s=[0], max_deliver=3, dead_letter=dead.send_address
    )
    await _fill(client, mailbox, 2)
    tries: list[tuple[int, int]] = []

    def function(message: mq9.Message) -> None:
        tries.append((message.msg_id, message.deliveries))
        if message.msg_id == 1:
            raise ValueError("not yet")

    async with _deadline(), client.work(mailbox, function, group_name="g"):
        letter = await client.receive(dead, timeout_s=20)
    assert letter.headers["mq9-dead-letter-error"] == "ValueError: not yet"
    assert sorted(tries) == [(1, 1), (1, 2), (1, 3), (2, 1)]
    assert await _lag(client, mailbox) == (0, 0)
    logged = [
        record.levelno
        for record in caplog.records
        if "the function failed for message 1" in record.message
    ]
    assert logged == [logging.ERROR] * 3


async def test_final_error_of_any_class_fails_the_task(
    client: mq9.Client, box: mq9.Mailbox
) -> None:
    async def function(_: str, task: mq9.RunningTask) -> None:
        failure = LookupError("too many turns")
        task.link.final_errors += (failure,)
        raise failure

    task = await client.submit(box, "job")
    async with client.work(box, function):
        with pytest.raises(mq9.TaskFailed, match="LookupError: too many turns"):
            await task.result()
    assert (await task.status()).attempt == 1


async def test_manual_acknowledgement(client: mq9.Client, box: mq9.Mailbox) -> None:
    await _fill(client, box, 3)
    async with _deadline(), client.consume(box, group_name="g", auto_ack=False) as consumer:
        async for message in consumer:
            if message.msg_id == 1:
                await message.ack()
                # the acknowledgement is durable when ack returns
                assert (await _lag(client, box))[0] == 2
            elif message.msg_id == 2 and message.deliveries == 1:
                await message.nack()
            elif message.msg_id == 3:
                await consumer.ack(message)
            else:
                await message.ack()
                break
    assert await _lag(client, box) == (0, 0)


async def test_ack_of_a_fetched_message_raises_request_error(
    client: mq9.Client, box: mq9.Mailbox
) -> None:
    await _fill(client, box, 1)
    (message,) = await client.fetch(box)
    with pytest.raises(mq9.RequestError, match=r"use Client\.receive"):
        await message.ack()


async def test_busy_worker_leaves_the_other_messages_to_the_group(
    client: mq9.Client, box: mq9.Mailbox
) -> None:
    """With default options, a worker that hangs blocks only its own message."""
    await _fill(client, box, 10)
    async with _deadline(), client.consume(box, group_name="g") as consumer:
        async for message in consumer:
            assert message.msg_id == 1
            others = await client.fetch(box, group_name="g", hold=True)
            assert [each.msg_id for each in others] == list(range(2, 11))
            break


async def test_two_consumers_of_one_client_share_a_group(
    client: mq9.Client, box: mq9.Mailbox
) -> None:
    await _fill(client, box, 100)
    seen: list[int] = []
    both = asyncio.Barrier(2)
    all_done = asyncio.Event()

    def handler_of() -> Callable[[mq9.Message], Any]:
        first = True

        async def handler(message: mq9.Message) -> None:
            nonlocal first
            if first:
                first = False
                await both.wait()  # both handlers have a message at the same time
            seen.append(message.msg_id)
            if len(seen) == 100:
                all_done.set()

        return handler

    async with _deadline():
        consumers = [_start(client, box, handler_of(), group_name="g") for _ in range(2)]
        await all_done.wait()
        for consumer in consumers:
            await consumer.drain()
    assert sorted(seen) == list(range(1, 101))


async def test_drain_finishes_the_function_and_returns_the_rest(
    client: mq9.Client, box: mq9.Mailbox
) -> None:
    await _fill(client, box, 5)
    inside, go_on = asyncio.Event(), asyncio.Event()
    seen: list[int] = []

    async def handler(message: mq9.Message) -> None:
        inside.set()
        await go_on.wait()
        seen.append(message.msg_id)

    async with _deadline():
        consumer = _start(client, box, handler, group_name="g", max_wait_s=0.05)
        await inside.wait()
        draining = asyncio.create_task(consumer.drain())
        rest = await client.fetch(box, group_name="g", max_wait_s=20, hold=True)
        assert [message.msg_id for message in rest] == [2, 3, 4, 5]
        go_on.set()
        await draining
    assert seen == [1]
    assert (await _lag(client, box))[0] == 4


async def test_drain_waits_for_the_body_of_the_loop(client: mq9.Client, box: mq9.Mailbox) -> None:
    await _fill(client, box, 5)
    inside, go_on = asyncio.Event(), asyncio.Event()
    seen: list[int] = []
    consumer = client.consume(box, group_name="g")

    async def read() -> None:
        async for message in consumer:
            inside.set()
            await go_on.wait()
            seen.append(message.msg_id)

    async with _deadline():
        reading = asyncio.create_task(read())
        await inside.wait()
        draining = asyncio.create_task(consumer.drain())
        await client.mailbox_info(box)
        assert not draining.done()
        go_on.set()
        await asyncio.gather(draining, reading)
    assert seen == [1]
    assert (await _lag(client, box))[0] == 4


async def test_stop_cancels_the_function_and_returns_its_message(
    client: mq9.Client, box: mq9.Mailbox
) -> None:
    await _fill(client, box, 2)
    inside, cancelled = asyncio.Event(), asyncio.Event()

    async def handler(_: mq9.Message) -> None:
        inside.set()
        try:
            await asyncio.Event().wait()
        finally:
            cancelled.set()

    async with _deadline():
        consumer = _start(client, box, handler, group_name="g", max_wait_s=0.05)
        await inside.wait()
        await consumer.stop()
        await consumer.stop()
        assert cancelled.is_set()
        assert not consumer.is_running
        assert await _returned(client, box, 2) == [(1, 1), (2, 1)]


async def test_stopped_function_can_clean_up(client: mq9.Client, box: mq9.Mailbox) -> None:
    """The consumer cancels a handler once: its clean-up may wait, for example for a rollback."""
    await _fill(client, box, 1)
    inside, cleaned_up = asyncio.Event(), asyncio.Event()

    async def handler(_: mq9.Message) -> None:
        inside.set()
        try:
            await asyncio.Event().wait()
        finally:
            await client.mailbox_info(box)
            cleaned_up.set()

    async with _deadline():
        consumer = _start(client, box, handler, group_name="g")
        await inside.wait()
        await consumer.stop()
    assert cleaned_up.is_set()


async def test_stop_returns_messages_of_the_last_fetch(
    client: mq9.Client, box: mq9.Mailbox
) -> None:
    async def handler(_: mq9.Message) -> None:
        pytest.fail("the consumer is stopped")

    async with _deadline():
        consumer = _start(client, box, handler, group_name="g", max_wait_s=20)
        while not (await client.mailbox_info(box)).groups:
            pass
        await consumer.stop()
        await client.send(box, b"x")
        # The last FETCH of the consumer still waits and gets the message. The consumer returns it.
        (message,) = await client.fetch(box, group_name="g", max_wait_s=20, hold=True)
    assert message.deliveries == 1


async def test_removed_mailbox_ends_the_loop_with_its_error(client: mq9.Client) -> None:
    mailbox = await client.mailbox_create()
    await client.send(mailbox, b"x")

    async def read() -> None:
        async for _ in client.consume(mailbox, group_name="g"):
            await client.mailbox_remove(mailbox)

    async with _deadline():
        with pytest.raises(mq9.NotFound):
            await read()


async def test_missing_mailbox_ends_the_work_with_its_error(
    client: mq9.Client, caplog: pytest.LogCaptureFixture
) -> None:
    """The log does not contain the owner token in the address."""

    async def handler(_: mq9.Message) -> None:
        pytest.fail("there is no message")

    async with _deadline():
        with pytest.raises(mq9.NotFound):
            await client.work("no.such.box~k3y", handler)
    assert "consumer of no.such.box~(hidden) ends" in caplog.text
    assert "k3y" not in caplog.text


# --- Functions --------------------------------------------------------------------------------------------------


@dataclass
class Order:
    item: str
    count: int = 1


async def _result(
    client: mq9.Client, mailbox: str, payload: Any, function: Callable[..., Any]
) -> Any:
    """What `function` returns for a message."""
    results: asyncio.Queue[Any] = asyncio.Queue()
    loop = asyncio.get_running_loop()

    @functools.wraps(function)
    def call(*arguments: Any) -> None:
        loop.call_soon_threadsafe(results.put_nowait, function(*arguments))

    await client.send(mailbox, payload)
    async with _deadline(), client.work(mailbox, call):
        return await results.get()


async def test_function_gets_what_the_sender_sent(client: mq9.Client, box: mq9.Mailbox) -> None:
    for payload in ("text", {"a": [1]}, [1, "b"], b"\xff", "{not JSON", "5"):
        assert await _result(client, box, payload, lambda value: value) == payload


async def test_annotation_selects_the_type_of_the_input(
    client: mq9.Client, box: mq9.Mailbox
) -> None:
    def text(value: str) -> str:
        return value

    def data(value: bytes) -> bytes:
        return value

    def number(value: int) -> int:
        return value + 1

    def order(value: Order) -> Order:
        return value

    def message(value: mq9.Message) -> int:
        return value.deliveries

    assert await _result(client, box, {"a": 1}, text) == '{"a":1}'
    assert await _result(client, box, "x", data) == b"x"
    assert await _result(client, box, "5", number) == 6
    assert await _result(client, box, {"item": "tea"}, order) == Order("tea")
    assert await _result(client, box, "x", message) == 1


async def test_function_without_async_does_not_block_the_loop(
    client: mq9.Client, box: mq9.Mailbox
) -> None:
    started, go_on = asyncio.Event(), threading.Event()
    loop = asyncio.get_running_loop()
    threads: list[str] = []

    def function(_: str) -> None:
        loop.call_soon_threadsafe(started.set)
        assert go_on.wait(20)
        threads.append(threading.current_thread().name)

    await _fill(client, box, 1)
    async with _deadline(), client.work(box, function, group_name="g") as consumer:
        await started.wait()
        await client.mailbox_info(box)
        go_on.set()
        await consumer.drain()
    assert threads == ["mq9-worker_0"]
    assert await _lag(client, box) == (0, 0)


# --- Without a group --------------------------------------------------------------------------------------------


async def test_watch_records_nothing(client: mq9.Client, box: mq9.Mailbox) -> None:
    await _fill(client, box, 30)
    seen: list[int] = []
    async with _deadline():
        async for message in client.watch(box):
            seen.append(message.msg_id)
            if message.msg_id == 30:
                await client.send(box, b"urgent", priority="urgent")
            if message.msg_id == 31:
                break
    assert seen == list(range(1, 32))
    assert (await client.mailbox_info(box)).groups == ()


async def test_watch_of_new_messages_misses_none(client: mq9.Client, box: mq9.Mailbox) -> None:
    await _fill(client, box, 3)
    seen: list[int] = []
    tail = Tail(client, box, {"deliver": "latest"})
    async with _deadline():
        assert await tail.read(0) == []
        await _fill(client, box, 50)
        while len(seen) < 50:
            seen += sorted(message.msg_id for message in await tail.read(1))
    assert seen == list(range(4, 54))


async def test_watch_reports_messages_that_made_space(
    client: mq9.Client, caplog: pytest.LogCaptureFixture
) -> None:
    box = await client.mailbox_create(retention="until_acked")
    await _fill(client, box, 2)
    tail = Tail(client, box, {})
    async with _deadline():
        assert len(await tail.read(0)) == 2
        await _fill(client, box, 2)
        await client.ack(
            box, "g", [message.msg_id for message in await client.fetch(box, group_name="g")]
        )
        while (await client.mailbox_info(box)).removed_msg_id < 4:
            pass  # each request takes a moment
        await _fill(client, box, 1)
        assert [message.msg_id for message in await tail.read(1)] == [5]
    assert "the messages 3 to 4 are missing" in caplog.text
    await client.mailbox_remove(box)


async def test_watch_reads_more_than_one_reply(client: mq9.Client, box: mq9.Mailbox) -> None:
    """The urgent messages fill the first reply. The client must not skip the less urgent ones."""
    await asyncio.gather(*(client.send(box, b"n") for _ in range(300)))
    await asyncio.gather(*(client.send(box, b"u", priority="urgent") for _ in range(1200)))
    seen: list[int] = []
    async with _deadline():
        async for message in client.watch(box):
            seen.append(message.msg_id)
            if len(seen) == 1500:
                break
    assert seen == list(range(1, 1501))
