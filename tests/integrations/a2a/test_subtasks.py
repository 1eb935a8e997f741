"""For A2A, the question of a subtask is a question of the task, and a task that waits is working."""

import asyncio
import uuid
from collections.abc import AsyncIterator
from typing import Any

import pytest
from a2a.helpers import get_message_text
from a2a.types import ListTasksRequest, SendMessageRequest, Task, TaskState, TaskStatus
from a2a.utils.errors import InvalidParamsError

import mq9
from mq9.integrations.a2a.remote_agent import RemoteAgent
from tests.integrations.a2a.scenario_requests import DEADLINE_S, request

pytestmark = pytest.mark.anyio


@pytest.fixture
async def agent(client: mq9.Client) -> AsyncIterator[RemoteAgent]:
    """Its two subtasks ask at the same time."""
    name = f"a2a.{uuid.uuid4().hex}"

    async def approve(amount: int, task: mq9.RunningTask) -> bool:
        return bool(await task.ask(f"Pay {amount}?", type=bool))

    async def pay(text: str, task: mq9.RunningTask) -> Any:
        if text == "later":
            raise mq9.RetryLater(3600, "the bank is closed")
        if text == "sleep":
            await task.sleep("rest", 3600)
        approvals = await asyncio.gather(
            *(task.call(f"{name}.approve", amount, name=f"pay {amount}") for amount in (1, 2))
        )
        return " ".join(f"{amount}:{approval}" for amount, approval in enumerate(approvals, 1))

    async with (
        asyncio.timeout(DEADLINE_S),
        client.agent(name, "Pays") as parent,
        parent.work(pay),
        client.agent(f"{name}.approve", "Approves") as child,
        child.work(approve),
    ):
        yield RemoteAgent(client, parent.address, is_plain=True)


async def send(agent: RemoteAgent, wanted: SendMessageRequest) -> Task:
    task = await agent.send(wanted, None)
    assert isinstance(task, Task)
    return task


def question_in(status: TaskStatus) -> str:
    return (
        get_message_text(status.message)
        if status.state == TaskState.TASK_STATE_INPUT_REQUIRED
        else ""
    )


def answer(task: Task) -> SendMessageRequest:
    """Approves only the amount 1."""
    wanted = request("", "Yes" if question_in(task.status) == "Pay 1?" else "no", task_id=task.id)
    wanted.message.message_id = str(uuid.uuid4())
    return wanted


async def test_questions_come_one_after_the_other(agent: RemoteAgent) -> None:
    first = await send(agent, request("", "now"))
    assert first.status.message.metadata["type"] == "boolean"
    assert (await agent.get(first.id, None)).status.message == first.status.message
    listed = await agent.list(ListTasksRequest(status=TaskState.TASK_STATE_INPUT_REQUIRED), None)
    assert [each.id for each in listed.tasks] == [first.id]
    with pytest.raises(InvalidParamsError, match="boolean"):
        await send(agent, request("", "perhaps", task_id=first.id))
    wanted = answer(first)
    second = await send(agent, wanted)
    assert {question_in(first.status), question_in(second.status)} == {"Pay 1?", "Pay 2?"}
    assert question_in((await send(agent, wanted)).status) == question_in(second.status), (
        "a repeated message answers nothing"
    )
    done = await send(agent, answer(second))
    assert done.artifacts[0].parts[0].text == "1:True 2:False"


async def test_subscriber_sees_the_question_that_its_message_answers(agent: RemoteAgent) -> None:
    streamed: list[Any] = [each async for each in agent.stream(request("", "now"), None)]
    assert question_in(streamed[-1].status)
    task = Task(id=streamed[0].id)
    event: Any
    async for event in agent.subscribe(task.id, None):
        if hasattr(event, "status") and question_in(event.status):
            task.status.CopyFrom(event.status)
            wanted = answer(task)
            wanted.configuration.return_immediately = True
            await send(agent, wanted)
    assert (await agent.get(task.id, None)).artifacts[0].parts[0].text == "1:True 2:False"


@pytest.mark.parametrize("how", ["later", "sleep"])
async def test_task_that_waits_is_working(agent: RemoteAgent, client: mq9.Client, how: str) -> None:
    task = await send(agent, request("", how, is_immediate=True))
    while (await client.task(f"{agent._mail_address}/{task.id}").status()).waiting_code != "sleep":
        # a wait has no event
        await client.task(f"{agent._mail_address}/{task.id}").reader.get(
            after=1 << 40, max_wait_ms=100
        )
    assert (await agent.get(task.id, None)).status.state == TaskState.TASK_STATE_WORKING
    assert (
        len((await agent.list(ListTasksRequest(status=TaskState.TASK_STATE_WORKING), None)).tasks)
        == 1
    )
