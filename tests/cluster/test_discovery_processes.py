"""Agents in a cluster of real brokers are found everywhere, also after their broker has died."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from tests.cluster.processes import Cluster
from tests.meta.cluster import until
from tests.support.raw import RawClient

pytestmark = pytest.mark.anyio

AGENTS = {
    "translator": (
        "Translates legal contracts from French",
        "someone who turns a Gallic agreement into my language",
    ),
    "weather": (
        "Forecasts rain, wind and temperature for any town",
        "will I need an umbrella tomorrow",
    ),
    "recipes": ("Suggests dishes for what is in the fridge", "what can I cook tonight"),
    "payroll": ("Computes salaries and taxes of employees", "how much do I pay my staff after tax"),
    "routes": (
        "Plans the shortest way between addresses",
        "how do I drive from here to the station",
    ),
    "images": ("Draws pictures from a description", "make me an illustration of a castle"),
}


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Cluster]:
    async with Cluster(tmp_path, metas=1, embedding="minilm") as instance:
        yield instance


def agents(client: RawClient, **params: Any) -> list[str]:
    """The names in a complete reply to DISCOVER."""
    reply = client.call(b"$mq9.AI.AGENT.DISCOVER", params)
    assert reply["error"] == "", reply
    assert "partial" not in reply
    return [agent["name"] for agent in reply["agents"]]


@pytest.mark.slow
async def test_agents_are_found_everywhere_and_survive_a_broker(cluster: Cluster) -> None:
    clients = [broker.raw() for broker in cluster.brokers.values()]
    for number, (name, (description, _)) in enumerate(AGENTS.items()):
        body = {"name": name, "description": description, "heartbeat": 60, "mailbox": f"{name}.in"}
        assert clients[number % 3].call(b"$mq9.AI.AGENT.REGISTER", body) == {
            "error": "",
            "mailbox": f"{name}.in",
        }
        for client in clients:
            assert agents(client)[0] == name
            assert agents(client, text=description.split()[0])[0] == name
            assert agents(client, semantic=AGENTS[name][1])[0] == name
    assert clients[0].call(b"$mq9.AI.AGENT.REPORT", {"mailbox": "routes.in", "status": "busy"}) == {
        "error": ""
    }
    for number, client in enumerate(clients, 1):
        assert agents(client, status="busy") == ["routes"]
        # no agent has created its mailbox, which can be on another broker than its registration
        for name in AGENTS:
            assert client.call(f"$mq9.AI.MSG.SEND.{name}.in".encode(), b"hello") == {
                "error": "",
                "msg_id": number,
            }
    owner, thief = "a" * 26, "b" * 26
    clients[0].call(
        b"$mq9.AI.AGENT.REGISTER",
        {"name": "vault", "mailbox": f"vault.in~{owner}", "heartbeat": 60},
    )
    for client in clients:  # the agent has not created its mailbox, and nobody else can
        assert (
            client.call(b"$mq9.AI.MAILBOX.CREATE", {"name": f"vault.in~{thief}"})["code"]
            == "MAILBOX_EXISTS"
        )
    assert clients[1].call(b"$mq9.AI.MAILBOX.CREATE", {"name": f"vault.in~{owner}"})["is_new"]
    newest_first = agents(clients[0])

    for victim in cluster.names[:1]:
        cluster.kill(victim)
        survivors = [broker.raw() for broker in cluster.running]

        async def is_complete(client: RawClient) -> bool:
            return "partial" not in await asyncio.to_thread(
                client.call, b"$mq9.AI.AGENT.DISCOVER", {}
            )

        for client in survivors:
            await until("all agents to be found", lambda client=client: is_complete(client))  # type: ignore[misc]
            assert agents(client) == newest_first
            for name, (_, need) in AGENTS.items():
                assert agents(client, semantic=need)[0] == name
        await asyncio.to_thread(cluster.start, victim)
        await cluster.settled()
    assert cluster.brokers["b0"].raw().call(
        b"$mq9.AI.AGENT.UNREGISTER", {"mailbox": "routes.in"}
    ) == {"error": ""}
    for broker in cluster.brokers.values():
        assert agents(broker.raw(), name="routes") == []
