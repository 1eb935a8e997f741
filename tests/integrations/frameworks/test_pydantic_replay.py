"""An approval does not change the past of an agent of Pydantic AI. The oracle is the same agent without mq9."""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import pytest
from pydantic_ai import Agent, FunctionToolset, ModelRetry, RunContext, Tool, direct
from pydantic_ai.capabilities import (
    AbstractCapability,
    HandleDeferredToolCalls,
    Hooks,
    ProcessHistory,
    durable_operation,
)
from pydantic_ai.exceptions import ModelAPIError, SkipToolExecution
from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.fallback import FallbackModel
from pydantic_ai.models.function import FunctionModel
from pydantic_ai.toolsets import CombinedToolset

from mq9.integrations.pydantic_ai import agent_worker
from mq9.testing import simulate
from tests.integrations.frameworks.pydantic_shop import Log, shop

pytestmark = pytest.mark.anyio


def guarded(log: Log, blocks: Callable[[], bool], refusal: Exception) -> Any:
    async def guard(_: Any, *, call: Any, tool_def: Any, args: Any) -> Any:
        if call.tool_name == "work" and blocks():
            raise refusal
        return args

    return shop(log, Hooks(before_tool_execute=guard))


def guardrail_that_closes(log: Log) -> Any:
    return guarded(log, lambda: "work" in log, ModelRetry("only once"))


def guardrail_that_opens(log: Log) -> Any:
    return guarded(log, lambda: "pay" not in log, SkipToolExecution("pay first"))


def changed_result(log: Log) -> Any:
    return shop(log, Hooks(after_tool_execute=lambda _, **__: f"after {len(log)} events"))


def handled_error(log: Log) -> Any:
    return shop(
        log, Hooks(tool_execute_error=lambda _, **__: "broken"), work=lambda: log.append("work") + 1
    )


def retry_behind_a_hook(log: Log) -> Any:
    def work() -> None:
        log.append("work")
        raise ModelRetry("again")

    return shop(log, Hooks(before_tool_execute=lambda _, args, **__: args), work=work)


def validated_arguments(log: Log) -> Any:
    def validate(_: RunContext[Any]) -> None:
        if "work" in log:
            raise ModelRetry("only once")

    return shop(log, args_validator=validate)


def approval_policy(log: Log) -> Any:
    def decide(_: Any, requests: Any) -> Any:
        ids = [each.tool_call_id for each in requests.approvals if each.tool_name == "work"]
        return requests.build_results(approvals=dict.fromkeys(ids, "pay" in log))

    return shop(log, HandleDeferredToolCalls(decide), requires_approval=True)


def models_in_a_hook(log: Log) -> Any:
    model = FunctionModel(lambda *_: log.append("hook") or ModelResponse([TextPart(str(len(log)))]))

    async def annotate(messages: list[Any]) -> list[Any]:
        messages[0].parts[0].content += (await direct.model_request(model, messages)).text + (
            await Agent(model).run("a")
        ).output
        return messages

    return shop(log, ProcessHistory(annotate))


def plan_of_a_capability(log: Log) -> Any:
    @dataclass
    class Plan(AbstractCapability[Any]):
        id: str = "plan"
        _steps: list[int] = field(default_factory=list)

        async def for_run(self, ctx: Any) -> Any:
            return Plan()

        def get_toolset(self) -> Any:
            return FunctionToolset(
                [Tool(lambda: self._steps.append(len(log)) or str(self._steps), name="work")]
            )

        @durable_operation("audit")
        async def before_run(self, ctx: RunContext[Any]) -> None:
            log.append("audit")

    return shop(log, Plan(), work=False)


def tool_of_a_wrapper(log: Log) -> Any:
    class Adding(AbstractCapability[Any]):
        def get_wrapper_toolset(self, toolset: Any) -> Any:
            return CombinedToolset(
                [toolset, FunctionToolset([Tool(lambda: log.append("work"), name="work")])]
            )

    return shop(log, Adding(), work=False)


def operation_without_an_id(log: Log) -> Any:
    class Audit(AbstractCapability[Any]):
        @durable_operation("audit")
        async def before_run(self, ctx: RunContext[Any]) -> None:
            log.append("audit")

    return shop(log, Audit(), Audit())


def handled_model_error(log: Log) -> Any:
    def fail_once(messages: Any, info: Any) -> Any:
        if not log:
            log.append("error")
            raise ModelAPIError("model", "down")
        return model.function(messages, info)

    agent = shop(
        log,
        Hooks(model_request_error=lambda _, **__: ModelResponse([ToolCallPart("work", {}, "own")])),
    )
    model, agent.model = agent.model, FunctionModel(fail_once)
    return agent


def fallback(log: Log) -> Any:
    def unavailable(*_: Any) -> Any:
        log.append("primary")
        raise ModelAPIError("primary", "down")

    agent = shop(log)
    agent.model = FallbackModel(FunctionModel(unavailable), agent.model)
    return agent


@pytest.mark.parametrize(
    "make",
    [
        guardrail_that_closes,
        guardrail_that_opens,
        changed_result,
        handled_error,
        retry_behind_a_hook,
        validated_arguments,
        approval_policy,
        models_in_a_hook,
        plan_of_a_capability,
        tool_of_a_wrapper,
        operation_without_an_id,
        handled_model_error,
        fallback,
    ],
)
async def test_replay_has_the_same_requests_and_effects(make: Any) -> None:
    right, log = [], []
    await make(right).run(
        "go",
        capabilities=[
            HandleDeferredToolCalls(lambda _, asked: asked.build_results(approve_all=True))
        ],
    )
    outcome = await simulate(agent_worker(make(log), stream=False), "go", answers=lambda _: True)
    assert (outcome.result, outcome.runs, log) == ("done", 3, right), outcome.reason


async def test_tool_that_a_replay_hides_is_named() -> None:
    log: Log = []
    agent = shop(log, prepare=lambda _, tool: None if "work" in log else tool)
    outcome = await simulate(agent_worker(agent, stream=False), "go", answers=lambda _: True)
    assert (outcome.state, "the tool work has run" in outcome.reason, "pay" in log) == (
        "failed",
        True,
        False,
    )


async def test_tasks_do_not_share_their_dependencies() -> None:
    def work(context: RunContext[list[str]]) -> int:
        context.deps.append("seen")
        return len(context.deps)

    log: Log = []
    worker = agent_worker(shop(log, work=work), deps=[], stream=False)
    for _ in range(2):
        await simulate(worker, "go", answers=lambda _: True)
        assert [each for each in log[-1] if each] == ["go", 1, 2]
