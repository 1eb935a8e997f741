"""The outermost capability of a run.

It asks for approvals, and tells pages and the conversation what the hooks have let pass.

Hooks and validators run again in a replay, because they can have state. But the world has changed
by then: a guardrail that permits one refund would refuse the refund of the first run. So a step
keeps each verdict, and the stored verdict wins.
"""

from collections.abc import Awaitable, Callable
from contextvars import Context, copy_context
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

from pydantic import ValidationError
from pydantic_ai import CallToolsNode, ModelRequestNode, exceptions
from pydantic_ai.capabilities import (
    AbstractCapability,
    CapabilityOrdering,
    HandleDeferredToolCalls,
    Hooks,
    WrapperCapability,
)
from pydantic_ai.durable_exec import JSON_CODEC
from pydantic_ai.durable_exec._toolset import unwrap_tool_call_result, wrap_tool_call_result
from pydantic_ai.messages import (
    CustomEvent,
    RetryPromptPart,
    ToolCallPart,
    ToolReturn,
    ToolReturnPart,
)
from pydantic_ai.tools import DeferredToolRequests, DeferredToolResults, RunContext, ToolDenied
from pydantic_ai.toolsets import AbstractToolset, FunctionToolset, WrapperToolset
from pydantic_core import to_jsonable_python

from mq9 import TaskFailed
from mq9.adapters import passive_packages, task_failure
from mq9.integrations.agent_output import AgentOutput
from mq9.integrations.durable.agent_run import REFUSAL, AgentRun, ToolCall, notify_of_approval
from mq9.integrations.pydantic_ai.durability import (
    APPROVED,
    Execution,
    Unstorable,
    execution,
    outcome_of,
    recorded_in,
    tool_call,
    with_tool_steps,
)
from mq9.integrations.pydantic_ai.history import item_of, items_of
from mq9.integrations.pydantic_ai.models import handles_errors

OUTPUT_HOOKS: Final = ("before_output_process", "after_output_process", "wrap_output_process")
_TOOL_HOOKS: Final = (
    "before_tool_execute",
    "after_tool_execute",
    "wrap_tool_execute",
    "on_tool_execute_error",
)
_VALIDATION_HOOKS: Final = ("before_tool_validate", "after_tool_validate", "wrap_tool_validate")
# their capabilities judge nothing, unless they call the program
_OWN_MODULES: Final = ("mq9.", "pydantic_ai.")


def has_hooks(root: AbstractCapability[Any] | None, *names: str) -> bool:
    """Whether the program has one of these hooks in this capability."""
    leaves: list[AbstractCapability[Any]] = []
    if root is not None:
        root.apply(leaves.append)
    return any(_has_hook(leaf, name) for leaf in leaves for name in names)


def _has_hook(leaf: AbstractCapability[Any], name: str) -> bool:
    if isinstance(leaf, Hooks):
        return bool(vars(leaf)["_registry"].get(name))
    if isinstance(leaf, WrapperCapability) and has_hooks(leaf.wrapped, name):
        return True
    if isinstance(leaf, HandleDeferredToolCalls):
        return name == "handle_deferred_tool_calls"
    return not getattr(type(leaf), name).__module__.startswith(_OWN_MODULES)


def has_validators(agent: Any) -> bool:
    """Whether the agent has an `output_validator`."""
    return (
        has_validators(agent.wrapped)
        if hasattr(agent, "wrapped")
        else bool(getattr(agent, "_output_validators", ()))
    )


