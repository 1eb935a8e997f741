"""What an A2A caller gets from a function: its memory, its result as text, and its live output."""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest
from a2a.helpers import new_text_message
from a2a.server.events import Event
from a2a.server.tasks.task_manager import append_artifact_to_task
from a2a.types import (
    ListTasksRequest,
    Role,
    SendMessageRequest,
    Task,
    TaskArtifactUpdateEvent,
    TaskState,
)
from google.protobuf.json_format import MessageToDict

import mq9
from mq9.access.identities import new_api_key
from mq9.common.config.limits import A2A_CONTEXT_BYTES_MAX
from mq9.integrations.a2a.records import session_address
from mq9.integrations.a2a.remote_agent import RemoteAgent
from tests.integrations.a2a.scenario_requests import DEADLINE_S

pytestmark = pytest.mark.anyio

SECRET_ID = "0b6f3c1e-7d52-4a49-9c0e-5f2a8d6b1e34"


@asynccontextmanager
async def serving(client: mq9.Client, function: Any) -> AsyncIterator[str]:
    """Run a function as an agent, and yield its address."""
    async with (
        asyncio.timeout(DEADLINE_S),
        client.agent(f"a2a.{uuid.uuid4().hex}", "Talks") as me,
        me.work(function, concurrency=5),
    ):
        yield me.address


def plain(client: mq9.Client, address: str) -> RemoteAgent:
    return RemoteAgent(client, address, is_plain=True)


def say(text: str, *modes: str, **fields: str) -> SendMessageRequest:
    request = SendMessageRequest(message=new_text_message(text, role=Role.ROLE_USER, **fields))
    request.configuration.accepted_output_modes.extend(modes)
    return request


def values_in(task: Task) -> list[Any]:
    parts = [MessageToDict(part) for artifact in task.artifacts for part in artifact.parts]
    return [part.get("text", part.get("data")) for part in parts]


# --- Conversations --------------------------------------------------------------------------------


async def recall(text: str, task: mq9.RunningTask) -> str:
    if text == "ask":
        await task.ask("Sure?")
    return "|".join(each["text"] for each in task.message.context if each["role"] == "caller")


async def recalled(agent: RemoteAgent, text: str, caller: str, context_id: str) -> str:
    return values_in(await agent.send(say(text, context_id=context_id), caller))[0]


@pytest.mark.parametrize(
    ("caller", "context_id"), [("", SECRET_ID), ("ann", "1"), ("ann", "x" * A2A_CONTEXT_BYTES_MAX)]
)
async def test_context_gives_an_agent_its_turns_with_one_caller(client, caller, context_id):
    async with serving(client, recall) as address, serving(client, recall) as other:
        assert await recalled(plain(client, address), "I am Ann.", caller, context_id) == ""
        agent = plain(client, address)  # This is another gateway.
        assert await recalled(agent, "I am Bob.", "bob", context_id) == ""
        assert await recalled(agent, "Hello.", caller, str(uuid.uuid4())) == ""
        assert await recalled(plain(client, other), "Hi.", caller, context_id) == ""
        assert await recalled(agent, "Who am I?", caller, context_id) == "I am Ann."
        assert (await agent.list(ListTasksRequest(context_id=context_id), caller)).total_size == 2


async def test_context_of_0_10_keeps_its_session(client):
    session = session_address("ann", "1")
    await client.mailbox_create(session, exist_ok=True)
    async with serving(client, recall) as address:
        await (await client.submit(address, "One", session=session)).result()
        await plain(client, address).send(say("Two", context_id="1"), "ann")
        reply = await client.command("TASK.LIST", address, fields={})
    assert [each["session"] for each in reply["tasks"]] == [session, session]


async def test_anonymous_callers_share_nothing_through_a_guessable_id(client):
    async with serving(client, recall) as address:
        for text in ("I am Ann.", "Who am I?"):
            assert await recalled(plain(client, address), text, "", "default") == ""


async def test_task_that_overlaps_a_turn_is_no_turn(client):
    async with serving(client, recall) as address:
        agent = plain(client, address)
        asking = await agent.send(say("ask", context_id="1"), "ann")
        assert await recalled(plain(client, address), "Meanwhile.", "ann", "1") == ""
        await agent.cancel(asking.id, "ann")
        assert "ask" in await recalled(agent, "Afterwards.", "ann", "1")


async def test_one_of_simultaneous_tasks_is_a_turn(client):
    all_running = asyncio.Barrier(3)

    async def meet(text: str, task: mq9.RunningTask) -> str:
        if text != "first":
            await all_running.wait()
        return "turn" if task.message.context else "alone"

    async with serving(client, meet) as address:
        agent = plain(client, address)
        await recalled(agent, "first", "ann", "1")
        results = await asyncio.gather(*(recalled(agent, "next", "ann", "1") for _ in range(3)))
    assert sorted(results) == ["alone", "alone", "turn"]


@pytest.mark.slow
async def test_gateway_remembers_only_with_the_grant_receive(start_server, tmp_path):
    url = start_server(access_file=str(tmp_path / "access"), token="t0ken").url
    reader, sender = new_api_key("reader"), new_api_key("sender")
    grants = ["reader may send >", "reader may manage, receive a2a.>", "sender may send >"]
    document = "\n".join([reader[1], sender[1], *grants, "sender may manage a2a.>"])
    async with (
        asyncio.timeout(DEADLINE_S),
        mq9.connect(url, token="t0ken") as admin,
        admin.agent("talker", "Talks") as me,
        me.work(recall),
    ):
        await admin.access_set(document, await admin.access_get())
        for key, expected in ((reader[0], "I am Ann."), (sender[0], "")):
            async with mq9.connect(url, token=key) as gateway:
                await recalled(plain(gateway, "talker"), "I am Ann.", "ann", "1")
                assert await recalled(plain(gateway, "talker"), "Who?", "ann", "1") == expected


