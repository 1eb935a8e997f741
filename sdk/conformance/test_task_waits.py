"""A task waits without a worker: for a time, for subtasks, for a signal and for an answer. docs/build/steps.md is the manual."""

import asyncio
from typing import Any

import pytest

from mq9.testing.server import MemoryServer
from sdk.conformance.driver import DriverError
from sdk.conformance.stepping import (
    DAY_S,
    begin_step,
    client,
    clocked,
    model,
    new_box,
    next_question,
    run_step,
    until,
)

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(60, func_only=True)]
__all__ = ["client", "clocked"]  # fixtures


async def test_sleep(clocked: MemoryServer, client: Any) -> None:
    """S20: a short sleep needs no new run. A long one frees the only worker, uses no attempt, and repeats no progress."""
    box = await new_box(client, max_deliver=1)
    task, _ = (
        await client.submit(box, {"topic": "bees"}, headers={"team": "red"}),
        await client.submit(box, "other"),
    )
    worker = await client.work(box, concurrency=1)
    run = await worker.event("run")
    await run.sleep("moment", 0.05)
    await run.progress("half")
    await run.sleep("day", DAY_S)
    await (await worker.event("run")).finish(None)
    await until(task, state="working", waiting_code="sleep", attempt=1)
    clocked.advance(DAY_S)

    run = await worker.event("run")
    assert (run.value, run.message.headers["team"]) == ({"topic": "bees"}, "red")
    await run.sleep("moment", 0.05)
    await run.progress("half")
    await run.sleep("day", DAY_S)
    await run.progress("all")
    await run.finish("awake")
    assert await task.result() == "awake"
    events = await task.events(follow=False)
    values = []
    while (event := await events.next()) is not None:
        values.append(event.value)
    assert [each for each in values if each in ("half", "all")] == ["half", "all"]


async def test_work_beside_waits(clocked: MemoryServer, client: Any) -> None:
    """S21: a step beside a question is stored before the run ends. A sleep beside it ends in time, and the question returns."""
    box, text = await new_box(client), model()
    task = await client.submit(box, "go")
    worker = await client.work(box)

    async def begin_run() -> tuple[Any, list[asyncio.Future[Any]]]:
        run = await worker.event("run")
        # the suite needs more time than a program
        hold, holder = await begin_step(await run.branch(), model())
        asking, branch = await run.branch(), await run.branch()
        waits = [
            asyncio.ensure_future(
                asking.ask("Send?", name="approval", timeout_s=3 * DAY_S, default="late")
            )
        ]
        waits.append(asyncio.ensure_future(branch.sleep("reminder", DAY_S)))
        await run.progress("began")
        return (run, holder), [*waits, hold]

    (run, holder), calls = await begin_run()
    await run_step(run, "e-mail", text)
    assert (await task.status()).state == "working"
    await holder.finish(None)
    await asyncio.gather(*calls)
    await until(task, state="input-required")
    deadline_ms = (await task.tree())[0].question.deadline_ms
    clocked.advance(DAY_S)

    (run, holder), calls = await begin_run()
    assert await run.step("e-mail") == text
    await holder.finish(None)
    await asyncio.gather(*calls)
    await until(task, state="input-required")
    assert abs((await task.tree())[0].question.deadline_ms - deadline_ms) < DAY_S * 100
    assert await task.answer("yes")
    assert await (await worker.event("run")).ask("Send?", name="approval") == "yes"


async def test_agents_call_each_other(client: Any) -> None:
    """S21: two agents with one worker each call each other. A name finds the child although the payload has changed."""
    boxes = await new_box(client), await new_box(client)
    tasks = [await client.submit(box, "parent") for box in boxes]
    workers = [await client.work(box, concurrency=1) for box in boxes]
    parents = [await worker.event("run") for worker in workers]
    await asyncio.gather(
        *(
            parent.call(box, model(), name="help")
            for parent, box in zip(parents, reversed(boxes), strict=True)
        )
    )
    children = [await worker.event("run") for worker in workers]
    for task in tasks:
        await until(task, state="working", waiting_code="children")
    for number, child in enumerate(children):
        await child.finish(f"from {number}")
    for worker, box in zip(workers, reversed(boxes), strict=True):
        parent = await worker.event("run")
        await parent.finish(await parent.call(box, model(), name="help"))
    assert [await task.result() for task in tasks] == ["from 1", "from 0"]
    assert [len(await task.tree()) for task in tasks] == [2, 2]


async def test_results_of_children(client: Any) -> None:
    """S21: a child that has ended needs no new run. A failed one continues its parent, and runs again only after `retry`."""
    box, other = await new_box(client), await new_box(client)
    task = await client.submit(box, "go")
    worker, specialist = await client.work(box), await client.work(other)
    run = await worker.event("run")
    fast = await run.submit(other, "fast")
    await (await specialist.event("run")).finish(text := model())
    await until(fast, state="completed")
    assert await run.wait(fast.ref) == text
    await run_step(run, "think", model())
    await run.call(other, "slow")
    await until(task, waiting_code="children")
    await (await specialist.event("run")).fail("no such page", state="failed")

    run = await worker.event("run")
    assert await run.call(other, "fast") == text
    with pytest.raises(DriverError, match="is failed: no such page"):
        await run.call(other, "slow")
    await run.rethrow()
    await until(task, state="failed")
    await task.retry()
    run = await worker.event("run")
    await run.submit(other, "slow")
    assert (await specialist.event("run")).value == "slow"


