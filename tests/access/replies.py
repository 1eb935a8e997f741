"""Sends a command as some user, and returns the reply or its error code."""

from typing import Any

from mq9.testing.broker import InProcessClient, header_block
from tests.support.later import BrokersWithUsers
from tests.support.raw import RawClient


def error_code(client: RawClient, command: str, body: Any = b"") -> str:
    """The error code of a request; empty if it succeeds."""
    return str(client.call(b"$mq9.AI." + command.encode(), body).get("code", ""))


def reply_of(
    scene: BrokersWithUsers, client: InProcessClient, command: str, body: Any = b"", **headers: str
) -> dict[str, Any]:
    """Run a command, and wait for its reply, which can come from a thread of the registry."""
    subject = client.publish(command, body, header_block(**headers) if headers else b"")
    scene.host.loop.run_until(lambda: client.received)
    return client.decode(subject)
