"""A program for any release: `begin FILE` suspends paid orders, and `finish FILE` ends them."""

import asyncio
import sys
from pathlib import Path

import mq9

COUNT = 12


async def main(phase: str, ids: list[str]) -> list[str]:
    waiting: asyncio.Queue[int] = asyncio.Queue()

    async def order(number: int, task: mq9.RunningTask) -> str:
        receipt = await task.step("pay", lambda: f"{number} paid in {phase}", type=str)
        waiting.put_nowait(number)
        await task.wait_for("approved", timeout_s=300 * 86_400)
        return receipt

    async with mq9.connect() as client, client.agent("shop") as agent, agent.work(order):
        if phase == "begin":
            ids = [(await client.submit("shop", number)).id for number in range(COUNT)]
            for _ in ids:
                await waiting.get()
            return ids
        for task_id in ids:
            await client.task(task_id).signal("approved")
        results = [await client.task(task_id).result(timeout_s=120) for task_id in ids]
        assert results == [f"{number} paid in begin" for number in range(COUNT)], results
        return ids


if __name__ == "__main__":
    file = Path(sys.argv[2])
    known = file.read_text().split() if file.exists() else []
    file.write_text("\n".join(asyncio.run(main(sys.argv[1], known))))
