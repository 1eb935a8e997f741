"""A function continues where it has stopped: steps, their output, and the ends of a task. docs/build/steps.md is the manual."""

import asyncio
import json
import time
from dataclasses import dataclass
from typing import Any

import pytest

import mq9
from mq9.testing.server import MemoryServer
from sdk.conformance.driver import Driver, DriverError
from sdk.conformance.sealed import PLANNER, TRANSLATOR
from sdk.conformance.stepping import (
    DAY_S,
    Page,
    begin_step,
    client,
    clocked,
    model,
    new_box,
    run_step,
    until,
)

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(60, func_only=True)]
__all__ = ["client", "clocked"]  # fixtures


async def test_later_runs_get_the_results(client: Any, sdk: Driver, clocked: MemoryServer) -> None:
    """S16: only the interrupted step runs again, with the same key. Changed code adds and drops steps."""
    box = await new_box(client)
    results = [model(), {"text": model(), "list": [1, None]}, None, b"\xff\x00", model() * 100_000]
    task = await client.submit(box, "go")
    worker = await client.work(box)
    run = await worker.event("run")
    assert [await run_step(run, "think", each) for each in results] == results
    await run_step(run, "dropped", model())
    call, interrupted = await begin_step(run, "send")
    await interrupted.fail("no connection")
    with pytest.raises(DriverError, match="no connection"):
        await call
    await run.rethrow()

    run = await worker.event("run")
    call, added = await begin_step(run, "added")
    await added.finish(1)
    await call
    assert [await run.step("think") for _ in results] == results
    call, repeated = await begin_step(run, "send")
    assert repeated.key == interrupted.key != added.key
    await repeated.finish("sent")
    await run.finish(await call)
    assert await task.result() == "sent"
    stranger = await sdk.connect(clocked.url)  # Results belong to the owner of the mailbox.
    assert (await (await stranger.task(task.id)).steps())[0].result is None
    steps = await (await client.task(f"{box}/{task.id.rpartition('/')[2]}")).steps()
    assert any(each.kind == "warning" for each in steps)
    steps = [each for each in steps if each.kind != "warning"]
    names = [*["think"] * 5, "dropped", "send", "added", "send"]
    assert [(each.name, each.kind) for each in steps] == list(
        zip(names, [*["step"] * 6, "failure", "step", "step"], strict=True)
    )
    assert (steps[0].result, steps[0].attempt, steps[-1].attempt) == (results[0], 1, 2)
    assert "no connection" in steps[6].error
    assert [each.number for each in await task.steps(after=steps[-2].number)] == [steps[-1].number]


@dataclass
class Pet:
    name: str


@dataclass
class Dog(Pet):
    tricks: int


async def test_steps_of_a_python_worker_show_only_their_results(
    client: Any, clocked: MemoryServer
) -> None:
    """S16: the fields from which a replay restores a type are no part of the result."""

    def adopt() -> list[Pet]:
        return [Dog("Rex", 2)]

    async def work(_: str, task: mq9.RunningTask) -> bool:
        await task.step("adopt", adopt)
        return bool(await task.ask("Keep?", type=bool, name="keep"))

    box = await new_box(client)
    async with mq9.connect(clocked.url) as python, python.work(box, work):
        task = await python.submit(box, "go")
        await anext(part async for part in task.stream(questions=True))
        await task.answer(True)
        await task.result()
    steps = await (await client.task(f"{box}/{task.id.rpartition('/')[2]}")).steps()
    assert [each.result for each in steps] == [[{"name": "Rex", "tricks": 2}], True]


async def test_branches_change_their_order(client: Any) -> None:
    """S17: equal names belong to their input, and equal calls to their branch, whichever comes first."""
    box, texts = await new_box(client), {name: model() for name in ("a", "b", "first", "second")}
    await client.submit(box, "go")
    worker = await client.work(box)
    run = await worker.event("run")
    one, two = await run.branch("one"), await run.branch("two")
    await run_step(two, "read", texts["b"], input="b")
    await run_step(one, "read", texts["a"], input="a")
    (first_call, first), (second_call, second) = (
        await begin_step(one, "draft"),
        await begin_step(two, "draft"),
    )
    assert first.key != second.key
    await second.finish(texts["second"])
    await second_call
    await first.finish(texts["first"])
    await first_call
    await run.fail("crash")

    run = await worker.event("run")
    one, two = await run.branch("one"), await run.branch("two")
    assert list(await asyncio.gather(one.step("read", input="a"), two.step("read", input="b"))) == [
        texts["a"],
        texts["b"],
    ]
    assert list(await asyncio.gather(two.step("draft"), one.step("draft"))) == [
        texts["second"],
        texts["first"],
    ]


