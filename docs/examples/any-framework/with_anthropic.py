"""A durable agent with the package `anthropic`. It reads ANTHROPIC_API_KEY and MQ9_URL.

Beside mq9, it needs `pip install anthropic`.
"""

import asyncio

import anthropic
import shop

import mq9
from mq9.integrations.recorded import recorded, tool

model = anthropic.Anthropic(http_client=recorded(anthropic.DefaultHttpxClient()))


@anthropic.beta_tool
@tool
def look_up(order: int) -> str:
    """Look up an order."""
    return shop.look_up(order)


@anthropic.beta_tool
@tool(approve=True)
def refund(order: int) -> str:
    """Refund an order."""
    return shop.refund(order)


def support(prompt: str) -> str:
    runner = model.beta.messages.tool_runner(
        model="claude-sonnet-5",
        max_tokens=1024,
        tools=[look_up, refund],
        messages=[{"role": "user", "content": prompt}],
        stream=True,
    )
    return "".join(each.text for each in runner.until_done().content if each.type == "text")


async def main() -> None:
    async with mq9.connect() as client, client.agent("support") as me:
        await me.work(support)


if __name__ == "__main__":
    asyncio.run(main())
