"""The explicit forms behave alike in each language, and write the same rows.

python_forms.py has the programs. Each one ends with a wait for the signal `end`.
"""

import re
from typing import Any
from uuid import UUID

import pytest

import mq9
from mq9.testing.server import MemoryServer
from sdk.conformance.stepping import DAY_S, client, clocked, next_question, until

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(90, func_only=True)]
__all__ = ["client", "clocked"]  # fixtures


async def begin(client: Any, program: str, *items: str) -> tuple[str, Any, Any]:
    """The mailbox, the task and the worker."""
    # Anyone may read the rows of a mailbox with a name.
    box = (await client.mailbox_create("forms", ttl_s=30 * DAY_S, retry_delay_s=[0])).address
    task = await client.submit(box, {"program": program, "items": list(items)})
    return box, task, await client.work(box, forms=True)


async def tries(worker: Any, count: int) -> dict[str, Any]:
    """The next tries of steps, by their labels."""
    events = [await worker.event("try") for _ in range(count)]
    return {event.name: event for event in events}


async def rows_of(server: MemoryServer, task: Any, prefix: str = "") -> list[tuple[str, str, Any]]:
    async with mq9.connect(server.url) as reader:
        steps = await reader.task(task.id).steps()
    return [(each.kind, each.name, each.result) for each in steps if each.name.startswith(prefix)]


async def until_row(server: MemoryServer, task: Any, kind: str, name: str) -> None:
    while not any(row[0] == kind for row in await rows_of(server, task, name)):
        pass


async def replayed_result(server: MemoryServer, task: Any) -> Any:
    """The result of a run that has replayed the whole program."""
    await until_row(server, task, "wait", "end")
    await until(task, waiting_code="signal")
    await task.signal("end")
    result = await task.result()
    assert not [row for row in await rows_of(server, task) if row[0] == "warning"]
    return result


async def test_order_of_completion(clocked: MemoryServer, client: Any) -> None:
    """S50: across suspensions and a crash. Leaving the loop cancels a wait, and starts no item."""
    box, task, worker = await begin(client, "orders", "a", "b", "stop")
    for label, attempt in (await tries(worker, 2)).items():
        await attempt.finish(label.upper())
    await until(task, waiting_code="signal")
    await task.signal("b")
    crashed = await worker.event("try")
    await worker.stop()

    worker = await client.work(box, forms=True)
    repeated = await worker.event("try")
    assert (repeated.name, repeated.key) == ("stop", crashed.key)
    await repeated.finish("STOP")
    await task.signal("stop")
    assert await replayed_result(clocked, task) == [["b", "B"], ["stop", "STOP"]]

    (_, name, start), *decisions = await rows_of(clocked, task, "orders")
    keys = ["ac8d8342bbb2", "c100f95c1913"]  # SHA-256 of the JSON of "a" and "b"
    assert (name, start["limit"], start["keys"][:2]) == ("orders:start", 2, keys)
    assert decisions == [("step", "orders:done", each) for each in ([1], [2], [])]


async def test_error_of_an_item(clocked: MemoryServer, client: Any) -> None:
    """S50: the running step is stored, and the next attempt repeats only the failed one."""
    _, task, worker = await begin(client, "payments", "a", "b")
    first = await tries(worker, 2)
    await first["a"].fail("the bank is down")
    await until_row(clocked, task, "failure", "pay")
    await first["b"].finish("B")
    again = await worker.event("try")
    assert (again.name, again.key) == ("a", first["a"].key)
    await again.finish("A")
    assert await replayed_result(clocked, task) == ["A", "B"]
    kinds = [kind for kind, _, _ in await rows_of(clocked, task, "payments:done")]
    assert kinds.count("failure") == 1


async def test_release_adds_the_first_key(clocked: MemoryServer, client: Any) -> None:
    """S50: the next attempt recognizes the items, and repeats only the failed step."""
    _, task, worker = await begin(client, "first_key", "a", "b")
    await (await worker.event("try")).finish("A")
    failed = await worker.event("try")
    await failed.fail("the bank is down")
    again = await worker.event("try")
    assert (again.name, again.key) == ("b", failed.key)
    await again.finish("B")
    assert await replayed_result(clocked, task) == ["A", "B"]


