"""A worker that reports through the protocol, for tests of paused tasks."""

import secrets
from typing import Any, Final

import mq9
from mq9.client.consumers.consumer import GROUP_DEFAULT

PAUSE: Final = {
    "reason": "the argument amount differs",
    "expected": "step 'charge'",
    "actual": "step 'charge' at shop.py:17",
    "call": "token",
}


async def report(client: mq9.Client, box: str, **fields: Any) -> None:
    """Take the next task with a new worker version, and send a TASK.UPDATE with these fields."""
    config = {"num_msgs": 1, "max_wait_ms": 30_000, "fence": True, "journal": 2}
    fetch = {
        "group_name": GROUP_DEFAULT,
        "deliver": "earliest",
        "config": {**config, "version": secrets.token_hex(4)},
    }
    [message] = (await client.command("MSG.FETCH", box, fields=fetch, wait_s=30))["messages"]
    update = {"fence": message["fence"], **fields}
    await client.command("TASK.UPDATE", box, message["task"], fields=update)
