"""The research agent with the OpenAI Agents SDK. README.md says how to run it."""

import asyncio
import os

from agents import Agent, function_tool

import mq9
from mq9.integrations.openai_agents import Budget, agent_tool, agent_worker

MODEL = os.environ.get("MODEL", "gpt-6.1-sol")
INSTRUCTIONS = "Search for the topic, let the reader read a source, and publish a short report."


@function_tool
def search(text: str) -> list[str]:
    """Find sources."""
    return [f"An article about {text}", f"A book about {text}"]


@function_tool(needs_approval=True)
def publish(text: str) -> str:
    """Publish the report."""
    return f"published {len(text)} characters"


agent = Agent(
    "researcher",
    instructions=INSTRUCTIONS,
    model=MODEL,
    tools=[search, agent_tool("reader", "Reads a source"), publish],
)


async def main() -> None:
    """Work until the process is stopped."""
    async with mq9.connect() as client, client.agent("researcher", "Writes short reports") as me:
        print("The agent waits for tasks.", flush=True)
        await me.work(agent_worker(agent, budget=Budget(model_calls=20)))


if __name__ == "__main__":
    asyncio.run(main())
