"""The agent of chats.py in the OpenAI Agents SDK. A turn begins with the last agent, and the subagent also asks."""

import json
from dataclasses import dataclass, field
from typing import Any

import agents
from agents import Agent, RunContextWrapper, Runner, ToolGuardrailFunctionOutput, function_tool
from openai import AsyncOpenAI
from pydantic import BaseModel

from mq9.integrations.durable.agent_run import REFUSAL
from mq9.integrations.openai_agents import run_agent
from tests.integrations.frameworks.oracle.chats import SECRET, Chat

agents.set_tracing_disabled(True)  # its traces would go to OpenAI


@dataclass
class Context:
    notes: list[str] = field(default_factory=list)


class Text(BaseModel):
    text: str


@dataclass
class Hooks(agents.AgentHooks[Context]):
    writer: Agent[Any]

    async def on_start(self, context: Any, agent: Agent[Context]) -> None:
        context.context.notes.append(
            (await Runner.run(self.writer, f"Greet {agent.name}.")).final_output
        )


def instructions(run: RunContextWrapper[Context], agent: Agent[Context]) -> str:
    return (
        f"You are {agent.name}, and know {run.context.notes} after {run.usage.requests} requests."
    )


@agents.output_guardrail
def has_secret(_: Any, __: Any, text: str) -> agents.GuardrailFunctionOutput:
    return agents.GuardrailFunctionOutput(None, SECRET in text)


class Subject:
    def __init__(self, chat: Chat, url: str) -> None:
        self.chat, self.history = chat, []
        api = agents.OpenAIChatCompletionsModel if chat.seed % 3 else agents.OpenAIResponsesModel
        model = api("small", AsyncOpenAI(base_url=url, api_key="none"))
        look = function_tool(self.look)
        helper = Agent(
            "helper", model=model, tools=[look, function_tool(self.publish, needs_approval=True)]
        )
        send = function_tool(
            self.send,
            needs_approval=True,
            tool_input_guardrails=[agents.ToolInputGuardrail(self.only_once)],
        )
        note = function_tool(self.note, is_enabled=lambda *_: not chat.is_done("note", "tea"))
        billing = Agent(
            "billing",
            model=model,
            instructions=instructions,
            tools=[look, note, send, helper.as_tool("delegate", "Asks.", parameters=Text)],
            output_guardrails=[has_secret] * chat.has_guardrail,
            hooks=Hooks(Agent("writer", model=model)) if chat.has_hook else None,
        )
        self.agent = billing.clone(
            name="support", handoffs=[agents.handoff(billing, on_handoff=self.on_handoff)]
        )
        self.active = self.agent

    def look(self, text: str) -> str:
        return self.chat.effect("look", text)

    def publish(self, text: str) -> str:
        return self.chat.effect("publish", text)

    def note(self, run: RunContextWrapper[Context], text: str) -> str:
        run.context.notes.append(text)
        return self.chat.effect("note", text)

    def send(self, run: RunContextWrapper[Context], text: str) -> str:
        return f"{self.chat.effect('send', text)} with {run.context.notes}"

    def on_handoff(self, run: RunContextWrapper[Context]) -> None:
        run.context.notes.append(self.chat.effect("hand-off", "billing"))

    def only_once(self, data: Any) -> ToolGuardrailFunctionOutput:
        is_done = self.chat.is_done("send", json.loads(data.context.tool_arguments)["text"])
        return (
            ToolGuardrailFunctionOutput.reject_content("not twice")
            if is_done
            else ToolGuardrailFunctionOutput.allow()
        )

    async def plain(self, prompt: str) -> str:
        sent = []

        def remember(data: Any) -> Any:
            if data.agent.name != "helper":
                sent[:] = data.model_data.input, data.agent
            return data.model_data

        options = {
            "context": Context(),
            "max_turns": None,
            "run_config": agents.RunConfig(call_model_input_filter=remember),
        }
        try:
            result = await Runner.run(
                self.active, [*self.history, {"role": "user", "content": prompt}], **options
            )
            while result.interruptions:
                result = await Runner.run(self.active, self.decided(result), **options)
        except agents.OutputGuardrailTripwireTriggered:
            self.history, self.active = sent  # all but the blocked text
            return "blocked"
        self.history, self.active = result.to_input_list(), result.last_agent
        return result.final_output

    def decided(self, result: agents.RunResult) -> Any:
        state = result.to_state()
        for item in result.interruptions:
            if self.chat.approves(json.loads(item.arguments)["text"]):
                state.approve(item)
            else:
                state.reject(item, rejection_message=REFUSAL)
        return state

    async def work(self, prompt: str) -> str:
        try:
            return (
                await run_agent(self.agent, prompt, context=Context(), max_turns=None)
            ).final_output
        except agents.OutputGuardrailTripwireTriggered:
            return "blocked"
