"""The conversation in the format of the SDK: its input items, and the active agent as the state."""

import logging
from itertools import chain
from typing import Any, Final

from agents import Agent, Handoff

from mq9.integrations.durable.turns import NO_RESULT, paired

log = logging.getLogger("mq9.client")

Item = dict[str, Any]
_MCP_REQUEST: Final = "mcp_approval_request"
_PLACEHOLDERS: Final[dict[str, Item]] = {  # by the type of the call
    "function_call": {"output": NO_RESULT},
    "custom_tool_call": {"output": NO_RESULT},
    "local_shell_call": {"output": NO_RESULT},
    "apply_patch_call": {"output": NO_RESULT, "status": "failed"},
    "shell_call": {"output": [{"stdout": "", "stderr": NO_RESULT, "outcome": {"type": "timeout"}}]},
}
_RESULTS: Final = frozenset(f"{each}_output" for each in _PLACEHOLDERS)


def calls_in(item: Item) -> list[str]:
    """Return the call id of an item that needs a result, as a list of at most one id."""
    if item.get("type") == _MCP_REQUEST:
        return [item["id"]]
    return [item["call_id"]] if item.get("type") in _PLACEHOLDERS else []


def results_in(item: Item) -> list[str]:
    """The id of the call whose result the item is."""
    if item.get("type") == "mcp_approval_response":
        return [item["approval_request_id"]]
    return [item.get("call_id") or item["id"]] if item.get("type") in _RESULTS else []


def repaired(items: list[Item]) -> list[Item]:
    """Add placeholder results for the tool calls that a stopped turn has left unanswered."""
    return paired(items, calls_in, results_in, _placeholder)


def without_prompt(prompt: list[Item], turn: list[Item]) -> list[Item]:
    """Return the items to keep of a turn that an input guardrail has refused.

    The guardrail runs in parallel with the model, so tools may already have run.
    """
    rest = [each for each in turn if each not in prompt]
    return rest if any(map(results_in, rest)) else []


def _placeholder(call: Item, call_id: str) -> Item:
    if call["type"] == _MCP_REQUEST:
        return {"type": "mcp_approval_response", "approval_request_id": call_id, "approve": False}
    return {"type": f"{call['type']}_output", "call_id": call_id, **_PLACEHOLDERS[call["type"]]}


def target_of(hand_off: Handoff[Any, Any]) -> Any:
    """Return the target agent of a hand-off, or None if `handoff()` has not created it.

    This reads a private attribute, because the SDK has no public way to the agent.
    """
    reference = hand_off._agent_ref  # noqa: SLF001  # see above
    return reference and reference()


def _targets_of(hand_off: Agent[Any] | Handoff[Any, Any]) -> list[Agent[Any]]:
    """Return the agents to which an element of `handoffs` is known to lead."""
    if isinstance(hand_off, Agent):
        return [hand_off]
    return list(filter(None, (target_of(hand_off), *hand_off.target_agents)))


def reachable(start: Agent[Any]) -> list[Agent[Any]]:
    """This agent, and those behind its hand-offs, the nearest first."""
    found = [start]
    for agent in found:
        for target in chain.from_iterable(map(_targets_of, agent.handoffs)):
            if not any(target is each for each in found):
                found.append(target)  # the loop visits it too
    return found


def state_of(start: Agent[Any], active: Agent[Any]) -> dict[str, Any] | None:
    """Return the state that identifies the active agent, or None if it is `start`.

    The state has an index, because the names of agents need not be unique.
    """
    if active is start:
        return None
    namesakes = [each for each in reachable(start) if each.name == active.name]
    index = next((index for index, each in enumerate(namesakes) if each is active), 0)
    return {"start": start.name, "agent": active.name, "index": index}


def active_agent(start: Agent[Any], state: dict[str, Any] | None) -> Agent[Any]:
    """The inverse of `state_of`. A program that begins with another agent has chosen this one."""
    if state is None or state["start"] != start.name:
        return start
    namesakes = [each for each in reachable(start) if each.name == state["agent"]]
    if state["index"] < len(namesakes):
        return namesakes[int(state["index"])]
    log.warning(
        "the conversation continues with %s, which has no handoff() that leads to %s",
        start.name,
        state["agent"],
    )
    return start
