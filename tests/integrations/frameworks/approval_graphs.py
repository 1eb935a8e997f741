"""Graphs of LangGraph that ask for an approval: one for each way to ask."""

import secrets
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

from langchain.agents import create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware
from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessage
from langchain_core.outputs import ChatGeneration, ChatResult
from langgraph.types import interrupt

APPROVE, REJECT = {"type": "approve"}, {"type": "reject"}
QUESTION = {"approve": "refund", "arguments": {}}


class Clerk(BaseChatModel):
    """Refunds the orders in its prompt, and then quotes the results."""

    @property
    def _llm_type(self) -> str:
        return "clerk"

    def bind_tools(self, *_: Any, **__: Any) -> Any:
        return self

    def _generate(self, messages: Any, *_: Any, **__: Any) -> ChatResult:
        results = sorted(each.text for each in messages if each.type == "tool")
        calls = [
            {"name": "refund", "args": {"order": int(each)}, "id": each}
            for each in messages[0].text.split()
        ]
        message = (
            AIMessage(" ".join(results))
            if results
            else AIMessage(secrets.token_hex(4), tool_calls=calls)
        )
        return ChatResult(generations=[ChatGeneration(message=message)])


def clerk(
    paid: list[int],
    is_approved: Callable[[], Any] = lambda: True,
    review: Any = None,
    **options: Any,
) -> Any:
    def refund(order: int) -> str:
        """Refunds."""
        if not is_approved():
            return "refused"
        paid.append(order)
        return f"refunded {order}"

    return create_agent(
        Clerk(),
        [refund],
        middleware=[HumanInTheLoopMiddleware({"refund": review}, **options)] if review else [],
    )


class Way(NamedTuple):
    """A graph that asks for an approval, and the answers that approve and decline."""

    graph: Callable[[list[int]], Any]
    yes: Any = True
    no: Any = False


WAYS = {
    "condition": Way(partial(clerk, is_approved=lambda: bool(interrupt("Refund?")))),
    "standard question": Way(partial(clerk, is_approved=lambda: interrupt(QUESTION))),
    "word": Way(partial(clerk, is_approved=lambda: interrupt(QUESTION) != "no"), "yes", "no"),
    "field": Way(
        partial(clerk, is_approved=lambda: bool(interrupt(QUESTION)["approved"])),
        {"approved": 1},
        {"approved": 0},
    ),
    "middleware": Way(
        partial(clerk, review=True), {"decisions": [APPROVE]}, {"decisions": [REJECT]}
    ),
    "middleware per call": Way(
        partial(clerk, review=True, interrupt_mode="per_call"), APPROVE, REJECT
    ),
}
