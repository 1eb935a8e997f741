"""A durable agent with Microsoft Agent Framework. It reads OPENAI_API_KEY and MQ9_URL.

Beside mq9, it needs `pip install agent-framework-openai`.
"""

import asyncio

import openai
import shop
from agent_framework import Agent
from agent_framework.openai import OpenAIChatClient

import mq9
from mq9.integrations.recorded import recorded, tool

provider = openai.AsyncOpenAI(http_client=recorded(openai.DefaultAsyncHttpxClient()))
model = OpenAIChatClient(model="gpt-6.1-sol", async_client=provider)


@tool
def look_up(order: int) -> str:
    """Look up an order."""
    return shop.look_up(order)


@tool(approve=True)
def refund(order: int) -> str:
    """Refund an order."""
    return shop.refund(order)


agent = Agent(client=model, tools=[look_up, refund])


async def support(prompt: str) -> str:
    return (await agent.run(prompt)).text


async def main() -> None:
    async with mq9.connect() as client, client.agent("support") as me:
        await me.work(support)


if __name__ == "__main__":
    asyncio.run(main())
