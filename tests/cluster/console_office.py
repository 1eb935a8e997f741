"""Agents with work for each page of the console: a form, a fan-out, subtasks and a conversation."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Annotated, Any, Literal, NamedTuple

import msgspec

import mq9
from mq9.adapters import SessionLink

TURNS = 40
# A tool call and its result, as each framework stores them.
TOOL_ITEMS: list[list[Any]] = [
    [
        {
            "type": "function_call",
            "call_id": "c",
            "name": "find_order",
            "arguments": '{"user":"ada"}',
        },
        {"type": "function_call_output", "call_id": "c", "output": "shipped"},
    ],
    [
        {"parts": [{"part_kind": kind, "tool_call_id": "c", "tool_name": "find_order", **more}]}
        for kind, more in (
            ("tool-call", {"args": '{"user":"ada"}'}),
            ("tool-return", {"content": "shipped"}),
        )
    ],
    [
        {
            "tool_calls": [
                {"type": "tool_call", "id": "c", "name": "find_order", "args": {"user": "ada"}}
            ]
        },
        {"type": "tool", "tool_call_id": "c", "content": "shipped"},
    ],
    [
        {"content": [{"type": "tool-call", "toolCallId": "c", "toolName": "find_order"}]},
        {"content": [{"type": "tool-result", "toolCallId": "c", "output": {"value": "shipped"}}]},
    ],
]


@dataclass
class Invoice:
    supplier: str
    currency: Literal["EUR", "USD"] = "EUR"


@dataclass
class Contact:
    name: str
    deputy: Contact | None = None


@dataclass
class Review:
    verdict: Literal["approve", "reject"]
    account: Annotated[int, msgspec.Meta(ge=1, description="The account to debit")]
    notify_supplier: bool = True
    remarks: list[Annotated[str, msgspec.Meta(pattern=r"^\w")]] = field(default_factory=list)
    contact: Contact | None = None


class Office(NamedTuple):
    client: mq9.Client
    review: mq9.Task  # It waits for a `Review`.
    turns: list[mq9.Task]


async def _read(page: int) -> str:
    return f"{page + 2} lines"


async def asked(task: mq9.Task) -> mq9.Question:
    """Wait for the question of a task."""
    async for event in task.events():
        if event.state == "input-required":
            break
    question = (await task.tree())[0].question
    assert question is not None, "the task has ended"
    return question


@asynccontextmanager
async def office(url: str, token: str, mark: str = "") -> AsyncIterator[Office]:
    """Run the agents. `mark` is appended to the texts."""
    has_scanned = asyncio.Event()

    async def score(supplier: str) -> str:
        if supplier == "all":
            has_scanned.set()
        return "low risk"

    async def check(invoice: Invoice, task: mq9.RunningTask) -> Review:
        await task.map(f"pages{mark}", lambda page: task.step(f"read{mark}", _read, page), [1, 2])
        await (await task.submit("Fraud Check", invoice.supplier, name=f"risk{mark}")).result()
        review: Review = await task.ask(f"Is this invoice right?{mark}", name="review", type=Review)
        return review

    async def chat(text: str, task: mq9.RunningTask) -> str:
        number = int(text.split()[3].partition("?")[0])
        entry = {"turn": str(number), "at": 0, "items": TOOL_ITEMS[number % len(TOOL_ITEMS)]}
        await SessionLink(task.link).append("chat", entry)
        if number == TURNS - 1:
            await task.ask(f"It is late. Shall I refund the postage?{mark}", type=bool)
        return f"Order {number} is on its way.{mark}"

    async with (
        mq9.connect(url, token=token, timeout_s=60) as client,
        client.agent("Invoice Review", f"Checks invoices before payment{mark}") as reviewer,
        client.agent("Fraud Check", f"Scores suppliers{mark}") as scorer,
        client.agent("Support Desk", f"Answers customers{mark}") as desk,
        reviewer.work(check, version="2.4.0"),
        scorer.work(score),
        desk.work(chat),
    ):
        await client.mailbox_create("chat")
        await client.mailbox_create(f"{scorer.address}.dead")
        turns = []
        for number in range(TURNS):
            text = f"Where is order {number}?{mark}"
            turns.append(await client.submit("Support Desk", text, session="chat", context=1024))
            await (turns[-1].result() if number < TURNS - 1 else asked(turns[-1]))
        review = await client.submit(
            "Invoice Review", Invoice(f"Nordwind{mark}"), msg_id="invoice-7"
        )
        assert (await asked(review)).agent == (await review.tree())[0].agent
        await client.schedule(scorer.address, 1, "all", name="watchlist", task=True)
        for number in range(12):  # more than a list of mailboxes has
            await client.schedule(scorer.address, 86_400, "all", name=f"scan-{number}", task=True)
        await has_scanned.wait()
        await client.schedule_pause(scorer.address, "watchlist")
        yield Office(client, review, turns)
