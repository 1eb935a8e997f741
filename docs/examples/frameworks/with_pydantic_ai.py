"""The research agent with Pydantic AI. README.md says how to run it."""

import asyncio
import os

from pydantic_ai import Agent

import mq9
from mq9.integrations.pydantic_ai import Budget, agent_tool, agent_worker

MODEL = os.environ.get("MODEL", "gpt-6.1-sol")
INSTRUCTIONS = "Search for the topic, let the reader read a source, and publish a short report."

agent = Agent(
    f"openai:{MODEL}", instructions=INSTRUCTIONS, tools=[agent_tool("reader", "Reads a source")]
)


@agent.tool_plain
def search(text: str) -> list[str]:
    """Find sources."""
    return [f"An article about {text}", f"A book about {text}"]


@agent.tool_plain(requires_approval=True)
def publish(text: str) -> str:
    """Publish the report."""
    return f"published {len(text)} characters"


async def main() -> None:
    """Work until the process is stopped."""
    async with mq9.connect() as client, client.agent("researcher", "Writes short reports") as me:
        print("The agent waits for tasks.", flush=True)
        await me.work(agent_worker(agent, budget=Budget(model_calls=20)))


if __name__ == "__main__":
    asyncio.run(main())
