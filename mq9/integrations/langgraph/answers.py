"""Turns the answer of a person into the value that an `interrupt` returns. No IO."""

from collections.abc import Callable, Collection
from typing import Any, Final, cast

from langgraph.types import Interrupt
from pydantic_core import to_jsonable_python

from mq9 import TaskFailed
from mq9.adapters import AnswerRules, AnswerUse, AskOptions, parsed, required_consent
from mq9.integrations.durable.agent_run import fits, fitted, is_no
from mq9.integrations.schemas import Schema, check_keys, takes_text, with_defaults
from mq9.integrations.tools import shown

_DESCRIPTION_CHARS_MAX: Final = 1000
_JSON_TYPES: Final = ("boolean", "integer", "number", "string", "object", "array")


def answer_rules(interrupt: Interrupt) -> AskOptions:
    """What the broker can check of `response_schema`."""
    schema = {} if _is_review_of_one_call(interrupt) else schema_of(interrupt)
    if "enum" in schema:
        return {"choices": schema["enum"]}
    return {"type": schema["type"]} if schema.get("type") in _JSON_TYPES else {}


def resume_value(interrupt: Interrupt, answer: Any, use: AnswerUse, tools: Collection[str]) -> Any:
    """Convert an answer to the value with which an interrupt resumes.

    `tools` are the names that an edited call can have. Raises ValueError for an unusable answer.
    """
    if _is_review_of_one_call(interrupt):  # LangGraph validates this decision
        decision = parsed(answer)
        return (
            decision if isinstance(decision, dict) and "type" in decision else _decision_for(answer)
        )
    schema = schema_of(interrupt)
    if rules := answer_rules(interrupt):
        answer = AnswerRules(rules, is_sealed=False).accepted(answer)
        check_keys(answer, schema, schema)
        return use.fit(answer) if use.is_object else answer
    if not takes_text(schema):
        answer = parsed(answer)
    check_keys(answer, schema, schema)
    match interrupt.value:
        case {"action_requests": list(actions), "review_configs": list(configs)} if not (
            use.is_condition or use.words
        ):
            return _review(parsed(answer), actions, configs, tools)
        case {"approve": str(), "arguments": _} if use == AnswerUse():
            # unknown code may compare it with "yes"
            return answer if required_consent(answer) else False
    return use.fit(answer)


def question_of(interrupt: Interrupt) -> Any:
    """Return the value of an interrupt as JSON.

    Raises TaskFailed. A standard approval is shortened to fit into an event, as in the other
    adapters.
    """
    return _fitted(to_jsonable_python(interrupt.value))


def words_of(interrupt: Interrupt, schemas_of: Callable[[str], list[Schema]]) -> Any:
    """Return the question for the person: a review of tool calls also shows their defaults.

    A program that builds a question itself may have left out an argument that is no default.
    """
    question = to_jsonable_python(interrupt.value)
    match question:
        case {"action_requests": list(calls), "review_configs": _}:
            pass
        case {"type": "tool_approval", "tool_call_id": _}:
            calls = [question]
        case _:
            calls = []
    for call in calls:
        match call:
            case {"name": str(name), "args": arguments}:
                call.update(with_defaults(arguments, schemas_of(name)).fields("args"))
    try:
        return _fitted(question)
    except TaskFailed:  # Only the defaults are too large.
        return question_of(interrupt) | {"cut": True}


def _fitted(question: Any) -> Any:
    match question:
        case {"action_requests": list(calls)}:
            pass
        case {"approve": str(), "arguments": _} | {"type": "tool_approval", "args": _}:
            calls = [question]
        case _:
            return question
    if not fits(question):
        for call in (each for each in calls if isinstance(each, dict) and "description" in each):
            # it repeats the arguments
            call["description"] = shown(call["description"], _DESCRIPTION_CHARS_MAX)
    return fitted(question, "the approval")


def tools_in(question: Any) -> list[str]:
    """Return the tools that a standard approval names."""
    match question:
        case {"action_requests": list(calls)}:
            return [str(each.get("name")) for each in calls if isinstance(each, dict)]
        case {"approve": str(name), "arguments": _} | {"type": "tool_approval", "name": str(name)}:
            return [name]
    return []


def may_approve(answer: Any) -> bool:
    """Return False for a no, and for decisions that let no call run as the model has written it."""
    match parsed(answer):
        case {"decisions": list(decisions)}:
            return any(map(may_approve, decisions))
        case {"type": "reject" | "respond" | "edit"}:
            return False
    return not is_no(answer)


def schema_of(interrupt: Interrupt) -> dict[str, Any]:
    """Return the `response_schema` as a JSON Schema, which is empty if there is none."""
    return cast("dict[str, Any] | None", interrupt.response_schema) or {}


# --- HumanInTheLoopMiddleware of LangChain --------------------------------------------------------


def _is_review_of_one_call(interrupt: Interrupt) -> bool:
    match interrupt.value:
        case {"type": "tool_approval", "tool_call_id": _, "name": _, "args": _, "description": _}:
            return bool(schema_of(interrupt))
    return False


def _decision_for(answer: Any) -> dict[str, str]:
    return {"type": "approve" if required_consent(answer) else "reject"}


def _review(answer: Any, actions: list[Any], configs: list[Any], tools: Collection[str]) -> Any:
    """Convert an answer to the decisions for a review of tool calls.

    A yes or a no decides all calls of the request.
    """
    if not (isinstance(answer, dict) and "decisions" in answer):
        answer = {"decisions": [_decision_for(answer) for _ in actions]}
    decisions = answer["decisions"]
    if not isinstance(decisions, list) or len(decisions) != len(actions):
        raise ValueError(f"`decisions` must be a list of length {len(actions)}")
    allowed = {each["action_name"]: each["allowed_decisions"] for each in configs}
    for decision, action in zip(decisions, actions, strict=True):
        name = action["name"]
        if not (_is_complete(decision, {name, *tools}) and decision["type"] in allowed[name]):
            raise ValueError(
                f"{name} needs a complete decision of one of the types {allowed[name]}"
            )
    return answer


def _is_complete(decision: Any, tools: Collection[str]) -> bool:
    match decision:
        case {"type": "approve" | "reject"} | {"type": "respond", "message": str() | list()}:
            return True
        case {"type": "edit", "edited_action": {"name": str(name), "args": dict()}}:
            return name in tools
    return False
