"""A2A agents on mailboxes, and clients of the official SDK that reach them."""

import asyncio
import uuid
from collections.abc import AsyncIterator

import pytest
from a2a.client import Client
from a2a.helpers import get_artifact_text, get_message_text, new_text_part
from a2a.server.agent_execution import AgentExecutor, RequestContext
from a2a.server.events import EventQueue
from a2a.server.tasks import TaskUpdater
from a2a.types import (
    AgentCard,
    CancelTaskRequest,
    GetTaskRequest,
    Role,
    SendMessageRequest,
    StreamResponse,
    SubscribeToTaskRequest,
    TaskState,
)
from a2a.utils.errors import InvalidParamsError, TaskNotFoundError, UnsupportedOperationError
from google.protobuf.json_format import MessageToDict

import mq9
from mq9.integrations.a2a import create_client, serve
from tests.integrations.a2a.scenario_requests import DEADLINE_S, request
from tests.integrations.a2a.scenarios import CARD, ScenarioExecutor

pytestmark = pytest.mark.anyio


@pytest.fixture
def card() -> AgentCard:
    """The card of an agent that only this test uses."""
    card = AgentCard()
    card.CopyFrom(CARD)
    card.name = f"a2a.{uuid.uuid4().hex}"
    return card


@pytest.fixture
async def agent(client: mq9.Client, card: AgentCard) -> AsyncIterator[Client]:
    """A running agent, as a client of the SDK sees it."""
    async with asyncio.timeout(DEADLINE_S), serve(client, ScenarioExecutor(), card, card.name):
        yield await create_client(client, card.name)


async def _send(agent: Client, wanted: SendMessageRequest) -> list[StreamResponse]:
    return [response async for response in agent.send_message(wanted)]


def _kinds(responses: list[StreamResponse]) -> list[str]:
    return [str(response.WhichOneof("payload")) for response in responses]


async def test_stream_of_a_task(agent: Client) -> None:
    responses = await _send(agent, request("tck-stream-artifact-chunked"))
    assert _kinds(responses) == [
        "task",
        "status_update",
        "artifact_update",
        "artifact_update",
        "status_update",
    ]
    assert responses[-1].status_update.status.state == TaskState.TASK_STATE_COMPLETED
    task = await agent.get_task(GetTaskRequest(id=responses[0].task.id))
    assert get_artifact_text(task.artifacts[0], "") == "chunk-1 chunk-2"
    assert [get_message_text(message) for message in task.history] == ["hello"]


async def test_signed_card_is_served_unchanged(client: mq9.Client, card: AgentCard) -> None:
    card.signatures.add(protected="e30", signature="AAAA")
    async with asyncio.timeout(DEADLINE_S), serve(client, ScenarioExecutor(), card, card.name):
        [found] = (await client.command("AGENT.DISCOVER", fields={"name": card.name}))["agents"]
        assert found["agent_card"] == MessageToDict(card)
        (response,) = await _send(
            await create_client(client, card.name), request("tck-message-response")
        )
        assert get_message_text(response.message) == "Direct message response"


async def test_answer_without_a_task(agent: Client) -> None:
    (response,) = await _send(agent, request("tck-message-response"))
    assert get_message_text(response.message) == "Direct message response"


async def test_question_and_answer(agent: Client) -> None:
    asked = await _send(agent, request("tck-input-required"))
    task_id = asked[0].task.id
    assert asked[-1].status_update.status.state == TaskState.TASK_STATE_INPUT_REQUIRED
    answered = await _send(agent, request("tck-complete-task", "the first one", task_id=task_id))
    assert (
        get_message_text(answered[-1].status_update.status.message)
        == "Hello from TCK: the first one"
    )
    task = await agent.get_task(GetTaskRequest(id=task_id))
    assert [get_message_text(message) for message in task.history] == [
        "hello",
        "Which one?",
        "the first one",
    ]
    with pytest.raises(UnsupportedOperationError):
        await _send(agent, request("tck-complete-task", task_id=task_id))


async def test_request_waits_for_an_offline_agent(client: mq9.Client, card: AgentCard) -> None:
    async with asyncio.timeout(DEADLINE_S):
        async with serve(client, ScenarioExecutor(), card, card.name):
            agent = await create_client(client, card.name)
        responses = agent.send_message(request("tck-artifact-text"))
        first = await anext(responses)
        assert first.task.status.state == TaskState.TASK_STATE_SUBMITTED
        task = await agent.get_task(GetTaskRequest(id=first.task.id))
        assert (task.context_id, [get_message_text(message) for message in task.history]) == (
            first.task.context_id,
            ["hello"],
        )
        async with serve(client, ScenarioExecutor(), card, card.name):
            kinds = _kinds([response async for response in responses])
            assert kinds == ["status_update", "status_update", "artifact_update", "status_update"]


