"""A durable agent with LlamaIndex. It reads OPENAI_API_KEY and MQ9_URL.

Beside mq9, it needs `pip install llama-index-llms-openai`.
"""

import asyncio

import httpx
import shop
from llama_index.core.agent.workflow import FunctionAgent
from llama_index.llms.openai import OpenAI

import mq9
from mq9.integrations.recorded import recorded, tool

model = OpenAI(model="gpt-4.1", async_http_client=recorded(httpx.AsyncClient()))


@tool
def look_up(order: int) -> str:
    """Look up an order."""
    return shop.look_up(order)


@tool(approve=True)
def refund(order: int) -> str:
    """Refund an order."""
    return shop.refund(order)


agent = FunctionAgent(llm=model, tools=[look_up, refund], streaming=False)


async def support(prompt: str) -> str:
    return str(await agent.run(prompt))


async def main() -> None:
    async with mq9.connect() as client, client.agent("support") as me:
        await me.work(support)


if __name__ == "__main__":
    asyncio.run(main())
