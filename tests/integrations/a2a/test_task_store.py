"""A2A servers of the official SDK that store their tasks in mq9. Two of them work like two processes behind one address."""

import asyncio
import uuid
from typing import Any

import pytest
from a2a.auth.user import User
from a2a.helpers import new_task_from_user_message
from a2a.server.agent_execution import RequestContext
from a2a.server.cluster import ConcurrentTaskModificationError, StoredTask, TaskVersion
from a2a.server.context import ServerCallContext
from a2a.server.events import EventQueue
from a2a.server.request_handlers import DefaultRequestHandler
from a2a.types import (
    CancelTaskRequest,
    GetTaskRequest,
    ListTasksRequest,
    SubscribeToTaskRequest,
    Task,
    TaskState,
    TaskStatus,
    TaskStatusUpdateEvent,
)
from a2a.utils.errors import TaskNotFoundError

import mq9
from mq9.integrations.a2a import MailboxEventStream, MailboxTaskStore
from mq9.integrations.a2a.task_log import list_tasks
from tests.client.proxy import Proxy
from tests.integrations.a2a.scenario_requests import request
from tests.integrations.a2a.scenarios import CARD, ScenarioExecutor
from tests.support.server import ServerProcess

pytestmark = pytest.mark.anyio

DEADLINE_S = 30  # only a failing test reaches it


class Named(User):
    """A user who has logged in."""

    def __init__(self, name: str) -> None:
        self._name = name

    @property
    def is_authenticated(self) -> bool:
        return True

    @property
    def user_name(self) -> str:
        return self._name


ANNA = ServerCallContext(user=Named("anna"))
BEN = ServerCallContext(user=Named("ben"))


@pytest.fixture
def address() -> str:
    return f"a2a.{uuid.uuid4().hex}"


@pytest.fixture
def store(client: mq9.Client, address: str) -> MailboxTaskStore:
    return MailboxTaskStore(client, address)


class Waiting(ScenarioExecutor):
    """Works until the test permits the end."""

    def __init__(self) -> None:
        super().__init__()
        self.may_end = asyncio.Event()

    async def execute(self, context: RequestContext, event_queue: EventQueue) -> None:
        assert context.message is not None
        await event_queue.enqueue_event(new_task_from_user_message(context.message))
        await self.may_end.wait()
        await super().execute(context, event_queue)


def _server(client: mq9.Client, address: str, executor: ScenarioExecutor) -> DefaultRequestHandler:
    store, stream = MailboxTaskStore(client, address), MailboxEventStream(client, address)
    return DefaultRequestHandler(executor, store, CARD, event_stream=stream)


def _task(state: TaskState, context_id: str = "c") -> Task:
    return Task(id=str(uuid.uuid4()), context_id=context_id, status=TaskStatus(state=state))


async def _save(store: MailboxTaskStore, task: Task, version: TaskVersion) -> TaskVersion:
    event = TaskStatusUpdateEvent(task_id=task.id, context_id=task.context_id, status=task.status)
    return await store.save(task, event=event, prev=None, prev_version=version, context=ANNA)


async def test_two_servers_share_their_tasks(client: mq9.Client, address: str) -> None:
    executor = Waiting()
    first, second = _server(client, address, executor), _server(client, address, Waiting())
    async with asyncio.timeout(DEADLINE_S):
        running = await first.on_message_send(request("tck-artifact-text", is_immediate=True), ANNA)
        assert isinstance(running, Task)
        following = second.on_subscribe_to_task(SubscribeToTaskRequest(id=running.id), ANNA)
        assert await anext(following) == running
        executor.may_end.set()
        _, artifact, completed = [event async for event in following]
        assert artifact.artifact.parts[0].text == "Generated text content"
        assert completed.status.state == TaskState.TASK_STATE_COMPLETED
        task = await second.on_get_task(GetTaskRequest(id=running.id), ANNA)
        assert (task.status, list(task.artifacts)) == (completed.status, [artifact.artifact])
        with pytest.raises(TaskNotFoundError):
            await second.on_get_task(GetTaskRequest(id=running.id), BEN)
        await first.aclose()


