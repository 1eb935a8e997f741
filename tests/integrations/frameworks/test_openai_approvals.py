"""Each kind of tool of the OpenAI Agents SDK runs once after a yes, and never after a no, as with `Runner.run`."""

import json
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from agents import Agent, ApplyPatchTool, CustomTool, RunConfig, Runner, ShellTool, function_tool
from agents.sandbox import LocalSnapshotSpec, SandboxAgent, SandboxRunConfig
from agents.sandbox.capabilities import Filesystem, Shell
from agents.sandbox.sandboxes.unix_local import UnixLocalSandboxClient

from mq9.integrations.openai_agents import agent_worker
from mq9.testing import simulate
from tests.integrations.frameworks.openai_models import Model, call

pytestmark = [pytest.mark.anyio, pytest.mark.slow]
CALLS = {
    "function": lambda text: call("pay", json.dumps({"text": text})),
    "custom": lambda text: {"type": "custom_tool_call", "name": "note", "input": text},
    "shell": lambda text: {
        "type": "shell_call",
        "status": "completed",
        "action": {"commands": [text]},
    },
    "patch": lambda text: {
        "type": "apply_patch_call",
        "status": "completed",
        "operation": {"type": "delete_file", "path": text},
    },
}


@pytest.fixture
def config(tmp_path: Path) -> RunConfig:
    return RunConfig(
        sandbox=SandboxRunConfig(
            client=UnixLocalSandboxClient(), snapshot=LocalSnapshotSpec(base_path=tmp_path)
        )
    )


def tools_for(done: list[str]) -> list[Any]:
    def pay(text: str) -> str:
        done.append(text)
        return "done"

    return [
        function_tool(pay, needs_approval=True),
        CustomTool("note", "Notes", lambda _, text: pay(text), needs_approval=True),
        ShellTool(
            executor=lambda request: pay(request.data.action.commands[0]), needs_approval=True
        ),
        ApplyPatchTool(
            SimpleNamespace(delete_file=lambda operation: pay(operation.path)), needs_approval=True
        ),
    ]


@pytest.mark.parametrize(
    ("kind", "has_sandbox"), [*((kind, False) for kind in CALLS), ("function", True)]
)
async def test_approved_tool_runs_once(kind: str, has_sandbox: bool, config: RunConfig) -> None:
    def agent_for(done: list[str]) -> Agent[Any]:
        model = Model(
            *(
                CALLS[kind](text) | {"id": text, "call_id": text}
                for text in ("good1", "bad", "good2")
            )
        )
        options = {"name": "clerk", "model": model, "tools": tools_for(done)}
        clerk = SandboxAgent(**options, capabilities=[Shell()]) if has_sandbox else Agent(**options)
        return Agent("triage", model=Model(call("transfer_to_clerk")), handoffs=[clerk])

    expected, done = [], []
    agent = agent_for(expected)
    result = await Runner.run(agent, "go", run_config=config)
    while result.interruptions:
        state, (item,) = result.to_state(), result.interruptions
        (state.approve if "good" in item.call_id else state.reject)(item)
        result = await Runner.run(agent, state, run_config=config)
    outcome = await simulate(
        agent_worker(agent_for(done), run_config=config),
        "go",
        answers=lambda asked: "good" in str(asked),
    )
    assert outcome.state == "completed", outcome.reason
    assert done == expected == ["good1", "good2"]


def command(text: str) -> dict[str, Any]:
    return call("exec_command", json.dumps({"cmd": text, "login": False}))


def coder(model: Model) -> Agent[Any]:
    def configure(tools: Any) -> None:
        tools.exec_command.needs_approval = True

    return SandboxAgent(
        name="coder", model=model, capabilities=[Shell(configure_tools=configure), Filesystem()]
    )


PATCH = "*** Begin Patch\n*** Add File: log\n+patched\n+\n*** End Patch"
ADD_FILE = {"type": "custom_tool_call", "call_id": "patch", "name": "apply_patch", "input": PATCH}


async def test_replay_rebuilds_the_workspace(config: RunConfig) -> None:
    model = Model(ADD_FILE, command("cat log"))
    await simulate(agent_worker(coder(model), run_config=config), "go", answers=lambda _: True)
    assert "patched" in model.inputs[-1][-1]["output"]


async def test_workspace_without_an_approved_change_fails_the_task(config: RunConfig) -> None:
    model = Model(command("echo once >> log"), command("cat log"))
    outcome = await simulate(
        agent_worker(coder(model), run_config=config), "go", answers=lambda _: True
    )
    assert (outcome.state, "SandboxRunConfig(session=" in outcome.reason, len(model.inputs)) == (
        "failed",
        True,
        2,
    )


async def test_lasting_sandbox_runs_each_call_once() -> None:
    client, model = (
        UnixLocalSandboxClient(),
        Model(ADD_FILE, command("echo once >> log"), command("cat log")),
    )
    async with await client.create() as session:
        worker = agent_worker(
            coder(model), run_config=RunConfig(sandbox=SandboxRunConfig(session=session))
        )
        await simulate(worker, "go", answers=lambda _: True)
    await client.delete(session)
    assert model.inputs[-1][-1]["output"].split()[-2:] == ["patched", "once"]