async def test_named_children_in_another_order(client: Any) -> None:
    """S17: a child with a name belongs to its payload, if a call has this payload."""
    box, other = await new_box(client), await new_box(client)
    await client.submit(box, "go")
    worker = await client.work(box)
    run = await worker.event("run")
    ids = {payload: (await run.submit(other, payload, name="read")).id for payload in "ab"}
    await run.fail("crash")
    run = await worker.event("run")
    assert {payload: (await run.submit(other, payload, name="read")).id for payload in "ba"} == ids
    assert (await run.submit(other, "c", name="read")).id not in ids.values()


async def test_signals(clocked: MemoryServer, client: Any) -> None:
    """S22: an early signal is kept, a repeated one counts once, and each call gets the same signal in each run."""
    box = await new_box(client)
    task = await client.submit(box, "go")
    for value, msg_id in ((1, "a"), (1, "a"), ({"euros": 2}, "b")):
        assert await task.signal("paid", value, msg_id=msg_id)
    worker = await client.work(box)

    async def earlier_calls() -> Any:
        run = await worker.event("run")
        assert [await run.wait_for("paid"), await run.wait_for("paid", timeout_s=0)] == [
            1,
            {"euros": 2},
        ]
        assert await run.wait_for("paid", timeout_s=0, default="none") == "none"
        return run

    await (await earlier_calls()).wait_for("shipped")
    await until(task, state="working", waiting_code="signal")
    await task.signal("paid", 3)
    await until(task, waiting_code="signal", attempt=1)
    await task.signal("shipped")

    run = await earlier_calls()
    assert [await run.wait_for("shipped"), await run.wait_for("paid")] == [True, 3]
    await run.wait_for("returned", timeout_s=DAY_S, default="kept")
    await until(task, waiting_code="signal", attempt=2)
    await worker.stop()
    clocked.advance(DAY_S + 1)
    await task.signal("returned", "too late")
    worker = await client.work(box)

    run = await earlier_calls()
    assert [await run.wait_for("shipped"), await run.wait_for("paid")] == [True, 3]
    assert await run.wait_for("returned", timeout_s=DAY_S, default="kept") == "kept"
    await run.finish(await run.wait_for("returned"))
    assert await task.result() == "too late"
    assert await task.signal("paid", 4) is False


async def test_signal_reaches_a_run_that_works(client: Any) -> None:
    """S22: a branch gets its signal, or its deadline, while another one keeps the run alive."""
    box = await new_box(client)
    task = await client.submit(box, "go")
    run = await (await client.work(box)).event("run")
    call, holder = await begin_step(await run.branch(), "think")
    assert await run.wait_for("stop", timeout_s=0.05) is None
    waiting = asyncio.ensure_future(run.wait_for("stop"))
    await task.signal("other")
    await task.signal("stop", "now")
    assert await waiting == "now"
    await holder.finish(None)
    await call


@pytest.mark.parametrize("name", [None, "go on"])
async def test_loop_that_asks_and_saves(client: Any, name: str | None) -> None:
    """S23: after `save`, the same question gets no earlier answer. Neither does it after a crash."""
    box, options = await new_box(client), {"name": name} if name else {}
    task = await client.submit(box, "pay")
    worker = await client.work(box)
    run = await worker.event("run")
    for number, answer in enumerate(["yes", "no", "yes again"]):
        await run.ask("Go on?", **options)
        await until(task, state="input-required")
        await task.answer(answer)
        run = await worker.event("run")
        assert (run.value, run.snapshot, await run.ask("Go on?", **options)) == (
            "pay",
            number or None,
            answer,
        )
        await run.save(number + 1)
        if number == 1:
            await run.fail("crash")
            run = await worker.event("run")
            assert (run.value, run.snapshot) == ("pay", 2)


async def test_function_that_saves_and_starts_from_the_top(client: Any) -> None:
    """S23: a function that does not skip its first question still gets that answer."""
    box = await new_box(client)
    task = await client.submit(box, "go")
    worker = await client.work(box)
    answers: dict[str, str] = {}
    for question in ("Which day?", "Which hour?", "Which room?", None):
        run = await worker.event("run")
        for earlier, answer in answers.items():
            assert await run.ask(earlier) == answer
            await run.save(earlier)
        if question is not None:
            await run.ask(question)
            await until(task, state="input-required")
            await task.answer(answers.setdefault(question, model()))


async def test_question_before_the_snapshot_is_read(client: Any) -> None:
    """S29: a function asks for its parameters, and then saves its progress. After a crash, it does not ask again."""
    box, plan = await new_box(client), model()
    task = await client.submit(box, "go")
    worker = await client.work(box, reads_snapshot=False)
    await (await worker.event("run")).ask("Which day?")
    await task.answer("Monday")
    for number in range(3):
        run = await worker.event("run")
        assert await run.ask("Which day?") == "Monday"
        if number:
            assert await (run.step("plan") if number == 2 else run_step(run, "plan", plan)) == plan
        await run.save(number)
        await run.fail("crash")


