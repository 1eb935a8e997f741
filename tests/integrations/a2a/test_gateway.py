"""`mq9 a2a`: clients reach agents over HTTP, with the credentials of the broker."""

import asyncio
import uuid
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from urllib.parse import urljoin

import httpx
import pytest
from a2a.client import ClientConfig, ClientFactory
from a2a.helpers import get_message_text
from a2a.types import TaskState
from starlette.applications import Starlette
from starlette.middleware import Middleware
from starlette.requests import Request
from starlette.responses import PlainTextResponse
from starlette.routing import Route

import mq9
from broker_node.access.rules.identities import new_api_key
from broker_node.access.rules.passwords import hash_password
from mq9.common.config.limits import PAYLOAD_BYTES_MAX
from mq9.integrations.a2a import serve
from mq9.integrations.a2a.gateway import Parameters
from tests.conftest import MakeServer
from tests.integrations.a2a.gateway import DEADLINE_S, VERSION, StartGateway, start_gateway
from tests.integrations.a2a.scenario_requests import request
from tests.integrations.a2a.scenarios import CARD, ScenarioExecutor
from tests.support.server import ServerProcess

__all__ = ["start_gateway"]  # a fixture

pytestmark = pytest.mark.anyio


@pytest.fixture
async def agent(client: mq9.Client) -> AsyncIterator[None]:
    """The agent `tck` at the shared server."""
    async with serve(client, ScenarioExecutor(), CARD, CARD.name):
        yield


def _send(scenario: str = "tck-complete-task", **message: Any) -> dict[str, Any]:
    fields = {
        "messageId": f"{scenario}-{uuid.uuid4()}",
        "role": "ROLE_USER",
        "parts": [{"text": "hello"}],
        **message,
    }
    return {"message": fields}


async def test_client_of_the_sdk(
    agent: None, shared_server: ServerProcess, start_gateway: StartGateway
) -> None:
    url = start_gateway(shared_server.url, CARD.name)
    async with asyncio.timeout(DEADLINE_S), httpx.AsyncClient() as http:
        # The JavaScript SDK resolves the path of the card, and other clients append it.
        card = ".well-known/agent-card.json"
        for card_url in (urljoin(url, card), f"{url}/{card}"):
            assert (await http.get(card_url)).json()["name"] == CARD.name
        for binding in ("JSONRPC", "HTTP+JSON"):
            factory = ClientFactory(ClientConfig(supported_protocol_bindings=[binding]))
            client = await factory.create_from_url(url)
            responses = [
                response async for response in client.send_message(request("tck-complete-task"))
            ]
            assert responses[-1].status_update.status.state == TaskState.TASK_STATE_COMPLETED
            assert (
                get_message_text(responses[-1].status_update.status.message)
                == "Hello from TCK: hello"
            )
            await client.close()


@pytest.mark.parametrize("media_type", ["application/json", "application/a2a+json"])
async def test_media_type_is_that_of_the_client(
    agent: None, shared_server: ServerProcess, start_gateway: StartGateway, media_type: str
) -> None:
    url = start_gateway(shared_server.url, CARD.name)
    async with httpx.AsyncClient(headers=VERSION | {"Accept": media_type}) as client:
        for response in (
            await client.post(f"{url}/message:send", json=_send()),
            await client.get(f"{url}/tasks/unknown"),
        ):
            assert response.headers["content-type"] == media_type


async def test_version_can_be_a_parameter_of_the_url() -> None:
    """For clients that cannot set headers."""

    async def show(request: Request) -> PlainTextResponse:
        return PlainTextResponse(
            f"{request.headers.get('a2a-version')} {request.headers.get('a2a-extensions')}"
        )

    app = Starlette(routes=[Route("/", show)], middleware=[Middleware(Parameters)])
    async with httpx.AsyncClient(
        transport=httpx.ASGITransport(app), base_url="http://localhost"
    ) as http:
        assert (await http.get("/?A2A-Version=1.0&other=2")).text == "1.0 None"
        assert (
            await http.get("/?a2a-version=2.0&A2A-Extensions=x", headers=VERSION)
        ).text == "1.0 x"


@pytest.mark.slow
async def test_agent_is_reachable_after_it_has_left(
    client: mq9.Client, shared_server: ServerProcess, start_gateway: StartGateway
) -> None:
    """The gateway of a later start finds the card and the mailbox too."""
    card = type(CARD)()
    card.CopyFrom(CARD)
    card.name = f"a2a.{uuid.uuid4().hex}"
    async with (
        asyncio.timeout(DEADLINE_S),
        httpx.AsyncClient(headers=VERSION, timeout=DEADLINE_S) as http,
    ):
        async with serve(client, ScenarioExecutor(), card, card.name):
            start_gateway(shared_server.url, card.name, MQ9_AGENT_KEY="k")
        wrong = {
            "name": card.name,
            "mailbox": "other",
            "description": "of a client that may send to all mailboxes",
        }
        await client.send("a2a.cards", wrong, key=card.name)
        url = start_gateway(shared_server.url, card.name, MQ9_AGENT_KEY="k")
        assert (await http.get(f"{url}/.well-known/agent-card.json")).json()["skills"][0][
            "id"
        ] == "tck"
        sent = await http.post(
            f"{url}/message:send", json={**_send(), "configuration": {"returnImmediately": True}}
        )
        task = sent.json()["task"]
        # The agent has left while its last FETCH was waiting. It gets the message, and returns it at once.
        assert task["status"]["state"] in ("TASK_STATE_SUBMITTED", "TASK_STATE_WORKING")
        async with serve(client, ScenarioExecutor(), card, card.name):
            events = (await http.post(f"{url}/tasks/{task['id']}:subscribe")).text
        assert "TASK_STATE_COMPLETED" in events


