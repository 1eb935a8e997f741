"""Stores random data in a broker, and keeps the same data in plain lists."""

import asyncio
import os
from collections.abc import Iterable
from dataclasses import dataclass, field
from random import Random
from typing import Final

import mq9
from mq9.common.config.bounds import SEED_VARIABLE

PRIORITIES: Final = ("critical", "urgent", "normal", "low")
TAGS: Final = ("red", "green")
RARE: Final = "rare"  # Only the last message has this tag, and only the last letter this error.
FILTERS: Final[tuple[tuple[str, ...], ...]] = ((), ("red",), TAGS, (RARE,), ("absent",))
# The largest size exceeds each tiny bound for the bytes of a reply.
SIZES: Final = (0, 0, 0, 30, 300, 900, 6000)
WAIT_S: Final = 30  # Only a failing test waits this long.

MAIL: Final = "mail"
ORDERS: Final = "orders"
LETTERS: Final = "letters"  # The dead letters of ORDERS.
JOBS: Final = "jobs"
LISTED: Final = "listed."  # The prefix of the public mailboxes and of the agents.


@dataclass
class Item:
    """A message, a dead letter or a task. Its text is unique."""

    text: str
    priority: str
    tags: list[str]
    msg_id: int = 0
    task: str = ""
    state: str = "submitted"
    error: str = ""


def seeded(purpose: str) -> Random:
    """Return a source of data. The seed of the bounds selects it, so one seed repeats a run."""
    return Random(f"{os.environ.get(SEED_VARIABLE)} {purpose}")


def new_items(purpose: str, least: int) -> list[Item]:
    """Return at least so many random items. They do not depend on the order of the tests."""
    rng = seeded(purpose)
    return [
        Item(
            f"{purpose}-{number}-{'x' * rng.choice(SIZES)}",
            rng.choice(PRIORITIES),
            [tag for tag in TAGS if rng.random() < 0.5],
        )
        for number in range(rng.randint(least, least * 3 // 2))
    ]


def texts(items: Iterable[Item]) -> list[str]:
    return [item.text for item in items]


def short_id(task: str) -> str:
    """Return the id of a task without its mailbox."""
    return task.rpartition("/")[2]


def tagged(items: Iterable[Item], tags: Iterable[str]) -> list[Item]:
    return [item for item in items if set(item.tags).issuperset(tags)]


def by_priority(items: Iterable[Item]) -> list[Item]:
    return sorted(items, key=lambda item: PRIORITIES.index(item.priority))


@dataclass
class Model:
    """What the broker contains. Messages and letters are in the order of their ids."""

    client: mq9.Client
    rng: Random
    messages: list[Item] = field(default_factory=list)
    delayed: list[Item] = field(default_factory=list)  # They stay delayed during the test.
    letters: list[Item] = field(default_factory=list)
    tasks: list[Item] = field(default_factory=list)
    names: list[str] = field(default_factory=list)  # Each is a mailbox, an agent and a schedule.

    async def fill(self) -> None:
        await self.fill_messages()
        await self._fill_letters()
        await self._fill_tasks()
        await self._fill_names()

    async def send(self, address: str, items: list[Item], delay_s: float | None = None) -> None:
        """Send the items in one write, so that many of them get the same timestamp."""
        receipts = await asyncio.gather(
            *(
                self.client.send(
                    address, item.text, priority=item.priority, tags=item.tags, delay_s=delay_s
                )
                for item in items
            )
        )
        for item, receipt in zip(items, receipts, strict=True):
            item.msg_id = int(receipt)
        items.sort(key=lambda item: item.msg_id)

    async def _await_ids(self, address: str, items: list[Item], first_id: int) -> None:
        """Learn the ids that the broker assigns later. Single messages cross no bound."""
        by_text = {item.text: item for item in items}
        for msg_id in range(first_id, first_id + len(items)):
            await self.client.fetch(
                address, deliver="from_id", from_id=msg_id, num_msgs=1, max_wait_s=WAIT_S
            )
            fields = {"from_id": msg_id, "limit": 1, "encoding": "text"}
            reply = await self.client.command("MSG.QUERY", address, fields=fields)
            by_text.pop(reply["messages"][0]["payload"]).msg_id = msg_id
        items.sort(key=lambda item: item.msg_id)

    async def fill_messages(self) -> None:
        await self.client.mailbox_create(MAIL, public=True)
        for purpose, delay_s in (("early", None), ("due", 0.05), ("late", None)):
            items = new_items(purpose, 18)
            await self.send(MAIL, items, delay_s)
            if delay_s:
                await self._await_ids(MAIL, items, len(self.messages) + 1)
            self.messages += items
        for item in self.rng.sample(self.messages, 8):
            await self.client.delete(MAIL, item.msg_id)
            self.messages.remove(item)
        self.messages.append(Item("the last one", PRIORITIES[-1], [RARE]))
        await self.send(MAIL, self.messages[-1:])
        self.delayed = new_items("delayed", 12)
        await self.send(MAIL, self.delayed, delay_s=86_400)

    async def _fill_letters(self) -> None:
        await self.client.mailbox_create(LETTERS)
        await self.client.mailbox_create(ORDERS, dead_letter=LETTERS, max_deliver=3)
        items = new_items("letter", 22)
        await self.send(ORDERS, items)
        self.letters = by_priority(items)
        for item in self.letters:
            item.error = RARE if item is self.letters[-1] else "timeout"
            await self.client.fetch(ORDERS, group_name="workers", deliver="earliest", num_msgs=1)
            await self.client.ack(
                ORDERS, "workers", [item.msg_id], outcome="dead", reason=item.error
            )
        await self._await_ids(LETTERS, self.letters, 1)

    async def submit(self, address: str, items: list[Item]) -> None:
        """Open a task for each item, in one write."""
        tasks = await asyncio.gather(
            *(
                self.client.submit(address, item.text, priority=item.priority, tags=item.tags)
                for item in items
            )
        )
        for item, task in zip(items, tasks, strict=True):
            item.task = task.id

    async def _fill_tasks(self) -> None:
        await self.client.mailbox_create(JOBS)
        self.tasks = new_items("task", 28)
        await self.submit(JOBS, self.tasks)
        by_text = {item.text: item for item in self.tasks}
        for _ in range(len(self.tasks) * 2 // 3):
            (message,) = await self.client.fetch(
                JOBS, group_name="workers", deliver="earliest", num_msgs=1, fence=True
            )
            item = by_text[message.text]
            item.state = self.rng.choice(("completed", "failed"))
            fields = {"state": item.state, "fence": message.fence}
            if item.state == "failed":
                item.error = fields["reason"] = self.rng.choice(("timeout", "declined", "unknown"))
            await self.client.command("TASK.UPDATE", JOBS, short_id(item.task), fields=fields)

    async def _fill_names(self) -> None:
        numbers = self.rng.sample(range(1000), self.rng.randint(11, 16))
        for name in (f"{LISTED}n{number}" for number in numbers):
            await self.client.mailbox_create(name, public=True)
            await self.client.agent_register(
                {"name": name, "mailbox": name, "tags": ["listed"], "ttl": 3600}
            )
            await self.client.schedule(name, 86_400, "tick")
            await self.client.schedule(ORDERS, 86_400, "tick", name=name)
            self.names.append(name)
        self.names.sort()