async def test_loop_with_steps_and_snapshots(client: Any) -> None:
    """S23, S22: a snapshot replaces the signals and steps before it, so a conversation can use the same names for ever."""
    box, keys = await new_box(client), set()
    task = await client.submit(box, "chat")
    worker = await client.work(box)
    for number in range(3):
        await task.signal("message", text := model())
        run = await worker.event("run")
        assert (run.snapshot, await run.wait_for("message")) == (number or None, text)
        call, attempt = await begin_step(run, "reply")
        keys.add(attempt.key)
        await attempt.finish(model())
        await call
        await run.save(number + 1)
        await (run.wait_for("message") if number else run.fail("crash"))
    assert len(keys) == 3


async def test_answers_survive_waits(clocked: MemoryServer, client: Any) -> None:
    """S23: an answer from before the first step stays, and a wait is no answer. A name survives other wording."""
    box = await new_box(client)
    task = await client.submit(box, "go")
    worker = await client.work(box)
    await (await worker.event("run")).ask("Which day?")
    await task.answer(b"\xff")
    run = await worker.event("run")
    assert await run.ask("Which day?") == b"\xff"
    await run.ask(model(), name="approval", type="boolean")
    await until(task, state="input-required")
    await task.answer(False, question=(await task.tree())[0].question.id)
    for is_last in (False, True):
        run = await worker.event("run")
        assert (run.value, await run.ask("Which day?")) == ("go", b"\xff")
        assert await run.ask(model(), name="approval", type="boolean") is False
        await run.sleep("day", DAY_S)
        if not is_last:
            await until(task, waiting_code="sleep")
            clocked.advance(DAY_S)
    await run.ask(model(), name="approval", type="boolean")
    await until(task, state="input-required")


@pytest.mark.parametrize("options", [{}, {"concurrency": 1}], ids=["default", "limit"])
async def test_parent_without_steps(client: Any, options: dict[str, int]) -> None:
    """S27: it runs once. By default, it gives up its place when its child asks, and not before."""
    box, other = await new_box(client), await new_box(client)
    task, second = await client.submit(box, "refund"), await client.submit(box, "hello")
    worker, billing = await client.work(box, **options), await client.work(other)
    parent = await worker.event("run")
    call = asyncio.ensure_future(parent.call(other, "refund"))
    child = await billing.event("run")
    next_run = asyncio.ensure_future(worker.event("run"))
    await asyncio.wait([next_run], timeout=0.2)  # the worker asks the broker twice in this time
    assert (await second.status()).state == "submitted"
    await child.ask("Refund?")
    await next_question(await task.stream(questions=True))
    if options:
        await asyncio.wait([next_run], timeout=1.2)  # longer than a durable run waits
        assert (await second.status()).state == "submitted"
    else:
        await next_run
    assert await (await client.task(task.id)).answer("yes")
    child = await billing.event("run")
    await child.finish(await child.ask("Refund?"))
    await parent.finish(await call)
    assert (await task.result(), (await task.status()).attempt) == ("yes", 1)
    assert (await next_run).value == "hello"


async def test_questions_of_subtasks_in_a_group(client: Any) -> None:
    """N3: each question of a subtask comes once, and its answer reaches this subtask. Without an id, two are ambiguous."""
    box, other = await new_box(client), await new_box(client)
    group = await client.submit_many(box, ["go"])
    parent, billing = await (await client.work(box)).event("run"), await client.work(other)
    questions = await group.questions()
    asking = []
    for payload in "ab":
        await parent.submit(other, payload)
        await (await billing.event("run")).ask(f"Refund {payload}?")
        asking.append(await questions.next())
    assert [(each.index, each.question) for each in asking] == [(0, "Refund a?"), (0, "Refund b?")]
    with pytest.raises(DriverError, match="2 subtasks ask"):
        await (await client.task(parent.task)).answer("yes")
    assert [await asking[1].answer("no") for _ in range(2)] == [True, False]
    child = await billing.event("run")
    assert (child.value, await child.ask("Refund b?")) == ("b", "no")


async def test_question_beside_a_sleep_takes_bytes(client: Any) -> None:
    """S13: its id has the node 0, and is still the task's own, so the answer is a message."""
    box = await new_box(client)
    task, worker = await client.submit(box, "go"), await client.work(box)
    run = await worker.event("run")
    hold, holder = await begin_step(await run.branch(), "hold")
    asking, branch = await run.branch(), await run.branch()
    waits = asyncio.gather(asking.ask("Receipt?", name="scan"), branch.sleep("reminder", DAY_S))
    await run.progress("began")
    await holder.finish(None)
    await asyncio.gather(hold, waits)
    await until(task, state="input-required")

    question_id = (await task.tree())[0].question.id
    assert question_id.startswith("0" * 16 + ".")
    assert await task.answer(b"\x00\xff", question=question_id)
