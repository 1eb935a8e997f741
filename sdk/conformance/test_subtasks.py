"""Agents pass work on: subtasks, values with files, and questions with choices. docs/build/tasks.md is the manual."""

from pathlib import Path
from typing import Any

import pytest

import mq9
from sdk.conformance.driver import Driver, DriverError
from sdk.conformance.sealed import PLANNER, TRANSLATOR
from tests.support.server import ServerProcess

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(60, func_only=True)]

CONTENT = b"\xff\x00 a scan"


@pytest.fixture
def scan(tmp_path: Path) -> Path:
    (tmp_path / "scan.pdf").write_bytes(CONTENT)
    return tmp_path / "scan.pdf"


@pytest.fixture
async def other(client: Any) -> str:
    """The mailbox of the children."""
    return str((await client.mailbox_create(ttl_s=600)).address)


async def test_same_child_in_each_attempt(client: Any, box: str, other: str, scan: Path) -> None:
    """S10: the same call finds the same child, also in another order and with a file. A cancellation reaches the children."""
    task = await client.submit(box, "go", retry_delay_s=[0])
    worker = await client.work(box)
    run = await worker.event("run")
    ids = [(await run.submit(other, payload)).id for payload in ("a", "a", {"scan": scan})]
    named = await run.submit(other, "first wording", msg_id="step")
    await run.fail("crash")
    run = await worker.event("run")
    child = await run.submit(other, "second wording", msg_id="step")
    assert child.id == named.id
    assert [(await run.submit(other, payload)).id for payload in ({"scan": scan}, "a", "a")] == [
        ids[2],
        *ids[:2],
    ]
    root, *children = await task.tree()
    assert (root.id, root.state) == (task.id, "working")
    assert sorted((each.id, each.parent, each.state) for each in children) == sorted(
        (each, "", "submitted") for each in {*ids, child.id}
    )
    assert len(children) == 4
    await task.cancel()
    # The parent's own handle raises TASK_ENDED as soon as its worker knows of the cancellation.
    with pytest.raises(DriverError, match="TASK_FAILED"):
        await (await client.task(child.id)).result()


async def test_child_in_the_own_mailbox(client: Any, box: str) -> None:
    """S11: one worker is enough for a parent and its child, which comes before other tasks."""
    task = await client.submit(box, "parent")
    await client.submit(box, "later")
    worker = await client.work(box)
    parent = await worker.event("run")
    await parent.submit(box, "child", msg_id="step")
    child = await worker.event("run")
    assert child.value == "child"
    await child.fail("not mine", state="rejected")
    with pytest.raises(DriverError, match="is rejected: not mine"):
        await parent.call(box, "child", msg_id="step")
    await parent.rethrow()
    with pytest.raises(DriverError, match="not mine"):
        await task.result()
    assert (await task.status()).state == "failed"


async def test_question_of_a_child(client: Any, box: str, other: str) -> None:
    """S12, O4: the stream of the parent has the question, and continues behind a cursor. Only a choice is an answer."""
    task = await client.submit(box, "go")
    parent, worker = await (await client.work(box)).event("run"), await client.work(other)
    await parent.emit("one")
    first = await (await task.stream()).next()
    await parent.submit(other, "refund", msg_id="step")
    await (await worker.event("run")).ask("Refund?", choices=[True, False])
    part = await (await task.stream(questions=True, after=first.cursor)).next()
    assert (part.kind, part.text, part.value.value, part.value.choices) == (
        "question",
        "",
        "Refund?",
        [True, False],
    )
    assert (await task.tree())[1].question.id == part.value.id
    with pytest.raises(DriverError, match="must be one of"):
        await task.answer("perhaps", question=part.value.id)
    assert [await task.answer(answer, question=part.value.id) for answer in (False, True)] == [
        True,
        False,
    ]
    child = await worker.event("run")
    assert await child.ask("Refund?", choices=[True, False]) is False
    await child.finish("refused")
    await parent.finish(await parent.call(other, "refund", msg_id="step"))
    last = await (await task.stream(questions=True, after=part.cursor)).next()
    assert (last.kind, last.value) == ("result", "refused")


