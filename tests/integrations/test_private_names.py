"""Lists the private names of frameworks that the integrations use, each with its reason.

The extra of such a package permits only tested releases. Before you add a name, look for a public
one: a package without any needs no such bound.
"""

import re
import tomllib
from importlib.metadata import files
from typing import NamedTuple

import pytest
from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet

from mq9.integrations.durable.versions import TESTED
from tests.integrations.private_names import is_private, private_names_in
from tests.tidy.sources import ROOT, python


class Package(NamedTuple):
    extra: str
    folder: str  # of mq9/integrations
    reasons: dict[str, str]  # for each group of names, why no public name serves

    @property
    def names(self) -> list[str]:
        return [name for group in self.reasons for name in group.split()]


# A name without an underscore is here if its framework calls it internal or experimental.
PACKAGES = {
    "pydantic-ai-slim": Package("pydantic-ai", "pydantic_ai", {
        "_bind_to_agent _bind_models _find_model_id _prepare_workspace _bound_workspace_operation":
            "the public engine demands registered models, toolsets and workspaces",
        "_bind_capability_operations "
        "pydantic_ai.durable_exec._capability_operation.collect_capability_operations":
            "it demands an id of each capability, and knows none that a run adds",
        "_tool_run_context_scope _recorded_tool_result pydantic_ai._enqueue.unit_bodies_run_here "
        "pydantic_ai.durable_exec._toolset.record_tool_call_result":
            "only registered toolsets record what a tool has queued and emitted",
        "pydantic_ai.durable_exec._toolset.wrap_tool_call_result "
        "pydantic_ai.durable_exec._toolset.unwrap_tool_call_result":
            "nothing else makes a `CallToolResult` of a hook's verdict",
        "pydantic_ai._event_registry.event_registry_version":
            "nothing else tells that a program has defined another event",
        "pydantic_ai.external_events._IN_PROCESS_WAITER":
            "an engine's waiter replaces it, and `resolve_external_event` knows only this one",
        "_cancellation _compaction_requests pydantic_ai._compaction_requests.RequestedCompaction":
            "the framework refuses `cancel` and `request_compaction` in a step",
        "_prepare_event_dispatch": "`on_event` would make each run a streamed one",
        "_prepare_model": "a request of `pydantic_ai.direct` has no capabilities",
        "_has_finish_reason": "a truncated chat stream reports `stop`",
        "_registry _output_validators _predicates":
            "nothing else shows whether the program can refuse a text or a call",
        "_instructions _system_prompts": "an agent without a name differs only by them",
        "_concurrency_limiter": "a run that holds a slot must not wait in memory",
        "_pydantic_ai_conversation _pydantic_ai_run_cancelled":
            "an error carries the live run in them, which cannot be stored",
    }),
    "openai-agents": Package("openai-agents", "openai_agents", {
        "_agent_ref": "`handoff()` does not fill `target_agents`",
        "_fetch_response": "the SDK checks `finish_reason` only at OpenAI's own endpoint",
        "_lazy_config": "nothing else shows the lazy tools of an agent",
        "_skill_plan": "the SDK knows the tools of skills by identity",
        "AgentRunner get_default_agent_runner set_default_agent_runner":
            "nothing else shows the runs that hooks and tools start",
        "prepare_arguments": "nothing else tells that validation has changed an argument",
        "set_function_tool_failure_error_function":
            "nothing else changes the error handler of an existing tool",
    }),
    "langchain-core": Package("langchain", "langgraph", {
        "_generate_with_cache _agenerate_with_cache":
            "the public cache would serialize every prompt of the process",
        "_stream _astream _should_stream": "a stream has no hook that can replace it",
        "tap_output_iter tap_output_aiter": "only a callback with them makes `invoke` stream",
    }),
    "langgraph": Package("langchain", "langgraph", {
        "__pregel_scratchpad": "nothing else shows the interrupts and subgraphs of a tool",
        "__pregel_checkpointer": "its public constant is deprecated",
        "afunc": "a compiled agent has its middleware nowhere else",
    }),
    "langgraph-prebuilt": Package("langchain", "langgraph", {
        "_wrap_tool_call _awrap_tool_call": "a `ToolNode` does not show its wrappers",
    }),
    "celery": Package("celery", "celery", {
        "_pending_results _pending_messages": "the constructor of a result consumer needs them",
        "_set_with_state": "`set` does not get the state, on which the lifetime depends",
        "BaseKeyValueStoreBackend AsyncBackendMixin BaseResultConsumer":
            "a result backend has no other base",
        "Panel": "nothing else leads to the command `scheduled`, which the transport extends",
    }),
}  # fmt: skip
# The adapter of a framework permits the one release that CI runs. Celery's users upgrade slowly.
PERMITTED = {name: f"=={version}" for name, version in TESTED.items()} | {
    "celery": ">=5.5.0,<=5.7.0"
}
NEED_NO_BOUND = {
    ("langgraph", "_nodes"),  # the end of a name, like the next two
    ("openai_agents", "_call"),
    ("openai_agents", "_output"),
    ("langgraph", "_ParentNotifierMiddleware"),  # of deepagents; a new name only holds text back
    # The rest is ours, on other objects than `self`.
    ("durable", "_renewable"),
    *(("langgraph", name) for name in ("_answers", "_apply", "_note", "_notes", "_steps")),
    *(("recorded", name) for name in ("_begin_journal", "_mq9_unwrapped", "_steps")),
}


def words_in(texts):
    return {word for text in texts for word in re.findall(r"\w+", text)}


@pytest.mark.slow
def test_each_private_name_in_use_is_listed():
    used = {
        (source.module.removeprefix("mq9.integrations.").split(".")[0], name)
        for source in python("mq9/integrations", "mq9/a2a")
        for name in private_names_in(source)
    }
    listed = {
        (package.folder, name)
        for package in PACKAGES.values()
        for name in package.names
        if is_private(name)
    }
    assert used == listed | NEED_NO_BOUND


@pytest.mark.slow
@pytest.mark.parametrize("name", PACKAGES)
def test_listed_names_are_in_the_framework_and_its_adapter(name):
    """An override or a `getattr` with a default does not fail when its name is gone."""
    package = PACKAGES[name]
    listed = words_in(package.names)
    framework = words_in(path.read_text() for path in files(name) if path.suffix == ".py")
    adapter = words_in(source.text for source in python(f"mq9/integrations/{package.folder}"))
    assert listed - framework == set()
    assert listed - adapter == set()


@pytest.mark.parametrize("name", PACKAGES | PERMITTED)
def test_extra_permits_only_tested_releases(name):
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    extra = map(Requirement, project["optional-dependencies"][PACKAGES[name].extra])
    assert {each.name: each.specifier for each in extra}[name] == SpecifierSet(PERMITTED[name])
