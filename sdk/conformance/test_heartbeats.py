"""All agents of a client share one lease: docs/design/liveness.md. A reconnect triggers the heartbeat of each test."""

import asyncio
import json
from collections.abc import AsyncIterator
from typing import Any
from uuid import uuid4

import pytest

from mq9.common.config.limits import GROUP_NAME_BYTES_MAX
from sdk.conformance.broker import NO_MESSAGES, ScriptedBroker, scripted_broker
from sdk.conformance.driver import DEADLINE_S, Driver, DriverError
from sdk.conformance.tap import Tap
from tests.client.proxy import Proxy
from tests.meta.cluster import until
from tests.support.nats_server import NatsServer

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(60, func_only=True)]

PATIENT = {"timeout_s": DEADLINE_S, "reconnect_delay_s": 0.02}


def published(tap: Tap, verb: str) -> list[dict[str, Any]]:
    return [
        json.loads(each.payload)
        for each in tap.published
        if each.subject.endswith(f".AGENT.{verb}".encode())
    ]


async def reconnect(proxy: Proxy, client: Any, agent: Any) -> None:
    """The Python client sends heartbeats over its connection for reading, which opens with the first FETCH."""
    await (
        await client.work(agent.address, until_empty=True, max_wait_s=0.01, tags=["none"])
    ).wait()
    proxy.cut()


async def test_idle_agents_share_one_heartbeat(tap: Tap, sdk: Driver, client: Any) -> None:
    """A16: one KEEPALIVE renews all agents, also one that has reported its state."""
    behind = await sdk.connect(tap.url, **PATIENT)
    agents = [await behind.agent(f"clerk{uuid4().hex}", "Files letters") for _ in range(3)]
    await agents[0].report(status="busy")
    await reconnect(tap, behind, agents[0])
    tap.published.clear()
    await tap.until(lambda: published(tap, "KEEPALIVE"))
    (keepalive,) = published(tap, "KEEPALIVE")
    assert (await client.command("AGENT.KEEPALIVE", fields=keepalive))["agents"] == len(agents)
    await behind.close()
    assert (published(tap, "KEEPALIVE"), published(tap, "REPORT"), published(tap, "REGISTER")) == (
        [keepalive],
        [],
        [],
    )


async def test_only_a_lost_agent_registers_again(tap: Tap, sdk: Driver, client: Any) -> None:
    """A18, A19: the lost agent returns with its report. The client sends nothing for the stopped one."""
    team = uuid4().hex

    async def reports() -> dict[str, Any]:
        found = await client.agent_discover(team, keywords=True)
        return {
            each["name"]: each.get("report") or {} for each in found.agents if team in each["name"]
        }

    async def has_returned() -> bool:
        return bool((await reports()).get(lost, {}).get("load") == 7)

    behind = await sdk.connect(tap.url, **PATIENT)
    kept, lost, stopped = names = [f"{role}.{team}" for role in ("kept", "lost", "stopped")]
    agents = {name: await behind.agent(name, team) for name in names}
    await agents[lost].report(load=7)
    await agents[stopped].close()
    await behind.agent_unregister(name=lost)
    assert (await reports()).keys() == {kept}
    await reconnect(tap, behind, agents[kept])
    tap.published.clear()
    await until("the report of the lost agent", has_returned, DEADLINE_S)
    assert (await reports()).keys() == {kept, lost}
    assert [body["name"] for body in published(tap, "REGISTER")] == [lost]
    assert stopped not in [body["name"] for body in published(tap, "REPORT")]


async def test_agent_whose_last_worker_has_failed_is_unavailable(
    proxy: Proxy, sdk: Driver, client: Any
) -> None:
    """A20: the status holds until another worker starts. The fields that the program has reported stay."""
    name = f"clerk{uuid4().hex}"

    async def registry_shows(status: str, load: int) -> None:
        async def has_arrived() -> bool:
            found = await client.command("AGENT.DISCOVER", fields={"name": name, "status": "any"})
            return [
                (each["status"], (each.get("report") or {}).get("load")) for each in found["agents"]
            ] == [(status, load)]

        await until(f"the status {status} with the load {load}", has_arrived, DEADLINE_S)

    behind = await sdk.connect(proxy.url, **PATIENT)
    agent = await behind.agent(name, "Files letters")
    last = await agent.work()
    with pytest.raises(DriverError, match="INVALID_REQUEST"):
        await (await agent.work(group_name="g" * (GROUP_NAME_BYTES_MAX + 1))).wait()
    await agent.report(status="busy", load=1)
    await registry_shows("busy", load=1)  # another worker runs

    # the broker would create the mailbox of a registered agent again
    await behind.agent_unregister(name=name)
    await behind.mailbox_remove(agent.address)
    with pytest.raises(DriverError, match="MAILBOX_NOT_FOUND"):
        await last.wait()
    proxy.cut()
    await registry_shows("unavailable", load=1)
    await agent.report(load=2)
    await registry_shows("unavailable", load=2)

    worker = await agent.work()
    proxy.cut()
    await registry_shows("busy", load=2)

    await worker.stop()
    await agent.report(load=3)
    await registry_shows("busy", load=3)  # the program itself has ended the worker


@pytest.fixture
async def link(nats_server: NatsServer) -> AsyncIterator[Proxy]:
    async with Proxy(nats_server.port) as running:
        yield running


@pytest.fixture
async def broker(nats_server: NatsServer) -> AsyncIterator[ScriptedBroker]:
    """It leases agents whose name begins with "leased", but cannot unregister an agent."""

    def answer(request: dict[str, Any]) -> dict[str, Any]:
        subject, name = request["subject"], request["body"].get("name", "")
        if ".MAILBOX.INFO." in subject:
            return {"error": "the mailbox does not exist", "code": "MAILBOX_NOT_FOUND"}
        if ".MSG.FETCH." in subject:
            return NO_MESSAGES
        if subject.endswith(".UNREGISTER"):
            return {"error": "the disk has failed", "code": "STORAGE_FAILED"}
        leased = {"leased": True} if name.startswith("leased") else {}
        return {"error": "", "mail_address": name, "mailbox": name, "instances": 1, **leased}

    async with scripted_broker(nats_server) as running:
        running.answer = answer
        yield running


async def requests(broker: ScriptedBroker, verb: str, at_least: int = 0) -> list[dict[str, Any]]:
    async with asyncio.timeout(DEADLINE_S):
        while (
            len(
                found := [
                    each for each in broker.requests if each["subject"].endswith(f".AGENT.{verb}")
                ]
            )
            < at_least
        ):
            broker.received.clear()
            await broker.received.wait()
    return found


async def test_failed_unregister_ends_the_lease(
    link: Proxy, broker: ScriptedBroker, sdk: Driver
) -> None:
    """A19: the running agents move to a new lease, so that no KEEPALIVE keeps the stopped one online."""
    client = await sdk.connect(link.url, **PATIENT)
    running = await client.agent("leased.running", "Files letters")
    await (await client.agent("leased.stopped", "Files letters")).close()
    (old_lease,) = {each["headers"]["mq9-lease"] for each in await requests(broker, "REGISTER")}
    await reconnect(link, client, running)
    (report,) = await requests(broker, "REPORT", at_least=1)
    assert report["body"]["name"] == "leased.running"
    assert report["headers"]["mq9-lease"] != old_lease
    assert not await requests(broker, "KEEPALIVE")
