"""mq9 as an engine of Pydantic AI's durable execution.

The base class records the operations of capabilities and workspaces. For models and tools, it would
demand registered ids, in order to find them in another process. A step runs in the process of its
agent, so this class wraps the objects of the run.
"""

import copy
import inspect
import json
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from dataclasses import dataclass, field, replace
from functools import lru_cache, partial
from itertools import count
from types import SimpleNamespace
from typing import Any, Final

from pydantic import ConfigDict, TypeAdapter
from pydantic_ai import exceptions
from pydantic_ai._enqueue import unit_bodies_run_here
from pydantic_ai._event_registry import event_registry_version
from pydantic_ai.agent import AbstractAgent
from pydantic_ai.capabilities import AbstractCapability, CombinedCapability
from pydantic_ai.durable_exec import (
    JSON_CODEC,
    BaseDurabilityCapability,
    CallToolResult,
    CapabilityOperationId,
    DurabilityEngineSpec,
    DurableOperationId,
    JournalCallableOperationBackend,
    RoleBasedOperationConfig,
    conversation_id_from_run_id,
    durable_unit_scope,
)
from pydantic_ai.durable_exec._capability_operation import collect_capability_operations
from pydantic_ai.durable_exec._toolset import record_tool_call_result
from pydantic_ai.external_events import _IN_PROCESS_WAITER, ExternalEventError, ExternalEventWaiter
from pydantic_ai.messages import ToolCallPart, ToolReturn
from pydantic_ai.models import Model, ModelRequestContext
from pydantic_ai.tools import RunContext
from pydantic_ai.toolsets import AbstractToolset, FunctionToolset, ToolsetTool, WrapperToolset
from pydantic_ai.usage import RunUsage
from pydantic_core import PydanticSerializationError

from mq9 import TaskFailed
from mq9.adapters import task_failure
from mq9.integrations.agent_output import AgentOutput
from mq9.integrations.durable.agent_run import (
    REFUSAL,
    AgentRun,
    Refused,
    ToolCall,
    current_run,
    tool_step,
)
from mq9.integrations.durable.context_log import ContextLog
from mq9.integrations.durable.typed_values import class_in, restored
from mq9.integrations.pydantic_ai.arguments import snapshot_of
from mq9.integrations.pydantic_ai.controls import Controls, apply_controls
from mq9.integrations.pydantic_ai.models import StepModel, with_steps

SUBTASK: Final = "mq9_subtask"  # in the metadata of a tool
APPROVED: Final = "approved"  # the variant of the step of a tool after its approval
_UNSTORED: Final = (
    "the result of {name} cannot be stored, so it runs again with the tool that runs its agent: "
    "return JSON, a pydantic model or a file"
)
_CHANGED_ARGUMENTS: Final = (
    "the `args_validator` of {name} has changed an argument, which this replay lacks: "
    "make the change in the tool, or in a validator of the argument's type"
)
_BASE64: Final = ConfigDict(ser_json_bytes="base64", val_json_bytes="base64")

Outcome = dict[str, Any]
Body = Callable[[RunContext[Any]], Awaitable[Any]]


class Unstorable(Exception):
    """A tool of an agent inside a step has a result without JSON. Only the outer step needs one."""

    def __init__(self, recorded: Any = None) -> None:  # `pickle` passes no argument.
        super().__init__()
        self.recorded = recorded


@dataclass
class Execution:
    """One call of a tool on its way through the hooks.

    A toolset gets only the validated arguments.
    """

    call: ToolCall
    is_blocked: bool = False  # by a hook, in an earlier run
    has_arrived: bool = False
    is_step: bool = True
    outcome: Outcome | None = None  # of its step


execution: Final[ContextVar[Execution]] = ContextVar("execution")
agent_output: Final[ContextVar[AgentOutput | None]] = ContextVar("agent_output", default=None)


def tool_call(part: ToolCallPart) -> ToolCall:
    """The call as the model has written it."""
    return ToolCall(part.tool_name, part.tool_call_id, part.args_as_json_str())


def _run() -> AgentRun:
    run = current_run()
    assert run is not None, "only the runs of the adapter have this capability"
    return run


