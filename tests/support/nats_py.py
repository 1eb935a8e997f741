"""What tests need in addition to nats-py: a barrier, and commands that are repeated while a cluster recovers."""

import json
from typing import Any

from nats.aio.client import Client
from nats.errors import Error

from tests.support.real_time import pause_for


async def wait_until_processed(client: Client) -> None:
    """Wait until the server has processed all earlier commands of `client`.

    nats-py writes the PING of `flush` before the commands in its buffer. So the first PONG can arrive before the
    server has received them. They are written by then, so the second PING follows them.
    """
    await client.flush()
    await client.flush()


async def succeed(
    client: Client, name: str, body: bytes | dict[str, Any], **headers: str
) -> dict[str, Any]:
    """Repeat a command until it succeeds."""
    payload = body if isinstance(body, bytes) else json.dumps(body).encode()
    while True:
        try:
            reply = await client.request(
                f"$mq9.AI.{name}", payload, timeout=2, headers=headers or None
            )
            result: dict[str, Any] = json.loads(reply.data)
        except Error, OSError:
            result = {"error": "no reply"}
        if not result["error"]:
            return result
        await pause_for(0.05)
