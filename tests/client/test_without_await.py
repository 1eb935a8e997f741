"""Code without `async` never gets a coroutine, which would do nothing. Programs that await the results still work."""

import asyncio
import contextlib
import inspect
import io
from functools import partial

import pytest

import mq9
from mq9.client.sync import SyncAgent
from scripts.internal_names import internal_names

CONTENT = b"0123456789" * 60_000
WRAPPERS = (
    mq9.SyncClient,
    mq9.SyncConsumer,
    mq9.SyncTask,
    mq9.SyncTaskGroup,
    mq9.SyncRunningTask,
    SyncAgent,
)


@pytest.fixture
def sync(shared_server):
    with mq9.connect_sync(shared_server.url) as client:
        yield client


@pytest.fixture
def box(sync):
    return sync.mailbox_create(ttl_s=600)


def lag(client, box):
    return client.mailbox_info(box).groups[0].lag


def coroutines(value, path, seen, arguments):
    """Call each public method of the value, and of all objects of mq9 that it has or returns. Yields the coroutines."""
    if inspect.iscoroutine(value):
        value.close()
        yield path
    elif isinstance(value, list | tuple | dict):
        for item in value.values() if isinstance(value, dict) else value:
            yield from coroutines(item, path, seen, arguments)
    elif type(value).__module__.startswith("mq9.") and type(value) not in seen:
        seen.add(type(value))
        for name in sorted(set(dir(value)) - internal_names(type(value))):
            if not name.startswith("_") and not hasattr(io.BufferedReader, name):
                yield from coroutines(
                    used(value, name, arguments), f"{path}.{name}", seen, arguments
                )


def used(value, name, arguments):
    """The attribute, or the result of the method."""
    with contextlib.suppress(mq9.Mq9Error, ValueError):
        member = getattr(value, name)
        if not inspect.ismethod(member):
            return member
        required = [
            each.name
            for each in inspect.signature(member).parameters.values()
            if each.default is each.empty
        ]
        if arguments.keys() >= set(required):
            return member(*map(arguments.get, required))
        assert not inspect.iscoroutinefunction(getattr(type(value), name)), (
            f"the test needs arguments for {name}"
        )
    return None


@pytest.fixture
def walk(tmp_path):
    def walk(value):
        seen = set()
        found = list(
            coroutines(value, type(value).__name__, seen, {"path": tmp_path / "file", "hint": ""})
        )
        assert seen
        return found

    return walk


def test_wrappers_have_no_async_method():
    members = [
        (kind.__name__, *member)
        for kind in WRAPPERS
        for member in inspect.getmembers(kind, inspect.iscoroutinefunction)
    ]
    assert not members


@pytest.mark.parametrize("payload", [b"small", CONTENT], ids=["inline", "object"])
def test_synchronous_client_gives_no_coroutine(sync, box, walk, payload):
    sync.send(box, io.BytesIO(payload))
    assert walk(sync.fetch(box)) == walk(sync.query(box)) == walk(next(sync.watch(box))) == []
    assert walk(sync.receive(box, group_name="single")) == []
    for message in sync.consume(box, group_name="loop"):
        assert walk(message) == walk(message.file) == walk(message.open()) == []
        break


def test_function_and_its_caller_get_no_coroutine(sync, box, walk):
    found = []

    def function(value: dict, task):
        found.append(walk(value) + walk(task.message.open()))
        found.append(task.message.loaded() == task.message)
        return value

    task = sync.submit(box, {"scan": mq9.File(CONTENT)})
    sync.work(box, function, until_empty=True, max_wait_s=0.01)
    assert found == [[], True]
    for value in (
        task.result(),
        task.input(),
        task.open_result(),
        task.status(),
        task.attempts(),
        task.tree(),
    ):
        assert walk(value) == []
    assert walk(list(task.events())) == walk(list(task.stream())) == []
    assert task.result()["scan"].aread() == CONTENT


def test_walk_finds_a_coroutine(walk):
    async def main():
        return walk(mq9.Message(1, b"x", mq9.Priority.NORMAL, 0))

    assert {"Message.ack", "Message.nack", "Message.file.aread"} <= set(asyncio.run(main()))


def test_nack_in_a_loop_keeps_the_message(sync, box):
    sync.send(box, "later")
    sync.send(box, "now")
    for message in sync.consume(box):
        if message.text == "now":
            assert message.ack()
            break
        message.nack(delay_s=600)
    assert lag(sync, box) == 1


def test_function_without_async_acknowledges_its_message(sync, box):
    results = []

    def function(message: mq9.Message):
        results.append(message.ack())

    sync.send(box, "job")
    sync.work(box, function, auto_ack=False, until_empty=True, max_wait_s=0.01)
    assert (results, lag(sync, box)) == ([True], 0)


def test_loaded_message_is_returned_like_its_original(sync, box):
    sync.send(box, io.BytesIO(CONTENT))
    loaded = sync.receive(box).loaded()
    assert loaded.payload == CONTENT
    loaded.nack(delay_s=0)
    assert sync.receive(box).deliveries == 2


def test_thread_with_an_event_loop_needs_no_await(sync, box):
    async def cell_of_a_notebook():
        sync.receive(box).nack(delay_s=0)
        message = sync.receive(box)
        return message.deliveries, await message.ack()

    sync.send(box, "job")
    assert asyncio.run(cell_of_a_notebook()) == (2, True)
    assert lag(sync, box) == 0


@pytest.mark.parametrize("way", ["asyncio.run", "client.run", "await on the loop of the client"])
def test_programs_that_await_still_work(sync, box, way):
    async def awaiting(call):
        return await call()

    run = {
        "asyncio.run": lambda call: asyncio.run(call()),
        "client.run": lambda call: sync.run(lambda _: call()),
        "await on the loop of the client": lambda call: sync.run(lambda _: awaiting(call)),
    }[way]
    sync.send(box, io.BytesIO(CONTENT))
    assert run(partial(sync.receive(box).nack, delay_s=0)) is None
    message = sync.receive(box)
    assert (message.deliveries, run(message.loaded).payload, run(message.file.aread)) == (
        2,
        CONTENT,
        CONTENT,
    )
    assert run(message.ack) is True
    assert lag(sync, box) == 0


def test_mistakes_raise_at_once(shared_server):
    with mq9.connect_sync(shared_server.url) as client:
        box = client.mailbox_create(ttl_s=600)
        client.send(box, "job")
        with pytest.raises(mq9.RequestError, match="without a lease"):
            client.fetch(box)[0].nack()
        messages = [client.receive(box), next(iter(client.consume(box, group_name="loop")))]
        client.close()
    for message in messages:
        with pytest.raises(mq9.RequestError, match="closed"):
            message.ack()


def test_class_still_has_async_methods():
    """Libraries for mocks decide by this whether a program can await the method."""
    assert inspect.iscoroutinefunction(mq9.Message.ack)
