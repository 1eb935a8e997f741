"""A durable agent with Strands. It reads OPENAI_API_KEY and MQ9_URL.

Beside mq9, it needs `pip install 'strands-agents[openai]'`.
"""

import asyncio

import openai
import shop
import strands
from strands.models.openai import OpenAIModel

import mq9
from mq9.integrations.recorded import recorded, tool

provider = openai.AsyncOpenAI(http_client=recorded(openai.DefaultAsyncHttpxClient()))
model = OpenAIModel(client=provider, model_id="gpt-6.1-sol")


@strands.tool
@tool
def look_up(order: int) -> str:
    """Look up an order."""
    return shop.look_up(order)


@strands.tool
@tool(approve=True)
def refund(order: int) -> str:
    """Refund an order."""
    return shop.refund(order)


async def support(prompt: str) -> str:
    agent = strands.Agent(model=model, tools=[look_up, refund], callback_handler=None)
    return str(await agent.invoke_async(prompt))


async def main() -> None:
    async with mq9.connect() as client, client.agent("support") as me:
        await me.work(support)


if __name__ == "__main__":
    asyncio.run(main())
