"""The research agent with LangGraph. README.md says how to run it."""

import asyncio
import os

from langchain.agents import create_agent
from langgraph.types import interrupt

import mq9
from mq9.integrations.langgraph import Budget, agent_tool, graph_worker

MODEL = os.environ.get("MODEL", "gpt-6.1-sol")
INSTRUCTIONS = "Search for the topic, let the reader read a source, and publish a short report."


def search(text: str) -> list[str]:
    """Find sources."""
    return [f"An article about {text}", f"A book about {text}"]


def publish(text: str) -> str:
    """Publish the report."""
    is_approved = interrupt(
        {"approve": "publish", "arguments": {"text": text}}, response_schema=bool
    )
    return f"published {len(text)} characters" if is_approved else "The user has refused this call."


graph = create_agent(
    f"openai:{MODEL}",
    [search, agent_tool("reader", "Reads a source"), publish],
    system_prompt=INSTRUCTIONS,
)


async def main() -> None:
    """Work until the process is stopped."""
    async with mq9.connect() as client, client.agent("researcher", "Writes short reports") as me:
        print("The agent waits for tasks.", flush=True)
        await me.work(graph_worker(graph, budget=Budget(model_calls=20)))


if __name__ == "__main__":
    asyncio.run(main())
