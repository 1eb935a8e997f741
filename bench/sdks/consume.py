"""Processes messages with the Python client of mq9, or with nats-py, and prints the seconds that this took.

All programs of this folder have the same arguments: URL mq9|jetstream NAME GROUP COUNT. NAME is the mailbox or the stream, and
GROUP the new consumer group or durable consumer. The time starts with the first message, and ends when the server has confirmed
the acknowledgement of the last one.
"""

import asyncio
import sys
import time
from typing import Final

import nats
from nats.aio.msg import Msg
from nats.js import JetStreamContext
from nats.js.errors import ServiceUnavailableError

import mq9

# nats-py does not fetch ahead. The consumers of mq9 fetch as many messages with one request.
BATCH: Final = 100
RETRIES_MAX: Final = 50
RETRY_S: Final = 0.1


async def consume_mq9(url: str, mailbox: str, group: str, count: int) -> float:
    """The loop acknowledges a message when it requests the next one."""
    started, handled = 0.0, 0
    async with mq9.connect(url) as client:
        async for message in client.consume(mailbox, group_name=group):
            started = started or time.perf_counter()
            handled += 1
            if handled == count:
                await message.ack()
                break
        return time.perf_counter() - started


async def consume_jetstream(url: str, stream: str, group: str, count: int) -> float:
    """The same with a pull consumer."""
    started, handled = 0.0, 0
    client = await nats.connect(url)
    subscription = await client.jetstream().pull_subscribe("", durable=group, stream=stream)
    while handled < count:
        for message in await _fetch(subscription):
            started = started or time.perf_counter()
            handled += 1
            if handled == count:
                await message.ack_sync()
            else:
                await message.ack()
    elapsed = time.perf_counter() - started
    await client.close()
    return elapsed


async def _fetch(subscription: JetStreamContext.PullSubscription) -> list[Msg]:
    """Retry while a new consumer has no responder, as in a cluster directly after its creation."""
    for _ in range(RETRIES_MAX):
        try:
            return await subscription.fetch(BATCH)
        except ServiceUnavailableError:
            await asyncio.sleep(RETRY_S)
    return await subscription.fetch(BATCH)


if __name__ == "__main__":
    url, system, name, group, count = sys.argv[1:]
    print(
        asyncio.run(
            (consume_mq9 if system == "mq9" else consume_jetstream)(url, name, group, int(count))
        )
    )
