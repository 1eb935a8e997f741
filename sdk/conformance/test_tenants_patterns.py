"""Tenants, consumers of a pattern, and filters for agents."""

import asyncio
from contextlib import closing
from secrets import token_hex
from typing import Any

import pytest

from sdk.conformance.driver import Driver, DriverError
from sdk.conformance.sdks import driver_command
from sdk.conformance.sealed import PLANNER, TRANSLATOR, dead_letters
from tests.support.server import ServerProcess

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(60, func_only=True)]


async def test_tenant(sdk: Driver, client: Any, shared_server: ServerProcess) -> None:
    """C9: the option wins over the variable."""
    box = token_hex(6)
    command = [
        "env",
        f"MQ9_URL={shared_server.url}",
        "MQ9_TENANT=acme",
        *driver_command(sdk.language),
    ]
    with closing(Driver(sdk.language, command)) as driver:
        driver.attach()
        for tenant, options in (("acme", {}), ("beta", {"tenant": "beta"})):
            inside = await driver.connect(None, **options)
            await inside.mailbox_create(box, public=True)
            await inside.send(box, tenant)
            assert [each.payload for each in await client.query(f"{tenant}.{box}")] == [
                tenant.encode()
            ]
        await driver.close_clients()
    for name in ("Acme", "a.b", "acme\n", "a" * 33):
        with pytest.raises(DriverError, match="INVALID_REQUEST"):
            await sdk.connect(shared_server.url, tenant=name)


async def test_sealed_copy_in_a_tenant(sdk: Driver, shared_server: ServerProcess) -> None:
    """C9: the header of the copy has the prefix, and the signed address has none."""
    planner, translator, plain = [
        await sdk.connect(shared_server.url, tenant="acme", **keys)
        for keys in (PLANNER, TRANSLATOR, {})
    ]
    box, dead = token_hex(6), token_hex(6)
    await plain.mailbox_create(dead, public=True)
    await plain.mailbox_create(box, public=True, dead_letter=dead)
    await planner.send(box, 5, seal_for="translator")
    await plain.work(box)
    (opened,) = await dead_letters(translator, dead, 1)
    assert (opened.sender, opened.payload) == ("planner", b"5")


@pytest.mark.parametrize("end", ["drain", "stop"])
async def test_pattern(client: Any, end: str) -> None:
    """K19: mailboxes come, go and come again. `drain` lets the function finish, and `stop` does not."""
    base = token_hex(6)
    worker = await client.work(f"{base}.>")

    async def start(name: str) -> tuple[Any, Any, Any]:
        box = await client.mailbox_create(f"{base}.{name}", public=True)
        task = await client.submit(box.address, "go")
        run = await worker.event("run")
        assert run.message.mail_address == f"{base}.{name}"
        return box, task, run

    for name in "ab":
        box, task, run = await start(name)
        await run.finish(name)
        assert await task.result() == name
        await client.mailbox_remove(box.address)
    _, task, run = await start("a")
    ending = asyncio.ensure_future(getattr(worker, end)())
    if end == "drain":
        # a drain that does not wait would end in this time
        await asyncio.wait([ending], timeout=0.2)
        assert not ending.done()
        await run.finish("last")
        assert await task.result() == "last"
    else:
        await run.event("stopped")
    await ending
    await worker.wait()


async def test_pattern_ends(client: Any) -> None:
    """K19: with `until_empty`, and with a pattern that the broker refuses."""
    base = token_hex(6)
    box = await client.mailbox_create(f"{base}.a", public=True)
    await client.send(box.address, "go")
    worker = await client.work(f"{base}.*", until_empty=True)
    await (await worker.event("run")).finish(None)
    await worker.wait()
    with pytest.raises(DriverError, match="INVALID_REQUEST"):
        await (await client.work("a.>.b")).wait()
    with pytest.raises(DriverError, match="INVALID_REQUEST"):
        await (await client.consume("a.>.b")).next()


async def fill(client: Any, address: str, count: int) -> str:
    """Create a mailbox that a pattern finds. Returns its complete address."""
    box = await client.mailbox_create(address, public=True)
    for number in range(count):
        await client.send(address, str(number))
    return str(box.address)


async def test_loop_over_a_pattern(client: Any) -> None:
    """K19: mailboxes come and go. Leaving the loop returns only the current message."""
    base = token_hex(6)
    loop = await client.consume(f"{base}.>")
    first = await fill(client, f"{base}.a", 2)
    assert [(await loop.next()).msg_id for _ in range(2)] == [1, 2]
    second = await fill(client, f"{base}.b", 2)
    assert (await loop.next()).mail_address == f"{base}.b"
    await client.mailbox_remove(first)
    assert (await loop.next()).msg_id == 2
    await loop.leave()
    (returned,) = await client.fetch(second, group_name="default", max_wait_s=30)
    assert (returned.msg_id, returned.deliveries) == (2, 2)


async def test_mailboxes_alternate(client: Any) -> None:
    """K19: a mailbox that always has messages does not hold another one back."""
    base = token_hex(6)
    turns = dict.fromkeys((f"{base}.a", f"{base}.b"), 0)
    for address in turns:
        await fill(client, address, 10)
    loop = await client.consume(f"{base}.*")
    for _ in range(80):
        address = (await loop.next()).mail_address
        turns[address] += 1
        await client.send(address, "more")
    await loop.leave()
    # not half: a mailbox misses its turn while its next messages are on their way
    assert min(turns.values()) >= 16, turns


async def test_loop_over_a_pattern_ends(client: Any) -> None:
    """K19: with `until_empty`, after it has acknowledged all messages, each mailbox in its order."""
    base = token_hex(6)
    boxes = [await fill(client, f"{base}.{name}", 3) for name in "ab"]
    loop = await client.consume(f"{base}.*", until_empty=True)
    messages = [await loop.next() for _ in range(6)]
    assert await loop.next() is None
    for box, name in zip(boxes, "ab", strict=True):
        assert [each.msg_id for each in messages if each.mail_address == f"{base}.{name}"] == [
            1,
            2,
            3,
        ]
        assert [group.lag for group in (await client.mailbox_info(box)).groups] == [0]


async def test_filters(client: Any) -> None:
    """M7: an agent without a signature and without an owner passes neither filter."""
    words = "Polishes brass telescopes"
    await client.agent("a" + token_hex(6), words)
    assert (await client.agent_discover(words)).agents
    await client.send({"$capability": words}, "go")
    for options in ({"verified": True}, {"owner": "bob"}):
        assert not (await client.agent_discover(words, **options)).agents
        with pytest.raises(DriverError, match="NO_AGENT"):
            await client.send({"$capability": words, **options}, "go")
