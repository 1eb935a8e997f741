"""Push notifications of `mq9 a2a`, with the client of the official SDK and a receiver on the loopback interface."""

import asyncio
import sys
import uuid
from collections.abc import AsyncIterator, Iterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager
from pathlib import Path

import httpx
import pytest
from a2a.client import Client, ClientConfig, ClientFactory
from a2a.types import (
    AuthenticationInfo,
    DeleteTaskPushNotificationConfigRequest,
    GetTaskPushNotificationConfigRequest,
    ListTaskPushNotificationConfigsRequest,
    SendMessageRequest,
    StreamResponse,
    TaskPushNotificationConfig,
    TaskState,
)
from a2a.utils.errors import (
    InvalidParamsError,
    PushNotificationNotSupportedError,
    TaskNotFoundError,
)
from google.protobuf.json_format import Parse

import mq9
from broker_node.access.rules.identities import new_api_key
from mq9.common.config.limits import A2A_PUSH_CONFIGS_MAX
from mq9.common.net.http_post import NO_ADDRESS
from mq9.integrations.a2a import serve
from mq9.integrations.a2a.push_configs import PushConfigs, Subscription
from mq9.integrations.a2a.push_sender import _post
from tests.cli.conftest import environment
from tests.conftest import MakeServer
from tests.integrations.a2a.scenario_requests import request
from tests.integrations.a2a.scenarios import CARD, ScenarioExecutor
from tests.support.process import Process
from tests.support.receiver import DEADLINE_S, Received, Receiver, receiving
from tests.support.server import ServerProcess

pytestmark = pytest.mark.anyio


@pytest.fixture
def receiver() -> Iterator[Receiver]:
    with receiving() as running:
        yield running


@contextmanager
def _gateway(
    server: ServerProcess, name: str, log: Path, **values: str
) -> Iterator[tuple[str, Process]]:
    command = [
        sys.executable,
        "-m",
        "mq9.cli",
        "a2a",
        name,
        "--port",
        "0",
        "--push-networks",
        "127.0.0.1",
    ]
    process = Process(command, log, environment(MQ9_URL=server.url, **values))
    process.spawn()
    try:
        yield process.read_line().split(": ")[1].strip(), process
    finally:
        code = process.stop() if process.running else 0
    assert (code, "Traceback" in process.log) == (0, False), process.log


@asynccontextmanager
async def _client(url: str, binding: str = "JSONRPC", key: str = "") -> AsyncIterator[Client]:
    headers = {"Authorization": f"Bearer {key}"} if key else {}
    async with httpx.AsyncClient(headers=headers, timeout=DEADLINE_S) as http:
        config = ClientConfig(
            streaming=False, supported_protocol_bindings=[binding], httpx_client=http
        )
        yield await ClientFactory(config).create_from_url(url)


async def _send(client: Client, message: SendMessageRequest) -> str:
    """The id of the task."""
    [response] = [each async for each in client.send_message(message)]
    return str(response.task.id)


def _event(received: Received) -> StreamResponse:
    return Parse(received.body, StreamResponse())


async def _until(receiver: Receiver, state: TaskState) -> list[Received]:
    """The notifications up to the one with this state."""
    found = [await asyncio.to_thread(receiver.next)]
    while _event(found[-1]).status_update.status.state != state:
        found.append(await asyncio.to_thread(receiver.next))
    return found


@pytest.fixture
def name() -> str:
    return f"push.{uuid.uuid4().hex}"


def _serve(client: mq9.Client, name: str) -> AbstractAsyncContextManager[object]:
    card = type(CARD)()
    card.CopyFrom(CARD)
    card.name = name
    return serve(client, ScenarioExecutor(), card, name)


async def _check_inline_config(client: Client, receiver: Receiver) -> None:
    """A failed notification is repeated before the later ones."""
    message = request("tck-artifact-text")
    authentication = AuthenticationInfo(scheme="Bearer", credentials="hidden")
    config = TaskPushNotificationConfig(
        url=receiver.url, token="t0ken", authentication=authentication
    )
    message.configuration.task_push_notification_config.CopyFrom(config)
    receiver.statuses.extend([204, 503])
    task_id = await _send(client, message)
    found = await _until(receiver, TaskState.TASK_STATE_COMPLETED)
    kinds = [_event(each).WhichOneof("payload") for each in found]
    assert kinds == ["task", "status_update", "status_update", "artifact_update", "status_update"]
    assert (_event(found[0]).task.id, found[1].body) == (task_id, found[2].body)
    assert {
        (each.headers["authorization"], each.headers["x-a2a-notification-token"]) for each in found
    } == {("Bearer hidden", "t0ken")}


