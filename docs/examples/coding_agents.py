"""Two coding agents pass work to each other: one writes code, and the other one reviews it and asks a question.

Each agent starts `mq9 mcp` and calls its tools, as Claude Code, Codex and Cursor do. In this program, two functions decide in
place of the language models. docs/connect/mcp.md shows how to connect real coding agents.

    pip install '.[mcp]'    # in your clone of mq9
    python docs/examples/coding_agents.py [URL]
"""

import asyncio
import json
import os
import secrets
import sys
from typing import Any

from mcp import Client, StdioServerParameters

URL = os.environ.get("MQ9_URL", "nats://127.0.0.1:4222")
PROJECT = secrets.token_hex(4)


class CodingAgent:
    """An MCP host: `await agent("find_agents", need="...")` calls a tool of its server."""

    def __init__(self, name: str, url: str) -> None:
        arguments = [
            "-m",
            "mq9.cli",
            "mcp",
            "--name",
            f"{name} {PROJECT}",
            "--description",
            f"{name} of project {PROJECT}",
        ]
        self.client = Client(
            StdioServerParameters(command=sys.executable, args=arguments, env={"MQ9_URL": url})
        )

    async def __call__(self, tool: str, **arguments: Any) -> Any:
        result = await self.client.call_tool(tool, arguments)
        text = "".join(part.text for part in result.content if part.type == "text")
        if result.is_error:
            raise RuntimeError(text)
        return json.loads(text)


async def write_code(author: CodingAgent) -> str:
    """Ask for a review, and answer the question of the reviewer."""
    reviewer, *_ = (await author("find_agents", need=f"reviewer of project {PROJECT}"))["agents"]
    task = await author("ask_agent", to=reviewer["address"], text="Review the branch fix-7.")
    while task["state"] != "completed":
        if "question" in task:
            print("author: the reviewer asks:", task["question"])
            task = await author("ask_agent", to=task["task"], text="3.11")
        else:
            task = await author("check_task", task=task["task"], wait_s=30)
    return str(task["result"])


async def review_code(reviewer: CodingAgent) -> None:
    """Ask for the Python version first, and then reply with the review."""
    for _ in range(2):
        (message,) = (await reviewer("read_inbox", wait_s=30))["messages"]
        print("reviewer: has received:", message["text"])
        if "earlier" in message:
            await reviewer(
                "finish",
                id=message["id"],
                result=f"one bug: line 12 does not work with Python {message['text']}",
            )
        else:
            await reviewer(
                "finish", id=message["id"], question="Which Python version do you support?"
            )


async def main(url: str = URL) -> None:
    """Run both agents."""
    author, reviewer = CodingAgent("author", url), CodingAgent("reviewer", url)
    async with author.client, reviewer.client:
        review, _ = await asyncio.gather(write_code(author), review_code(reviewer))
    print("result:", review)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
