"""A function catches the error of an agent. Each replay, in a new process, must see it again."""

import json

import pytest

from tests.integrations.frameworks.conftest import AgentUnderTest
from tests.integrations.frameworks.model_server import plan
from tests.integrations.frameworks.watching import next_question

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(120, func_only=True)]

FIRST = plan([("search", "order")], [("search", "refund by the first")])
BACKUP = plan([("search", "refund by the backup")])
OF_FIRST = ["model 0", "search order", "model 1"]
OF_BACKUP = ["model 0", "search refund by the backup", "model 1"]


@pytest.mark.parametrize(("status", "stream"), [(503, True), (400, False), (None, True)])
async def test_first_agent_does_not_continue_after_its_backup(
    stage: AgentUnderTest, status: int | None, stream: bool
) -> None:
    if status is None:
        stage.models.truncated.add("model 1")
    else:
        stage.models.outcomes["model 1"] = [status]
    stage.start(has_backup=True, stream=stream)
    task = await stage.submit([FIRST, BACKUP])
    question = await next_question(task)
    assert question.value[2] == status
    stage.start(has_backup=True, stream=stream)
    await task.answer(True, question=question)

    assert await task.result() == question.value
    assert stage.models.calls == OF_FIRST + OF_BACKUP
    reply = await stage.client.command(
        "TASK.STEPS", stage.address, task.reader.name, fields={"values": True}
    )
    assert not [row for row in reply["steps"] if row["kind"] == "warning"]
    (recorded,) = [json.dumps(row) for row in reply["steps"] if row["name"] == "agent error"]
    assert "Be friendly" not in recorded
    assert "Bearer" not in recorded


async def test_retry_continues_the_backup_that_has_failed_too(stage: AgentUnderTest) -> None:
    stage.models.outcomes["model 1"] = [503, 503, 503]
    stage.start(has_backup=True)
    task = await stage.submit([FIRST, BACKUP])
    await task.answer(True, question=await next_question(task))
    await task.result()
    assert stage.models.calls == [*OF_FIRST, *OF_BACKUP, "model 1", "model 1"]


@pytest.mark.parametrize("framework", ["pydantic_ai", "ai_sdk"], indirect=True)
async def test_first_agent_is_retried_if_its_backup_has_done_nothing(stage: AgentUnderTest) -> None:
    stage.models.outcomes["model 0"] = [503] * 4
    stage.start(has_backup=True)
    task = await stage.submit([plan([("search", "order")]), BACKUP])
    assert "<search order" in await task.result()
    assert stage.models.calls == ["model 0"] * 4 + OF_FIRST


@pytest.mark.parametrize("framework", ["ai_sdk"], indirect=True)
async def test_error_that_is_quoted_is_still_retried(stage: AgentUnderTest) -> None:
    stage.models.outcomes["model 1"] = [503, 503]
    stage.start(has_backup=True)
    await (await stage.submit([plan([("search", "order")]), None])).result()
    assert stage.models.calls == [*OF_FIRST, "log error", "model 1", "model 1"]


async def test_error_that_is_only_logged_is_still_retried(stage: AgentUnderTest) -> None:
    stage.models.outcomes["model 1"] = [503, 503]
    stage.start(has_backup=True)
    await (await stage.submit([plan([("search", "order")]), ""])).result()
    assert stage.models.calls == [*OF_FIRST, "log error", "model 1", "model 1"]