class Durability(BaseDurabilityCapability[Any]):
    """The capability that makes mq9 the durable execution engine of an agent.

    `added` are the capabilities that the run gets in addition to those of the agent.
    """

    engine_spec = DurabilityEngineSpec(
        engine_name="mq9",
        durable_unit_noun="step",
        durable_container_noun="task",
        codec=JSON_CODEC,
        serialization_failure=TaskFailed,
        accepts_cancellation_token=True,
        keeps_tasks_across_waits=False,
    )

    def __init__(self, *added: Any) -> None:
        super().__init__(name="agent")
        # all capabilities, before `for_run` copies some
        self.declared: list[AbstractCapability[Any]] = []
        self._added = [each for each in added if isinstance(each, AbstractCapability)]

    @property
    def in_durable_context(self) -> bool:
        return current_run() is not None

    def get_durable_operation_backend(self) -> _Backend:
        return _Backend(
            agent_name=self.name,
            config=RoleBasedOperationConfig(model=None, event=None, capability=None, tool=None),
        )

    def get_default_run_id(self) -> str:
        return conversation_id_from_run_id(_run().key_of(ToolCall("", "run", "")))

    def get_default_conversation_id(self, run_id: str) -> str:
        return conversation_id_from_run_id(run_id)

    def external_event_waiter(self) -> ExternalEventWaiter:
        return _Waiter()

    # --- Nothing needs a registration -------------------------------------------------------------

    def _bind_to_agent(self, agent: AbstractAgent[Any, Any]) -> None:
        """Do nothing: `get_wrapper_toolset` wraps the tools."""

    def _bind_models(self, agent: AbstractAgent[Any, Any]) -> None:
        """Do nothing: `get_wrapper_model` wraps the models."""

    def _bind_capability_operations(self, agent: AbstractAgent[Any, Any]) -> None:
        """Bind the operations of the agent's capabilities, and of those added for this run.

        The framework finds an operation by the id of its capability, so missing ids are generated.
        """
        whole: Any = SimpleNamespace(
            root_capability=CombinedCapability([agent.root_capability, *self._added])
        )
        self.declared = []
        whole.root_capability.apply(self.declared.append)
        for leaf in self.declared:
            if leaf.id is None and collect_capability_operations(leaf):
                ids = (f"{type(leaf).__name__}_{number}" for number in count(1))
                leaf.id = next(
                    each for each in ids if all(each != other.id for other in self.declared)
                )
        super()._bind_capability_operations(whole)

    def _find_model_id(self, model: Model) -> str:
        self.register_model(model_id := f"{model.model_id} {id(model)}", model)
        return model_id

    def _prepare_workspace(self, ctx: RunContext[Any], workspace: Any, *, explicit: bool) -> Any:
        if explicit or self._bound_workspace_operation is None:
            return workspace
        return super()._prepare_workspace(ctx, workspace, explicit=explicit)

    # --- Models -----------------------------------------------------------------------------------

    def get_wrapper_model(self, model: Model) -> Model:
        return with_steps(model, _run(), agent_output.get())

    async def wrap_model_request(
        self, ctx: RunContext[Any], *, request_context: ModelRequestContext, handler: Any
    ) -> Any:
        """Wrap the request's model, because hooks can call it, for example to compact history."""
        request_context.model = StepModel(request_context.model, _run(), None)
        return await handler(request_context)

    async def before_model_request(
        self, ctx: RunContext[Any], request_context: ModelRequestContext
    ) -> ModelRequestContext:
        return request_context

    async def prepare_model_request(
        self, ctx: RunContext[Any], request_context: ModelRequestContext
    ) -> ModelRequestContext:
        if isinstance(request_context.model, StepModel):
            request_context.model = request_context.model.wrapped
        return request_context

    # --- Tools ------------------------------------------------------------------------------------

    def get_wrapper_toolset(self, toolset: AbstractToolset[Any]) -> AbstractToolset[Any]:
        return StepToolset(toolset, self)

    async def run_unit(
        self,
        ctx: RunContext[Any],
        owner: str | None,
        body: Body,
        step: Callable[[Any], Awaitable[Any]],
    ) -> Any:
        """Run `body` in `step`.

        A replay also restores what it has queued, emitted, used and written.
        """
        function = partial(self._outcome_of, ctx, body, is_inside_step=_run().is_inside_step)
        with unit_bodies_run_here() as run_here:
            try:
                outcome = await _keeping_state(ctx, owner, function, step)
            except Unstorable as unstored:
                _run().steps.notify(tool_step(ctx.tool_name or ""), "unstored", _UNSTORED)
                return await self._recorded_tool_result(unstored.recorded, ctx, run_here=run_here)
        apply_controls(ctx, outcome)
        if "usage" in outcome:
            ctx.usage.incr(JSON_CODEC.load(RunUsage, outcome["usage"]))
        if "kind" not in outcome or "deferred" in outcome:
            return _result_of_release_6(outcome)
        return await self._recorded_tool_result(recorded_in(outcome), ctx, run_here=run_here)

    async def _outcome_of(
        self, ctx: RunContext[Any], body: Body, *, is_inside_step: bool
    ) -> Outcome:
        before = copy.deepcopy(ctx.usage)
        with durable_unit_scope(), self._tool_run_context_scope(ctx) as own:
            # parallel tools must not count each other's subagents
            own.usage = copy.deepcopy(before)
            if own.tool_manager is not None and own.tool_manager.ctx is not None:
                # This counts the tools that the step calls itself. The scope has copied the manager
                # and its context, so other steps keep theirs.
                own.tool_manager.ctx.usage = own.usage
            controls = Controls(ctx, own)
            recorded = await record_tool_call_result(body(own))
            outcome = outcome_of(recorded, is_inside_step=is_inside_step) | controls.recorded
        return (
            outcome
            if own.usage == before
            else outcome | {"usage": JSON_CODEC.dump(RunUsage, own.usage - before)}
        )


