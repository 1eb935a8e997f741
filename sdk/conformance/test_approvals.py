"""Who may answer a question, who has answered it, and answers that the worker refuses."""

import asyncio
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import mq9
from mq9.testing.server import MemoryServer
from sdk.conformance.driver import DEADLINE_S, Driver, DriverError
from sdk.conformance.sealed import PLANNER, TRANSLATOR
from sdk.conformance.stepping import client, clocked, new_box, next_question, run_step, until
from tests.client.proxy import Proxy
from tests.support.tenants import key_of, tenant_lines, user_line, write_document

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(90, func_only=True)]
__all__ = ["client", "clocked"]  # fixtures

USERS = ("worker", "ana", "bob")


@pytest.fixture
def guarded(tmp_path: Path) -> Iterator[MemoryServer]:
    """A broker whose USERS belong to one tenant."""
    lines = [*tenant_lines("shop"), *(user_line(name, "shop") for name in USERS)]
    with MemoryServer(access_file=write_document(tmp_path / "access", lines)) as server:
        yield server


async def open_question(task: Any) -> Any:
    await until(task, state="input-required")
    return (await task.tree())[0].question


def record(answered: Any) -> tuple[str, str, bool]:
    assert answered.time_ms > 0
    return answered.user, answered.on_behalf_of, answered.is_default


@pytest.mark.parametrize("call", ["ask", "approve"])
@pytest.mark.parametrize("has_step", [False, True], ids=["snapshot", "journal"])
async def test_only_an_approver_answers(
    guarded: MemoryServer, sdk: Driver, call: str, *, has_step: bool
) -> None:
    """S90, S91: the broker refuses others, and each run and the caller get the same record."""
    client, ana, bob = [
        await sdk.connect(guarded.url, tenant="shop", token=key_of(name)) for name in USERS
    ]
    await client.mailbox_create("refunds")
    worker, task = await client.work("refunds"), await bob.submit("refunds", "order")
    run = await worker.event("run")
    if has_step:
        await run_step(run, "load", 1)
    assert await run.last_answer() is None
    await getattr(run, call)("Refund?", approvers=["ana", "group:finance"])
    assert (await open_question(task)).approvers == ["ana", "group:finance"]
    with pytest.raises(DriverError, match="FORBIDDEN"):
        await task.answer(True, on_behalf_of="ana")
    assert await (await ana.task(task.id)).answer(True, on_behalf_of="José Núñez")

    records = []
    for _ in range(2):
        run = await worker.event("run")
        if has_step:
            await run.step("load")
        assert await getattr(run, call)("Refund?", approvers=["ana", "group:finance"]) is True
        records.append((await run.last_answer()).fields)
        if await run.ask("Anything else?") is None:
            await open_question(task)
            assert await task.answer("thanks")
    assert record(await run.last_answer()) == ("bob", "", False)
    await run.finish("done")
    await task.result()
    first, second = (await task.status()).answers
    assert record(first) == ("ana", "José Núñez", False)
    assert record(second) == ("bob", "", False)
    assert records == [first.fields, first.fields]
    if has_step:
        steps = await (await client.task(task.id)).steps()
        answers = [(each.result, each.answered.user) for each in steps if each.kind == "answer"]
        assert answers == [(True, "ana"), ("thanks", "bob")]


async def test_record_of_a_default(clocked: MemoryServer, client: Any) -> None:
    """S91: a name selects the question, a default is never refused, and `save` clears the records."""
    box = await new_box(client)
    worker, task = await client.work(box), await client.submit(box, "order")
    options = {"name": "pay", "timeout_s": 60, "approvers": ["ana"]}
    await (await worker.event("run")).approve("Pay?", **options)
    await until(task, state="input-required")
    clocked.advance(61)
    run = await worker.event("run")
    assert await run.approve("Pay?", **options) is False
    assert record(await run.last_answer("pay")) == ("", "", True)
    assert await run.last_answer("other") is None
    await run.save("paid")
    assert (await run.last_answer(), await run.last_answer("pay")) == (None, None)
    await run.finish(None)
    await task.result()


@pytest.mark.parametrize("call", ["ask", "approve"])
async def test_empty_list_of_approvers(client: Any, call: str) -> None:
    """S90: a list without a name must not let everybody answer."""
    box = await new_box(client)
    worker, task = await client.work(box), await client.submit(box, "order")
    run = await worker.event("run")
    with pytest.raises(DriverError, match=r"(?i)approvers.*INVALID_REQUEST"):
        await getattr(run, call)("Refund?", approvers=[])
    await run.rethrow()
    await until(task, state="failed")


async def deferred(task: Any) -> None:
    """Wait until the worker has returned the task because of its approvers."""
    async with asyncio.timeout(DEADLINE_S):
        while "approvers" not in (status := await task.status()).reason + status.waiting:
            assert status.state in ("submitted", "working")
    assert status.failed_attempts == 0


