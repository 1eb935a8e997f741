"""A model describes the agent that it needs."""

import secrets

import pytest

import mq9
from tests.integrations.conftest import MakeModel
from tests.support.server import ServerProcess

pytestmark = pytest.mark.anyio


async def test_model_waits_for_a_stopped_agent(
    start_model: MakeModel, shared_server: ServerProcess
) -> None:
    tag, skill = f"t{secrets.token_hex(4)}", "Converts scans to PDF/A"
    async with (
        mq9.connect(shared_server.url) as client,
        client.agent(f"Night Shift {tag}", skill, card={"tags": [tag]}) as agent,
    ):
        pass
    async with start_model() as ada:
        ask, route = (
            {"to": skill, "text": "x", "wait_s": 0},
            {"tags": [tag], "wait_for_offline": True},
        )
        assert "offline" in await ada.error("ask_agent", **ask, route={"tags": [tag]})
        dry = await ada("ask_agent", **ask, route=route | {"dry_run": True})
        asked = await ada("ask_agent", **ask, route=route)
        assert ("task" in dry, dry["routing"]) == (False, asked["routing"])
        by_name = await ada("ask_agent", **ask | {"to": agent.name})
        assert {each["task"].partition("/")[0] for each in (asked, by_name)} == {agent.address}