@lru_cache(maxsize=1)
def _results(_version: int) -> TypeAdapter[Any]:
    """Return the type adapter for tool results, which is rebuilt when `_version` changes.

    An adapter knows only the event classes that exist when it is built.
    """
    return TypeAdapter(list[CallToolResult], config=_BASE64)


def outcome_of(recorded: Any, *, is_inside_step: bool) -> Outcome:
    """A `CallToolResult` as JSON.

    Raises TaskFailed, because another attempt would only repeat the tool. For an agent inside a
    step, this raises Unstorable.
    """
    try:
        outcome = dict(
            json.loads(_results(event_registry_version()).dump_json([recorded], by_alias=True))[0]
        )
    except PydanticSerializationError as failure:
        if is_inside_step:
            raise Unstorable(recorded) from None
        reason = f"the result of a tool cannot be stored: {failure}"
        raise task_failure(reason, is_deliberate=False) from None
    # Hooks get the object. The framework restores its own classes.
    name = (
        class_in(recorded.result, outcome["result"], ignored_package="pydantic_ai")
        if "result" in outcome
        else ""
    )
    return outcome | {"class": name} if name else outcome


def recorded_in(outcome: Outcome) -> Any:
    """The inverse of `outcome_of`."""
    recorded = _results(event_registry_version()).validate_json(json.dumps([outcome]))[0]
    return (
        replace(recorded, result=restored(outcome["result"], outcome["class"]))
        if "class" in outcome
        else recorded
    )


async def _keeping_state(
    ctx: RunContext[Any],
    owner: str | None,
    function: Callable[[], Awaitable[Any]],
    step: Callable[[Any], Awaitable[Any]],
) -> Outcome:
    """Run `function` in `step`, and store or replay its changes to the capability `owner`."""
    state = _state_of(ctx, owner)
    log, has_run = ContextLog(state, state.get("")), False

    async def with_changes() -> Any:
        nonlocal has_run
        has_run = True
        with log.recording() as take_changes:
            outcome, changes = await function(), take_changes()
        return outcome | {"capability": changes} if changes else outcome

    outcome = dict(await step(with_changes))
    if (changes := outcome.pop("capability", None)) and not has_run:
        log.apply(changes)
    return outcome


def _state_of(ctx: RunContext[Any], owner: str | None) -> dict[str, Any]:
    """The attributes of a capability that `for_run` has created.

    This includes those of the objects that it has created with it.
    """
    capability = ctx.capabilities.get(owner or "")
    if capability is None or (durability := Durability.from_run_context(ctx)) is None:
        return {}
    shared = {id(each) for leaf in durability.declared for each in (leaf, *vars(leaf).values())}
    if id(capability) in shared:
        return {}
    objects = {"": capability, **vars(capability)}
    return {
        name: vars(each)
        for name, each in objects.items()
        if id(each) not in shared and hasattr(each, "__dict__")
    }


