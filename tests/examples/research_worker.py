"""The agents of docs/examples/research.py. With an argument, the process is killed in the model call with this number."""

import asyncio
import importlib
import os
import signal
import sys

import mq9
from tests.examples.programs import EXAMPLES


async def main(fatal_call="0"):
    sys.path.insert(0, str(EXAMPLES))
    example = importlib.import_module("research")
    ask_model = example.ask_model

    async def dying_model(notes) -> example.Reply:
        reply = await ask_model(notes)
        if len(notes) == int(fatal_call):
            os.kill(os.getpid(), signal.SIGKILL)
        return reply

    example.ask_model = dying_model
    async with mq9.connect() as client:
        await asyncio.gather(
            client.work("reader", example.read), client.work("researcher", example.research)
        )


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
