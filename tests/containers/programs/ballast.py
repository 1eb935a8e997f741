"""Runs in a pod: `ballast.py URL TOKEN add` stores so much data that a copy takes seconds. `remove` deletes it."""

import asyncio
import os
import sys
from typing import Final

import mq9

MAILBOXES: Final = 128
MESSAGES: Final = 16  # in each mailbox
PAYLOAD_BYTES: Final = 128 * 1024


async def main(url: str, token: str, action: str) -> None:
    async with mq9.connect(url, token=token, timeout_s=60) as client:
        for name in (f"ballast.{number}" for number in range(MAILBOXES)):
            if action == "add":
                await client.mailbox_create(name)
                await asyncio.gather(
                    *(client.send(name, os.urandom(PAYLOAD_BYTES)) for _ in range(MESSAGES))
                )
            else:
                await client.mailbox_remove(name)
    sys.stdout.write("null")


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