@dataclass
class Supervisor(AbstractCapability[Any]):
    """The outermost capability of a run, which asks for approvals and reports progress.

    Without `output`, the agent belongs to a hook: it emits nothing, and does not ask the caller.
    """

    run: AgentRun
    output: AgentOutput | None
    _open_calls: set[str] = field(default_factory=set)  # their ids; they have no result yet
    _has_calls: bool = False
    _is_consulting: bool = False
    _outside_steps: Context = field(default_factory=copy_context)

    def get_ordering(self) -> CapabilityOrdering:
        return CapabilityOrdering(position="outermost")

    def get_wrapper_toolset(self, toolset: AbstractToolset[Any]) -> AbstractToolset[Any]:
        """Make steps of the tools that other capabilities add outside `Durability`."""
        return toolset.visit_and_replace(with_tool_steps)

    def _has_result(self, call: ToolCall) -> bool:
        """Return whether an earlier run has stored a result for the call that is still unused."""
        return any(self.run.has_tool_result(call, variant) for variant in ("", APPROVED))

    async def _stored(self, name: str, key: str, verdict: Any) -> Any:
        """Store a verdict in a step, and return the verdict of the first run that got here."""
        return await self.run.call_other(name, partial(_returning, verdict), key=key)

    # --- Pages and the conversation ---------------------------------------------------------------

    async def _check_finished(self, call: ToolCall) -> None:
        for variant in ("", APPROVED):
            await self.run.check_finished(call, variant=variant)

    async def _check_unknown_tools(
        self, ctx: RunContext[Any], node: CallToolsNode[Any, Any]
    ) -> None:
        for part in node.model_response.tool_calls:
            if not (_offers(ctx, part.tool_name) or _declares(ctx, part.tool_name)):
                await self._check_finished(tool_call(part))

    async def before_node_run(self, ctx: RunContext[Any], *, node: Any) -> Any:
        if isinstance(node, CallToolsNode):
            await self._check_unknown_tools(ctx, node)
        if (
            isinstance(node, CallToolsNode)
            and self.output is not None
            and ctx.tool_manager is not None
        ):
            outputs = {
                name
                for name, tool in (ctx.tool_manager.tools or {}).items()
                if tool.tool_def.kind == "output"
            }
            calls = [
                each for each in node.model_response.tool_calls if each.tool_name not in outputs
            ]
            self._open_calls = {each.tool_call_id for each in calls}
            self._has_calls |= bool(calls)
            for call in calls if self.run.streams else ():
                self.output.tool_call(call.tool_call_id, call.tool_name, call.args_as_json_str())
            if (
                calls
                and self.run.conversation.is_open
                and not any(self._has_result(tool_call(each)) for each in calls)
            ):
                await self.run.conversation.add(
                    items_of([node.model_response]), key=f"model {ctx.run_step}"
                )
        return node

    async def after_node_run(self, ctx: RunContext[Any], *, node: Any, result: Any) -> Any:
        if not isinstance(node, CallToolsNode):
            return result
        continues = isinstance(result, ModelRequestNode)
        for call in map(tool_call, node.model_response.tool_calls):
            if call.id not in self._open_calls:
                continue
            # After the end of the agent, an unused question can be one of the task's function.
            await self.run.check_dropped(call, may_have_asked=continues)
            if continues and self._has_result(call):
                if _offers(ctx, call.name) and not has_hooks(
                    ctx.root_capability, *_VALIDATION_HOOKS
                ):
                    await self._check_finished(call)  # Its parameters have changed.
                raise TaskFailed(
                    f"the tool {call.name} has run in this task, but the replay does not offer it or rejects its arguments: "
                    "let `prepare`, filters and validation hooks depend only on `deps` and the messages"
                )
        for part in result.request.parts if continues else ():
            if isinstance(part, ToolReturnPart | RetryPromptPart):
                await self._on_result(ctx, part)
        return result

    async def wrap_run(self, ctx: RunContext[Any], *, handler: Any) -> Any:
        try:
            return await handler()
        except Exception as failure:
            # a guardrail can raise anything; the next turn must not pass its prompt to the model
            is_of_guardrail = not (self._has_calls or self.run.failures.is_of_call(failure))
            if is_of_guardrail and self.output is not None:
                await self.run.conversation.withdraw_refused()
            raise

    async def _on_result(
        self, ctx: RunContext[Any], part: ToolReturnPart | RetryPromptPart
    ) -> None:
        call_id, name = part.tool_call_id, part.tool_name or ""
        if self.output is None or call_id not in self._open_calls:
            return
        self._open_calls.remove(call_id)
        if self.run.conversation.is_open:
            await self.run.conversation.add([item_of(part)], key=f"{ctx.run_step} {call_id}")
        if not self.run.streams:
            return
        if isinstance(part, ToolReturnPart) and part.outcome == "success":
            self.output.tool_result(
                call_id, name, part.model_response_str() if part.files else part.content
            )
        elif isinstance(part, ToolReturnPart) and part.outcome == "denied":
            self.output.tool_denied(call_id, name)
        else:
            self.output.tool_error(call_id, name, str(part.content))

    def _prepare_event_dispatch(self, ctx: RunContext[Any], event: Any) -> None:
        """Emit a custom UI event to the live output.

        `on_event` is avoided: it would make the run a streamed one, with other rules for fallbacks.
        """
        if isinstance(event, CustomEvent) and event.ui and self.output is not None:
            value = {
                "name": event.name,
                "data": to_jsonable_python(event.to_payload(), fallback=str, bytes_mode="base64"),
            }
            # the framework repeats the events of a stored tool
            self._outside_steps.copy().run(self.output.custom, value)

    # --- Verdicts ---------------------------------------------------------------------------------

    async def wrap_model_request(
        self, ctx: RunContext[Any], *, request_context: Any, handler: Any
    ) -> Any:
        token = handles_errors.set(
            has_hooks(ctx.root_capability, "on_model_request_error", "wrap_model_request")
        )
        try:
            return await handler(request_context)
        finally:
            handles_errors.reset(token)

    async def wrap_tool_execute(
        self, ctx: RunContext[Any], *, call: ToolCallPart, tool_def: Any, args: Any, handler: Any
    ) -> Any:
        token = execution.set(current := Execution(tool_call(call)))
        try:
            is_judged = has_hooks(ctx.root_capability, *_TOOL_HOOKS)
            result = await (
                self._judged(ctx, current, args, handler) if is_judged else handler(args)
            )
        except exceptions.SkipToolExecution as skip:
            await self._on_return(ctx, call, skip.result)
            raise
        finally:
            execution.reset(token)
        await self._on_return(ctx, call, result)
        return result

    async def _on_return(self, ctx: RunContext[Any], call: ToolCallPart, result: Any) -> None:
        content, metadata = (
            (result.return_value, result.metadata)
            if isinstance(result, ToolReturn)
            else (result, None)
        )
        await self._on_result(
            ctx, ToolReturnPart(call.tool_name, content, call.tool_call_id, metadata=metadata)
        )

    async def _judged(
        self,
        ctx: RunContext[Any],
        current: Execution,
        args: Any,
        handler: Callable[[Any], Awaitable[Any]],
    ) -> Any:
        """Run a tool call through its hooks, and store their verdict.

        The verdict is the outcome of the hooks, or None if that is the outcome of the tool. Its key
        says if the tool must not run.
        """
        run, variant = self.run, APPROVED if ctx.tool_call_approved else ""
        name, key = f"hooks {current.call.name}", run.key_of(current.call) + variant
        has_result = run.has_tool_result(current.call, variant)
        current.is_blocked = run.has_other(name, key + " blocked")
        recorded: Any = None
        is_skipped = False
        try:
            recorded = await wrap_tool_call_result(handler(args))
        except exceptions.SkipToolExecution as skip:
            recorded, is_skipped = await wrap_tool_call_result(_returning(skip.result)), True
        except Exception:  # a guardrail can raise anything
            if current.has_arrived or not has_result:
                raise
        if has_result and not current.has_arrived:
            recorded, is_skipped = (
                await wrap_tool_call_result(_call_without_hooks(ctx, current, args)),
                True,
            )
        try:
            outcome = outcome_of(recorded, is_inside_step=run.is_inside_step)
        except Unstorable:  # The tool runs again, and so its verdict is new too.
            return unwrap_tool_call_result(recorded)
        is_unchanged = outcome.items() <= (current.outcome or {}).items()
        is_blocked = current.is_step and current.outcome is None
        verdict = await self._stored(
            name, key + " blocked" if is_blocked else key, None if is_unchanged else outcome
        )
        stored = verdict or current.outcome
        is_same = stored is None or outcome.items() <= stored.items()
        result = unwrap_tool_call_result(
            recorded_in(stored) if stored and not is_same else recorded
        )
        if is_skipped:  # the framework counts the call
            raise exceptions.SkipToolExecution(result)
        return result

    async def wrap_output_process(
        self, ctx: RunContext[Any], *, output_context: Any, output: Any, handler: Any
    ) -> Any:
        if not (
            output_context.has_function
            or has_validators(ctx.agent)
            or has_hooks(ctx.root_capability, *OUTPUT_HOOKS)
        ):
            return await handler(output)
        result, refusal = None, None
        try:
            result = await handler(output)
            verdict = (
                {"text": result}
                if type(result) is str and result != output
                else {"is_unchanged": result is output}
            )
        except (exceptions.ModelRetry, ValidationError) as failure:
            refusal, verdict = failure, {"retry": str(failure)}
        stored = await self._stored("output", f"{ctx.run_step} {ctx.tool_call_id}", verdict)
        if "retry" in stored:
            raise (
                refusal if refusal and stored == verdict else exceptions.ModelRetry(stored["retry"])
            )
        if stored.get("is_unchanged"):
            return output
        if refusal is not None and "text" not in stored:
            raise task_failure(
                "an output function or validator has accepted this output, and its replay says: "
                f"{refusal}",
                is_deliberate=False,
            )
        return stored.get("text", result)

    # --- Approvals --------------------------------------------------------------------------------

    async def handle_deferred_tool_calls(
        self, ctx: RunContext[Any], *, requests: DeferredToolRequests
    ) -> DeferredToolResults | None:
        if self._is_consulting:
            return None
        if self.output is None:
            if not has_hooks(ctx.root_capability, "handle_deferred_tool_calls"):
                for part in requests.approvals:
                    notify_of_approval(part.tool_name)
            return None
        # A long run that holds nothing waits in memory, and needs no replay.
        packages = () if _holds_resources(ctx) else ("pydantic_ai", "pydantic_graph", "anyio")
        with passive_packages(*packages):
            return await self._resolve_deferred_calls(ctx, requests)

    async def _resolve_deferred_calls(
        self, ctx: RunContext[Any], requests: DeferredToolRequests
    ) -> DeferredToolResults:
        """Let the program decide first, and ask the caller about the remaining calls."""
        results = await self._decisions_of_program(ctx, requests)
        rest = requests.remaining(results) or DeferredToolRequests()
        for part in rest.approvals:
            tool = ctx.tools.get(part.tool_name)
            schemas = [tool.parameters_json_schema] if tool else []
            is_approved = await self.run.approve(tool_call(part), schemas=schemas)
            results.approvals[part.tool_call_id] = is_approved or ToolDenied(REFUSAL)
        for part in rest.calls:
            metadata = requests.metadata.get(part.tool_call_id)
            more = {"metadata": metadata} if metadata else {}
            results.calls[part.tool_call_id] = await self.run.ask_for_result(
                tool_call(part), **more
            )
        return results

    async def _decisions_of_program(
        self, ctx: RunContext[Any], requests: DeferredToolRequests
    ) -> DeferredToolResults:
        if ctx.root_capability is None or not has_hooks(
            ctx.root_capability, "handle_deferred_tool_calls"
        ):
            return DeferredToolResults()
        self._is_consulting = True
        try:
            results = (
                await ctx.root_capability.handle_deferred_tool_calls(ctx, requests=requests)
                or DeferredToolResults()
            )
        finally:
            self._is_consulting = False
        verdict = JSON_CODEC.dump(DeferredToolResults, results)
        key = " ".join(
            [
                str(ctx.run_step),
                *(each.tool_call_id for each in (*requests.approvals, *requests.calls)),
            ]
        )
        stored = await self._stored("deferred calls", key, verdict)
        return results if stored == verdict else JSON_CODEC.load(DeferredToolResults, stored)


