"""A durable agent with CrewAI. It reads OPENAI_API_KEY and MQ9_URL.

Beside mq9, it needs `pip install crewai`.
"""

import asyncio

import shop
from crewai import LLM, Agent, Crew, Task, tools

import mq9
from mq9.integrations.recorded import recorded, tool

model = LLM(model="openai/gpt-4.1")
recorded(model._client._client)  # noqa: SLF001  # CrewAI has no option for this client


@tools.tool
@tool
def look_up(order: int) -> str:
    """Look up an order."""
    return shop.look_up(order)


@tools.tool
@tool(approve=True)
def refund(order: int) -> str:
    """Refund an order."""
    return shop.refund(order)


def support(prompt: str) -> str:
    clerk = Agent(
        role="Clerk",
        goal="Help the customers of a shop",
        backstory="You know each order",
        llm=model,
        tools=[look_up, refund],
    )
    task = Task(description=prompt, expected_output="A reply to the customer", agent=clerk)
    return Crew(agents=[clerk], tasks=[task]).kickoff().raw


async def main() -> None:
    async with mq9.connect() as client, client.agent("support") as me:
        await me.work(support)


if __name__ == "__main__":
    asyncio.run(main())
