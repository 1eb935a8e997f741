"""Watching the registry and the public directory: a snapshot, and then the changes."""

import asyncio
from typing import Any
from uuid import uuid4

import pytest

from mq9.common.config.limits import WATCH_PAGE_ITEMS
from sdk.conformance.broker import scripted_broker
from sdk.conformance.driver import Driver, DriverError
from tests.support.nats_server import NatsServer
from tests.support.server import ServerProcess

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(60, func_only=True)]


@pytest.fixture
def prefix() -> str:
    """The beginning of names that only one test uses."""
    return f"w{uuid4().hex[:8]}."


def names_in(update: Any, field: str = "name") -> list[str]:
    return sorted(each[field] for each in update.changed)


async def test_agents_and_their_changes(client: Any, prefix: str) -> None:
    """A21: a snapshot, then each change. Other prefixes are left out."""
    await client.agent_register({"name": f"{prefix}old", "description": "Pays invoices"})
    loop = await client.agent_watch(prefix=prefix)
    update = await loop.next()
    assert (update.is_snapshot, names_in(update), update.removed) == (True, [f"{prefix}old"], [])
    assert update.changed[0]["description"] == "Pays invoices"

    await client.agent_register({"name": f"other.{prefix}x"})
    await client.agent_register({"name": f"{prefix}new"})
    # A change shortly before the snapshot can arrive again, alone or together with the next one.
    update = await loop.next()
    if names_in(update) == [f"{prefix}old"]:
        update = await loop.next()
    assert (update.is_snapshot, update.removed) == (False, [])
    assert set(names_in(update)) - {f"{prefix}old"} == {f"{prefix}new"}

    await client.agent_report({"name": f"{prefix}new", "status": "offline"})
    assert [each["status"] for each in (await loop.next()).changed] == ["offline"]

    await client.agent_unregister(name=f"{prefix}old")
    update = await loop.next()
    assert (update.is_snapshot, update.changed, update.removed) == (False, [], [f"{prefix}old"])
    await loop.leave()
    for name in (f"{prefix}new", f"other.{prefix}x"):
        await client.agent_unregister(name=name)


async def test_a_snapshot_of_several_pages(client: Any, prefix: str) -> None:
    """A21: the program gets all pages of a snapshot as one update."""
    addresses = [f"{prefix}{number:03}" for number in range(WATCH_PAGE_ITEMS + 2)]
    await asyncio.gather(
        *(client.mailbox_create(each, public=True, ttl_s=60) for each in addresses)
    )
    loop = await client.mailbox_watch(prefix=prefix)
    update = await loop.next()
    assert (update.is_snapshot, names_in(update, "mail_address")) == (True, addresses)
    await client.mailbox_remove(addresses[0])
    update = await loop.next()
    assert (update.is_snapshot, update.changed, update.removed) == (False, [], addresses[:1])
    await loop.leave()


async def test_a_new_snapshot_after_a_restart(server: ServerProcess, sdk: Driver) -> None:
    """A22: the loop continues when the broker is back. An empty snapshot is an update too."""
    client = await sdk.connect(server.url)
    loop = await client.mailbox_watch()
    update = await loop.next()
    assert (update.is_snapshot, update.changed) == (True, [])
    await client.mailbox_create("stays", public=True, desc="Stays")
    assert [each["desc"] for each in (await loop.next()).changed] == ["Stays"]
    waiting = asyncio.create_task(loop.next())
    await asyncio.to_thread(server.restart)
    update = await waiting
    assert (update.is_snapshot, names_in(update, "mail_address")) == (True, ["stays"])
    await loop.leave()


async def test_replies_that_are_no_update(sdk: Driver, nats_server: NatsServer) -> None:
    """A22: an unfinished snapshot and an empty reply are dropped. Most errors end the loop."""

    def reply(cursor: str, *names: str, **flags: bool) -> dict[str, Any]:
        agents = [{"name": name, "mailbox": name} for name in names]
        return {"error": "", "agents": agents, "removed": [], "cursor": cursor, **flags}

    async with scripted_broker(nats_server) as broker:
        broker.replies += [
            reply("1", "outdated", snapshot=True, more=True),
            reply("2", "ada", snapshot=True, more=True),
            {"error": "no leader", "code": "UNAVAILABLE"},
            reply("3", "bob"),
            reply("4"),
            reply("5", "cleo"),
            {"error": "no grant", "code": "FORBIDDEN"},
        ]
        client = await sdk.connect(nats_server.url)
        loop = await client.agent_watch()
        updates = [await loop.next(), await loop.next()]
        assert [(each.is_snapshot, names_in(each)) for each in updates] == [
            (True, ["ada", "bob"]),
            (False, ["cleo"]),
        ]
        with pytest.raises(DriverError, match="no grant"):
            await loop.next()
    assert {each["subject"] for each in broker.requests} == {"$mq9.AI.AGENT.WATCH"}
    bodies = [each["body"] for each in broker.requests]
    repeated = bodies.pop(3)  # after UNAVAILABLE, it asks only for the rest of its wait
    assert repeated["after"] == "2"
    assert repeated.get("max_wait_ms", 0) <= 5000
    assert bodies == [
        {"max_wait_ms": 5000},
        *({"max_wait_ms": 5000, "after": cursor} for cursor in "12345"),
    ]
