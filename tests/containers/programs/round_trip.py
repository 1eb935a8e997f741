"""`round_trip.py URL URL URL` creates a mailbox on the first broker, sends on the second, and reads on the third.

Prints the id of the sent message, and the fetched messages, as JSON.
"""

import asyncio
import json
import sys
from typing import Any

import mq9


async def round_trip(urls: list[str]) -> dict[str, Any]:
    async with (
        mq9.connect(urls[0]) as first,
        mq9.connect(urls[1]) as second,
        mq9.connect(urls[2]) as third,
    ):
        inbox = await first.mailbox_create()
        msg_id = await second.send(inbox, b"hello")
        messages = await third.fetch(inbox, group_name="g")
        await third.ack(inbox, "g", msg_id)
    return {"sent": msg_id, "fetched": [(one.msg_id, one.payload.decode()) for one in messages]}


if __name__ == "__main__":
    sys.stdout.write(f"{json.dumps(asyncio.run(round_trip(sys.argv[1:])))}\n")
