"""The peer of test_value_pairs.py in Python. `peers` has the same program in the other languages."""

import asyncio
from dataclasses import dataclass
from datetime import datetime
from typing import Any

import msgspec

import mq9


@dataclass
class Order:
    """The record that each peer declares."""

    account: int
    ratio: float
    paid: bool
    due: datetime
    items: list[str]


class Card(msgspec.Struct, tag_field="kind", tag="card"):
    """One kind of payment."""

    digits: str


class Wallet(msgspec.Struct, tag_field="kind", tag="wallet"):
    """The other kind of payment."""

    owner: str


@dataclass
class Cart:
    """A record with a set, a derived type, and an optional field of two words."""

    tags: set[str]
    payment: Card | Wallet
    dry_run: bool = False


async def serve(client: mq9.Client, name: str, kind: Any) -> None:
    """Run the worker and the caller for values of this type."""

    async def echo(value: kind, task: mq9.RunningTask) -> Any:
        step = await task.step("step", lambda: value, type=kind)
        signal = await task.wait_for("signal", type=kind)
        answer = await task.ask("answer", type=kind)
        await task.progress({"input": value, "step": step, "signal": signal, "answer": answer})
        return answer

    async def call(value: kind, job: mq9.RunningTask) -> Any:
        task = await client.submit(job.message.tags[0], value)
        await task.signal("signal", value)
        async for event in task.events():
            if event.state == "input-required":
                await task.answer(value)
        return {"task": task.id, "result": await task.result(type=kind)}

    await asyncio.gather(
        client.work(f"python.{name}.echo", echo), client.work(f"python.{name}.call", call)
    )


async def main() -> None:
    async with mq9.connect() as client:
        kinds = {"any": Any, "order": Order, "cart": Cart}
        await asyncio.gather(*(serve(client, name, kind) for name, kind in kinds.items()))


if __name__ == "__main__":
    asyncio.run(main())
