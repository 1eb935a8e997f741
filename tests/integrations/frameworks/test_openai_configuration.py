"""Lazy fields, skills and declared hand-offs of the OpenAI Agents SDK work as with `Runner.run`."""

import json
from pathlib import Path
from typing import Any

import pytest
from agents import (
    Agent,
    Handoff,
    RunConfig,
    RunContextWrapper,
    Runner,
    Skill,
    function_tool,
    handoff,
    lazy,
)
from agents.run_input_queue import RunInputQueue
from agents.sandbox import LocalSnapshotSpec, SandboxAgent, SandboxRunConfig
from agents.sandbox.capabilities import Shell
from agents.sandbox.sandboxes.unix_local import UnixLocalSandboxClient
from agents.skills import ScriptRuntime

import mq9
from mq9.integrations.openai_agents import agent_worker
from mq9.integrations.openai_agents.history import active_agent, state_of
from mq9.testing import simulate
from tests.integrations.frameworks.openai_models import Model, call

pytestmark = [pytest.mark.anyio, pytest.mark.slow]
ROUTES = ("direct", "agent", "handoff", "declared", "tool")


def declared(target: Agent[Any]) -> Handoff[Any, Any]:
    async def choose(*_: Any) -> Agent[Any]:
        return target

    return Handoff("transfer_to_clerk", "", {}, choose, target.name, target_agents=[target])


def leading_to(clerk: Agent[Any], route: str) -> Agent[Any]:
    if route == "direct":
        return clerk
    if route == "tool":
        tool = clerk.as_tool("clerk", "Does the work")
        return Agent("triage", model=Model(call("clerk", '{"input": "go"}')), tools=[tool])
    way = {"agent": clerk, "handoff": handoff(clerk), "declared": declared(clerk)}[route]
    return Agent("triage", model=Model(call("transfer_to_clerk")), handoffs=[way])


def clerk_with(*, has_sandbox: bool, **fields: Any) -> Agent[Any]:
    if has_sandbox:
        return SandboxAgent(name="clerk", capabilities=[Shell()], **fields)
    return Agent("clerk", **fields)


async def finish(agent: Agent[Any], folder: Path) -> None:
    """Run the agent as a task that gets a yes to each question, and is replayed after each."""
    sandbox = SandboxRunConfig(
        client=UnixLocalSandboxClient(), snapshot=LocalSnapshotSpec(base_path=folder)
    )
    worker = agent_worker(agent, run_config=RunConfig(sandbox=sandbox))
    outcome = await simulate(worker, "go", answers=lambda _: True)
    assert outcome.state == "completed", outcome.reason


@pytest.mark.parametrize("kind", ["plain", "sandbox", "loaded"])
@pytest.mark.parametrize("route", ROUTES)
async def test_lazy_tools_run_once(route: str, kind: str, tmp_path: Path) -> None:
    done: list[str] = []

    @function_tool(is_enabled=lambda *_: not done)  # A replay needs the stored decision.
    def book() -> None:
        done.append("book")

    @function_tool(needs_approval=True)
    def pay() -> None:
        done.append("pay")

    clerk = clerk_with(
        has_sandbox=kind == "sandbox",
        model=Model(call("book"), call("pay")),
        tools=[lazy(lambda: book), lazy(lambda: [pay])],
    )
    if kind == "loaded":
        await clerk.get_all_tools(RunContextWrapper(None))
    await finish(leading_to(clerk, route), tmp_path)
    assert done == ["book", "pay"]


async def test_lazy_agent_can_be_cloned_after_a_task(tmp_path: Path) -> None:
    agent = Agent("clerk", model=Model(), instructions=lazy(lambda: "Help."))
    await finish(agent, tmp_path)
    assert agent.clone(name="other").name == "other"


def billing_skill(folder: Path, done: list[str], *, needs_approval: bool) -> Skill:
    async def runner(_: Skill, path: str, arguments: list[str], check: Any) -> str:
        done.extend(arguments)
        return "sent"

    (folder / "scripts").mkdir(parents=True)
    (folder / "scripts/send.py").write_text("")
    (folder / "references").mkdir()
    (folder / "references/rates.md").write_text("19 percent")
    (folder / "SKILL.md").write_text("---\nname: billing\ndescription: Sends bills\n---\nSend it.")
    runtime = ScriptRuntime(
        runner=runner, runtime_id="test", extensions=[".py"], needs_approval=needs_approval
    )
    return Skill.from_directory(folder, allow_scripts=True, script_runtime=runtime)


def skill_call(name: str, **arguments: Any) -> dict[str, Any]:
    return call(name, json.dumps({"skill_name": "billing", **arguments}))


@pytest.mark.parametrize("has_sandbox", [False, True])
@pytest.mark.parametrize("is_lazy", [False, True])
async def test_approved_script_of_a_skill_runs_once(
    is_lazy: bool, has_sandbox: bool, tmp_path: Path
) -> None:
    done: list[str] = []
    skill = billing_skill(tmp_path / "billing", done, needs_approval=True)
    model = Model(
        skill_call("read_skill"),
        skill_call("run_skill_script", path="scripts/send.py", args=["first"]),
        skill_call("read_skill"),
        skill_call("run_skill_script", path="scripts/send.py", args=["second"]),
    )
    skills = [lazy(lambda: skill) if is_lazy else skill]
    await finish(clerk_with(has_sandbox=has_sandbox, model=model, skills=skills), tmp_path)
    assert done == ["first", "second"]


async def test_skill_stays_selected_in_a_replay(tmp_path: Path) -> None:
    done: list[str] = []

    @function_tool
    async def wait() -> None:
        await mq9.current_task().ask("Go on?")

    model = Model(
        skill_call("read_skill"),
        skill_call("run_skill_script", path="scripts/send.py", args=["first"]),
        call("wait"),
        skill_call("run_skill_script", path="scripts/send.py", args=["second"]),
        skill_call("read_skill_resource", path="references/rates.md", offset=0),
    )
    skill = billing_skill(tmp_path / "billing", done, needs_approval=False)
    agent = Agent("clerk", model=model, tools=[wait], skills=[skill])
    await simulate(agent_worker(agent, tools_with_steps=["wait"]), "go", answers=lambda _: "yes")
    assert done == ["first", "second"]
    assert "19 percent" in model.inputs[-1][-1]["output"]


def test_next_turn_begins_with_a_declared_target() -> None:
    clerk = Agent("clerk")
    triage = leading_to(clerk, "declared")
    assert active_agent(triage, state_of(triage, clerk)) is clerk


@pytest.mark.parametrize("route", ["as_tool", "runner"])
async def test_input_queue_of_a_subagent_fails_the_task(route: str) -> None:
    model, config = Model(), RunConfig(input_queue=RunInputQueue())
    clerk = Agent("clerk", model=model)

    @function_tool(name_override="clerk")
    async def start_clerk(input: str) -> str:  # noqa: A002  # as with `as_tool`
        return (await Runner.run(clerk, input, run_config=config)).final_output

    tool = clerk.as_tool("clerk", "", run_config=config) if route == "as_tool" else start_clerk
    triage = Agent("triage", model=Model(call("clerk", '{"input": "go"}')), tools=[tool])
    outcome = await simulate(agent_worker(triage), "go")
    assert (outcome.state, model.inputs) == ("failed", [])
    assert "`input_queue`" in outcome.reason
