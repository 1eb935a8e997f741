"""What only the OpenAI Agents SDK has: hand-offs, guardrails, MCP servers and special tools."""

import secrets
import sys
from typing import Any

import agents
import pytest
from agents import (
    Agent,
    ApplyPatchTool,
    GuardrailFunctionOutput,
    InputGuardrailTripwireTriggered,
    function_tool,
)
from agents.mcp import MCPServerStdio

from mq9.integrations.openai_agents import agent_worker, run_agent
from mq9.testing import simulate
from tests.cli.conftest import environment
from tests.integrations.frameworks.openai_models import Model, call
from tests.integrations.frameworks.replay import twice
from tests.support.server import ServerProcess

pytestmark = pytest.mark.anyio
agents.set_tracing_disabled(True)  # its traces would go to OpenAI


async def output_of(agent: Agent[Any]) -> Any:
    result = await run_agent(agent, "go")
    return result.last_agent.name, result.final_output


@pytest.mark.parametrize("name", ["billing", "shipping"])
@pytest.mark.parametrize("wrap", [agents.handoff, lambda agent: agent])
async def test_hand_off_reaches_its_own_agent(name: str, wrap: Any) -> None:
    models = {each: Model() for each in ("billing", "shipping")}
    triage = Agent("triage", model=Model(call(f"transfer_to_{name}")))
    triage.handoffs = [
        wrap(Agent(each, model=model, handoffs=[triage])) for each, model in models.items()
    ]
    assert (await twice(lambda: output_of(triage)))[0] == name
    assert {each: len(model.inputs) for each, model in models.items() if model.inputs} == {name: 1}


async def test_guardrail_decides_once() -> None:
    decisions = [False, True]

    @agents.input_guardrail(run_in_parallel=False)
    def is_homework(*_: Any) -> GuardrailFunctionOutput:
        return GuardrailFunctionOutput({"why": "math"}, decisions.pop())

    async def guarded() -> Any:
        with pytest.raises(InputGuardrailTripwireTriggered) as caught:
            await run_agent(Agent("tutor", model=Model(), input_guardrails=[is_homework]), "go")
        return caught.value.guardrail_result.output.output_info

    assert await twice(guarded) == {"why": "math"}


async def test_model_gets_the_own_text_of_a_failed_tool() -> None:
    @function_tool(failure_error_function=lambda _, failure: f"{type(failure).__name__}: {failure}")
    def charge() -> str:
        raise ValueError("the card has expired")

    model = Model(call("charge"))
    await twice(lambda: output_of(Agent("shop", model=model, tools=[charge])))
    assert [each[-1].get("output") for each in model.inputs] == [
        None,
        "ValueError: the card has expired",
    ]


async def test_patch_is_applied_once() -> None:
    class Editor:
        paths: list[str] = []  # noqa: RUF012

        def delete_file(self, operation: Any) -> str:
            self.paths.append(operation.path)
            return "deleted"

    operation = {"type": "delete_file", "path": "old.txt"}
    model = Model(
        {
            "type": "apply_patch_call",
            "id": "p",
            "call_id": "p",
            "status": "completed",
            "operation": operation,
        }
    )
    await twice(lambda: output_of(Agent("coder", model=model, tools=[ApplyPatchTool(Editor())])))
    assert (Editor.paths, model.inputs[1][-1]["output"]) == (["old.txt"], "deleted")


async def test_tool_of_an_mcp_server_runs_once(shared_server: ServerProcess) -> None:
    name = f"host.{secrets.token_hex(4)}"
    arguments = ["-m", "mq9.cli", "mcp", "--name", name]
    program: Any = {
        "command": sys.executable,
        "args": arguments,
        "env": environment() | {"MQ9_URL": shared_server.url},
    }
    model = Model(call("send_message", f'{{"to": "{name}", "text": "once"}}'))
    async with MCPServerStdio(program, client_session_timeout_seconds=60) as server:
        await twice(lambda: output_of(Agent("host", model=model, mcp_servers=[server])))
        inbox = await server.call_tool("read_inbox", {"wait_s": 0})
    assert str(inbox.content).count("once") == 1


async def test_agent_with_too_many_turns_gets_no_second_attempt() -> None:
    @function_tool
    def wait() -> None:
        """Waits."""

    agent = Agent("idler", model=Model(*(call("wait") for _ in range(3))), tools=[wait])
    outcome = await simulate(agent_worker(agent, max_turns=2), "go", attempts=5)
    assert (outcome.state, outcome.runs, "MaxTurnsExceeded" in outcome.reason) == (
        "failed",
        1,
        True,
    )
