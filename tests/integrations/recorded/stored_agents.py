"""The same agent with a recorded client and recorded tools, in Python and in JavaScript.

Each works on the mailbox with the name of its language. The payload has `prompt`, which is a plan
for the model server, and `stream`. Stored tasks replay these programs: change none.
"""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, Final

import aiohttp

import mq9
from mq9.integrations.recorded import tool
from sdk.conformance.document_programs import source
from tests.cli.conftest import environment
from tests.integrations.frameworks.model_server import ModelServer
from tests.integrations.recorded.conftest import async_model, run_agent

JS_PROGRAM: Final = Path(__file__).with_name("stored_agent.mjs")


@asynccontextmanager
async def _working_in_python(
    url: str, connect: dict[str, Any], models: ModelServer
) -> AsyncIterator[None]:
    async def effect(name: str, text: str) -> str:
        body = {"name": name, "text": text}
        async with aiohttp.request("POST", f"{models.url}/effect", json=body) as response:
            return await response.text()

    @tool
    async def search(text: str) -> str:
        return await effect("search", text)

    @tool(approve=True)
    async def send(text: str) -> str:
        return await effect("send", text)

    async def work(order: dict[str, Any]) -> str:
        tools = {"search": search, "send": send}
        return await run_agent(model, order["prompt"], tools, stream=order["stream"])

    async with (
        async_model(models) as model,
        mq9.connect(url, **connect) as client,
        client.work("python", work),
    ):
        yield


@asynccontextmanager
async def _working_in_js(
    url: str, connect: dict[str, Any], models: ModelServer
) -> AsyncIterator[None]:
    order = json.dumps({"url": url, "connect": connect, "models": models.url})
    # Unlike a file, evaluated code imports `mq9` from the working directory.
    command = ("node", "--input-type=module", "--eval", JS_PROGRAM.read_text(), order)
    process = await asyncio.create_subprocess_exec(*command, cwd=source("js"), env=environment())
    try:
        yield
    finally:
        process.kill()
        await process.wait()


WORKERS: Final = {"python": _working_in_python, "js": _working_in_js}
