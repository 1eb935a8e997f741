"""A model learns who has got a message for which it gave no exact name."""

import json

import pytest

import mq9
from mq9.integrations.tools import AgentTools, Route
from mq9.protocol.address import public_address
from tests.support.server import ServerProcess

pytestmark = [pytest.mark.anyio, pytest.mark.slow]


@pytest.mark.server(embedding="none")
async def test_reply_names_the_agent_that_a_description_reached(server: ServerProcess) -> None:
    async with (
        mq9.connect(server.url, timeout_s=60) as client,
        AgentTools(client, "lead") as lead,
        client.agent("frontend", "Builds web pages", card={"tags": "web"}),
    ):
        message = {"to": "build web pages", "text": "Begin"}
        assert json.loads(await lead.call("send_message", message))["to"] == "frontend"
        assert await lead.call("send_message", message | {"to": "frontend"}) == '{"sent": 2}'
        route = {"tags": "web", "dry_run": True}
        assert "to frontend" in await lead.call("ask_agent", {**message, "route": route})


@pytest.mark.server(embedding="none")
async def test_existing_address_is_never_routed(server: ServerProcess) -> None:
    zeros = {"tags": [], "min_confidence": 0, "wait_for_offline": False, "dry_run": False}
    async with (
        mq9.connect(server.url, timeout_s=60) as owner,
        mq9.connect(server.url, timeout_s=60) as client,
        AgentTools(client, "lead") as lead,
        owner.agent("deploy", "Can deploy to staging, at night, or from a queue"),
    ):
        addresses = {"deploy.queue": await owner.mailbox_create("deploy.queue")}
        for name in ("deploy.staging", "Deploy at night"):
            async with owner.agent(name, "Is offline") as stopped:
                addresses[name] = stopped.address
        for to, address in (addresses | {"staging": "deploy"}).items():
            call = {"to": to, "text": "Begin", "wait_s": 0}
            dry = await lead.ask_agent(**call, route=Route(min_confidence=0, dry_run=True))
            assert ("nothing is routed" in dry["routing"]) == (to in addresses)
            asked = json.loads(await lead.call("ask_agent", call | {"route": zeros}))
            assert asked["task"].partition("/")[0] == public_address(address)


@pytest.mark.server(embedding="none")
async def test_model_learns_of_a_pause_and_a_successor(server: ServerProcess) -> None:
    async with mq9.connect(server.url, timeout_s=60) as client, AgentTools(client, "lead") as lead:
        async with client.agent("refunds", "Pays back"):
            await client.command("MAILBOX.PAUSE", "refunds", fields={"reason": "incident"})
            [found] = (await lead.find_agents())["agents"]
            assert found["status"] == "online, paused"
            asked = await lead.ask_agent("refunds", "Begin", wait_s=0)
            assert "incident" in asked["waiting"]
            await client.command("MAILBOX.RESUME", "refunds", fields={})
        await client.agent_exclude("refunds", successor="payments")
        asked = await lead.ask_agent("refunds", "Begin", wait_s=0)
        assert "replaced by payments" in asked["waiting"]