async def test_answer_waits_for_its_own_branch(client: Any) -> None:
    """S17: while a branch works, a stored answer waits for its own question, although a new one has its name and position."""
    box = await new_box(client)
    task = await client.submit(box, "go")
    worker = await client.work(box)
    await (await worker.event("run")).ask("first?", name="approval")
    await until(task, state="input-required")
    await task.answer("for the first")

    run = await worker.event("run")
    busy, new, late = [await run.branch() for _ in range(3)]
    call, step = await begin_step(busy, "slow")
    asking = asyncio.ensure_future(new.ask("second?", name="approval"))
    assert not (await asyncio.wait([asking], timeout=0.2))[0]
    assert await late.ask("first?", name="approval") == "for the first"
    await step.finish(1)
    await asyncio.gather(call, asking)
    await until(task, state="input-required")
    assert (await task.tree())[0].question.value == "second?"


async def test_step_inside_a_step(client: Any) -> None:
    """S17, S26: an inner step belongs to the outer one, so it shifts no count. A step cannot wait."""
    box, text = await new_box(client), model()
    await client.submit(box, "go")
    worker = await client.work(box)
    run = await worker.event("run")
    call, branch = await begin_step(run, "outer")
    await run_step(branch, "think", "inner")
    with pytest.raises(DriverError, match="inside a step"):
        await branch.sleep("pause", DAY_S)
    await branch.finish("outer")
    await call
    await run_step(run, "think", text)
    await run.fail("crash")
    run = await worker.event("run")
    assert [await run.step("outer"), await run.step("think")] == ["outer", text]


async def test_retries_of_a_step(clocked: MemoryServer, client: Any) -> None:
    """S18: tries count across runs, and a long pause needs no worker. The last failure is stored, until the task is retried."""
    box, options = await new_box(client), {"attempts": 3, "retry_delay_s": [0, DAY_S]}
    task = await client.submit(box, "go")
    worker = await client.work(box)
    run = await worker.event("run")
    call, first = await begin_step(run, "pay", **options)
    await first.fail("busy")
    await (await run.event("try")).fail("busy")
    await until(task, waiting_code="sleep")
    await call
    clocked.advance(DAY_S)

    run = await worker.event("run")
    call, third = await begin_step(run, "pay", **options)
    assert third.key == first.key
    await third.fail("still busy")
    with pytest.raises(DriverError, match=r"pay has failed in try 3.*still busy.*TASK_FAILED"):
        await call
    await run.fail("crash")
    run = await worker.event("run")
    with pytest.raises(DriverError, match="still busy"):
        await run.step("pay", **options)
    await run.rethrow()
    await until(task, state="failed")
    await task.retry()
    assert await run_step(await worker.event("run"), "pay", "paid", **options) == "paid"


async def test_time_limit_of_a_step(client: Any) -> None:
    """S18: a try that takes too long fails."""
    box = await new_box(client)
    await client.submit(box, "go")
    run = await (await client.work(box)).event("run")
    with pytest.raises(DriverError, match=r"try 2.*took longer than 0.05 s"):
        await run.step("hang", timeout_s=0.05, attempts=2, retry_delay_s=[0])


async def test_retry_of_the_task(client: Any) -> None:
    """S19: `retry` keeps steps, answers and subtasks. From a step on, all of them are new, also their keys."""
    box, other, draft = await new_box(client), await new_box(client), model()
    task = await client.submit(box, "go")
    worker = await client.work(box)
    run = await worker.event("run")
    await run_step(run, "plan", "plan")
    call, first = await begin_step(run, "draft")
    await first.finish(draft)
    await call
    await run.ask(draft, name="approval")
    await task.answer("yes")
    child: Any = None
    for is_retried in (False, True):
        run = await worker.event("run")
        assert [
            await run.step("plan"),
            await run.step("draft"),
            await run.ask(draft, name="approval"),
        ] == ["plan", draft, "yes"]
        child = await run.submit(other, model(), name="review")
        await run.fail("a bug", state="failed")
        await until(child, state="canceled")
        await (task.retry(from_step="draft") if is_retried else task.retry())

    run = await worker.event("run")
    assert await run.step("plan") == "plan"
    call, second = await begin_step(run, "draft")
    assert second.key != first.key
    await second.finish(model())
    assert (await run.submit(other, await call, name="review")).id != child.id
    await run.ask(await call, name="approval")
    await until(task, state="input-required")


