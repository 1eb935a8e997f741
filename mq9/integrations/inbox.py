"""The messages that a language model has read, and not finished yet.

A model needs minutes for a message, and never renews a lease. So this inbox does it, until the
message is finished or the program ends. Then the broker delivers the message again.
"""

import asyncio
import logging
from collections.abc import Iterable
from typing import Final

from mq9.client.client import Client
from mq9.client.consumers.consumer import GROUP_DEFAULT
from mq9.client.consumers.leases import Lease, LeaseKeeper
from mq9.client.data.message import MailboxInfo, Message
from mq9.client.data.missing_keys import must_wait, waiting_ack
from mq9.common.config.limits import (
    ACK_WAIT_MS_DEFAULT,
    FETCH_BYTES_MAX,
    FETCH_WAIT_MS_MAX,
    UNACKED_PER_GROUP_MAX,
)
from mq9.errors import Mq9Error

log = logging.getLogger("mq9.integrations")

MESSAGES_MAX: Final = 10  # in one read, because a model has to read all of them
NO_SEALED: Final = "NOT_SEALED: this agent is a language model with the tools of mq9, which accept only plain messages"
NO_CLEANUP: Final = "this agent is a language model with the tools of mq9, which cannot clean up after the steps of a function"


class Inbox:
    """One mailbox.

    `unfinished` contains the messages that the model has to finish, by their ids.
    """

    def __init__(self, client: Client, address: str) -> None:
        self.unfinished: dict[int, Message] = {}
        self.may_have_more = False  # The last read has come close to a limit of its reply.
        self._client = client
        self.address = address
        self._keeper = LeaseKeeper(client)
        self._leases: dict[int, Lease] = {}
        self._returning: set[asyncio.Task[None]] = set()

    async def read(self, wait_s: float) -> list[Message]:
        """New messages, the most urgent first. Waits up to `wait_s` for the first one."""
        end_s = _now_s() + wait_s
        while True:
            left_s = max(0.0, end_s - _now_s())
            messages = await self._fetch(min(left_s, FETCH_WAIT_MS_MAX / 1000))
            if messages or _now_s() >= end_s:
                return messages

    async def _fetch(self, wait_s: float) -> list[Message]:
        request = asyncio.ensure_future(
            self._client.fetch(
                self.address,
                group_name=GROUP_DEFAULT,
                num_msgs=MESSAGES_MAX,
                max_wait_s=wait_s,
                hold=True,
                fence=True,
            )
        )
        try:
            messages = await asyncio.shield(request)
        except asyncio.CancelledError:
            returning = asyncio.create_task(self._return_unread(request))
            self._returning.add(returning)
            returning.add_done_callback(self._returning.discard)
            raise
        is_large = sum(len(message.payload) for message in messages) >= FETCH_BYTES_MAX // 2
        self.may_have_more = is_large or len(messages) == MESSAGES_MAX
        messages = await self._without_refused(messages)
        if messages:
            lease = Lease(self.address, GROUP_DEFAULT, ACK_WAIT_MS_DEFAULT / 1000, self._on_lost)
            lease.begin(messages[0].fence, _now_s(), self._client.generation)
            for message in messages:
                self.unfinished[message.msg_id], self._leases[message.msg_id] = message, lease
                lease.unfinished[message.msg_id] = None
            self._keeper.keep(lease)
        return messages

    async def _without_refused(self, messages: list[Message]) -> list[Message]:
        """The messages that the model must not get become dead letters, or wait for a key."""
        for message in filter(must_wait, messages):
            options = waiting_ack(message, NO_SEALED)
            await self._client.ack(
                self.address, GROUP_DEFAULT, [message.msg_id], fence=message.fence, **options
            )
        messages = [message for message in messages if not must_wait(message)]
        for reason in (NO_SEALED, NO_CLEANUP):
            if msg_ids := [message.msg_id for message in messages if _refusal(message) == reason]:
                log.error(
                    "the messages %s of %s become dead letters: %s", msg_ids, self.address, reason
                )
                fence = messages[0].fence
                await self._client.ack(
                    self.address, GROUP_DEFAULT, msg_ids, outcome="dead", reason=reason, fence=fence
                )
        return [message for message in messages if not _refusal(message)]

    async def _return_unread(self, request: asyncio.Future[list[Message]]) -> None:
        """Release the messages of a read for which the model has stopped waiting.

        Its next call gets them.
        """
        try:
            await self._release(await request)
        except Mq9Error as failure:
            log.debug("a cancelled read of %s has failed: %s", self.address, failure)

    async def _release(self, messages: Iterable[Message]) -> None:
        by_fence: dict[str, list[int]] = {}
        for message in messages:
            by_fence.setdefault(message.fence, []).append(message.msg_id)
        for fence, msg_ids in by_fence.items():
            await self._client.ack(
                self.address, GROUP_DEFAULT, msg_ids, outcome="release", fence=fence
            )

    def _on_lost(self, msg_id: int, reason: Mq9Error) -> None:
        log.info("message %d of %s needs no more work: %s", msg_id, self.address, reason)
        self.forget(msg_id)

    def forget(self, msg_id: int) -> None:
        """Stop tracking a message, because it is finished or somebody else has it."""
        self.unfinished.pop(msg_id, None)
        if lease := self._leases.pop(msg_id, None):
            lease.unfinished.pop(msg_id, None)

    async def close(self) -> None:
        """Release the unfinished messages, so that the next session gets them at once."""
        self._keeper.close()
        try:
            await self._release(self.unfinished.values())
        except Mq9Error as failure:
            log.debug("the messages of %s return later: %s", self.address, failure)
        self.unfinished.clear()


def _refusal(message: Message) -> str:
    """Why the model must not get a message; empty if it may."""
    # it would send the content to its provider, and reply in plain form
    if message.sender or message.seal_error:
        return NO_SEALED
    # it would take the input for new work
    return NO_CLEANUP if "mq9-cleanup" in message.headers else ""


def unread_messages(info: MailboxInfo | None) -> int:
    """How many messages of its mailbox an agent has not read.

    Those that it has read, and not finished, are delivered and not acknowledged.
    """
    if info is None:
        return 0
    return next(
        (group.lag - group.unacked for group in info.groups if group.name == GROUP_DEFAULT),
        info.messages,
    )


class UnreadCount:
    """Follows the number of unread messages during a session.

    It includes those that earlier sessions have not finished.
    """

    def __init__(self, inbox: Inbox) -> None:
        self.count = 0
        self._inbox = inbox
        self._last_id = 0
        # by earlier sessions. Messages that others take later belong to a running one
        self._left = UNACKED_PER_GROUP_MAX

    def update(self, info: MailboxInfo | None) -> bool:
        """Count again. Returns whether messages have arrived."""
        if info is None:
            return False
        unacked = sum(group.unacked for group in info.groups if group.name == GROUP_DEFAULT)
        self._left = max(0, min(self._left, unacked - len(self._inbox.unfinished)))
        before = self.count, self._last_id
        self.count, self._last_id = unread_messages(info) + self._left, info.last_msg_id
        return self.count > before[0] or self._last_id > before[1]


def _now_s() -> float:
    return asyncio.get_running_loop().time()