async def _check_operations(client: Client, receiver: Receiver) -> None:
    task_id = await _send(client, request("tck-input-required"))

    async def create(config_id: str, url: str = "", token: str = "") -> TaskPushNotificationConfig:
        config = TaskPushNotificationConfig(
            task_id=task_id, id=config_id, url=url or f"{receiver.url}/{config_id}", token=token
        )
        return await client.create_task_push_notification_config(config)

    kept = await create("")
    assert (kept.id, kept.task_id) == (task_id, task_id)
    assert (
        await client.get_task_push_notification_config(
            GetTaskPushNotificationConfigRequest(task_id=task_id, id=task_id)
        )
        == kept
    )
    others = [await create(f"~{number}") for number in range(1, A2A_PUSH_CONFIGS_MAX)]
    for wrong, text in (
        (("more",), "at most"),
        (("a", "ftp://x"), "must begin"),
        (("a", "", "a\r\nb: c"), "printable"),
    ):
        with pytest.raises(InvalidParamsError, match=text):
            await create(*wrong)
    wanted = ListTaskPushNotificationConfigsRequest(task_id=task_id, page_size=6)
    first = await client.list_task_push_notification_configs(wanted)
    wanted.page_token = first.next_page_token
    second = await client.list_task_push_notification_configs(wanted)
    assert ([*first.configs, *second.configs], second.next_page_token) == ([kept, *others], "")
    for config in (*others, others[0]):
        await client.delete_task_push_notification_config(
            DeleteTaskPushNotificationConfigRequest(task_id=task_id, id=config.id)
        )
    with pytest.raises(TaskNotFoundError):
        await client.get_task_push_notification_config(
            GetTaskPushNotificationConfigRequest(task_id=task_id, id="~1")
        )
    await create("")  # the same again
    answer = request("tck-complete-task")
    answer.message.task_id = task_id
    await _send(client, answer)
    assert [each.path for each in await _until(receiver, TaskState.TASK_STATE_COMPLETED)] == [
        "/hook/"
    ]
    await create("late")
    assert [each.path for each in await _until(receiver, TaskState.TASK_STATE_COMPLETED)] == [
        "/hook/late"
    ]


@pytest.mark.slow
async def test_notifications(
    client: mq9.Client, shared_server: ServerProcess, receiver: Receiver, name: str, tmp_path: Path
) -> None:
    async with _serve(client, name):
        with _gateway(shared_server, name, tmp_path / "log") as (url, _):
            for binding in ("JSONRPC", "HTTP+JSON"):
                async with _client(url, binding) as caller:
                    await _check_operations(caller, receiver)
            async with _client(url) as caller:
                await _check_inline_config(caller, receiver)
        messages = await client.query(name)
        assert messages
        assert not [message for message in messages if b"hidden" in message.payload]
    assert receiver.received.empty()


@pytest.mark.long
async def test_other_gateway_continues(
    client: mq9.Client, shared_server: ServerProcess, receiver: Receiver, name: str, tmp_path: Path
) -> None:
    """A plain agent ends the task while no gateway runs."""
    async with client.agent(name, "Greets") as agent:
        with _gateway(shared_server, name, tmp_path / "first") as (url, _):
            async with _client(url) as caller:
                message = request("any")
                message.configuration.return_immediately = True
                message.configuration.task_push_notification_config.url = receiver.url
                task_id = await _send(caller, message)
        async with agent.work(lambda text: f"got {text}"):
            assert await client.task(f"{name}/{task_id}").result() == "got hello"
        assert receiver.received.empty()
        with _gateway(shared_server, name, tmp_path / "second"):
            artifact, _ = await _until(receiver, TaskState.TASK_STATE_COMPLETED)
        assert _event(artifact).artifact_update.artifact.parts[0].text == "got hello"