def _toolsets_of(ctx: RunContext[Any]) -> list[AbstractToolset[Any]]:
    leaves: list[AbstractToolset[Any]] = []
    if ctx.tool_manager is not None:
        ctx.tool_manager.toolset.apply(leaves.append)
    return leaves


def _offers(ctx: RunContext[Any], tool: str) -> bool:
    return ctx.tool_manager is None or tool in (ctx.tool_manager.tools or {})


def _declares(ctx: RunContext[Any], tool: str) -> bool:
    """Whether the code has this tool, even if `prepare` or a filter hides it."""
    return any(
        isinstance(each, FunctionToolset) and tool in each.tools for each in _toolsets_of(ctx)
    )


def _holds_resources(ctx: RunContext[Any]) -> bool:
    """Return whether the run has a connection, a sandbox, a concurrency limit or a deadline."""
    # A wrapper only enters the toolset inside it, which is in the list too.
    opens_nothing = (AbstractToolset.__aenter__, WrapperToolset.__aenter__)
    has_connection = any(type(each).__aenter__ not in opens_nothing for each in _toolsets_of(ctx))
    is_limited = (
        ctx.deadline is not None or getattr(ctx.agent, "_concurrency_limiter", None) is not None
    )
    return has_connection or is_limited or ctx.workspace.attached


async def _returning(value: Any) -> Any:
    return value


async def _call_without_hooks(ctx: RunContext[Any], current: Execution, args: Any) -> Any:
    manager, name = ctx.tool_manager, current.call.name
    assert manager is not None
    return await manager.toolset.call_tool(name, args, ctx, (manager.tools or {})[name])
