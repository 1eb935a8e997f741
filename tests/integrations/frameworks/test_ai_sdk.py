"""What only the AI SDK has: tools without `execute`, and the labels of the JavaScript client."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

import mq9
from tests.integrations.frameworks.conftest import Stage, open_stage
from tests.integrations.frameworks.model_server import ModelServer, plan
from tests.integrations.frameworks.test_adapters import make_keys, next_question
from tests.support.server import ServerProcess

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.parametrize("framework", ["ai_sdk"], indirect=True)]


async def test_call_without_a_result_does_not_end_the_chat(stage: Stage) -> None:
    talk = {"session": await stage.client.mailbox_create(ttl_s=600), "context": 1024}
    assert await (await stage.submit(plan([("locate", "a")]), **talk)).result() == {"text": "a"}
    task = await stage.submit(plan([("locate", "b"), ("send", "c")]), **talk)
    await task.answer(True, question=await next_question(task))
    assert "<send c" in await task.result()
    assert json.dumps(stage.models.requests[-1]).count("before this call had a result") == 2


async def test_hand_off_relays_types_and_sources(stage: Stage) -> None:
    async def helper(_: str, task: mq9.RunningTask) -> str:
        task.emit("Hm.", type="reasoning", source="desk")
        return "done"

    async with stage.client.work(stage.helper, helper):
        task = await stage.submit(plan([("transfer_to_helper", "a")]))
        parts = [(part.type, part.source, part.value) async for part in task.stream(typed=True)]
    assert ("reasoning", "tester/transfer_to_helper/desk", "Hm.") in parts


async def test_labels_of_a_sealed_task_are_sealed(
    framework: str, shared_server: ServerProcess, models: ModelServer, templates: Any, tmp_path: Path
) -> None:
    keys = {name: str(value) for name, value in make_keys(tmp_path).options("planner").items()}
    async with open_stage(shared_server.url, models, templates(framework), **keys) as stage:
        task = await stage.submit(plan([("search", "a")]), seal_for="planner")
        for typed, types in ((False, ["text"]), (True, ["text", "tool_call", "tool_result"])):
            labels = {(part.type, part.source) async for part in task.stream(typed=typed) if part.kind == "part"}
            assert labels == {(each, "tester") for each in types}
        stored = json.dumps(await stage.client.command("TASK.STREAM", stage.address, task.reader.name, fields={"typed": True}))
        assert not [word for word in ("tester", "search", "tool_call") if word in stored]
