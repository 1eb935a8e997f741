"""Begins an attempt with a FETCH, and reports its outcome."""

from typing import Any

from mq9.testing.broker import InProcessClient


def fetch(
    client: InProcessClient, group: str = "g", address: str = "box", **config: Any
) -> list[dict[str, Any]]:
    body = {"group_name": group, "config": {"max_wait_ms": 0, "hold": True, **config}}
    return list(client.command(f"MSG.FETCH.{address}", body)["messages"])


def report(
    client: InProcessClient,
    message: dict[str, Any],
    group: str = "g",
    address: str = "box",
    **fields: Any,
) -> str:
    """Report the outcome of an attempt. Returns the error code, which is empty on success."""
    body = {
        "group_name": group,
        "msg_id": message["msg_id"],
        "fence": message.get("fence"),
        **fields,
    }
    return str(client.command(f"MSG.ACK.{address}", body).get("code", ""))