@dataclass
class StepToolset(WrapperToolset[Any]):
    """Each call of a tool, and each call of its `args_validator`, is a step.

    A validator can change an argument in place, for example to cap an amount. A replay skips it, so
    its tool must not run then. Calling the validator again would repeat its other effects, and JSON
    cannot restore every argument.
    """

    durability: Durability
    _lacking_changes: set[str] = field(default_factory=set)  # the keys of these calls

    def visit_and_replace(
        self, visitor: Callable[[AbstractToolset[Any]], AbstractToolset[Any]]
    ) -> AbstractToolset[Any]:
        return self if visitor is with_tool_steps else super().visit_and_replace(visitor)

    async def get_tools(self, ctx: RunContext[Any]) -> dict[str, ToolsetTool[Any]]:
        return {
            name: replace(tool, args_validator_func=partial(self._validate, tool))
            if tool.args_validator_func
            else tool
            for name, tool in (await super().get_tools(ctx)).items()
        }

    async def _validate(self, tool: ToolsetTool[Any], ctx: RunContext[Any], /, **args: Any) -> None:
        """Run the validator as a step, whose result says whether it has changed an argument."""
        validator = tool.args_validator_func
        assert validator is not None
        has_run = False  # A replay skips `body`.

        async def body(own: RunContext[Any]) -> bool:
            nonlocal has_run
            has_run = True
            before = snapshot_of(args)
            if inspect.isawaitable(result := validator(own, **args)):
                await result
            return snapshot_of(args) != before

        key = _key_of_call(ctx)
        step = partial(_run().call_other, f"validate {tool.tool_def.name}", key=key)
        has_changed = await self.durability.run_unit(ctx, tool.tool_def.capability_id, body, step)
        if has_changed and not has_run:
            self._lacking_changes.add(key)

    async def call_tool(
        self, name: str, tool_args: dict[str, Any], ctx: RunContext[Any], tool: ToolsetTool[Any]
    ) -> Any:
        run, current, definition = _run(), execution.get(), tool.tool_def
        if current.is_blocked:
            raise exceptions.SkipToolExecution(None)
        current.has_arrived = True
        current.is_step = not (
            run.has_steps(name)
            or definition.durable is False
            or SUBTASK in (definition.metadata or {})
        )

        async def body(own: RunContext[Any]) -> Any:
            if _key_of_call(ctx) in self._lacking_changes:
                raise TaskFailed(_CHANGED_ARGUMENTS.format(name=name))
            return await self.wrapped.call_tool(name, tool_args, own, tool)

        async def step(function: Any) -> Any:
            current.outcome = await run.call_tool(
                current.call,
                function,
                variant=APPROVED if ctx.tool_call_approved else "",
                passing=(Unstorable,),
            )
            return current.outcome

        try:
            if not current.is_step:
                return await run.call_tool(current.call, partial(body, ctx), is_step=False)
            return await self.durability.run_unit(ctx, definition.capability_id, body, step)
        except Refused:
            return REFUSAL


def _key_of_call(ctx: RunContext[Any]) -> str:
    return f"{ctx.run_step} {ctx.tool_call_id} {ctx.tool_call_approved}"


def with_tool_steps(leaf: AbstractToolset[Any]) -> AbstractToolset[Any]:
    """A visitor for the toolsets that no `StepToolset` contains."""
    return StepToolset(leaf, Durability()) if isinstance(leaf, FunctionToolset) else leaf


class _Backend(JournalCallableOperationBackend[None]):
    """Runs the methods with `@durable_operation`, and the calls of workspaces, as steps."""

    async def execute(
        self,
        *,
        operation_id: DurableOperationId,
        name: str,
        body: Any,
        cache_key: tuple[object, ...],
        config: None,
    ) -> object:
        assert isinstance(operation_id, CapabilityOperationId)
        name, ctx = f"{operation_id.capability_id}.{operation_id.operation}", cache_key[-1]
        if not isinstance(ctx, RunContext):  # a workspace
            return await _run().call_other(name, body, key=repr(cache_key[0]))
        step = partial(_run().call_other, name, key=f"{name} {ctx.run_step} {ctx.tool_call_id}")
        return await _keeping_state(ctx, operation_id.capability_id, body, step)


class _Waiter(ExternalEventWaiter):
    """Waits for an external event, and stores the outcome in a step.

    The wait itself stays in the process, where `resolve_external_event` looks for it.
    """

    async def wait(self, name: str, **options: Any) -> Any:
        async def outcome() -> Outcome:
            try:
                return {"payload": await _IN_PROCESS_WAITER.wait(name, **options)}
            except ExternalEventError as failure:
                return {"error": str(failure)}

        stored = await _run().call_other(name, outcome, key="external event")
        if "error" in stored:
            raise ExternalEventError(stored["error"])
        return stored["payload"]


def _result_of_release_6(outcome: Outcome) -> Any:
    if "retry" in outcome:
        raise exceptions.ModelRetry(outcome["retry"])
    if "failed" in outcome:
        raise exceptions.ToolFailed(outcome["failed"])
    if "needs_approval" in outcome:
        raise exceptions.ApprovalRequired(outcome["needs_approval"])
    if "deferred" in outcome:
        raise exceptions.CallDeferred(outcome["deferred"], kind=outcome["kind"])
    result: ToolReturn[Any] = recorded_in(
        {"kind": "tool_return", "result": outcome | {"kind": "tool-return"}}
    ).result
    return result.return_value if outcome.keys() == {"return_value"} else result
