"""Reads all mailboxes of a pattern for `mq9 watch`, with or without a consumer group."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing, suppress

from mq9.client.client import Client
from mq9.client.consumers.patterns import matching_addresses
from mq9.client.data.message import Message
from mq9.errors import Forbidden, Mq9Error, NotFound

Messages = AsyncGenerator[tuple[str, Message], None]  # each with the address of its mailbox


async def matching_messages(
    client: Client, pattern: str, read: Callable[[str], Messages]
) -> Messages:
    """The messages of `read` for each address. A reader continues, and acknowledges, only when its message is printed."""
    queue: asyncio.Queue[tuple[str, Message, asyncio.Event] | Mq9Error] = asyncio.Queue()
    readers: dict[str, asyncio.Task[None]] = {}

    async def pass_on(address: str) -> None:
        try:
            with suppress(Forbidden, NotFound):  # the mailbox or the grant is gone
                async with aclosing(read(address)) as messages:
                    async for _, message in messages:
                        queue.put_nowait((address, message, printed := asyncio.Event()))
                        await printed.wait()
        except Mq9Error as failure:
            queue.put_nowait(failure)
        finally:
            del readers[address]

    async def follow() -> None:
        try:
            async for addresses in matching_addresses(client, pattern):
                readers.update(
                    {
                        each: asyncio.create_task(pass_on(each))
                        for each in addresses
                        if each not in readers
                    }
                )
        except Mq9Error as failure:
            queue.put_nowait(failure)

    following = asyncio.create_task(follow())
    try:
        while not isinstance(item := await queue.get(), Mq9Error):
            yield item[:2]
            item[2].set()
        raise item
    finally:
        tasks = [following, *readers.values()]
        await asyncio.sleep(0)  # the readers acknowledge what is printed
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
