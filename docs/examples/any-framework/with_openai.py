"""A durable agent with the package `openai`. It reads OPENAI_API_KEY and MQ9_URL.

Beside mq9, it needs `pip install openai`.
"""

import asyncio
import json

import openai
import shop

import mq9
from mq9.integrations.recorded import recorded, tool

PARAMETERS = {"type": "object", "properties": {"order": {"type": "integer"}}}

model = openai.OpenAI(http_client=recorded(openai.DefaultHttpxClient()))


@tool
def look_up(order: int) -> str:
    """Look up an order."""
    return shop.look_up(order)


@tool(approve=True)
def refund(order: int) -> str:
    """Refund an order."""
    return shop.refund(order)


def support(prompt: str) -> str:
    functions = {"look_up": look_up, "refund": refund}
    tools = [{"type": "function", "name": name, "parameters": PARAMETERS} for name in functions]
    items = [{"role": "user", "content": prompt}]
    while True:
        response = model.responses.create(model="gpt-6.1-sol", input=items, tools=tools)
        calls = [each for each in response.output if each.type == "function_call"]
        if not calls:
            return response.output_text
        items += response.output
        for call in calls:
            output = functions[call.name](**json.loads(call.arguments))
            items += [{"type": "function_call_output", "call_id": call.call_id, "output": output}]


async def main() -> None:
    async with mq9.connect() as client, client.agent("support") as me:
        await me.work(support)


if __name__ == "__main__":
    asyncio.run(main())
