"""Workers of each framework as processes, which a test can kill."""

import json
import os
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import ExitStack, asynccontextmanager, suppress
from functools import partial
from typing import Any

import anyio
import pytest

import mq9
from mq9.client.consumers.consumer import GROUP_DEFAULT
from sdk.conformance.document_programs import source
from tests.cli.conftest import environment
from tests.docs.code_blocks import ROOT
from tests.integrations.frameworks.model_server import ModelServer
from tests.support.server import ServerProcess

Kill = Callable[[], None]
StartWorker = Callable[[dict[str, Any]], Kill]


def _start_node(order: dict[str, Any]) -> Kill:
    process = subprocess.Popen(
        ["node", "conformance/ai-sdk-worker.js", json.dumps(order)],
        cwd=source("js"),
        env=environment(),
    )

    def kill() -> None:
        process.kill()
        process.wait()

    return kill


def _kill(pid: int) -> None:
    with suppress(ProcessLookupError):
        os.kill(pid, signal.SIGKILL)


@pytest.fixture(scope="session")
def templates() -> Iterator[Callable[[str], StartWorker]]:
    """For each framework, one process that has imported it. They end with their input."""
    processes: dict[str, Any] = {}

    def start(framework: str, order: dict[str, Any]) -> Kill:
        if framework not in processes:
            command = [sys.executable, "-m", "tests.integrations.frameworks.agents", framework]
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
            processes[framework] = stack.enter_context(
                subprocess.Popen(command, cwd=ROOT, env=environment(), text=True, **pipes)
            )
        processes[framework].stdin.write(json.dumps(order) + "\n")
        processes[framework].stdin.flush()
        return partial(_kill, int(processes[framework].stdout.readline()))

    with ExitStack() as stack:
        yield lambda framework: _start_node if framework == "ai_sdk" else partial(start, framework)


@pytest.fixture(params=["pydantic_ai", "openai_agents", "langgraph", "langchain", "ai_sdk"])
def framework(request: pytest.FixtureRequest) -> str:
    if request.param == "ai_sdk":
        source("js")
    return str(request.param)


@pytest.fixture
def models() -> Iterator[ModelServer]:
    with ModelServer() as server:
        yield server


class AgentUnderTest:
    """One agent with one worker, and a helper agent that the test runs itself."""

    def __init__(
        self,
        client: mq9.Client,
        models: ModelServer,
        start_worker: StartWorker,
        order: dict[str, Any],
    ) -> None:
        self.client, self.models = client, models
        self.address, self.helper = order["address"], order["helper"]
        self._start_worker, self._order = start_worker, order
        self._kill: Kill | None = None

    def start(self, **changes: Any) -> None:
        """Kill the worker, if there is one, and start the next one."""
        self.kill()
        self._kill = self._start_worker(self._order | changes)

    def kill(self) -> None:
        if self._kill is not None:
            self._kill()
        self._kill = None

    async def crash(self) -> None:
        """Kill a worker that has a task, and start the next one. The broker would wait 10 s for a new connection."""
        self.kill()
        ids = [message.msg_id for message in await self.client.query(self.address)]
        fields = {"group_name": GROUP_DEFAULT, "msg_ids": ids, "outcome": "release"}
        await self.client.command("MSG.ACK", self.address, fields=fields)
        self.start()

    async def submit(self, text: Any, **options: Any) -> mq9.Task:
        if self._kill is None:
            self.start()
        return await self.client.submit(self.address, text, **options)

    async def until(self, condition: Callable[[], object]) -> None:
        """Wait for a change of the model server."""
        await anyio.to_thread.run_sync(self.models.wait_for, condition)


@asynccontextmanager
async def open_stage(
    url: str,
    models: ModelServer,
    start_worker: StartWorker,
    name: str | None = None,
    **connect: Any,
) -> AsyncIterator[AgentUnderTest]:
    async with mq9.connect(url, **connect) as client:
        address = await client.mailbox_create(name, ttl_s=3600, max_deliver=20, retry_delay_s=[0])
        helper = await client.mailbox_create(ttl_s=3600)
        order = {
            "url": url,
            "address": address,
            "helper": helper,
            "models": models.url,
            "connect": connect,
        }
        stage = AgentUnderTest(client, models, start_worker, order)
        try:
            yield stage
        finally:
            stage.kill()


@pytest.fixture
async def stage(
    framework: str, shared_server: ServerProcess, models: ModelServer, templates: Any
) -> AsyncIterator[AgentUnderTest]:
    async with open_stage(shared_server.url, models, templates(framework)) as opened:
        yield opened
