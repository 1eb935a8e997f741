"""The agent of chats.py in Pydantic AI. Its hand-off is an output function."""

from dataclasses import dataclass, field, replace
from typing import Any

from pydantic_ai import Agent, ModelRetry, RunContext, Tool, ToolDenied, ToolOutput, UsageLimits
from pydantic_ai.capabilities import HandleDeferredToolCalls, Hooks, ProcessHistory
from pydantic_ai.exceptions import SkipToolExecution
from pydantic_ai.messages import UserPromptPart
from pydantic_ai.models.openai import OpenAIChatModel, OpenAIResponsesModel
from pydantic_ai.providers.openai import OpenAIProvider

from mq9.integrations.durable.agent_run import REFUSAL
from mq9.integrations.pydantic_ai import run_agent
from tests.integrations.frameworks.oracle.chats import SECRET, Chat

_LIMITS = UsageLimits(request_limit=None)


@dataclass
class Context:
    notes: list[str] = field(default_factory=list)


class Subject:
    def __init__(self, chat: Chat, url: str) -> None:
        self.chat, self.history = chat, []
        api = OpenAIChatModel if chat.seed % 3 else OpenAIResponsesModel
        model = api("small", provider=OpenAIProvider(base_url=url, api_key="none"))
        self.helper, self.writer = (
            Agent(model, name="helper", tools=[self.look]),
            Agent(model, name="writer"),
        )
        self.agent = Agent(
            model,
            name="support",
            instructions=self.instructions,
            tools=[self.look, self.note, Tool(self.send, requires_approval=True), self.delegate],
            output_type=[str, ToolOutput(self.billing, name="transfer_to_billing")],
            capabilities=[
                Hooks(before_tool_execute=self.only_once),
                *[ProcessHistory(self.summarize)] * chat.has_hook,
            ],
        )
        if chat.has_guardrail:
            self.agent.output_validator(self.validate)

    def instructions(self, run: RunContext[Context]) -> str:
        return f"You know {run.deps.notes} after {run.usage.requests} requests and {run.usage.tool_calls} tools."

    def look(self, text: str) -> str:
        return self.chat.effect("look", text)

    def note(self, run: RunContext[Context], text: str) -> str:
        run.deps.notes.append(text)
        run.enqueue(f"Remember {text}.")
        return self.chat.effect("note", text)

    def send(self, run: RunContext[Context], text: str) -> str:
        return f"{self.chat.effect('send', text)} with {run.deps.notes}"

    async def delegate(self, run: RunContext[Context], text: str) -> str:
        return (await self.helper.run(text, usage=run.usage, usage_limits=_LIMITS)).output

    async def billing(self, text: str) -> str:
        return (await self.helper.run(f"Bill {text}.")).output

    async def only_once(self, _: Any, *, call: Any, tool_def: Any, args: Any) -> Any:
        if call.tool_name == "send" and self.chat.is_done("send", args["text"]):
            raise SkipToolExecution("not twice")
        return args

    async def summarize(self, messages: list[Any]) -> list[Any]:
        responses = [index for index, each in enumerate(messages) if each.kind == "response"]
        if len(responses) < 4:
            return messages
        summary = (await self.writer.run(f"Summarize {messages[responses[-1]].text}")).output
        return [replace(messages[0], parts=[UserPromptPart(summary)]), *messages[responses[-2] :]]

    def validate(self, run: RunContext[Context], text: str) -> str:
        if SECRET in text and not run.retry:
            raise ModelRetry("Name no card numbers.")
        return text.replace(SECRET, "****")

    def decide(self, _: Any, requests: Any) -> Any:
        texts = {each.tool_call_id: each.args_as_dict()["text"] for each in requests.approvals}
        approvals = {
            call_id: self.chat.approves(text) or ToolDenied(REFUSAL)
            for call_id, text in texts.items()
        }
        return requests.build_results(approvals=approvals)

    async def plain(self, prompt: str) -> str:
        options = {
            "message_history": self.history,
            "capabilities": [HandleDeferredToolCalls(self.decide)],
        }
        result = await self.agent.run(prompt, deps=Context(), usage_limits=_LIMITS, **options)
        self.history = result.all_messages()
        return result.output

    async def work(self, prompt: str) -> str:
        return (await run_agent(self.agent, prompt, deps=Context(), usage_limits=_LIMITS)).output