async def test_large_artifact(client: mq9.Client, card: AgentCard) -> None:
    """The event is larger than the broker accepts, so the client gets the artifact from the task."""

    class Painter(ScenarioExecutor):
        async def execute(self, context: RequestContext, event_queue: EventQueue) -> None:
            updater = TaskUpdater(event_queue, str(context.task_id), str(context.context_id))
            await updater.add_artifact([new_text_part("x" * 200_000)])
            await updater.complete()

    async with asyncio.timeout(DEADLINE_S), serve(client, Painter(), card, card.name):
        agent = await create_client(client, card.name)
        responses = await _send(agent, request("paint"))
    artifacts = [
        response.artifact_update.artifact
        for response in responses
        if response.HasField("artifact_update")
    ]
    assert {len(get_artifact_text(artifact)) for artifact in artifacts} == {200_000}
    assert responses[-1].status_update.status.state == TaskState.TASK_STATE_COMPLETED


async def test_failures(client: mq9.Client, card: AgentCard) -> None:
    """An A2AError ends the task. After another exception, the agent gets the message again, with the task as it was."""
    states: list[int] = []

    class Unlucky(ScenarioExecutor):
        async def execute(self, context: RequestContext, event_queue: EventQueue) -> None:
            if context.message is not None and context.message.message_id.startswith("retry"):
                updater = TaskUpdater(event_queue, str(context.task_id), str(context.context_id))
                states.append(
                    0 if context.current_task is None else context.current_task.status.state
                )
                if len(states) == 1:
                    await updater.start_work()
                    raise ConnectionError("the model does not answer")
            await super().execute(context, event_queue)

    async with asyncio.timeout(DEADLINE_S), serve(client, Unlucky(), card, card.name):
        agent = await create_client(client, card.name)
        rejected = await _send(agent, request("tck-reject-task"))
        assert rejected[-1].status_update.status.state == TaskState.TASK_STATE_FAILED
        assert get_message_text(rejected[-1].status_update.status.message) == "rejected"
        repeated = await _send(agent, request("retry"))
        assert repeated[-1].status_update.status.state == TaskState.TASK_STATE_COMPLETED
    assert states == [0, TaskState.TASK_STATE_WORKING]


async def test_cancellation_reaches_the_agent(client: mq9.Client, card: AgentCard) -> None:
    started, cancelled = asyncio.Event(), asyncio.Event()

    class Endless(AgentExecutor):
        async def execute(self, context: RequestContext, event_queue: EventQueue) -> None:
            started.set()
            await asyncio.Event().wait()

        async def cancel(self, context: RequestContext, event_queue: EventQueue) -> None:
            cancelled.set()

    async with asyncio.timeout(DEADLINE_S), serve(client, Endless(), card, card.name):
        agent = await create_client(client, card.name)
        responses = agent.send_message(request("x"))
        task_id = (await anext(responses)).task.id
        await started.wait()
        following = agent.subscribe(SubscribeToTaskRequest(id=task_id))
        assert (await anext(following)).task.status.state == TaskState.TASK_STATE_WORKING
        task = await agent.cancel_task(CancelTaskRequest(id=task_id))
        assert task.status.state == TaskState.TASK_STATE_CANCELED
        for stream in (responses, following):
            assert [each.status_update.status.state async for each in stream] == [
                TaskState.TASK_STATE_CANCELED
            ]
        await cancelled.wait()


async def test_repeated_request_gets_the_same_task(agent: Client) -> None:
    """A client that crashed does not start its work twice."""
    wanted = request("")
    wanted.message.message_id = str(uuid.uuid4())
    first, second = await _send(agent, wanted), await _send(agent, wanted)
    assert first[0].task.id == second[0].task.id
    assert second[0].task.status.state == TaskState.TASK_STATE_COMPLETED
    wanted.message.parts[0].text = "other work"
    with pytest.raises(InvalidParamsError, match=first[0].task.id):
        await _send(agent, wanted)


async def test_plain_function_as_an_a2a_agent(client: mq9.Client) -> None:
    async def add(numbers: str, task: mq9.RunningTask) -> dict[str, int]:
        await task.progress("reading")
        more = await task.ask("more?")
        return {"sum": sum(map(int, f"{numbers} {more}".split()))}

    name = f"a2a.{uuid.uuid4().hex}"
    async with asyncio.timeout(DEADLINE_S), client.agent(name, "Adds numbers") as me, me.work(add):
        agent = await create_client(client, name)
        wanted = request("x", "1 2")
        wanted.message.metadata["trace"] = "größe 1\n2"
        asked = await _send(agent, wanted)
        assert get_message_text(asked[-1].status_update.status.message) == "more?"
        answered = await _send(agent, request("x", "3", task_id=asked[0].task.id))
        task = await agent.get_task(GetTaskRequest(id=asked[0].task.id))
    assert [
        response.artifact_update.artifact
        for response in answered
        if response.HasField("artifact_update")
    ] == task.artifacts
    assert task.artifacts[0].parts[0].data.struct_value["sum"] == 6
    sent = next(message for message in task.history if message.role == Role.ROLE_USER)
    assert (sent.message_id, sent.metadata, sent.parts) == (
        wanted.message.message_id,
        wanted.message.metadata,
        wanted.message.parts,
    )
    assert task.status.state == TaskState.TASK_STATE_COMPLETED


async def test_ids_cannot_lead_to_other_mailboxes(agent: Client) -> None:
    for task_id in ("unknown", "x.y", "new", "a b", ">"):
        with pytest.raises(TaskNotFoundError):
            await agent.get_task(GetTaskRequest(id=task_id))
