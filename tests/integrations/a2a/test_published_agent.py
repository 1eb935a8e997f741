"""`mq9.a2a.Mq9A2AAgent`: the A2A interface of the published SDK."""

import asyncio
import uuid
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Any

import pytest
from a2a.helpers import new_text_artifact
from a2a.server.agent_execution import RequestContext
from a2a.server.events import EventQueue
from a2a.types import (
    AgentCard,
    TaskArtifactUpdateEvent,
    TaskState,
    TaskStatus,
    TaskStatusUpdateEvent,
)
from google.protobuf.json_format import MessageToDict

import mq9
import mq9.client
from mq9.a2a import Mq9A2AAgent
from mq9.a2a.client import Mq9A2AClient
from mq9.client.agents.workers import WATCH_AFTER_S
from mq9.integrations.a2a import create_client
from mq9.integrations.a2a.records import state_name, state_value
from mq9.integrations.a2a.task_log import all_task_ids
from tests.integrations.a2a.scenario_requests import DEADLINE_S, request
from tests.support.server import ServerProcess

pytestmark = [pytest.mark.anyio, pytest.mark.slow]


class Pair:
    """An agent that does what a text says, and a caller that collects its replies."""

    def __init__(self, url: str) -> None:
        self.address, self.inbox = f"agent.{uuid.uuid4().hex}", f"caller.{uuid.uuid4().hex}"
        self.agent, self.caller = Mq9A2AAgent(server=url), Mq9A2AClient(url)
        self.handled: list[str] = []
        self.task_id = ""  # of the latest reply
        self._replies: asyncio.Queue[RequestContext] = asyncio.Queue()
        self.caller.on_message(lambda context, _: self._replies.put(context))

    async def start(self, **options: Any) -> None:
        self.agent.on_message(**options)(self._handle)
        await self.agent.connect()
        assert await self.agent.create_mailbox(self.address, ttl=3600) == self.address

    async def _handle(self, context: RequestContext, queue: EventQueue) -> None:
        text = context.get_user_input()
        self.handled.append(text)
        if context.current_task is not None:
            await queue.enqueue_event(context.current_task)
        if text == "raise":
            raise KeyError(text)
        if text in ("working", "input-required", "auth-required"):
            status = TaskStatus(state=state_value(text))
            await queue.enqueue_event(TaskStatusUpdateEvent(status=status))
        elif text != "silent":
            artifact = new_text_artifact("upper", text.upper())
            await queue.enqueue_event(TaskArtifactUpdateEvent(artifact=artifact))
        if text == "working":
            await asyncio.Event().wait()

    async def send(self, text: str, task_id: str = "") -> int:
        message = request("any", text, task_id=task_id)
        return await self.caller.send_message(self.address, message, reply_to=self.inbox)

    async def reply(self) -> RequestContext:
        context = await asyncio.wait_for(self._replies.get(), DEADLINE_S)
        self.task_id = str(context.task_id)
        return context

    async def outcome(self) -> tuple[str, str]:
        """Return the state in the next last reply, and the text of the replies up to it."""
        text = ""
        while True:
            context = await self.reply()
            text += context.get_user_input()
            state = context.call_context.state
            if state["headers"].get("mq9-a2a-last") == "true":
                return state_name(state["event"].status.state), text


@pytest.fixture
async def pair(shared_server: ServerProcess) -> AsyncIterator[Pair]:
    both = Pair(shared_server.url)
    await both.start()
    await both.caller.connect()
    await both.caller.create_mailbox(both.inbox)
    yield both
    await both.agent.close()
    await both.caller.close()


async def test_each_request_gets_one_last_reply(pair: Pair) -> None:
    outcomes = {
        "hello": ("completed", "HELLO"),
        "raise": ("failed", "KeyError"),
        "silent": ("completed", ""),
        "auth-required": ("auth-required", ""),
        "input-required": ("input-required", ""),
    }
    for text, outcome in outcomes.items():
        await pair.send(text)
        assert await pair.outcome() == outcome
    asked = pair.task_id
    await pair.send("answer", asked)
    assert (await pair.outcome(), pair.task_id) == (("completed", "ANSWER"), asked)
    with pytest.raises(mq9.TaskEnded):
        await pair.send("late", asked)
    await pair.send("passed on", "0" * len(asked))
    assert await pair.outcome() == ("completed", "PASSED ON")
    assert pair.handled == [*outcomes, "answer", "passed on"]


@pytest.mark.parametrize("group_name", [None, "renamed"])
async def test_restart_runs_only_waiting_requests(pair: Pair, group_name: str | None) -> None:
    await pair.send("first")
    await pair.outcome()
    await pair.agent.close()
    await pair.send("second")
    await pair.start(group_name=group_name)
    assert await pair.outcome() == ("completed", "SECOND")
    await pair.send("third")
    assert await pair.outcome() == ("completed", "THIRD")
    assert pair.handled == ["first", "second", "third"]


async def test_latest_begins_when_the_mailbox_is_opened(pair: Pair) -> None:
    await pair.agent.close()
    await pair.send("old")
    await pair.start(group_name="new", deliver="latest")
    await pair.send("new")
    assert await pair.outcome() == ("completed", "NEW")


