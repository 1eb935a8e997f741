"""Gives a topic to the agent `researcher`, shows its output, and asks you for approvals. It is also the agent `reader`."""

import asyncio
import sys

import mq9


def read(source: str) -> str:
    """In place of an agent that reads long texts."""
    return f"{source} says that tea came from China."


async def main(topic: str) -> None:
    """Follow one task until it ends."""
    async with (
        mq9.connect() as client,
        client.agent("reader", "Reads a source") as reader,
        reader.work(read),
    ):
        task = await client.submit("researcher", topic)
        async for part in task.stream(questions=True):
            if part.kind == "restart":
                print("\n(the agent has started again)")
            elif part.kind == "question":
                answer = await asyncio.to_thread(input, f"\n{part.value.value}\nyes or no? ")
                await task.answer(answer.strip().lower() in ("y", "yes"), question=part.value)
            print(part.text, end="", flush=True)
        print(f"\nresult: {await task.result()}\n{(await task.status()).usage}")


if __name__ == "__main__":
    asyncio.run(main(" ".join(sys.argv[1:]) or "the history of tea"))
