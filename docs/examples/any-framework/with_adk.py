"""A durable agent with Google ADK. It reads GOOGLE_API_KEY and MQ9_URL.

Beside mq9, it needs `pip install google-adk`.
"""

import asyncio

import httpx
import shop
from google.adk import Agent
from google.adk.models import Gemini
from google.adk.runners import InMemoryRunner
from google.genai import Client, types

import mq9
from mq9.integrations.recorded import recorded, tool

options = types.HttpOptions(httpx_async_client=recorded(httpx.AsyncClient(timeout=600)))
model = Gemini(model="gemini-2.5-flash", client=Client(http_options=options))


@tool
async def look_up(order: int) -> str:
    """Look up an order."""
    return shop.look_up(order)


@tool(approve=True)
async def refund(order: int) -> str:
    """Refund an order."""
    return shop.refund(order)


agent = Agent(name="support", model=model, tools=[look_up, refund])


async def support(prompt: str) -> str:
    events = await InMemoryRunner(agent).run_debug(prompt, quiet=True)
    return events[-1].content.parts[0].text


async def main() -> None:
    async with mq9.connect() as client, client.agent("support") as me:
        await me.work(support)


if __name__ == "__main__":
    asyncio.run(main())
