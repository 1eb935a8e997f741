"""Reads all mailboxes of a pattern such as `jobs.>`.

Each mailbox gets an ordinary consumer, a *member*. The client finds new mailboxes by polling
MAILBOX.MATCH, so the broker keeps no state for a pattern (docs/design/clients.md#patterns).
"""

# ruff: noqa: SLF001  # a subclass uses the state of its members

import asyncio
import logging
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing, suppress
from typing import Any

from mq9.client.consumers.consumer import ConsumeOptions, Consumer, Work
from mq9.client.consumers.reading import Reading
from mq9.client.data.message import Message
from mq9.client.requests.commands import CommandClient
from mq9.client.runtime.background import call_on
from mq9.errors import Forbidden, Mq9Error, NotFound

log = logging.getLogger("mq9.client")


async def matching_addresses(client: CommandClient, pattern: str) -> AsyncGenerator[list[str]]:
    """Yield the addresses that match a pattern, again and again.

    Only the first request raises its error. After a later failure, the last list is repeated.
    """
    reply = await client.command("MAILBOX.MATCH", fields={"pattern": pattern})
    if not reply["addresses"]:
        log.warning(
            "no mailbox matches yet. A pattern needs the grant `receive` or, "
            "without access control, public mailboxes"
        )
    last_error_code = ""  # A repeated error is logged only once.
    while True:
        yield reply["addresses"]
        await asyncio.sleep(reply["again_ms"] / 1000)  # the broker does not announce new mailboxes
        try:
            reply = await client.command("MAILBOX.MATCH", fields={"pattern": pattern})
        except Mq9Error as failure:
            if last_error_code != failure.code:
                log.warning("cannot look for new mailboxes: %s; retrying", failure.text)
            last_error_code = failure.code
        else:
            last_error_code = ""


class PatternConsumer(Consumer):
    """A consumer that runs one member for each matching mailbox.

    A member ends by itself when its mailbox or its grant is gone. In an `async for` loop, the
    mailboxes are served round-robin.
    """

    def __init__(
        self,
        client: CommandClient,
        read: Callable[[], Reading],
        pattern: str,
        options: ConsumeOptions,
        new_function: Callable[[], Work | None],
    ) -> None:
        super().__init__(client, read, pattern, options, new_function())
        self._new_function = new_function
        self._members: dict[str, Consumer] = {}  # by address, in round-robin order
        # One task finds mailboxes, and one waits for each member. The consumer ends with the last.
        self._tasks: set[asyncio.Task[None]] = set()
        self._current: Consumer  # the member whose message the loop has

    def start(self) -> None:
        if self.is_running or self._is_stopping:
            return
        self._reading = self._read()
        self._program = asyncio.get_running_loop()
        self.is_running = True
        self._work_task = self._keep(asyncio.create_task(self._add_matching_members()))
        self._reading.add(self)

    def _keep(self, task: asyncio.Task[None]) -> asyncio.Task[None]:
        self._tasks.add(task)
        task.add_done_callback(self._on_task_done)
        return task

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.remove(task)
        try:
            if not task.cancelled():
                task.result()
        except Mq9Error as failure:
            self._on_failure(failure)
        finally:
            if not self._tasks:
                self._end()

    def _end(self) -> None:
        self.stop_fetching()
        self.is_running = False
        self._ended.set()

    async def _add_matching_members(self) -> None:
        async with aclosing(matching_addresses(self.owner, self.mail_address)) as lists:
            async for addresses in lists:
                for address in addresses:
                    if not (address in self._members or self._is_stopping):
                        self._add(address)
                if self._until_empty:
                    return

    def _add(self, address: str) -> None:
        member = Consumer(self.owner, self._read, address, self._options, self._new_function())
        member._pattern = self
        if self._function is None:
            member._has_messages = self._has_messages
        member.start()
        self._members[address] = member
        self._keep(asyncio.create_task(self._wait_for(member)))

    async def _wait_for(self, member: Consumer) -> None:
        try:
            with suppress(Forbidden, NotFound):
                await member.wait()
        finally:
            del self._members[member.mail_address]

    @property
    def has_ended(self) -> bool:
        return self._ended.is_set()

    def hold(self) -> None:
        super().hold()
        for member in list(self._members.values()):
            member.hold()

    def stop_fetching(self) -> None:
        self.hold()
        self._has_messages.set()
        for member in list(self._members.values()):
            member.stop_fetching()
        if self._work_task is not None:
            call_on(self._program, self._work_task.cancel)

    async def stop(self) -> None:
        await asyncio.gather(*(member.stop() for member in self._stop_fetching_members()))
        self._end()

    async def abandon(self) -> None:
        await asyncio.gather(*(member.abandon() for member in self._stop_fetching_members()))
        self._end()

    def _stop_fetching_members(self) -> list[Consumer]:
        """Stop fetching, and return the members. No new member starts after this."""
        self.stop_fetching()
        return list(self._members.values())

    async def next_message(self, *, waits: bool = True) -> Message | None:
        while not self._is_stopping:
            self._has_messages.clear()
            for address, member in list(self._members.items()):
                message = await member.next_message(waits=False)
                if message is not None:
                    # Move the member to the end, so that the other mailboxes come first next time.
                    self._current = self._members[address] = self._members.pop(address)
                    member._loop_task = asyncio.current_task()
                    return message
                if member._is_stopping and member.is_running:
                    await member.stop()
            if not self._is_stopping:
                await self._has_messages.wait()
        if self._failure is not None:
            raise self._failure
        return None

    def on_handled(self, message: Message) -> None:
        self._current._loop_task = None
        self._current.on_handled(message)

    async def ack(self, message: Message) -> bool:
        return await message.ack()

    async def nack(self, message: Message, **options: Any) -> None:
        await message.nack(**options)