async def test_output_of_steps(client: Any) -> None:
    """S24: the page has each part of a stored step once, and none of a failed try."""
    box = await new_box(client)
    task = await client.submit(box, "go")
    worker, page = await client.work(box), Page(await task.stream())
    run = await worker.event("run")
    await run.emit("<")
    call, first = await begin_step(run, "write", attempts=2, retry_delay_s=[0])
    await first.emit("wrong")
    assert await page.read_until("wrong") == "<wrong"
    await first.fail("overloaded")
    second = await run.event("try")
    await second.emit("right")
    assert await page.read_until("right") == "<right"
    await second.finish(None)
    await call
    await run.fail("crash")
    run = await worker.event("run")
    await run.emit("<")
    await run.step("write", attempts=2, retry_delay_s=[0])
    await run.emit(">")
    assert await page.read_until(">") == "<right>"


async def test_output_of_a_child(client: Any) -> None:
    """S24: a parent withdraws what it has passed on from a failed attempt of its child."""
    box, other = await new_box(client), await new_box(client)
    task = await client.submit(box, "go")
    parent, worker, page = (
        await (await client.work(box)).event("run"),
        await client.work(other),
        Page(await task.stream()),
    )
    await parent.emit("<")
    relayed = asyncio.ensure_future(parent.relay((await parent.submit(other, "write")).ref))
    child = await worker.event("run")
    await child.emit("wrong")
    assert await page.read_until("wrong") == "<wrong"
    await child.fail("overloaded")
    child = await worker.event("run")
    await child.emit("right")
    assert await page.read_until("right") == "<right"
    await child.finish("done")
    assert await relayed == "done"


async def has_prompt_part(task: Any, writer: Any, subtask_box: str = "") -> bool:
    """Whether a second part arrives within a few round trips. A slow machine can hide a batch.

    With `subtask_box`, the writer submits a subtask after that part.
    """
    page = Page(await task.stream())
    for number in range(30):
        end_s = time.monotonic() + 0.05  # No batch that begins now ends so early.
        await writer.emit(f"<{number}")
        await page.read_until(f"<{number}")
        reading = asyncio.ensure_future(page.read_until(f"{number}>"))
        await writer.emit(f"{number}>")
        if subtask_box:
            await writer.submit(subtask_box, number)
        for _ in range(6):
            await task.status()
        await asyncio.wait([reading], timeout=max(0, end_s - time.monotonic()))
        is_prompt = reading.done()
        await reading
        if is_prompt:
            return True
    return False


async def test_subtask_ends_the_batch(client: Any) -> None:
    """Y11: a question of the subtask would overtake the text that it is about."""
    box, other = await new_box(client), await new_box(client)
    task = await client.submit(box, "report")
    parent = await (await client.work(box)).event("run")
    assert await has_prompt_part(task, parent, subtask_box=other)
    await parent.finish("done")


async def test_relayed_parts_join_no_batch(client: Any) -> None:
    """Y11: a part does not wait again at each level of a tree."""
    box, other = await new_box(client), await new_box(client)
    task = await client.submit(box, "report")
    parent = await (await client.work(box)).event("run")
    relayed = asyncio.ensure_future(parent.relay((await parent.submit(other, "write")).ref))
    child = await (await client.work(other, batch_output=False)).event("run")
    assert await has_prompt_part(task, child)
    await child.finish("done")
    assert await relayed == "done"


@pytest.mark.parametrize("end", ["cancel", "fail"])
async def test_clean_up(clocked: MemoryServer, client: Any, end: str) -> None:
    """S25: the steps of `on_abort` run in reverse order, after a run that repeats nothing. Each one is stored."""
    box, other, booking = await new_box(client), await new_box(client), model()
    task = await client.submit(box, "trip")
    worker = await client.work(box)
    run = await worker.event("run")
    await run.on_abort("cancel hotel")
    await run_step(run, "hotel", booking)
    await run.submit(other, "flight")
    await run.on_abort("cancel flight")
    if end == "cancel":
        await run.wait_for("paid")
        await until(task, waiting_code="signal")
        await task.cancel()
    else:
        await run.fail("no money", state="failed")
    await until(task, has_ended=True)
    clocked.advance(2)

    for names in (["cancel flight", "cancel hotel"], ["cancel hotel"]):
        run = await worker.event("run")
        assert (run.value, run.task) == ("trip", task.id)
        await run.on_abort("cancel hotel")
        assert await run.step("hotel") == booking
        await run.submit(other, "flight")
        await run.on_abort("cancel flight")
        await run.step("never runs")
        for name in names:
            undo = await worker.event("cleanup")
            assert undo.name == name
            await (
                undo.fail("no connection")
                if name == "cancel hotel" and len(names) == 2
                else undo.finish(None)
            )
    [cleanup] = [each for each in (await client.task_list(box)).tasks if each.id != task.id]
    await (await client.task(cleanup.id)).result()
    assert len((await client.task_list(other)).tasks) == 1