@pytest.mark.parametrize("step_defers", [True, False])
async def test_deferral_in_a_timeout(clocked: MemoryServer, client: Any, step_defers: bool) -> None:
    """S51: a deferral of a week ends at the deadline, and the block expires then."""
    _, task, worker = await begin(client, "deferral")
    poll = await worker.event("try")
    if step_defers:
        await poll.fail("pending", delay_s=7 * DAY_S)
    else:
        await poll.finish(None)
    await until(task, waiting_code="sleep")
    clocked.advance(DAY_S + 600)
    assert await replayed_result(clocked, task) == "expired"


@pytest.mark.parametrize("is_timely", [True, False])
async def test_timeout(clocked: MemoryServer, client: Any, is_timely: bool) -> None:
    """S51: no worker runs at the deadline. The time of the last signal decides."""
    box, task, worker = await begin(client, "deadline", "a", "b")
    await task.signal("a")
    await until_row(clocked, task, "wait", "b")
    await until(task, waiting_code="signal")
    await worker.stop()
    clocked.advance(DAY_S - 600 if is_timely else DAY_S + 600)
    await task.signal("b")
    clocked.advance(1200)

    await client.work(box, forms=True)
    assert await replayed_result(clocked, task) == ["a", "b" if is_timely else "expired"]
    start, sleep = await rows_of(clocked, task, "day")
    assert (start[:2], sleep[:2]) == (("step", "day:start"), ("sleep", "day"))
    assert start[2].keys() == {"id", "deadline_ms"}


async def test_approvals(clocked: MemoryServer, client: Any) -> None:
    """S52: a yes, a no, and no answer."""
    _, task, _ = await begin(client, "approvals", "first", "second", "third")
    parts = await task.stream(questions=True)
    for answer in (True, False):
        await task.answer(answer, question=(await next_question(parts)).id)
    assert (await next_question(parts)).value == "third"
    clocked.advance(DAY_S + 1)
    assert await replayed_result(clocked, task) == [True, False, False]


async def test_approval_needs_its_words(clocked: MemoryServer, client: Any) -> None:
    """S52: code outside steps changes the question, and its name does not carry the yes over."""
    _, task, _ = await begin(client, "offer", "Pay 5?", "Pay 5000?")
    parts = await task.stream(questions=True)
    await task.answer(True, question=(await next_question(parts)).id)
    second = await next_question(parts)
    assert second.value == "Pay 5000?"
    await task.answer(False, question=second.id)
    await until_row(clocked, task, "wait", "end")
    await until(task, waiting_code="signal")
    await task.signal("end")
    assert await task.result() is False


async def test_recorded_values(clocked: MemoryServer, client: Any) -> None:
    """S52: the time is that of the broker, also if it is the first call of the task."""
    clocked.advance(DAY_S)
    _, task, worker = await begin(client, "values")
    shown = await worker.event("try")
    await shown.finish(None)
    assert await replayed_result(clocked, task) == shown.name

    rows = {name: result for _, name, result in await rows_of(clocked, task, "mq9:")}
    time_ms, uuid, number = shown.name.split()
    assert (int(time_ms), uuid) == (rows["mq9:now"], rows["mq9:uuid"])
    assert int(time_ms) == pytest.approx(clocked.clock.real_ms(), abs=600_000)
    assert (UUID(uuid).version, len(bytes.fromhex(rows["mq9:random"]))) == (4, 16)
    assert 0 <= float(number) < 1


async def test_retry_later_repeats_only_the_named_error(client: Any) -> None:
    """S32: both errors have a fallback, and one text contains the other. The retry gets a notice."""
    _, task, worker = await begin(client, "checkout", "card", "ship")
    for name, text in (("card", "overloaded"), ("ship", "ship: overloaded")):
        await (await tries(worker, 1))[name].fail(text)
        await (await tries(worker, 1))["fallback"].finish(None)
    repeated = await worker.event("try")
    assert repeated.name == "ship"
    (notice,) = [each.error for each in await task.steps() if each.kind == "warning"]
    assert re.search(r"(?i)fallback. has followed .*ship.*attempts.*on_?abort", notice)
    await repeated.finish(None)
    await task.signal("end")
    await task.result()
