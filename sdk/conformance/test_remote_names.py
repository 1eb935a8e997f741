"""A subtask for the name of an agent in a cluster that is not available."""

import asyncio
from pathlib import Path

import pytest

import mq9
from sdk.conformance.driver import Driver
from sdk.conformance.ways import new_mailbox
from tests.conftest import MakeServer
from tests.features.federation.linked_servers import TOKEN, eu_settings, us_settings

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(120, func_only=True)]


async def test_subtask_waits_for_its_name(
    sdk: Driver, start_server: MakeServer, tmp_path: Path
) -> None:
    """S82: the name is not taken for an address, at which the peer would reject the subtask."""
    eu = start_server(**eu_settings(tmp_path))
    async with mq9.connect(eu.url, token=TOKEN) as operator:
        desk = await new_mailbox(operator)
        await operator.agent_register({"name": "billing-desk", "mailbox": desk})
    settings = us_settings(eu.url)
    eu.stop()
    caller = await sdk.connect(start_server(**settings).url, token=TOKEN)
    box = await new_mailbox(caller)
    await caller.submit(box, "ticket")
    parent = await (await caller.work(box)).event("run")
    submitting = asyncio.ensure_future(parent.submit("billing-desk@eu", "refund"))

    await asyncio.to_thread(eu.restart)
    child = await submitting
    assert child.id.startswith(f"{desk}@eu/")
    agent = await sdk.connect(eu.url, token=TOKEN)
    await (await (await agent.work(desk)).event("run")).finish("refunded")
    assert await child.result() == "refunded"