async def test_cancel_stops_the_handler(pair: Pair, client: mq9.Client) -> None:
    await pair.send("working")
    await pair.reply()
    for _ in range(2):
        task = await pair.caller.cancel_task(pair.address, pair.task_id)
        assert task is not None
        assert task.status.state == TaskState.TASK_STATE_CANCELED
    assert (await pair.outcome())[0] == "canceled"
    await pair.send("working")
    await pair.reply()
    await client.task(f"{pair.address}/{pair.task_id}").cancel()
    assert (await pair.outcome())[0] == "canceled"
    await pair.send("next")
    assert await pair.outcome() == ("completed", "NEXT")


async def test_tasks_of_an_offline_agent(pair: Pair) -> None:
    await pair.agent.close()
    assert [await pair.send(text) for text in "abcde"] == [1, 2, 3, 4, 5]
    tasks = await pair.caller.list_tasks({"mailbox": pair.address}, page_size=2)
    assert sorted(task.history[0].parts[0].text for task in tasks) == list("abcde")
    await pair.caller.cancel_task(pair.address, tasks[0].id)
    assert ((await pair.outcome())[0], pair.task_id) == ("canceled", tasks[0].id)
    assert await pair.caller.get_task(pair.address, "unknown") is None
    assert await pair.caller.cancel_task(pair.address, "unknown") is None


async def test_list_keeps_a_task_that_changes_between_pages(pair: Pair, client: mq9.Client) -> None:
    await pair.agent.close()
    tasks = [await client.submit(pair.address, number) for number in range(5)]
    unchanged = tasks[:1]

    class ShortPages:
        async def command(self, *words: str, fields: dict[str, Any]) -> dict[str, Any]:
            if "after" in fields and unchanged:
                await unchanged.pop().cancel()
            return await client.command(*words, fields={**fields, "limit": 2})

    reader: Any = ShortPages()
    found = [f"{pair.address}/{each}" for each in await all_task_ids(reader, pair.address)]
    assert sorted(found) == sorted(task.id for task in tasks)


async def test_missing_reply_mailbox_does_not_fail_a_task(pair: Pair) -> None:
    await pair.caller.send_message(pair.address, request("any"), reply_to=f"no.{pair.inbox}")
    await pair.send("next")
    await pair.outcome()
    states = [task.status.state for task in await pair.caller.list_tasks(pair.address)]
    assert states == [TaskState.TASK_STATE_COMPLETED] * 2


async def test_plain_messages_of_another_sdk(pair: Pair, client: mq9.Client) -> None:
    await client.send(pair.address, "no request")
    await client.submit(pair.address, "no request", headers={"mq9-reply-to": pair.inbox})
    assert (await pair.outcome())[0] == "rejected"
    fields = MessageToDict(request("any"))
    await client.send(pair.address, fields, headers={"mq9-reply-to": pair.inbox})
    assert await pair.outcome() == ("completed", "HELLO")
    callback = await client.mailbox_create(f"callback.{pair.inbox}", ttl_s=3600)
    for method in ("GetTask", "CancelTask", "ListTasks"):
        headers = {"mq9-reply-to": callback, "mq9-a2a-method": method}
        await client.send(pair.address, {"id": pair.task_id}, headers=headers)
        assert (
            pair.task_id.encode() in (await client.receive(callback, timeout_s=DEADLINE_S)).payload
        )
    assert pair.handled == ["hello"]


async def test_registered_agent_serves_other_clients(pair: Pair, client: mq9.Client) -> None:
    word = uuid.uuid4().hex
    for description in ("replaced", word):
        await pair.agent.register(AgentCard(name="Crier", description=description))
    [found] = await pair.caller.discover(word, semantic=False)
    assert (found["mailbox"], found["agent_card"]["name"]) == (pair.address, "Crier")
    assert (await client.mailbox_info(pair.address)).ttl_s == 3600
    other = await create_client(client, found["name"])
    *_, last = [response async for response in other.send_message(request("any"))]
    assert last.status_update.status.state == TaskState.TASK_STATE_COMPLETED
    await pair.agent.unregister()
    assert not await pair.caller.discover(word, semantic=False)
    await pair.send("still")
    assert await pair.outcome() == ("completed", "STILL")


def test_published_names_are_also_in_mq9_client() -> None:
    for name in ("Consumer", "Message", "Mq9Client", "Mq9Error", "Priority"):
        assert getattr(mq9.client, name) is getattr(mq9, name)


async def test_handler_continues_after_its_last_event(pair: Pair) -> None:
    address, has_finished = f"slow.{pair.address}", asyncio.Event()

    @pair.agent.on_message
    async def handle(_: RequestContext, queue: EventQueue) -> None:
        status = TaskStatus(state=TaskState.TASK_STATE_COMPLETED)
        await queue.enqueue_event(TaskStatusUpdateEvent(status=status))
        with suppress(TimeoutError):  # Meanwhile, the worker learns that the task has ended.
            await asyncio.wait_for(has_finished.wait(), 3 * WATCH_AFTER_S)
        has_finished.set()

    await pair.agent.create_mailbox(address)
    await pair.caller.send_message(address, request("any", "job"), reply_to=pair.inbox)
    await asyncio.wait_for(has_finished.wait(), DEADLINE_S)
    await pair.send("next")
    assert [await pair.outcome() for _ in range(2)] == [("completed", ""), ("completed", "NEXT")]