async def test_failed_clean_up_refuses_a_retry(clocked: MemoryServer, client: Any) -> None:
    """S25: a task cannot start over until its clean-up has succeeded."""
    box = await new_box(client, max_deliver=1)
    task = await client.submit(box, "order")
    worker = await client.work(box)
    run = await worker.event("run")
    await run.on_abort("refund")
    await run_step(run, "charge", 5)
    await run.fail("no stock", state="failed")
    await until(task, has_ended=True)
    clocked.advance(2)

    async def replay() -> Any:
        run = await worker.event("run")
        await run.on_abort("refund")
        await run.step("charge")
        await run.step("never runs")
        return await worker.event("cleanup")

    await (await replay()).fail("the bank is down")
    [listed] = [each for each in (await client.task_list(box)).tasks if each.id != task.id]
    cleanup = await client.task(listed.id)
    await until(cleanup, state="failed")
    with pytest.raises(DriverError) as refusal:
        await task.retry()
    assert (refusal.value.kind, refusal.value.code) == ("RequestError", "NOT_COMPENSATED")

    await cleanup.retry()
    await (await replay()).finish(None)
    await cleanup.result()
    await task.retry()
    await run_step(await worker.event("run"), "charge", 5)


async def test_completed_task_has_no_clean_up(client: Any) -> None:
    """S25: `on_abort` has no effect if the task completes."""
    box = await new_box(client)
    task = await client.submit(box, "trip")
    run = await (await client.work(box)).event("run")
    await run.on_abort("cancel hotel")
    await run.finish("booked")
    assert await task.result() == "booked"
    assert len((await client.task_list(box)).tasks) == 1


async def test_errors_in_a_group(client: Any) -> None:
    """S26: TaskFailed and RetryLater keep their meaning in the error that concurrent calls have in this language."""
    box = await new_box(client, max_deliver=1)
    failing, later = await client.submit(box, "a"), await client.submit(box, "b")
    worker = await client.work(box)
    await (await worker.event("run")).fail("no such page", state="rejected", grouped=True)
    await until(failing, state="rejected", reason="no such page")
    await (await worker.event("run")).fail("no quota", delay_s=0, grouped=True)
    await (await worker.event("run")).finish("done")
    assert await later.result() == "done"


async def test_invalid_call_fails_at_once(client: Any) -> None:
    """S26: no attempt can repair a sleep of two years, or a question that is too large."""
    box = await new_box(client)
    worker = await client.work(box)
    for call, arguments, text in (
        ("sleep", ("long", 730 * DAY_S), "365 days"),
        ("ask", ("x" * 100_000,), "too large"),
    ):
        task = await client.submit(box, "go")
        run = await worker.event("run")
        with pytest.raises(DriverError, match=text):
            await getattr(run, call)(*arguments)
        await run.rethrow()
        await until(task, state="failed", attempt=1)


async def test_sends_arrive_once(clocked: MemoryServer, client: Any) -> None:
    """S28: a message leaves with its step, or with the next wait. Neither a failed try nor a later run sends it."""
    box, out = await new_box(client), await new_box(client)
    task = await client.submit(box, "go")
    worker = await client.work(box)
    run = await worker.event("run")
    call, first = await begin_step(run, "notify", attempts=2, retry_delay_s=[0])
    await first.send(out, "of a failed try")
    await first.fail("busy")
    second = await run.event("try")
    await second.send(out, "of the step")
    await second.finish(None)
    await call
    await run.send(out, text := model())
    await run.sleep("day", DAY_S)
    await until(task, waiting_code="sleep")
    assert [each.payload for each in await client.query(out)] == [b"of the step", text.encode()]
    clocked.advance(DAY_S)

    run = await worker.event("run")
    await run.step("notify", attempts=2, retry_delay_s=[0])
    await run.send(out, model())
    await run.sleep("day", DAY_S)
    await run.send(out, "last")
    await run.finish(None)
    await task.result()
    assert [each.payload for each in await client.query(out)] == [
        b"of the step",
        text.encode(),
        b"last",
    ]


