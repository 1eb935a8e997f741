"""Reads a mailbox without a consumer group: returns every message, and records nothing.

The tail waits with FETCH. Its reply has the most urgent messages first and can be cut, so it can
lack messages with smaller ids. The position moves behind it only if its ids follow the position
without a gap, or the broker confirms that none is missing. Otherwise the tail reads with QUERY,
in order of the ids, until it has caught up.
"""

import asyncio
import logging
import time
from collections.abc import AsyncIterator
from contextlib import suppress
from operator import attrgetter
from typing import Final

from mq9.client.data.message import Message, Priority
from mq9.client.data.wire import StartOptions, listed_tags
from mq9.client.requests.commands import CommandClient, Leased
from mq9.client.requests.queries import Query, QueryPages
from mq9.client.transport.retry import Closed, backoff_s
from mq9.common.config.limits import FETCH_MESSAGES_MAX
from mq9.errors import NotFound, RequestError, UnavailableError
from mq9.protocol.address import public_address

log = logging.getLogger("mq9.client")

WAIT_S: Final = 5.0  # one FETCH waits this long for new messages
_CHECK_S: Final = 10.0  # between two requests for the reason of missing messages
_RANKS: Final = {priority: rank for rank, priority in enumerate(Priority)}


async def watch(
    client: CommandClient, mail_address: str, start: StartOptions, *, urgent_first: bool
) -> AsyncIterator[Message]:
    """Yield all messages from the start position on, and then new ones as they arrive."""
    tail = Tail(client, mail_address, start)
    pauses_s = backoff_s()
    while True:
        try:
            messages = await tail.read(WAIT_S)
        except UnavailableError as failure:
            if isinstance(failure, Closed):
                raise
            log.warning("cannot read %s: %s; retrying", mail_address, failure)
            await asyncio.sleep(next(pauses_s))
            continue
        pauses_s = backoff_s()
        if urgent_first:
            messages.sort(key=lambda message: _RANKS[message.priority])
        for message in messages:
            yield message


def _deliver_of(start: StartOptions) -> str:
    """Return the kind of the start. If it is empty, it follows from the others, as in a FETCH."""
    if deliver := start.get("deliver", "earliest"):
        return deliver
    if start.get("from_id") is not None:
        return "from_id"
    return "latest" if start.get("from_time") is None else "from_time"


class GapWarnings:
    """Tells the reader of a mailbox about messages that were removed before it reached them."""

    def __init__(self, client: CommandClient, mail_address: str) -> None:
        self._client = client
        self._address = mail_address
        self._next_check_s = 0.0

    async def check(self, wanted_id: int, found_id: int) -> bool:
        """Warn if a gap in the ids exists because the broker needed the space of those messages.

        Messages that were deleted or have expired cause no warning. Returns whether it has warned.
        """
        if found_id <= wanted_id or time.monotonic() < self._next_check_s:
            return False
        self._next_check_s = time.monotonic() + _CHECK_S
        with suppress(RequestError, UnavailableError):
            if (await self._client.mailbox_info(self._address)).removed_msg_id >= wanted_id:
                log.warning(
                    "%s: the messages %d to %d are missing. The mailbox was full, "
                    "and its groups had acknowledged some of them",
                    public_address(self._address),
                    wanted_id,
                    found_id - 1,
                )
                return True
        return False


class Tail:
    """A position in a mailbox. `start` selects the first position."""

    def __init__(self, client: CommandClient, mail_address: str, start: StartOptions) -> None:
        self._client = client
        self._address = mail_address
        self._start = StartOptions(**{**start, "deliver": _deliver_of(start)})
        self._tags = self._start["tags"] = listed_tags(start.get("tags")) or None
        self._pages = self._pages_from_start()
        self._is_behind = False  # The last page has ended before the end of the mailbox.
        self.has_position = self._start["deliver"] != "latest"
        self._gaps = GapWarnings(client, mail_address)

    async def read(self, max_wait_s: float) -> list[Message]:
        """Return the next messages in order of their ids. Waits up to `max_wait_s` for one."""
        if not self.has_position:
            await self._resolve_latest()
        expects_next_id = self._start["deliver"] == "from_id" and not self._tags
        wanted_id = self._pages.from_id
        messages: list[Message] = []
        while not messages:
            if self._is_behind:
                messages = await self._read_page([])
            elif fetched := await self._client.fetch(
                self._address, num_msgs=FETCH_MESSAGES_MAX, max_wait_s=max_wait_s, **self._start
            ):
                messages = await self._without_gaps(fetched)
            else:
                return []
        if expects_next_id:
            await self._gaps.check(wanted_id, messages[0].msg_id)
        return messages

    async def _without_gaps(self, fetched: list[Message]) -> list[Message]:
        """Return the fetched messages if none can be missing among them, and otherwise a page."""
        is_complete = isinstance(fetched, Leased) and fetched.is_complete
        fetched = sorted(fetched, key=attrgetter("msg_id"))
        first_id, last_id = fetched[0].msg_id, fetched[-1].msg_id
        # A FETCH from beyond the end gets the next new message, as in a mailbox that was created
        # again. `latest` remains only if `_resolve_latest` has found no id.
        if first_id < self._pages.from_id or self._start["deliver"] == "latest":
            self._move_to(first_id)
        if not is_complete and last_id - self._pages.from_id + 1 != len(fetched):
            return await self._read_page(fetched)
        self._move_to(last_id + 1)
        return fetched

    async def _read_page(self, fetched: list[Message]) -> list[Message]:
        """Return the next page, with the `fetched` messages that have left it meanwhile."""
        pages = self._pages
        by_id = {message.msg_id: message for message in await pages.read()}
        for message in by_id.values():
            self._client.channel.complete_task_id(self._address, message)
        self._is_behind = pages.cursor.next is not None
        by_id |= {each.msg_id: each for each in fetched if each.msg_id < pages.from_id}
        self._move_to(pages.from_id)
        return [by_id[msg_id] for msg_id in sorted(by_id)]

    def _move_to(self, from_id: int) -> None:
        self._start = StartOptions(deliver="from_id", from_id=from_id, tags=self._tags)
        self._pages = self._pages_from_start()

    def _pages_from_start(self) -> QueryPages:
        deliver = self._start["deliver"]
        query = Query(
            since=self._start.get("from_time") if deliver == "from_time" else None,
            from_id=self._start.get("from_id") if deliver == "from_id" else None,
            tags=self._tags,
        )
        return QueryPages(self._client, self._address, query)

    async def _resolve_latest(self) -> None:
        """Replace `latest` by an id, so that no message is missed between the first two reads."""
        try:
            last_id = (await self._client.mailbox_info(self._address)).last_msg_id
        except NotFound:
            raise
        except RequestError as failure:
            log.debug(
                "MAILBOX.INFO is refused (%s): messages between two reads may be missing",
                failure,
            )
        else:
            self._move_to(last_id + 1)
        self.has_position = True