async def test_approvers_wait_for_the_upgrade(clocked: MemoryServer, sdk: Driver) -> None:
    """S92: the function gets no error, and the task asks once the broker enforces approvers."""
    async with Proxy(clocked.port) as proxy:
        proxy.changed_replies = {b'"answers":': b'"unknown":'}
        client = await sdk.connect(proxy.url)
        box = await new_box(client, max_deliver=1)
        worker, task = await client.work(box), await client.submit(box, "order")
        assert await (await worker.event("run")).approve("Refund?", approvers=["ana"]) is None
        await deferred(task)
        proxy.changed_replies = {}
        clocked.advance(31)
        await (await worker.event("run")).approve("Refund?", approvers=["ana"])
        assert (await open_question(task)).approvers == ["ana"]
        await client.close()


@pytest.mark.parametrize("has_step", [False, True], ids=["snapshot", "journal"])
async def test_refused_answers(client: Any, *, has_step: bool) -> None:
    """S93: a wrong value and a key in place of a field reopen the question with the reason."""
    box = await new_box(client, max_deliver=1)
    worker, task = await client.work(box), await client.submit(box, "room")
    run = await worker.event("run")
    if has_step:
        await run_step(run, "reserve", 1)
    await run.ask("Who comes?", type="booking")
    assert "refusal" not in (await open_question(task)).fields

    async def result_for(answer: Any) -> tuple[Any, Any]:
        assert await task.answer(answer)
        run = await worker.event("run")
        if has_step:
            await run.step("reserve")
        return run, await run.ask("Who comes?", type="booking")

    assert (await result_for({"name": "Ana", "nights": "many"}))[1] is None
    assert "nights" in (await open_question(task)).refusal.lower()
    assert (await result_for({"name": "Ana", "days": 3}))[1] is None
    assert "nights" in (await open_question(task)).refusal.lower()
    assert (await result_for({"nights": 3, "chidlren": 2}))[1] is None
    refusal = (await open_question(task)).refusal.lower()
    assert "children" in refusal
    assert "chidlren" in refusal
    # The type also has a text and optional numbers, which this key does not resemble.
    run, booking = await result_for({"nights": 3, "user": "bob"})
    assert booking["nights"] == 3
    await run.finish(None)
    await task.result()


@pytest.mark.parametrize("of_subtask", [False, True], ids=["own", "subtask"])
async def test_repeated_yes_approves_nothing(
    clocked: MemoryServer, client: Any, of_subtask: bool
) -> None:
    """S90: after the first question, an approval needs an id, which a task object remembers."""

    async def pay(text: str, task: mq9.RunningTask) -> Any:
        if text == "delegate":
            return await task.call(box, "pay", name="pay")
        return [await task.approve("Pay 5?"), await task.approve("Pay 5000?")]

    box = await new_box(client)
    async with mq9.connect(clocked.url) as python, python.work(box, pay, concurrency=2):
        task = await client.submit(box, "delegate" if of_subtask else "pay")
        watcher = await client.task(task.id)
        parts, watched = [await each.stream(questions=True) for each in (task, watcher)]
        await next_question(parts)
        await next_question(watched)
        assert await task.answer(True)
        assert (await next_question(watched)).value == "Pay 5000?"
        await watched.leave()
        await parts.leave()
        assert not await task.answer(True)
        with pytest.raises(DriverError, match="needs the id"):
            await (await client.task(task.id)).answer(True)
        assert await watcher.answer(False)
        assert await task.result() == [True, False]


async def test_sealed_answer_as_text(clocked: MemoryServer, sdk: Driver) -> None:
    """S93, X11: a refusal shows nothing of a sealed answer, and a text is read as JSON."""
    client = await sdk.connect(clocked.url, **TRANSLATOR)
    caller = await sdk.connect(clocked.url, **PLANNER)
    box = await new_box(client)
    worker, task = await client.work(box), await caller.submit(box, "room", seal_for="translator")
    await (await worker.event("run")).ask("Who comes?", type="booking")
    await open_question(task)
    await task.answer({"name": "Ana", "nights": "secret"})
    assert await (await worker.event("run")).ask("Who comes?", type="booking") is None
    again = await open_question(task)
    assert again.refusal == "the answer does not fit the question"
    async with mq9.connect(clocked.url) as stranger:
        stored = await stranger.task(task.id.rsplit(".", 2)[0]).reader.get(limit=100)
    assert "secret" not in str(stored)
    await task.answer('{"name": "Ana", "nights": 3}', question=again.id)
    run = await worker.event("run")
    booking = await run.ask("Who comes?", type="booking")
    assert (booking["name"], booking["nights"]) == ("Ana", 3)
    await run.finish(None)
    await task.result()