async def test_default_answer(client: Any, box: str) -> None:
    """S13: at its deadline, a question gets its default, which need not have its type."""
    await client.submit(box, "go")
    worker = await client.work(box)
    run = await worker.event("run")
    with pytest.raises(DriverError, match="INVALID_REQUEST"):
        await run.ask("How many?", default="none")
    options = {"type": "integer", "timeout_s": 0.05, "default": "none"}
    await run.ask("How many?", **options)
    assert await (await worker.event("run")).ask("How many?", **options) == "none"


async def test_files_are_passed_on(
    sdk: Driver, client: Any, box: str, other: str, scan: Path
) -> None:
    """B7: a file in a value survives a question, and reaches a child and the caller as the same object."""
    task = await client.submit(box, {"subject": "refund", "scans": [scan]})
    worker, specialist = await client.work(box), await client.work(other)
    await (await worker.event("run")).ask("Sure?")
    await task.answer("yes")
    parent = await worker.event("run")
    (file,) = parent.value["scans"]
    assert (parent.value["subject"], file["$stored"]["name"], file["$stored"]["size"]) == (
        "refund",
        "scan.pdf",
        len(CONTENT),
    )
    whole = await parent.submit(other, file)
    child = await specialist.event("run")
    assert child.value == CONTENT
    await child.finish(await child.file())
    assert await whole.result() == CONTENT
    await parent.finish({"same": file, "new": scan})
    result = await task.result()
    for each in (result["same"], result["new"], (await task.input())["scans"][0]):
        assert await sdk.call("", "read_file", each) == CONTENT
    reference = (await task.status()).result["same"]
    for message in (parent.message, child.message):
        assert reference["$object"]["id"].encode() in message.payload
    await client.submit(other, {"scan": reference})
    assert (await specialist.event("run")).value == {"scan": reference}, (
        "without the header, it is an ordinary value"
    )


async def test_sealed(
    sdk: Driver, shared_server: ServerProcess, box: str, other: str, scan: Path
) -> None:
    """X11: files, choices and subtasks of a sealed task. No key and no traceback reaches the broker."""
    translator = await sdk.connect(shared_server.url, **TRANSLATOR)
    worker = await translator.work(box)
    async with mq9.connect(shared_server.url, **PLANNER) as planner:
        task = await planner.submit(box, {"scan": scan}, seal_for="translator", retry_delay_s=[0])
        same = await (await sdk.connect(shared_server.url, **PLANNER)).task(task.id)
        run = await worker.event("run")
        with pytest.raises(DriverError, match="INVALID_REQUEST"):
            await run.ask("Day?", timeout_s=60, default="Monday")
        await run.fail("a secret")
        stream = await same.stream(questions=True)
        for answer in ("Sunday", "Monday"):  # the worker asks again after the first one
            await (await worker.event("run")).ask("Day?", choices=["Monday"])
            while (part := await stream.next()).kind != "question":
                assert part.kind == "restart"
            assert (part.value.value, part.value.choices) == ("Day?", [])
            assert await same.answer(answer, question=part.value.id)
        run = await worker.event("run")
        assert await run.ask("Day?", choices=["Monday"]) == "Monday"
        await run.submit(other, run.value, plain=True)
        (plain,) = await planner.query(other)
        assert "key" not in plain.json()["scan"]["$object"]
        assert await plain.value["scan"].aread() == CONTENT
        with pytest.raises(DriverError, match=r"(?i)msg_?id"):
            await run.submit(other, run.value, seal_for="planner")
        async with planner.work(other, lambda value: value):
            await run.finish(await run.call(other, run.value, seal_for="planner", msg_id="step"))
        assert await (await task.result())["scan"].aread() == CONTENT
        assert {
            each.traceback
            for each in await planner.task(f"{box}/{run.task.rpartition('/')[2]}").attempts()
        } == {""}
