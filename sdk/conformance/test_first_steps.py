"""What a new program needs first: credentials from the environment, names of agents, and why a task waits or has failed."""

import secrets
from contextlib import closing
from typing import Any

import pytest

from sdk.conformance.driver import Driver, DriverError
from sdk.conformance.sdks import driver_command
from tests.client.proxy import Proxy
from tests.conftest import MakeServer

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(60, func_only=True)]

TOKEN = "the token of the operator"


async def test_environment(sdk: Driver, start_server: MakeServer) -> None:
    """C8: only the server in MQ9_URL gets MQ9_TOKEN, and only if the program has no credentials of its own."""
    server = start_server(token=TOKEN)
    command = ["env", f"MQ9_URL={server.url}", f"MQ9_TOKEN={TOKEN}", *driver_command(sdk.language)]
    async with Proxy(server.port) as another:
        with closing(Driver(sdk.language, command)) as driver:
            driver.attach()
            for servers in (None, server.url):
                await (await driver.connect(servers)).mailbox_create()
            await driver.close_clients()
            for servers, options in ((another.url, {}), (server.url, {"token": "wrong"})):
                with pytest.raises(DriverError, match="FORBIDDEN"):
                    await driver.connect(servers, **options)


@pytest.mark.parametrize("form", ["Support Triage-{}", "triage{}"])
async def test_names(client: Any, box: str, form: str) -> None:
    """A9: the name of an agent works as its address, also if the agent has chosen another mailbox."""
    name = form.format(secrets.token_hex(4))
    agent = await client.agent(name, **({"mailbox": f"{name}.inbox"} if name.isalnum() else {}))
    task = await client.submit(name, "first")
    assert task.id.startswith(f"{agent.address}/")
    assert [each.id for each in (await client.task_list(name)).tasks] == [task.id]
    await client.submit(box, "go")
    parent, worker = await (await client.work(box)).event("run"), await client.work(name)
    await parent.submit(name, "second")
    await parent.send(name, "third")
    await parent.save(1)
    for expected in ("first", "second", "third"):
        run = await worker.event("run")
        assert run.value == expected
        await run.finish(None)
    await agent.close()


async def test_mailbox_with_the_name_of_an_agent(client: Any) -> None:
    """A9: a public mailbox with the name of an agent is separate, and its client then means the mailbox."""
    name = f"triage-{secrets.token_hex(4)}"
    agent = await client.agent(name)
    await client.mailbox_create(name, public=True)
    task = await client.submit(name, "for the mailbox")
    assert task.id.startswith(f"{name}/")
    await client.mailbox_remove(name)
    await agent.close()


async def test_limits_of_an_agent(client: Any) -> None:
    """A10: each start sets the limits that it names, and keeps the others."""
    name = f"limited{secrets.token_hex(4)}"
    for limits, expected in (
        ({"key_limit": 1, "rate_limit": 5}, (1, 5, 20)),
        ({"rate_limit": 0, "max_deliver": 3}, (1, 0, 3)),
    ):
        agent = await client.agent(name, **limits)
        info = await client.mailbox_info(agent.address)
        assert (info.key_limit, info.rate_limit, info.max_deliver) == expected
        await agent.close()


async def test_until_empty(client: Any, box: str) -> None:
    """K18: the work ends when the mailbox is empty, and not while a rate limit holds a message back."""
    await client.mailbox_update(box, rate_limit=2)
    for number in range(3):
        await client.send(box, number)
    worker = await client.work(box, until_empty=True, max_wait_s=0.05)
    for _ in range(3):
        await (await worker.event("run")).finish(None)
    await worker.wait()
    assert (await client.mailbox_info(box)).groups[0].lag == 0


async def test_wait_failure_and_retry(client: Any, box: str) -> None:
    """S14, S15: a task says why it waits and how it has failed, and runs again under its id."""
    task = await client.submit(box, {"order": 7}, max_deliver=1)
    status = await task.status()
    assert status.waiting_code == (await client.task_list(box)).tasks[0].waiting_code == "no_worker"
    with pytest.raises(DriverError, match="TIMEOUT") as caught:
        await task.result(timeout_s=0.01)
    assert f"; {status.waiting}" in caught.value.text
    worker = await client.work(box)
    await (await worker.event("run")).fail("no such order")
    with pytest.raises(DriverError, match="TASK_FAILED"):
        await task.result()
    assert await task.input() == {"order": 7}
    # as the owner of the mailbox
    (attempt,) = await (await client.task(f"{box}/{task.id.rpartition('/')[2]}")).attempts()
    assert attempt.worker.rpartition(":")[2].isdecimal()
    assert "no such order" in attempt.traceback
    await task.retry()
    run = await worker.event("run")
    assert (run.task, run.value) == (task.id, {"order": 7})
    await run.finish("found")
    assert await task.result() == "found"
