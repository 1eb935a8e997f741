"""What a caller can do with a task: local, across a link, sealed, and both."""

from pathlib import Path
from typing import Any

import pytest

from sdk.conformance.driver import Driver, DriverError
from sdk.conformance.stepping import next_question, run_step, until
from sdk.conformance.ways import Way, new_mailbox, sites, way

__all__ = ["sites", "way"]

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(120, func_only=True)]

CONTENT = b"\xff\x00 a scan"


@pytest.fixture
def scan(tmp_path: Path) -> Path:
    (tmp_path / "scan.pdf").write_bytes(CONTENT)
    return tmp_path / "scan.pdf"


async def running_parent(way: Way, payload: object = "plan") -> tuple[Any, Any]:
    """Return a task in the cluster of the caller, and its run."""
    box = await new_mailbox(way.caller)
    task = await way.caller.submit(box, payload, **way.sealed_for("planner"))
    return task, await (await way.caller.work(box)).event("run")


async def test_life_of_a_task(way: Way) -> None:
    """S80: a question, live output, a signal, steps, a retry, a corrected input and a deletion."""
    task, worker = await way.submit("first"), await way.agent.work(way.box)
    await (await worker.event("run")).fail("wrong input", state="failed")
    await until(task, state="failed", reason="wrong input")
    await task.retry(input="second")
    await (await worker.event("run")).ask("Day?")
    question = await next_question(await task.stream(questions=True))
    assert await task.answer("Monday", question=question.id)

    run = await worker.event("run")
    assert (run.value, await run.ask("Day?")) == ("second", "Monday")
    await run.finish("booked")
    assert await task.result() == "booked"
    assert [each.state for each in await task.tree()] == ["completed"]
    assert len(await task.attempts()) == 3
    await task.delete()

    task = await way.submit("third")
    run = await worker.event("run")
    await run_step(run, "charge", "receipt")
    await run.fail("no stock", state="failed")
    await until(task, state="failed")
    assert [each.kind for each in await task.steps()] == ["step"]
    await task.retry()
    assert await task.signal("stock", 7)
    run = await worker.event("run")
    assert (await run.step("charge"), await run.wait_for("stock")) == ("receipt", 7)
    await run.emit("packing")
    assert (await (await task.stream()).next()).value == "packing"
    await task.cancel()
    await until(task, state="canceled")


async def test_names_and_groups(way: Way) -> None:
    """S80: the name of an agent, a task group, `signal_or_submit` and `find_task`."""
    name = f"Desk {way.box}"
    await way.agent.agent_register({"name": name, "mailbox": way.box})
    group = await way.caller.submit_many(way.address(name), ["a", "b"], **way.sealed_for())
    worker = await way.agent.work(way.box)
    for _ in range(2):
        run = await worker.event("run")
        await run.finish(run.value.upper())
    assert await group.results() == ["A", "B"]

    options = {"msg_id": "order 7", "signal": "item", "value": "lamp", **way.sealed_for()}
    task = await way.caller.signal_or_submit(way.address(name), "cart", **options)
    run = await worker.event("run")
    await run.finish(await run.wait_for("item"))
    assert await task.result() == "lamp"
    found = await way.caller.find_task(way.address(), "order 7")
    assert task.id.startswith(found.id)
    assert ((await task.status()).msg_id != "order 7") == way.differs("`msg_id` in the status")


async def test_files_and_large_values(way: Way, sdk: Driver, scan: Path) -> None:
    """S80: a file in the input, and a file in a result that is larger than a message."""
    task = await way.submit({"scan": scan})
    run = await (await way.agent.work(way.box)).event("run")
    assert await sdk.call("", "read_file", run.value["scan"]) == CONTENT
    text = "x" * 1_100_000
    await run.finish({"same": run.value["scan"], "new": [scan], "text": text})
    result = await task.result()
    assert result["text"] == text
    for file in (result["same"], *result["new"]):
        assert await sdk.call("", "read_file", file) == CONTENT


async def test_subtask_with_files(way: Way, sdk: Driver, scan: Path) -> None:
    """S81: a parent passes its file to a subtask, and the subtask's file to its own caller."""
    task, parent = await running_parent(way, {"scan": scan})
    child = await parent.submit(way.address(), parent.value, msg_id="a", **way.sealed_for())
    run = await (await way.agent.work(way.box)).event("run")
    assert await sdk.call("", "read_file", run.value["scan"]) == CONTENT
    await run.finish({"report": scan})
    await parent.finish(await child.result())
    assert await sdk.call("", "read_file", (await task.result())["report"]) == CONTENT


async def test_subtask_asks_and_is_canceled(way: Way) -> None:
    """S81: the question of a subtask gets its answer, and the subtask ends with its parent."""
    task, parent = await running_parent(way)
    started = await parent.submit(way.address(), "refund", msg_id="a", **way.sealed_for())
    child, worker = await way.caller.task(started.id), await way.agent.work(way.box)
    await (await worker.event("run")).ask("Refund?")
    asked = child if way.is_sealed else task
    question = await next_question(await asked.stream(questions=True))
    assert await asked.answer("yes", question=question.id)
    assert await (await worker.event("run")).ask("Refund?") == "yes"
    await task.cancel()
    await until(child, state="canceled")


async def test_exceptions_of_the_manual(way: Way, sdk: Driver) -> None:
    """S80, S81: each listed feature differs in exactly the ways that the manual names."""
    task = await way.submit("go")
    assert (await task.input() != "go") == way.differs("`input`")
    with way.refusal_of("`token`"):
        await task.token(ttl_s=600, may_answer=False)
    if not way.is_sealed or sdk.language == "python":  # Typed clients lack the option.
        with way.refusal_of("`schedule`"):
            await way.caller.schedule(way.address(), "0 7 29 feb *", "go", **way.sealed_for())
    run = await (await way.agent.work(way.box)).event("run")
    with way.refusal_of("default answer"):
        await run.ask("Day?", timeout_s=600, default="Monday")

    _, parent = await running_parent(way)
    start = parent.submit(way.address("nobody"), "go", msg_id="a", **way.sealed_for())
    if way.differs("missing mailbox"):
        await until(await way.caller.task((await start).id), state="rejected")
    else:
        with pytest.raises(DriverError, match="MAILBOX_NOT_FOUND"):
            await start
