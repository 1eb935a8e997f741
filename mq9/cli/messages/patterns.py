"""Reads all mailboxes of a pattern for `mq9 watch`, with or without a consumer group.

One task follows the addresses that match, and starts a reader for each new one. The readers put
their messages and errors into one queue. A reader continues, and acknowledges its message, only
when the message is printed. So the queue has at most one message of each mailbox.
"""

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing, suppress
from typing import NamedTuple

from mq9.client.client import Client
from mq9.client.consumers.patterns import matching_addresses
from mq9.client.data.message import Message
from mq9.errors import Forbidden, Mq9Error, NotFound

Messages = AsyncGenerator[tuple[str, Message]]  # each with the address of its mailbox


class _Delivery(NamedTuple):
    """A message whose reader waits until it is printed."""

    address: str
    message: Message
    printed: asyncio.Event


async def matching_messages(
    client: Client, pattern: str, read: Callable[[str], Messages]
) -> Messages:
    """Yield the messages of `read` for each matching address, until one of the tasks fails."""
    queue: asyncio.Queue[_Delivery | Mq9Error] = asyncio.Queue()
    readers: dict[str, asyncio.Task[None]] = {}

    async def read_mailbox(address: str) -> None:
        try:
            with suppress(Forbidden, NotFound):  # the mailbox or the grant is gone
                async with aclosing(read(address)) as messages:
                    async for _, message in messages:
                        printed = asyncio.Event()
                        queue.put_nowait(_Delivery(address, message, printed))
                        await printed.wait()
        except Mq9Error as failure:
            queue.put_nowait(failure)
        finally:
            del readers[address]

    async def start_readers() -> None:
        try:
            async for addresses in matching_addresses(client, pattern):
                new_addresses = (each for each in addresses if each not in readers)
                readers.update(
                    {each: asyncio.create_task(read_mailbox(each)) for each in new_addresses}
                )
        except Mq9Error as failure:
            queue.put_nowait(failure)

    starter = asyncio.create_task(start_readers())
    try:
        while True:
            item = await queue.get()
            if isinstance(item, Mq9Error):
                raise item
            yield item.address, item.message
            item.printed.set()
    finally:
        tasks = [starter, *readers.values()]
        await asyncio.sleep(0)  # This lets the readers acknowledge what is printed.
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
