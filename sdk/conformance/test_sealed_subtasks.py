"""Sealed agents that work together: docs/design/encryption.md."""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

import mq9
from sdk.conformance.driver import Driver, DriverError
from sdk.conformance.sealed import PLANNER, THIRD, TRANSLATOR, VECTORS, driver_with_log
from sdk.conformance.stepping import until
from tests.support.server import ServerProcess

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(90, func_only=True)]

THIRD_NAME = VECTORS["keys"]["third"].rpartition(" ")[0]


@pytest.fixture
async def planner(shared_server: ServerProcess) -> AsyncIterator[mq9.Client]:
    async with mq9.connect(shared_server.url, **PLANNER) as client:
        yield client


async def mailboxes(client: mq9.Client, count: int) -> list[str]:
    return [str(await client.mailbox_create(ttl_s=600, max_deliver=1)) for _ in range(count)]


async def next_question(stream: Any) -> Any:
    while (part := await stream.next()).kind != "question":
        assert part.kind == "restart"
    return part.value


async def test_caller_answers_a_sealed_subtask(
    sdk: Driver, shared_server: ServerProcess, planner: mq9.Client
) -> None:
    """X11: the root passes through a parent and a snapshot. The result is still for the parent."""
    url, (top, middle, leaf) = shared_server.url, await mailboxes(planner, 3)

    async def pass_on(text: str, task: mq9.RunningTask) -> Any:
        return await task.call(leaf, text, name="leaf", seal_for=THIRD_NAME)

    parent = await (await sdk.connect(url, **TRANSLATOR)).work(top)
    child = await (await sdk.connect(url, **THIRD)).work(leaf)
    caller = await sdk.connect(url, **PLANNER)
    async with mq9.connect(url, **TRANSLATOR) as between, between.work(middle, pass_on):
        task = await planner.submit(top, "trip", seal_for="translator")
        options = {"name": "middle", "seal_for": "translator"}
        await (await parent.event("run")).call(middle, "trip", **options)
        same = await caller.task(task.id)
        stream = await same.stream(questions=True)

        await (await child.event("run")).ask("Which day?")
        first = await next_question(stream)
        assert (first.value, first.agent) == ("Which day?", THIRD_NAME)
        stored = await planner.command("TASK.TREE", top, task.reader.name, fields={})
        assert "Which day?" not in str(stored)
        assert await (await caller.task(task.id)).answer("on Monday", question=first.id)

        run = await child.event("run")
        assert await run.ask("Which day?") == "on Monday"
        await run.ask("How many?")
        assert (await next_question(stream)).value == "How many?"
        assert not await same.answer("too late", question=first.id)
        assert not await (await caller.task(task.id)).answer("late", question=first.id)
        with pytest.raises(DriverError, match="INVALID_REQUEST"):
            await same.answer("x", question="0123456789abcdef.1")
        assert not await between.task(task.id).answer("not the caller")
        assert await same.answer(2)

        run = await child.event("run")
        await run.finish([await run.ask("Which day?"), await run.ask("How many?")])
        run = await parent.event("run")
        await run.finish(await run.call(middle, "trip", **options))
        assert await task.result() == ["on Monday", 2]
    assert not [each for each in await planner.query(leaf) if b"on Monday" in each.payload]


@pytest.mark.parametrize("call", ["send", "submit"])
async def test_sealed_task_must_choose_plain_text(
    sdk: Driver, shared_server: ServerProcess, planner: mq9.Client, call: str
) -> None:
    """X11: without `seal_for` or `plain`, nothing leaves."""
    box, other = await mailboxes(planner, 2)
    worker = await (await sdk.connect(shared_server.url, **TRANSLATOR)).work(box)
    task = await planner.submit(box, "trip", seal_for="translator")
    run = await worker.event("run")
    with pytest.raises(DriverError, match="INVALID_REQUEST"):
        await getattr(run, call)(other, "secret")
    await getattr(run, call)(other, "chosen", plain=True)
    await run.save({})
    assert [each.text for each in await planner.query(other)] == ["chosen"]
    await run.finish("done")
    await task.result()


async def test_subtask_logs_that_it_does_not_know_the_caller(
    sdk: Driver, shared_server: ServerProcess, planner: mq9.Client, tmp_path: Path
) -> None:
    """X11: the warning appears although the program has not configured a log."""
    top, leaf = await mailboxes(planner, 2)
    _, *without_planner = VECTORS["agents"]
    keys = THIRD | {"agents": "\n".join(without_planner)}

    async def pass_on(text: str, task: mq9.RunningTask) -> Any:
        return await task.call(leaf, text, name="leaf", seal_for=THIRD_NAME)

    driver = driver_with_log(sdk.language, tmp_path / "log")
    try:
        client = await driver.connect(shared_server.url, **keys)
        worker = await client.work(leaf)
        async with (
            mq9.connect(shared_server.url, **TRANSLATOR) as parent,
            parent.work(top, pass_on),
        ):
            await planner.submit(top, "trip", seal_for="translator")
            await (await worker.event("run")).ask("Which day?")
            [child] = (await planner.task_list(leaf)).tasks
            await until(planner.task(child.id), state="input-required")
        await client.close()  # Node.js does not end while a connection is open.
    finally:
        driver.close()
    assert "only the parent can answer" in (tmp_path / "log").read_text()


async def test_function_catches_a_mistyped_recipient(
    sdk: Driver, shared_server: ServerProcess, planner: mq9.Client
) -> None:
    """X12: also in a replay, and the task fails if the function ends with the error."""
    box, other = await mailboxes(planner, 2)
    worker = await (await sdk.connect(shared_server.url, **PLANNER)).work(box)
    task = await planner.submit(box, "trip")
    run = await worker.event("run")
    for is_replay in (False, True):
        with pytest.raises(DriverError, match="NO_KEY"):
            await run.call(other, "trip", name="ask", seal_for="translater")
        await run.wait_for("go")
        if not is_replay:
            await until(task, waiting_code="signal")
            await task.signal("go")
            run = await worker.event("run")
    with pytest.raises(DriverError, match="NO_KEY"):
        await run.call(other, "trip", name="again", seal_for="translater")
    await run.rethrow()
    with pytest.raises(mq9.TaskFailed, match="translater"):
        await task.result()
