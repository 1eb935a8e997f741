"""The callers for DBOS, a library that runs each workflow in the process of its caller. Arguments: the database, seconds."""

import asyncio
import sys

from dbos import DBOS

from bench.steps.load import rates


@DBOS.step()
async def add(number: int) -> int:
    return number + 1


@DBOS.workflow()
async def job(number: int, steps: int) -> int:
    for _ in range(steps):
        number = await add(number)
    return number


async def main() -> None:
    DBOS(config={"name": "bench", "system_database_url": sys.argv[1], "log_level": "ERROR"})
    DBOS.launch()
    await rates(job)


if __name__ == "__main__":
    asyncio.run(main())
