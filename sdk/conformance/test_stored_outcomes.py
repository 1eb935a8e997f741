"""Types and releases lose no result and no answer, and a question blocks no subtask."""

import asyncio
from typing import Any

import pytest

from mq9.testing.server import MemoryServer
from sdk.conformance.driver import Driver
from sdk.conformance.sealed import PLANNER, TRANSLATOR
from sdk.conformance.stepping import client, clocked, new_box, next_question, run_step, until

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(60, func_only=True)]
__all__ = ["client", "clocked"]  # fixtures


async def test_wrong_type_pauses_and_keeps_the_step(sdk: Driver, client: Any) -> None:
    """S60: the step has acted. A release with the right type continues without repeating it."""
    box = await new_box(client, max_deliver=1)
    task, old = await client.submit(box, "go"), await client.work(box, version="v1")
    run = await old.event("run")
    if sdk.language == "js":  # it has no types at run time
        assert await run_step(run, "charge", "receipt") == "receipt"
        return
    await run_step(run, "charge", "receipt", type="integer")
    await until(task, state="working", waiting_code="paused", failed_attempts=0)

    run = await (await client.work(box, version="v2")).event("run")
    await run.finish(await run.step("charge"))
    assert await task.result() == "receipt"


@pytest.mark.parametrize("name", [None, "size"], ids=["snapshot", "rows"])
async def test_stored_answer_is_not_judged_again(client: Any, name: str | None) -> None:
    """S61: a release removes the choice that the caller has made."""
    box, options = await new_box(client), {"name": name} if name else {}
    task, worker = await client.submit(box, "go"), await client.work(box)
    await (await worker.event("run")).ask("Size?", choices=["small", "huge"], **options)
    await until(task, state="input-required")
    await task.answer("huge")
    run = await worker.event("run")
    assert await run.ask("Size?", choices=["small", "huge"], **options) == "huge"
    await run.ask("Ship?")
    await until(task, state="input-required")
    await task.answer("today")

    run = await worker.event("run")
    assert await run.ask("Size?", choices=["small", "large"], **options) == "huge"
    await run.finish(await run.ask("Ship?"))
    assert await task.result() == "today"


@pytest.mark.parametrize("is_sealed", [False, True], ids=["plain", "sealed"])
async def test_subtask_resumes_a_task_that_asks(
    clocked: MemoryServer, sdk: Driver, is_sealed: bool
) -> None:
    """S62: the function gets the result without an answer, and the question keeps its id."""
    caller = await sdk.connect(clocked.url, **PLANNER)
    agent = await sdk.connect(clocked.url, **TRANSLATOR)
    box, other = await new_box(agent), await new_box(agent)
    task = await caller.submit(box, "go", **{"seal_for": "translator"} if is_sealed else {})
    worker, expert = await agent.work(box), await agent.work(other)

    async def begin_both() -> tuple[Any, asyncio.Future[Any], asyncio.Future[Any]]:
        run = await worker.event("run")
        child = await run.submit(other, "Which?", name="agent", plain=True)
        person, subtask = await run.branch("person"), await run.branch("agent")
        # The step keeps the run alive until both branches wait.
        holding = asyncio.ensure_future(run.step("hold"))
        attempt = None if runs else await run.event("try")
        asking = asyncio.ensure_future(person.ask("Which?", name="person"))
        waiting = asyncio.ensure_future(subtask.wait(child.ref))
        if attempt is not None:
            await attempt.finish(None)
        await holding
        runs.append(run)
        return run, asking, waiting

    runs: list[Any] = []
    _, *calls = await begin_both()
    question = await next_question(await task.stream(questions=True))
    await (await expert.event("run")).finish("the blue one")

    _, asking, waiting = await begin_both()
    assert await waiting == "the blue one"
    calls.append(asking)
    await until(task, state="input-required")
    assert await task.answer("the red one", question=question.id)

    run, asking, waiting = await begin_both()
    await run.finish([await waiting, await asking])
    assert await task.result() == ["the blue one", "the red one"]
    for call in calls:
        call.cancel()
    await asyncio.gather(*calls, return_exceptions=True)
