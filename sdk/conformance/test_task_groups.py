"""Many tasks with one status and one cancellation."""

from typing import Any

import pytest

from sdk.conformance.driver import Driver, DriverError
from sdk.conformance.sealed import PLANNER, TRANSLATOR
from tests.support.server import ServerProcess

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(60, func_only=True)]


async def test_results_of_a_group(client: Any) -> None:
    """N1: `as_completed` returns tasks in the order of their ends, and `results` in the order of the payloads."""
    box = (await client.mailbox_create(ttl_s=600)).address
    group = await client.submit_many(box, ["first", {"second": 2}])
    worker = await client.work(box, concurrency=2)
    runs = {str(run.value): run for run in [await worker.event("run"), await worker.event("run")]}
    completed = await group.as_completed()
    await runs["{'second': 2}"].finish([2])
    task = await completed.next()
    assert (task.index, await task.result()) == (1, [2])
    await runs["first"].finish("one")
    assert (await completed.next()).index == 0
    assert await completed.next() is None
    assert await (await client.task_group(group.id)).results() == ["one", [2]]
    status = await group.status()
    assert (status.count, status.sent, status.states, status.ended, status.canceled) == (
        2,
        2,
        {"completed": 2},
        True,
        False,
    )


async def test_coordinator_finds_and_cancels_its_group(client: Any) -> None:
    """N2: the same `msg_id` gives the same group. After its cancellation, all tasks end, and `results` raises TaskFailed."""
    box, payloads = (
        (await client.mailbox_create(ttl_s=600)).address,
        [f"part {index}" for index in range(3)],
    )
    group = await client.submit_many(box, payloads, msg_id="job")
    assert (await client.submit_many(box, payloads, msg_id="job")).id == group.id
    assert (await group.status()).states == {"submitted": 3}
    await group.cancel("too late")
    with pytest.raises(DriverError, match="too late") as failure:
        await group.results()
    assert failure.value.kind == "TaskFailed"
    status = await group.status()
    assert (status.states, status.ended, status.canceled) == ({"canceled": 3}, True, True)


@pytest.mark.parametrize("is_sealed", [False, True])
async def test_caller_answers_the_questions(
    sdk: Driver, shared_server: ServerProcess, is_sealed: bool
) -> None:
    """N3: a caller that may only send gets each question once, and an answer is only for the question that it has read."""
    caller, agent = (
        await sdk.connect(shared_server.url, **PLANNER),
        await sdk.connect(shared_server.url, **TRANSLATOR),
    )
    box = await agent.mailbox_create(ttl_s=600)
    group = await caller.submit_many(
        box.send_address, ["a", "b"], **({"seal_for": "translator"} if is_sealed else {})
    )
    questions = await group.questions()
    worker = await agent.work(box.address)
    for _ in range(2):
        run = await worker.event("run")
        await (run.finish("A") if run.value == "a" else run.ask("Which language?"))
    first = await questions.next()
    assert (first.index, first.question) == (1, "Which language?")
    waiting = await group.questions(follow=False)
    same = await waiting.next()
    assert (same.id, await waiting.next()) == (first.id, None)
    assert await first.answer("French")
    run = await worker.event("run")
    assert await run.ask("Which language?") == "French"
    await run.ask({"formal": [True, False]})
    second = await questions.next()
    assert (second.index, second.question, await same.answer("German")) == (
        1,
        {"formal": [True, False]},
        False,
    )
    assert await second.answer(True)
    await (await worker.event("run")).finish("B")
    assert (await questions.next(), await group.results()) == (None, ["A", "B"])
