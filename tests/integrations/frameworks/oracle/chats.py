"""Generated chats, and a model whose response is a function of the seed and the request.

Each file `with_FRAMEWORK.py` has a `Subject` with this agent. The model calls the tools that a request offers, each with `text`.

look                  has an effect
note                  has an effect, and adds its text to the context of the turn
send                  needs an approval, and quotes the context. A guardrail blocks it if `is_done("send", text)`
delegate              runs a subagent, which has `look`
transfer_to_billing   hands off to another agent

If `chat.has_guardrail`, a guardrail refuses a final text that contains SECRET. If `chat.has_hook`, a hook calls a model.
"""

import json
import random
from collections import Counter
from typing import Any, NamedTuple

from tests.integrations.frameworks.model_server import ModelServer, Turn

SECRET = "4111"  # a word of the model
_WORDS = ("tea", "coffee", "crème", "茶")
_RESULTS_MAX = 7  # of tools in one turn


class Chat:
    """What the user says, and the effects of the tools so far."""

    def __init__(self, seed: int) -> None:
        self.seed, chance = seed, random.Random(seed)
        self.prompts = [
            f"Turn {number} is about {chance.choice(_WORDS)}."
            for number in range(chance.randint(2, 3))
        ]
        self.has_guardrail, self.has_hook, self.is_sync = (
            bool(seed >> bit & 1) for bit in range(3)
        )
        self.effects: Counter[tuple[str, str]] = Counter()
        self.questions: Counter[str] = Counter()

    def effect(self, tool: str, text: str) -> str:
        self.effects[tool, text] += 1
        return f"{tool} {text} is done"

    def is_done(self, tool: str, text: str) -> bool:
        return (tool, text) in self.effects

    def approves(self, text: str) -> bool:
        """The answer of the user to `send`."""
        self.questions[text] += 1
        return random.Random(f"{self.seed} {text} {self.questions[text]}").random() < 0.75


class Item(NamedTuple):
    """What a message says, in both APIs."""

    role: str
    text: str
    call_id: str = ""


def items_of(request: dict[str, Any]) -> list[Item]:
    messages = request.get("messages") or request["input"]
    items = [Item("system", request["instructions"])] if request.get("instructions") else []
    for each in [{"role": "user", "content": messages}] if isinstance(messages, str) else messages:
        if each.get("type") == "function_call":
            items.append(Item("call", f"{each['name']} {each['arguments']}", each["call_id"]))
            continue
        content = each.get("content") or each.get("output") or ""
        text = (
            content
            if isinstance(content, str)
            else "".join(part.get("text", "") for part in content)
        )
        items.append(
            Item(
                each.get("role", "tool"), text, each.get("tool_call_id") or each.get("call_id", "")
            )
        )
        calls = each.get("tool_calls") or ()
        items += [
            Item("call", f"{call['function']['name']} {call['function']['arguments']}", call["id"])
            for call in calls
        ]
    return items


def _tools_of(request: dict[str, Any]) -> list[str]:
    return [each.get("function", each)["name"] for each in request.get("tools") or ()]


class SeededModel(ModelServer):
    seed = 0

    def take(self) -> list[tuple[list[Item], list[str]]]:
        """The requests since the last call, with their tools. They are sorted, because subagents run at the same time."""
        requests, self.requests = self.requests, []
        return sorted((items_of(each), _tools_of(each)) for each in requests)

    def turn_of(self, request: dict[str, Any]) -> Turn:
        items, tools = items_of(request), _tools_of(request)
        chance = random.Random(f"{self.seed} {items}")
        start = max(
            (index for index, each in enumerate(items) if each.text.startswith("Turn ")), default=0
        )
        results = sum(each.role == "tool" for each in items[start:])
        words = [f"{chance.choice(_WORDS)} " for _ in range(3)] + [f"{chance.randrange(1000)}."]
        if not tools or chance.random() < results / min(_RESULTS_MAX, 2 * len(tools)):
            may_leak = "send" in tools and not any(SECRET in each.text for each in items[start:])
            return Turn(
                "model", [f"{SECRET} ", *words] if may_leak and chance.random() < 0.5 else words, []
            )
        names = _next_tools(chance, tools)
        calls = [
            {
                "id": f"call_{chance.getrandbits(48):x}",
                "name": name,
                "arguments": json.dumps({"text": text}),
            }
            for name, text in zip(names, chance.sample(_WORDS, len(names)), strict=True)
        ]
        return Turn("model", words, calls)


def _next_tools(chance: random.Random, tools: list[str]) -> list[str]:
    """The tools of one response have no race: one that changes the context or the agent is alone."""
    weights = [{"send": 6, "transfer_to_billing": 1}.get(each, 2) for each in tools]
    names = chance.choices(tools, weights, k=chance.choice((1, 1, 2, 3)))
    return [each for each in names if each in ("note", "transfer_to_billing")][:1] or names
