"""Live output with types and sources, from the function of a worker to its readers."""

import asyncio
from typing import Any

import pytest

import mq9
from mq9.integrations.agent_output import AgentOutput, Hold

pytestmark = pytest.mark.anyio


async def seen(task: mq9.Task, *, typed: bool = True) -> list[tuple[str, str, Any]]:
    """All that a reader gets, also parts that become void. It answers each question with yes."""
    parts = []
    async for part in task.stream(typed=typed, questions=True):
        if part.kind == "question":
            await task.answer(True, question=part.value)
        elif part.kind in ("part", "summary"):
            parts.append((part.type, part.source, part.value))
    return parts


async def test_replayed_step_keeps_its_labels(client: mq9.Client, box: mq9.Mailbox) -> None:
    async def work(_: str, task: mq9.RunningTask) -> None:
        async def model() -> None:
            response = AgentOutput(task, "desk").response()
            response.reasoning("Hm.")
            response.text("Hello")
            response.tool_call("c1", "look", '{"order": 7}')
            response.tool_result("c1", "look", "x" * 100_000)
            task.emit({"$part": "custom", "value": 1})

        await task.step("model", model)
        await task.ask("Go on?", type=bool)

    async with client.work(box, work):
        task = await client.submit(box, "")
        await seen(task)
    plain = [("text", "desk", "Hello"), ("text", "", {"$part": "custom", "value": 1})]
    assert await seen(task, typed=False) == plain
    assert await seen(task) == [
        ("reasoning", "desk", "Hm."),
        plain[0],
        ("tool_call", "desk", {"name": "look", "arguments": {"order": 7}}),
        (
            "tool_result",
            "desk",
            {"name": "look", "output": "x" * 4000 + " [truncated from 100000 characters]"},
        ),
        plain[1],
    ]


async def test_held_text_never_leaves_the_worker(client: mq9.Client, box: mq9.Mailbox) -> None:
    async def work(_: str, task: mq9.RunningTask) -> None:
        async def guarded() -> None:
            with Hold():
                with Hold() as inner:
                    task.emit("blocked by the outer hold")
                    inner.open()
                task.emit("never released")

        await task.step("tool", guarded)
        with Hold("text") as hold:
            await task.step("first", lambda: task.emit("blocked"))
            hold.discard()
            await task.step("second", lambda: task.emit("good"))
            task.emit(1, type="custom")
            hold.release()
            await task.ask("Go on?", type=bool)

    async with client.work(box, work):
        task = await client.submit(box, "")
        assert {value for _, _, value in await seen(task)} == {1, "good"}
    assert await seen(task) == [("custom", "", 1), ("text", "", "good")]


async def test_relay_frees_the_worker_for_a_silent_child(
    client: mq9.Client, box: mq9.Mailbox
) -> None:
    async def work(role: str, task: mq9.RunningTask) -> Any:
        if role == "parent":
            return await task.relay(await task.submit(box, "child"), source="billing", idle_s=0.01)
        task.emit("Hm.", type="reasoning", source="refunds")
        task.emit("Done.")
        return 7

    async with client.work(box, work, concurrency=1), asyncio.timeout(60):
        task = await client.submit(box, "parent")
        assert await task.result() == 7
    assert await seen(task) == [
        ("reasoning", "billing/refunds", "Hm."),
        ("text", "billing", "Done."),
    ]


@pytest.mark.parametrize(
    "label", [{"type": "Text"}, {"type": "reasoning"}, {"source": "x" * 257}, {"id": 7}]
)
async def test_wrong_label_is_an_error(
    client: mq9.Client, box: mq9.Mailbox, label: dict[str, Any]
) -> None:
    async def work(_: str, task: mq9.RunningTask) -> None:
        task.emit(1, **label)

    async with client.work(box, work):
        with pytest.raises(mq9.TaskFailed, match="a part"):
            await (await client.submit(box, "", max_deliver=1)).result()
