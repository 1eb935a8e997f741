"""The agents in Python. `mq9 work agents:triage` runs one of them."""

import asyncio
from typing import Any

import mq9


async def triage(ticket: dict[str, Any], task: mq9.RunningTask) -> Any:
    """Sorts support tickets."""
    for word in f"{ticket['attachment'].name} is a case for the specialist.".split():
        task.emit(f"{word} ")
        await asyncio.sleep(0.05)  # in place of a language model
    child = await task.submit("specialist", ticket, fair_key=ticket["customer"])
    return await task.relay(child)


def digest(period: str) -> str:
    """Writes the nightly digest."""
    return f"the digest of the {period} is sent"