async def test_private_address_is_refused(client: mq9.Client, receiver: Receiver) -> None:
    """When the configuration is created, and again for each notification."""
    with pytest.raises(InvalidParamsError, match=r"not a public address.*--push-networks"):
        PushConfigs(client, "agent", "key", ()).check(TaskPushNotificationConfig(url=receiver.url))
    stored = Subscription({"url": receiver.url}, "application/json", "1", 0)
    assert (await _post(stored, request("any").message, ())).problem == NO_ADDRESS
    assert receiver.received.empty()


async def _check_not_supported(url: str, key: str, config: TaskPushNotificationConfig) -> None:
    async with _client(url, key=key) as client:
        with pytest.raises(PushNotificationNotSupportedError):
            await client.create_task_push_notification_config(config)


async def _check_not_found(other: Client, config: TaskPushNotificationConfig) -> None:
    task_id = config.task_id
    for call in (
        other.create_task_push_notification_config(config),
        other.get_task_push_notification_config(
            GetTaskPushNotificationConfigRequest(task_id=task_id, id=config.id)
        ),
        other.list_task_push_notification_configs(
            ListTaskPushNotificationConfigsRequest(task_id=task_id)
        ),
        other.delete_task_push_notification_config(
            DeleteTaskPushNotificationConfigRequest(task_id=task_id, id=config.id)
        ),
    ):
        with pytest.raises(TaskNotFoundError):
            await call


@pytest.mark.slow
async def test_configurations_belong_to_their_caller(
    start_server: MakeServer, receiver: Receiver, tmp_path: Path
) -> None:
    server = start_server(access_file=str(tmp_path / "access"), token="t0ken")
    keys = {user: new_api_key(user) for user in ("gateway", "old", "anna", "ben")}
    grants = [
        "gateway may send, receive >",
        "gateway may manage a2a.>",
        "gateway may receive $agents",
        "anna may send tck",
        "ben may send tck",
        "old may send >",
        "old may manage a2a.cards",
        "old may receive a2a.cards",
        "old may receive $agents",
    ]
    async with mq9.connect(server.url, token="t0ken") as admin, _serve(admin, "tck"):
        await admin.access_set(
            "\n".join([*(line for _, line in keys.values()), *grants]), await admin.access_get()
        )
        with _gateway(server, "tck", tmp_path / "log", MQ9_TOKEN=keys["gateway"][0]) as (url, _):
            async with (
                _client(url, key=keys["anna"][0]) as anna,
                _client(url, key=keys["ben"][0]) as ben,
            ):
                task_id = await _send(anna, request("tck-complete-task"))
                config = TaskPushNotificationConfig(task_id=task_id, id="a", url=receiver.url)
                await anna.create_task_push_notification_config(config)
                await _until(receiver, TaskState.TASK_STATE_COMPLETED)
                await _check_not_found(ben, config)
        with _gateway(server, "tck", tmp_path / "old", MQ9_TOKEN=keys["old"][0]) as (url, process):
            assert "offers no push notifications" in process.log
            await _check_not_supported(url, keys["anna"][0], config)


async def test_question_of_a_subtask_is_a_notification(
    shared_server: ServerProcess, client: mq9.Client, name: str, receiver: Receiver, tmp_path: Path
) -> None:
    async def pay(text: str, task: mq9.RunningTask) -> object:
        return (
            await task.ask("Pay?", type=bool)
            if text == "approve"
            else await task.call(name, "approve")
        )

    message = request("", "pay")
    message.configuration.task_push_notification_config.url = receiver.url
    async with client.agent(name, "Pays") as me, me.work(pay):
        with _gateway(shared_server, name, tmp_path / "gateway.log") as (url, _):
            async with _client(url) as caller:
                task_id = await _send(caller, message)
                asked = await _until(receiver, TaskState.TASK_STATE_INPUT_REQUIRED)
                assert _event(asked[-1]).status_update.status.message.parts[0].text == "Pay?"
                await _send(caller, request("", "yes", task_id=task_id))
                *_, result, _ = await _until(receiver, TaskState.TASK_STATE_COMPLETED)
    assert _event(result).artifact_update.artifact.parts[0].data.bool_value