async def test_sealed_task(clocked: MemoryServer, sdk: Driver) -> None:
    """X12: steps, answers and signals work as in a plain task. The broker has none of their texts, and cannot end a sleep."""
    planner, translator = (
        await sdk.connect(clocked.url, **PLANNER),
        await sdk.connect(clocked.url, **TRANSLATOR),
    )
    box, secret, large = await new_box(translator), model(), model() * 20_000
    task = await planner.submit(box, "go", seal_for="translator")
    worker = await translator.work(box, sealed_only=True)
    run = await worker.event("run")
    assert [await run_step(run, "secret name", each) for each in (secret, large)] == [secret, large]
    await run.ask(secret, name="secret question")
    await until(task, state="input-required")
    assert await task.answer("secret answer")
    for has_signal in (False, True, True):
        run = await worker.event("run")
        assert (run.value, run.message.sender) == ("go", "planner")
        assert [await run.step("secret name") for _ in range(2)] == [secret, large]
        assert await run.ask("other words", name="secret question") == "secret answer"
        value = await run.wait_for("secret signal")
        if has_signal:
            assert value == "secret value"
            await run.sleep("secret sleep", DAY_S)
        await until(task, waiting_code="sleep" if has_signal else "signal")
        if has_signal:
            clocked.advance(DAY_S)
        else:
            await task.signal("secret signal", "secret value")

    async with mq9.connect(clocked.url) as reader:
        name = run.task.rpartition("/")[2]
        stored = [
            await reader.command(each, box, name, fields={"values": True})
            for each in ("TASK.STEPS", "TASK.SIGNALS")
        ]
    assert (
        sum(each["kind"] not in ("calls", "warning") for each in stored[0]["steps"]),
        len(stored[1]["signals"]),
    ) == (6, 1)
    assert not any(text in json.dumps(stored) for text in ("secret", secret))
    await (await worker.event("run")).fail("a bug", state="failed")
    await until(task, state="failed")
    await task.retry(from_step="secret name")
    assert await run_step(await worker.event("run"), "secret name", "new") == "new"


async def test_sealed_child_of_a_plain_parent(clocked: MemoryServer, sdk: Driver) -> None:
    """X12: the rows of the parent have neither the result of a sealed child, nor a hash of its payload."""
    planner, translator = (
        await sdk.connect(clocked.url, **PLANNER),
        await sdk.connect(clocked.url, **TRANSLATOR),
    )
    box, other = await new_box(planner), await new_box(translator)
    worker, specialist = await planner.work(box), await translator.work(other)
    keys = set()
    for _ in range(2):
        await planner.submit(box, "go")
        run, payload, secret = await worker.event("run"), model(), model()
        child = await run.submit(other, payload, name="help", seal_for="translator")
        await (await specialist.event("run")).finish(secret)
        await until(child, state="completed")
        assert await run.wait(child.ref) == secret
        await run.fail("crash")
        run = await worker.event("run")
        assert await run.call(other, payload, name="help", seal_for="translator") == secret
        await run.finish(None)
        async with mq9.connect(clocked.url) as reader:
            stored = await reader.command(
                "TASK.STEPS", box, run.task.rpartition("/")[2], fields={"values": True}
            )
        assert secret not in json.dumps(stored)
        keys.add(stored["steps"][0]["key"])
    assert len(keys) == 1


@pytest.mark.parametrize("has_step", [False, True], ids=["snapshot", "journal"])
async def test_is_replaying(client: Any, *, has_step: bool) -> None:
    """S96: each place between two calls is new in exactly one run."""
    box = await new_box(client)
    worker, task = await client.work(box), await client.submit(box, "order")
    seen = []
    for number in range(3):
        run = await worker.event("run")
        places = [await run.is_replaying()]
        if has_step:
            await (run.step("load") if number else run_step(run, "load", 1))
            assert await run.is_replaying() is places[0]
        for question in ("First?", "Second?"):
            if await run.ask(question) is None:
                await until(task, state="input-required")
                await task.answer("yes", question=(await task.tree())[0].question.id)
                break
            places.append(await run.is_replaying())
        else:
            await run.finish(None)
        seen.append(places)
    await task.result()
    assert seen == [[False], [True, False], [True, True, False]]
