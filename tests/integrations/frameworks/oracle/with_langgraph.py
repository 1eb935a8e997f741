"""The agent of chats.py in LangChain. The state of its thread has the active agent, and its subagent also asks."""

import asyncio
from dataclasses import dataclass, field
from typing import Any, NotRequired

from langchain.agents import AgentState, create_agent
from langchain.agents.middleware import (
    PIIMiddleware,
    SummarizationMiddleware,
    dynamic_prompt,
    wrap_model_call,
    wrap_tool_call,
)
from langchain.tools import ToolRuntime
from langchain_core.messages import ToolMessage
from langchain_openai import ChatOpenAI
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.types import Command, interrupt

import mq9
from mq9.integrations.langgraph import graph_worker
from tests.integrations.frameworks.oracle.chats import SECRET, Chat


@dataclass
class Context:
    notes: list[str] = field(default_factory=list)


class State(AgentState):
    active: NotRequired[str]


@dynamic_prompt
def instructions(request: Any) -> str:
    return f"You are {request.state.get('active', 'support')}, and know {request.runtime.context.notes}."


@wrap_model_call
def polite(request: Any, handler: Any) -> Any:
    return handler(request.override(system_prompt=f"{request.system_prompt} Be polite."))


@wrap_tool_call
def passing(request: Any, handler: Any) -> Any:
    return handler(request)


def _tools(chat: Chat, model: ChatOpenAI) -> list[Any]:
    def look(text: str) -> str:
        """Looks."""
        return chat.effect("look", text)

    def note(text: str, runtime: ToolRuntime[Context]) -> str:
        """Notes."""
        runtime.context.notes.append(text)
        return chat.effect("note", text)

    def send(text: str, runtime: ToolRuntime[Context]) -> str:
        """Sends."""
        if chat.is_done("send", text):
            return "not twice"
        if not interrupt({"approve": "send", "arguments": {"text": text}}):
            return "refused"
        return f"{chat.effect('send', text)} with {runtime.context.notes}"

    def publish(text: str, runtime: ToolRuntime[Context]) -> str:
        """Publishes."""
        is_approved = interrupt({"approve": "publish", "arguments": {"text": runtime.tool_call_id}})
        return chat.effect("publish", text) if is_approved else "refused"

    def delegate(text: str) -> str:
        """Asks the subagent."""
        return helper.invoke({"messages": [text]})["messages"][-1].text

    def transfer_to_billing(text: str, runtime: ToolRuntime[Context]) -> Command:
        """Hands off."""
        return Command(
            update={
                "active": f"billing of {text}",
                "messages": [ToolMessage("ok", tool_call_id=runtime.tool_call_id)],
            }
        )

    helper = create_agent(model, [look, publish], name="helper")
    return [look, note, send, delegate, transfer_to_billing]


class Subject:
    def __init__(self, chat: Chat, url: str) -> None:
        model = ChatOpenAI(model="small", base_url=url, api_key="none", stream_usage=True)
        middleware = [instructions, polite, passing] if chat.is_sync else [instructions]
        if chat.has_guardrail:
            middleware.append(
                PIIMiddleware("card", detector=SECRET, apply_to_input=False, apply_to_output=True)
            )
        if chat.has_hook:
            middleware.append(
                SummarizationMiddleware(model, trigger=("messages", 14), keep=("messages", 8))
            )
        self.chat = chat
        self.graph = create_agent(
            model,
            _tools(chat, model),
            middleware=middleware,
            state_schema=State,
            context_schema=Context,
        )
        self.alone = self.graph.copy({"checkpointer": InMemorySaver()})

    async def plain(self, prompt: str) -> str:
        next_input, context = {"messages": [prompt]}, Context()
        while True:
            output = await asyncio.to_thread(
                self.alone.invoke, next_input, {"configurable": {"thread_id": "1"}}, context=context
            )
            if "__interrupt__" not in output:
                return output["messages"][-1].text
            texts = {each.id: each.value["arguments"]["text"] for each in output["__interrupt__"]}
            next_input = Command(
                resume={question: self.chat.approves(text) for question, text in texts.items()}
            )

    async def work(self, prompt: str, task: mq9.RunningTask) -> str:
        return await graph_worker(self.graph, context=Context())(prompt, task)
