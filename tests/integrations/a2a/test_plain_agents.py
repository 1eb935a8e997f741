"""What an A2A caller gets from a function: its memory, its result as text, and its live output."""

import asyncio
import time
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
from broker_node.access.rules.identities import new_api_key
from mq9.adapters import SessionLink
from mq9.common.config.limits import A2A_CONTEXT_BYTES_MAX
from mq9.integrations.a2a.conversations import SESSION_KEEP_S
from mq9.integrations.a2a.live_output import LIVE_OUTPUT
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


async def test_ignored_question_neither_hides_turns_nor_ends(client):
    async with serving(client, recall) as address:
        agent = plain(client, address)
        await recalled(agent, "I am Ann.", "ann", "1")
        asking = await agent.send(say("ask", context_id="1"), "ann")
        for _ in range(2):
            assert "I am Ann." in await recalled(plain(client, address), "Who am I?", "ann", "1")
        answered = await agent.send(say("yes", task_id=asking.id), "ann")
        assert values_in(answered) == ["I am Ann."]


async def test_turn_of_an_adapter_waits_for_no_ignored_question(client):
    async def chat(text: str, task: mq9.RunningTask) -> list[str] | str:
        link = SessionLink(task.link)
        stored = await link.read(enter=True)
        if stored.waits:
            return "waits"
        if text == "ask":
            await task.ask("Sure?")
        await link.append(stored.session, {"text": text})
        return "|".join(entry["text"] for entry in stored.entries.values())

    async with serving(client, chat) as address:
        agent = plain(client, address)
        await recalled(agent, "One", "ann", "1")
        await agent.send(say("ask", context_id="1"), "ann")
        assert await recalled(agent, "Two", "ann", "1") == "One"
        assert await recalled(agent, "Three", "ann", "1") == "One|Two"


async def test_simultaneous_tasks_all_get_the_earlier_turns(client):
    all_running = asyncio.Barrier(3)

    async def meet(text: str, task: mq9.RunningTask) -> str:
        if text != "first":
            await all_running.wait()
        return "turn" if task.message.context else "alone"

    async with serving(client, meet) as address:
        agent = plain(client, address)
        await recalled(agent, "first", "ann", "1")
        results = await asyncio.gather(*(recalled(agent, "next", "ann", "1") for _ in range(3)))
    assert results == ["turn"] * 3


@pytest.mark.slow
@pytest.mark.parametrize("is_answer", [False, True])
async def test_each_message_renews_the_conversation(client, is_answer):
    async with serving(client, recall) as address:
        agent, session = plain(client, address), session_address("ann", "1", address)
        asking = await agent.send(say("ask", context_id="1"), "ann")
        first = await client.mailbox_info(session)
        while time.time() < first.expires_at - SESSION_KEEP_S + 1:  # The reply has whole seconds.
            await client.query(session, limit=1)
        await agent.send(say("yes", context_id="1", task_id=asking.id if is_answer else ""), "ann")
        assert (await client.mailbox_info(session)).expires_at > first.expires_at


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
        self.output = ""  # the live output
        self.chunks: list[str] = []  # the texts of all artifact updates, as CrewAI collects them
        self._events = events

    async def until(self, output: str | None = None) -> list[Any]:
        """Read until the live output is this text or the stream ends, and return the result."""
        async for event in self._events:
            if isinstance(event, Task):
                self.task.CopyFrom(event)
            elif isinstance(event, TaskArtifactUpdateEvent):
                append_artifact_to_task(self.task, event)
                self.chunks += [part.text for part in event.artifact.parts]
            else:
                self.task.status.CopyFrom(event.status)
                if mark := MessageToDict(event.status.message.metadata).get(LIVE_OUTPUT):
                    earlier = self.output if mark == "append" else ""
                    self.output = earlier + event.status.message.parts[0].text
            if self.output == output:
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
        ("whole", TaskState.TASK_STATE_COMPLETED, ["Once upon "]),
        ("nothing", TaskState.TASK_STATE_COMPLETED, []),
        ("failure", TaskState.TASK_STATE_FAILED, []),
        ("question", TaskState.TASK_STATE_INPUT_REQUIRED, []),
    ],
)
async def test_live_output_never_becomes_part_of_the_result(client, ending, state, values):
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
        return {"result": "The end.", "whole": "Once upon "}.get(ending)

    async with serving(client, write) as address:
        agent = plain(client, address)
        caller = Collector(agent.stream(say("Write."), None))
        assert (await caller.until("Once "), caller.output) == ([], "Once ")
        has_read.put_nowait(None)
        assert (await caller.until("Once upon "), caller.output) == ([], "Once upon ")
        subscriber = Collector(agent.subscribe(caller.task.id, None, until_question=True))
        assert (await subscriber.until("Once upon "), subscriber.output) == ([], "Once upon ")
        has_read.put_nowait(None)
        for reader in (caller, subscriber):
            assert (await reader.until(), reader.task.status.state) == (values, state)
            assert reader.chunks == values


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
            await caller.until(draft)
            assert caller.output == draft
            has_read.put_nowait(None)
        assert await caller.until() == caller.chunks == ["done"]


@pytest.mark.parametrize(("modes", "output"), [((), "a"), (("application/json",), "")])
async def test_last_output_precedes_the_result_if_text_is_accepted(client, modes, output):
    async def write(_: str, task: mq9.RunningTask) -> str:
        task.emit("a")
        return "b"

    async with serving(client, write) as address:
        caller = Collector(plain(client, address).stream(say("Go.", *modes), None))
        assert (await caller.until(), caller.output) == (["b"], output)
        assert caller.task.status.state == TaskState.TASK_STATE_COMPLETED