async def test_cancellation_at_another_server(client: mq9.Client, address: str) -> None:
    executor = Waiting()
    first, second = _server(client, address, executor), _server(client, address, Waiting())
    async with asyncio.timeout(DEADLINE_S):
        running = await first.on_message_send(request("tck-artifact-text", is_immediate=True), ANNA)
        assert isinstance(running, Task)
        cancelled = await second.on_cancel_task(CancelTaskRequest(id=running.id), ANNA)
        assert cancelled.status.state == TaskState.TASK_STATE_CANCELED
        # the first server learns of the cancellation when it stores the next event
        executor.may_end.set()
        await first.aclose()
        assert await first.on_get_task(GetTaskRequest(id=running.id), ANNA) == cancelled


async def test_outdated_versions_are_rejected(store: MailboxTaskStore) -> None:
    task = _task(TaskState.TASK_STATE_WORKING)
    first = await _save(store, task, TaskVersion.MISSING)
    second = await _save(store, task, first)
    assert second.is_after(first)
    for outdated in (TaskVersion.MISSING, first):
        with pytest.raises(ConcurrentTaskModificationError):
            await _save(store, task, outdated)
    task.status.state = TaskState.TASK_STATE_CANCELED  # needs no version
    final = await _save(store, task, first)
    assert await store.get(task.id, ANNA) == StoredTask(task, final)
    with pytest.raises(ConcurrentTaskModificationError):
        await _save(store, task, final)
    with pytest.raises(ConcurrentTaskModificationError):
        await _save(store, _task(TaskState.TASK_STATE_CANCELED), TaskVersion.MISSING)


async def test_repeated_save_gets_its_own_version(
    store: MailboxTaskStore, address: str, shared_server: ServerProcess
) -> None:
    task = _task(TaskState.TASK_STATE_WORKING)
    first = await _save(store, task, TaskVersion.MISSING)
    async with (
        Proxy(shared_server.port) as proxy,
        mq9.connect(proxy.url, timeout_s=DEADLINE_S, silence_s=DEADLINE_S) as behind,
    ):
        proxy.lose_replies = True
        saving = asyncio.create_task(_save(MailboxTaskStore(behind, address), task, first))
        await proxy.has_dropped.wait()
        stored = await store.get(task.id, ANNA)
        assert stored is not None
        await _save(store, task, stored.version)
        proxy.lose_replies = False
        proxy.cut()
        assert await saving == stored.version


async def test_lists_and_deletes_tasks(store: MailboxTaskStore) -> None:
    assert not (await store.list(ListTasksRequest(), ANNA)).tasks
    tasks = [_task(TaskState.TASK_STATE_WORKING, context) for context in "aabb"]
    for task in tasks:
        await _save(store, task, TaskVersion.MISSING)
    found: list[str] = []
    wanted = ListTasksRequest(page_size=3)
    while True:
        page = await store.list(wanted, ANNA)
        found += [task.id for task in page.tasks]
        assert page.total_size == 4
        if not page.next_page_token:
            break
        wanted.page_token = page.next_page_token
    assert sorted(found) == sorted(task.id for task in tasks)
    assert {
        task.context_id for task in (await store.list(ListTasksRequest(context_id="b"), ANNA)).tasks
    } == {"b"}
    assert not (await store.list(ListTasksRequest(status=TaskState.TASK_STATE_FAILED), ANNA)).tasks
    assert not (await store.list(ListTasksRequest(), BEN)).tasks
    for _ in range(2):
        await store.delete(tasks[0].id, ANNA)
    assert await store.get(tasks[0].id, ANNA) is None


class ClientWithShortPages(mq9.Client):
    """Gets one task in each page, so that few tasks need many pages."""

    async def command(self, name: str, *arguments: str, **options: Any) -> dict[str, Any]:
        if name == "TASK.LIST":
            options["fields"] = {**options["fields"], "limit": 1}
        return await super().command(name, *arguments, **options)


async def test_list_reads_every_page(shared_server: ServerProcess, address: str) -> None:
    async with ClientWithShortPages(shared_server.url) as client:
        await client.mailbox_create(address)
        tasks = [await client.submit(address, "job") for _ in range(12)]

        async def read(task_id: str) -> Task:
            return Task(id=f"{address}/{task_id}")

        wanted = ListTasksRequest(page_size=7)
        first = await list_tasks(client, address, wanted, lambda _: True, read)
        wanted.page_token = first.next_page_token
        last = await list_tasks(client, address, wanted, lambda _: True, read)
    assert (first.total_size, last.total_size, last.next_page_token) == (12, 12, "")
    listed = sorted(task.id for task in (*first.tasks, *last.tasks))
    assert listed == sorted(task.id for task in tasks)
