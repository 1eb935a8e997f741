"""Finds the task that completes a chord, without a counter or a lock.

Each chord has a mailbox, which is its log: the number of its tasks, the tasks that were added
later, and the result of each task. The broker gives these entries an order. So all workers agree
which entry has completed the chord, and only its task calls the callback. A task that runs twice
counts once. If the last worker is killed before it has sent the callback, the next run of its task
does this. Then the mailbox is removed.

A worker reads the whole log only if the chord can be complete. Until then, it reads a `Tally` and
the entries after it.

A chord is a log because a counter would count redeliveries twice, and a lock would die with its
worker.
"""

import contextlib
import math
from typing import Final, NamedTuple

from mq9.client.data.message import Message
from mq9.client.data.wire import MailboxOptions
from mq9.errors import NotFound
from mq9.integrations.celery.link import Link, lifetime_s
from mq9.integrations.celery.target import digest

# the lifetime of a mailbox cannot be extended, so it must be enough for the slowest chord
KEEP_S_MIN: Final = 30 * 86_400
TALLY_AFTER: Final = 16  # entries; to read them costs about as much as to store a tally
SIZE: Final = "size"
TALLY: Final = "tally"
ADDED: Final = "celery-added"
TASK: Final = "celery-task"
INDEX: Final = "celery-index"


class Tally(NamedTuple):
    """Finished tasks minus added ones, up to an entry of the log.

    The numbers can be too high, but never too low.
    """

    msg_id: int = 0
    balance: int = 0
    highest: int = 0  # of all balances so far. Below the size of the chord, it is not complete

    def after(self, entries: list[Message]) -> Tally:
        """Return the tally after these entries.

        An added task without a key does not count: an earlier release can have logged it twice.
        """
        msg_id, balance, highest = self
        finished: set[str] = set()
        for entry in entries:
            if TASK in entry.headers and entry.headers[TASK] not in finished:
                finished.add(entry.headers[TASK])
                balance += 1
            elif ADDED in entry.headers and entry.key:
                balance -= 1
            msg_id, highest = entry.msg_id, max(highest, balance)
        return Tally(msg_id, balance, highest)


class ChordLog:
    """The log of one chord. Its methods run on the background thread."""

    def __init__(self, link: Link, group_id: str, expires_s: float | None) -> None:
        self._link = link
        self._address = link.target.name("chord", str(group_id))
        self._mailbox: MailboxOptions = {
            "desc": "A chord of Celery",
            "ttl_s": lifetime_s(expires_s and max(expires_s, KEEP_S_MIN)),
        }

    async def set_size(self, size: int) -> None:
        """Store the size of the chord. Celery calls this before it sends the last task."""
        await self._link.create(self._address, self._mailbox)
        await self._link.send(self._address, b"%d" % size, self._mailbox, key=SIZE)

    async def add_task(self, task_id: str) -> None:
        name = digest(task_id)
        if await self._link.find(self._address, name) is None:
            msg_id = await self._link.send(
                self._address, b"", self._mailbox, key=name, msg_id=name, headers={ADDED: name}
            )
            if msg_id % TALLY_AFTER == 0:
                await self._read(math.inf)

    async def finish_task(
        self, task_id: str, index: int | None, result: bytes
    ) -> list[bytes] | None:
        """The results of all tasks in their order, if this task completes the chord."""
        headers = {TASK: digest(task_id)} | ({} if index is None else {INDEX: str(index)})
        msg_id = await self._link.send(self._address, result, self._mailbox, headers=headers)
        size = await self._link.find(self._address, SIZE)
        # too few entries, so there is no need to read them
        if size is None or msg_id < int(size.payload):
            return None
        entries = _complete(await self._read(int(size.payload)), int(size.payload))
        if not entries or entries[-1].headers[TASK] != headers[TASK]:
            return None
        entries.sort(key=lambda entry: float(entry.headers.get(INDEX, math.inf)))
        return [(await entry.loaded()).payload for entry in entries]

    async def _read(self, size: float) -> list[Message]:
        """The whole log, if a chord of this size can be complete. Otherwise nothing."""
        stored = await self._link.find(self._address, TALLY)
        tally = Tally(*map(int, stored.payload.split())) if stored else Tally()
        entries = await self._link.read_all(self._address, after_id=tally.msg_id)
        tally = tally.after(entries)
        if stored and tally.highest >= size:
            entries = await self._link.read_all(self._address)
            tally = Tally().after(entries)  # now a task that has run twice counts once
        if tally.highest >= size:
            return entries
        if len(entries) >= TALLY_AFTER:
            with contextlib.suppress(NotFound):  # another worker has completed the chord
                await self._link.send(self._address, b"%d %d %d" % tally, None, key=TALLY)
        return []

    async def remove(self) -> None:
        with contextlib.suppress(NotFound):
            await self._link.client.mailbox_remove(self._address)


def _complete(log: list[Message], size: int) -> list[Message]:
    """The first entry of each task, up to the one that completes the chord.

    The result is empty if tasks are missing.
    """
    added: set[str] = set()
    entries: dict[str, Message] = {}
    for entry in log:
        if ADDED in entry.headers:
            added.add(entry.headers[ADDED])
        elif TASK in entry.headers:
            entries.setdefault(entry.headers[TASK], entry)
            if len(entries) >= size + len(added):
                return list(entries.values())
    return []