@pytest.mark.slow
async def test_long_id_in_a_tenant_opens_a_task_without_memory(start_server, tmp_path):
    url = start_server(access_file=str(tmp_path / "access"), token="t0ken").url
    async with (
        mq9.connect(url, token="t0ken", tenant="acme") as client,
        serving(client, recall) as address,
    ):
        agent = plain(client, address)
        for context_id, expected in ((SECRET_ID, "I am Ann."), ("x" * 60, "")):
            await recalled(agent, "I am Ann.", "ann", context_id)
            assert await recalled(agent, "Who am I?", "ann", context_id) == expected


# --- Results and live output ----------------------------------------------------------------------


class Collector:
    """Applies the events of a stream to a task, as the official SDK does."""

    def __init__(self, events: AsyncIterator[Event]) -> None:
        self.task = Task()
        self._events = events

    async def until(self, text: str | None = None) -> list[Any]:
        """Read until the artifact has this text or the stream ends, and return its values."""
        async for event in self._events:
            if isinstance(event, Task):
                self.task.CopyFrom(event)
            elif isinstance(event, TaskArtifactUpdateEvent):
                append_artifact_to_task(self.task, event)
            else:
                self.task.status.CopyFrom(event.status)
            if text is not None and "".join(values_in(self.task)) == text:
                break
        return values_in(self.task)


@pytest.mark.parametrize(
    ("modes", "has_text"),
    [
        ((), True),
        (("application/json", "Text/Plain; charset=utf-8"), True),
        (("text",), True),
        (("*/*",), True),
        (("application/json",), False),
    ],
)
async def test_structured_result_is_also_text_if_accepted(client, modes, has_text):
    async def forecast(city: str) -> dict[str, Any]:
        return {"city": city, "degrees": 21}

    expected = [{"city": "Köln", "degrees": 21}, '{"city": "Köln", "degrees": 21}'][: 1 + has_text]
    async with serving(client, forecast) as address:
        agent = plain(client, address)
        sent = await agent.send(say("Köln", *modes), None)
        assert values_in(sent) == values_in(await agent.get(sent.id, None)) == expected
        assert await Collector(agent.stream(say("Köln", *modes), None)).until() == expected


@pytest.mark.parametrize(
    ("ending", "state", "values"),
    [
        ("result", TaskState.TASK_STATE_COMPLETED, ["The end."]),
        ("nothing", TaskState.TASK_STATE_COMPLETED, [""]),
        ("failure", TaskState.TASK_STATE_FAILED, [""]),
        ("question", TaskState.TASK_STATE_INPUT_REQUIRED, [""]),
    ],
)
async def test_end_of_a_stream_replaces_the_live_output(client, ending, state, values):
    has_read = asyncio.Queue()

    async def write(_: str, task: mq9.RunningTask) -> str | None:
        task.emit("Hmm.", type="reasoning")
        for word in ("Once ", "upon "):
            task.emit(word)
            await has_read.get()
        if ending == "failure":
            raise mq9.TaskFailed("no ink")
        if ending == "question":
            await task.ask("More?")
        return "The end." if ending == "result" else None

    async with serving(client, write) as address:
        agent = plain(client, address)
        caller = Collector(agent.stream(say("Write."), None))
        assert await caller.until("Once ") == ["Once "]
        has_read.put_nowait(None)
        assert await caller.until("Once upon ") == ["Once ", "upon "]
        subscriber = Collector(agent.subscribe(caller.task.id, None, until_question=True))
        assert await subscriber.until("Once upon ") == ["Once upon "]
        has_read.put_nowait(None)
        for reader in (caller, subscriber):
            assert (await reader.until(), reader.task.status.state) == (values, state)


async def test_new_attempt_replaces_the_output_of_the_previous_one(client):
    has_read = asyncio.Queue()
    drafts = ["wrong", "right"]

    async def write(_: str, task: mq9.RunningTask) -> str:
        task.emit(drafts.pop(0))
        await has_read.get()
        if drafts:
            raise mq9.RetryLater(0.01)
        return "done"

    async with serving(client, write) as address:
        caller = Collector(plain(client, address).stream(say("Write."), None))
        for draft in ("wrong", "right"):
            assert await caller.until(draft) == [draft]
            has_read.put_nowait(None)
        assert await caller.until() == ["done"]


@pytest.mark.parametrize(("modes", "texts"), [((), ["a", "b"]), (("application/json",), ["b"])])
async def test_last_output_precedes_the_result_if_text_is_accepted(client, modes, texts):
    async def write(_: str, task: mq9.RunningTask) -> str:
        task.emit("a")
        return "b"

    async with serving(client, write) as address:
        events = [each async for each in plain(client, address).stream(say("Go.", *modes), None)]
    chunks = [each for each in events if isinstance(each, TaskArtifactUpdateEvent)]
    assert [each.artifact.parts[0].text for each in chunks] == texts
    assert [each.last_chunk for each in chunks] == [text == "b" for text in texts]
