"""The suite of Pydantic AI for engines of durable execution. A recovery is a retry of the task."""

from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Any, ClassVar

import pytest
from pydantic_ai.capabilities.conformance import CALLS
from pydantic_ai.durable_exec.conformance import DurableEngineSuite, EngineRun

import mq9
from mq9.integrations.pydantic_ai import run_agent
from mq9.integrations.pydantic_ai.durability import Durability
from tests.support.server import ServerProcess

pytestmark = pytest.mark.slow


class Engine:
    name = "mq9"
    durability = Durability

    def __init__(self, client: mq9.Client, address: str) -> None:
        self.client, self.address = client, address

    async def work(self, prompt: str) -> None:
        try:
            self.output = (
                await run_agent(
                    self.agent, prompt, stream=self.agent.model.stream_function is not None
                )
            ).output
        except Exception as failure:  # noqa: BLE001  # the suite judges it
            self.output = failure
        raise mq9.TaskFailed("only a failed task can be retried")

    async def run(self, agent: Any, prompt: str) -> EngineRun:
        self.agent = agent
        self.task = await self.client.submit(self.address, prompt)
        return await self._record()

    async def recover(self, run: EngineRun, *, after: int | None = None) -> EngineRun:
        self.output = None
        await self.task.retry(from_step=None if after is None else self.steps[after].number)
        return await self._record()

    async def _record(self) -> EngineRun:
        with suppress(mq9.TaskFailed):
            await self.task.result()
        self.steps = [each for each in await self.task.steps() if each.kind == "step"]
        return EngineRun(self.task.id, self.output, units=[each.name for each in self.steps])


class TestDurability(DurableEngineSuite):
    # it needs the package fastmcp
    cases: ClassVar = {name: calls for name, calls in CALLS.items() if name != "MCP"}

    @pytest.fixture
    async def engine(self, shared_server: ServerProcess) -> AsyncIterator[Engine]:
        async with mq9.connect(shared_server.url) as client:
            engine = Engine(client, await client.mailbox_create(ttl_s=3600))
            async with client.work(engine.address, engine.work):
                yield engine
