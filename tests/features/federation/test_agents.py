"""Framework agents and the command line, across a link of real servers."""

import asyncio
import json
import subprocess
import sys
from typing import Any

import pytest

import mq9
from sdk.conformance.sealed import PLANNER, TRANSLATOR
from sdk.conformance.ways import new_mailbox, sites
from tests.features.federation.linked_servers import TOKEN
from tests.support.server import ServerProcess

__all__ = ["sites"]

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(300)]

Sites = dict[str, ServerProcess]


def connect(server: ServerProcess, **keys: Any) -> mq9.Client:
    return mq9.connect(server.url, token=TOKEN, timeout_s=60, **keys)


def assistant(colleague: str = "") -> Any:
    """Return an agent that counts the prompts of its chat, or passes each one to a colleague."""
    from pydantic_ai import Agent, messages  # noqa: PLC0415  # It takes long to import.
    from pydantic_ai.models.function import FunctionModel  # noqa: PLC0415

    from mq9.integrations.pydantic_ai import agent_tool, agent_worker  # noqa: PLC0415

    def model(history: Any, info: Any) -> messages.ModelResponse:
        parts = [part for each in history for part in each.parts]
        prompts = [part for part in parts if isinstance(part, messages.UserPromptPart)]
        if colleague and parts[-1] is prompts[-1]:
            call = messages.ToolCallPart(info.function_tools[0].name, {"text": "hello"})
            return messages.ModelResponse([call])
        text = parts[-1].content if colleague else f"turn {len(prompts)}"
        return messages.ModelResponse([messages.TextPart(text)])

    tools = [agent_tool(colleague, "Asks a colleague")] if colleague else []
    return agent_worker(Agent(FunctionModel(model), tools=tools), stream=False)


@pytest.mark.parametrize("cluster", ["us", "eu"])
@pytest.mark.parametrize(
    "options", [{"context": 1024}, {"seal_for": "translator"}], ids=["plain", "sealed"]
)
async def test_chat_remembers(sites: Sites, cluster: str, options: dict[str, Any]) -> None:
    async with connect(sites["us"], **PLANNER) as here, connect(sites["eu"], **TRANSLATOR) as there:
        box = await new_mailbox(there)
        session = (
            await here.mailbox_create() if cluster == "us" else f"{await new_mailbox(there)}@eu"
        )
        async with there.work(box, assistant()):
            # The second prompt is so long that its entry is an object.
            for number, text in enumerate(("hello", "x" * 600_000, "bye"), 1):
                task = await here.submit(f"{box}@eu", text, session=session, **options)
                assert await task.result() == f"turn {number}"


async def test_agent_tool_and_task_show(sites: Sites) -> None:
    async with connect(sites["us"]) as here, connect(sites["eu"]) as there:
        box = await new_mailbox(there)
        async with (
            here.agent("Front Desk") as desk,
            desk.work(assistant()),
            there.work(box, assistant("Front Desk@us")),
        ):
            task = await here.submit(f"{box}@eu", "hello")
            assert await task.result() == "turn 1"
    words = ["task", "show", task.id, "--json", "--server", sites["us"].url, "--token", TOKEN]
    command = [sys.executable, "-m", "mq9.cli", *words]
    shown = json.loads(await asyncio.to_thread(subprocess.check_output, command))
    assert (shown["input"], len(shown["tree"]), bool(shown["steps"])) == ("hello", 2, True)
