"""The gateway answers the requests that clients of A2A 0.3 send."""

import asyncio
import json
import uuid
from collections.abc import AsyncIterator
from functools import partial
from typing import Any

import httpx
import pytest
from a2a.client.card_resolver import parse_agent_card
from a2a.compat.v0_3 import types
from a2a.types import AgentCard
from sse_starlette.sse import AppStatus

import mq9
from mq9.common.net.networks import parse_networks
from mq9.integrations.a2a import serve
from mq9.integrations.a2a.callers import Callers
from mq9.integrations.a2a.gateway import gateway
from mq9.integrations.a2a.push_sender import push_notifications
from tests.integrations.a2a.gateway import DEADLINE_S, VERSION
from tests.integrations.a2a.scenarios import ScenarioExecutor
from tests.support.receiver import receiving
from tests.support.server import ServerProcess

pytestmark = [pytest.mark.anyio, pytest.mark.slow]

ORIGIN = "http://127.0.0.1"


@pytest.fixture
async def http(
    client: mq9.Client, shared_server: ServerProcess
) -> AsyncIterator[httpx.AsyncClient]:
    """A client of a gateway in this process. Its base URL is that of a new agent."""
    # Once a signal has stopped a uvicorn server of this process, the library ends every stream.
    AppStatus.should_exit = False
    name = f"older.{uuid.uuid4().hex}"
    callers = partial(Callers, lambda _: mq9.connect(shared_server.url))
    async with (
        serve(client, ScenarioExecutor(), AgentCard(name=name), name),
        push_notifications(client, name, parse_networks("127.0.0.1", "networks")) as configs,
    ):

        async def start_push(_: str) -> Any:
            return configs

        transport = httpx.ASGITransport(await gateway(client, name, ORIGIN, callers, start_push))
        async with httpx.AsyncClient(transport=transport, base_url=f"{ORIGIN}/{name}") as connected:
            yield connected


def _message(scenario: str, **fields: str) -> dict[str, Any]:
    parts = [{"kind": "text", "text": "hello"}]
    return {"kind": "message", "messageId": scenario, "role": "user", "parts": parts, **fields}


async def _call(http: httpx.AsyncClient, method: str, **params: Any) -> httpx.Response:
    """Send a JSON-RPC request to the URL that `mq9 a2a` prints."""
    body = {"jsonrpc": "2.0", "id": 1, "method": method, "params": params}
    async with asyncio.timeout(DEADLINE_S):
        return (await http.post(str(http.base_url).rstrip("/"), json=body)).raise_for_status()


def _events(response: httpx.Response) -> list[Any]:
    lines = response.text.splitlines()
    return [json.loads(line.removeprefix("data:")) for line in lines if line.startswith("data:")]


async def test_card_serves_both_versions(http: httpx.AsyncClient) -> None:
    current = (await http.get(".well-known/agent-card.json", headers=VERSION)).json()
    assert "url" not in current
    for path in (".well-known/agent-card.json", ".well-known/agent.json"):
        fields = (await http.get(path)).json()
        card = types.AgentCard.model_validate(fields)
        assert (card.url, card.protocol_version) == (str(http.base_url), "0.3.0")
        assert [each.transport for each in card.additional_interfaces or []] == ["HTTP+JSON"]
        assert parse_agent_card(fields) == parse_agent_card(current)


async def test_question_ends_a_stream_and_takes_an_answer(http: httpx.AsyncClient) -> None:
    response = await _call(http, "message/stream", message=_message("tck-input-required"))
    task, *_, question = (event["result"] for event in _events(response))
    assert (question["status"]["state"], question["final"]) == ("input-required", True)
    [again] = _events(await _call(http, "tasks/resubscribe", id=task["id"]))
    assert again["result"]["status"]["state"] == "input-required"

    answer = _message("tck-artifact-text", taskId=task["id"])
    result = (await _call(http, "message/send", message=answer)).json()["result"]
    assert result["artifacts"][0]["parts"] == [{"kind": "text", "text": "Generated text content"}]
    assert (await _call(http, "tasks/cancel", id=task["id"])).json()["error"]["code"] == -32002
    assert (await _call(http, "tasks/get", id="unknown")).json()["error"]["code"] == -32001
    [refusal] = _events(await _call(http, "tasks/resubscribe", id="unknown"))
    assert refusal["error"]["code"] == -32001


async def test_rest_paths_follow_the_version(http: httpx.AsyncClient) -> None:
    message = {"messageId": "tck-input-required", "role": "ROLE_USER", "content": [{"text": "a"}]}
    first, *_, last = _events(await http.post("v1/message:stream", json={"message": message}))
    assert last["statusUpdate"]["final"] is True
    path = f"v1/tasks/{first['task']['id']}"
    assert (await http.post(f"{path}:cancel")).json()["status"]["state"] == "TASK_STATE_CANCELLED"
    current = await http.get(path, headers=VERSION)
    assert current.json()["status"]["state"] == "TASK_STATE_CANCELED"
    assert (await http.get("v1/tasks/unknown")).status_code == 404


async def test_push_notification_is_the_whole_task(http: httpx.AsyncClient) -> None:
    with receiving() as receiver:
        configuration = {"pushNotificationConfig": {"url": receiver.url}, "blocking": False}
        message = _message("tck-artifact-text")
        await _call(http, "message/send", message=message, configuration=configuration)
        while True:
            task = types.Task.model_validate_json((await asyncio.to_thread(receiver.next)).body)
            if task.status.state == types.TaskState.completed:
                break
    assert (len(task.artifacts or []), len(task.history or [])) == (1, 1)
