"""The newest releases of popular callers use the gateway and the MCP server. The tests install them."""

import asyncio
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from pydantic_ai import Agent
from pydantic_ai.messages import ModelMessage, ModelResponse, TextPart
from pydantic_ai.models.function import FunctionModel

import mq9
from mq9.integrations.pydantic_ai import agent_worker
from tests.cli.conftest import environment
from tests.docs.code_blocks import ROOT
from tests.integrations.a2a.gateway import StartGateway, start_gateway
from tests.support.server import ServerProcess

__all__ = ["start_gateway"]  # a fixture

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.long, pytest.mark.timeout(900)]

PROGRAMS = Path(__file__).with_name("callers")
ADK = "google-adk[a2a,mcp]"
THINKING_S = 8  # ADK ends a tool call after 5 s by default.
REPORT = {
    "second_turn": "I am Ann. | Who am I?",
    "question": "Which color?",
    "answered": "One in blue.",
    "structured": '{"euros": 30}',
    "chunks": "Once upon a time",
    "streamed_result": "The end.",
}
# Strands sends no ids, so it continues neither a context nor a task.
REPORT_OF_STRANDS = {name: text for name, text in REPORT.items() if name != "answered"} | {
    "second_turn": "Who am I?"
}


def install(program: str, package: str, folder: Path) -> list[str | Path]:
    """Install a package into a folder, and return the command that runs a program with it."""
    copy = shutil.copy(PROGRAMS / program, folder)
    if program.endswith(".mjs"):
        subprocess.run(["npm", "install", "--no-audit", "--prefix", folder, package], check=True)
        return ["node", copy]
    uv, venv = [sys.executable, "-m", "uv", "--quiet"], folder / "venv"
    subprocess.run([*uv, "venv", "--python", sys.executable, venv], check=True)
    subprocess.run([*uv, "pip", "install", "--python", venv, package], check=True)
    return [venv / "bin/python", copy]


async def output_of(*command: str | Path, **variables: str) -> Any:
    env = environment(PYTHONWARNINGS="ignore", **variables)
    return json.loads(await asyncio.to_thread(subprocess.check_output, command, env=env))


def repeat_prompts(messages: list[ModelMessage], _: object) -> ModelResponse:
    parts = [part for message in messages for part in message.parts]
    prompts = [str(part.content) for part in parts if part.part_kind == "user-prompt"]
    return ModelResponse([TextPart(" | ".join(prompts))])


async def shop(text: str, task: mq9.RunningTask) -> Any:
    if text == "order":
        return f"One in {await task.ask('Which color?')}."
    if text == "price":
        return {"euros": 30}
    for word in ("Once ", "upon ", "a time"):
        task.emit(word)
    return "The end."


@pytest.mark.parametrize(
    ("program", "package", "expected"),
    [
        pytest.param("adk_caller.py", ADK, REPORT, id="adk"),
        pytest.param("strands_caller.py", "strands-agents[a2a]", REPORT_OF_STRANDS, id="strands"),
        pytest.param("sdk_caller.mjs", "@a2a-js/sdk", REPORT, id="javascript"),
    ],
)
async def test_two_turns_a_question_a_structured_result_and_a_stream(
    program, package, expected, server: ServerProcess, start_gateway: StartGateway, tmp_path: Path
):
    command = install(program, package, tmp_path)
    async with (
        mq9.connect(server.url) as client,
        client.agent("chat", "Chats") as chatting,
        chatting.work(agent_worker(Agent(FunctionModel(repeat_prompts)), stream=False)),
        client.agent("shop", "Sells") as selling,
        selling.work(shop),
    ):
        urls = [
            await asyncio.to_thread(start_gateway, server.url, name) for name in ("chat", "shop")
        ]
        assert await output_of(*command, *urls) == expected


async def test_manuals_line_for_adk_waits_for_a_slow_agent(server: ServerProcess, tmp_path: Path):
    async def think(_: str, task: mq9.RunningTask) -> str:
        await task.sleep("think", THINKING_S)
        return "I have thought."

    (line,) = re.findall(r"`(McpToolset\(.*)`", (ROOT / "docs/connect/mcp.md").read_text())
    command = install("adk_host.py", ADK, tmp_path)
    # ADK passes no variable of mq9 to the server, so this `mq9` on the path sets the broker.
    launcher = tmp_path / "mq9"
    cli = shlex.join([sys.executable, "-m", "mq9.cli"])
    launcher.write_text(f'#!/bin/sh\nMQ9_URL={server.url} MQ9_AGENT_KEY=k exec {cli} "$@"\n')
    launcher.chmod(0o700)
    async with (
        mq9.connect(server.url) as client,
        client.agent("thinker", "Thinks") as me,
        me.work(think),
    ):
        path = f"{tmp_path}{os.pathsep}{os.environ['PATH']}"
        result = await output_of(*command, line, "thinker", PATH=path)
    assert json.loads(result["content"][0]["text"])["result"] == "I have thought."