async def test_hostile_requests(
    agent: None, shared_server: ServerProcess, start_gateway: StartGateway
) -> None:
    url = start_gateway(shared_server.url, CARD.name)
    async with (
        asyncio.timeout(DEADLINE_S),
        httpx.AsyncClient(headers=VERSION, timeout=DEADLINE_S) as http,
    ):
        large = _send(parts=[{"text": "x" * PAYLOAD_BYTES_MAX}])
        assert (await http.post(f"{url}/message:send", json=large)).status_code == 413
        for foreign in ({"Origin": "https://example.com"}, {"Host": "example.com"}, {"Host": "[x"}):
            assert (
                await http.post(f"{url}/message:send", json=_send(), headers=foreign)
            ).status_code == 403
        assert (
            await http.post(f"{url}/message:send", json=_send(contextId="x" * 65))
        ).status_code == 400
        assert (
            await http.post(f"{url}/message:send", json=_send(contextId="\n"))
        ).status_code == 200
        for task_id in ("x.y", "%2e%2e", "a%20b", "*", "new"):
            assert (await http.get(f"{url}/tasks/{task_id}")).status_code == 404
        for path in ("", "message:send"):
            deep = await http.post(f"{url}/{path}", content=b"[" * 65 + b"]" * 65)
            assert (deep.status_code, deep.json()["error"]["message"]) == (
                400,
                "JSON has more than 64 levels",
            )
        for body in (b"", b"[]", b"{", b'{"message":' * 5000, b"\xff"):
            assert (await http.post(f"{url}/message:send", content=body)).status_code == 400
            assert "error" in (await http.post(f"{url}/", content=body)).json()
        anonymous = await http.post(f"{url}/message:send", json=_send(contextId="guessable"))
        assert anonymous.json()["task"]["contextId"] == "guessable"
        for wanted in ({}, {"contextId": "guessable"}):
            assert (await http.get(f"{url}/tasks", params=wanted)).json()["tasks"] == []


@pytest.mark.slow
async def test_users_reach_only_their_own_tasks(
    tmp_path: Path, start_server: MakeServer, start_gateway: StartGateway
) -> None:
    server = start_server(access_file=str(tmp_path / "access"), token="t0ken")
    gateway_key, gateway_line = new_api_key("gateway")
    carl_key, carl_line = new_api_key("carl")
    document = f"""
        {gateway_line}
        {carl_line}
        user anna password={hash_password("a")}
        user ben password={hash_password("b")}
        gateway may send, receive >
        gateway may manage a2a.>
        gateway may receive $agents
        anna may send tck
        carl may send tck
    """
    async with (
        asyncio.timeout(DEADLINE_S),
        mq9.connect(server.url, token="t0ken") as admin,
        serve(admin, ScenarioExecutor(), CARD, "tck"),
        httpx.AsyncClient(headers=VERSION, timeout=DEADLINE_S) as http,
    ):
        await admin.access_set(
            "\n".join(line.strip() for line in document.splitlines()), await admin.access_get()
        )
        url = start_gateway(server.url, "tck", MQ9_TOKEN=gateway_key)
        anna, carl = httpx.BasicAuth("anna", "a"), {"Authorization": f"Bearer {carl_key}"}
        task = (
            await http.post(f"{url}/message:send", json=_send(contextId="c"), auth=anna)
        ).json()["task"]
        assert (await http.get(f"{url}/tasks/{task['id']}", auth=anna)).json()["status"] == task[
            "status"
        ]
        assert (await http.get(f"{url}/tasks/{task['id']}", headers=carl)).status_code == 404
        assert (
            await http.post(f"{url}/tasks/{task['id']}:cancel", headers=carl)
        ).status_code == 404
        continued = await http.post(
            f"{url}/message:send", json=_send(taskId=task["id"]), headers=carl
        )
        assert continued.status_code == 404
        for wanted in ({}, {"contextId": "c"}):
            assert [
                each["id"]
                for each in (await http.get(f"{url}/tasks", params=wanted, auth=anna)).json()[
                    "tasks"
                ]
            ] == [task["id"]]
            assert (await http.get(f"{url}/tasks", params=wanted, headers=carl)).json()[
                "tasks"
            ] == []
        # ben may not send to the agent
        for rejected in (None, httpx.BasicAuth("anna", "wrong"), httpx.BasicAuth("ben", "b")):
            response = await http.get(f"{url}/tasks/{task['id']}", auth=rejected)
            assert (response.status_code, "www-authenticate" in response.headers) == (401, True)
        card = (await http.get(f"{url}/.well-known/agent-card.json")).json()
        assert card["securitySchemes"].keys() == {"bearer", "basic"}
