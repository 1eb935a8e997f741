"""Acknowledges messages of the mailbox `in` with `sends`, and reads what was stored."""

from typing import Any

from mq9.testing.broker import InProcessClient


def fetch(client: InProcessClient, box: str = "in") -> dict[str, Any]:
    body = {
        "group_name": "g",
        "deliver": "earliest",
        "config": {"num_msgs": 1, "max_wait_ms": 0, "fence": True},
    }
    (message,) = client.command(f"MSG.FETCH.{box}", body)["messages"]
    found: dict[str, Any] = message
    return found


def ack(
    client: InProcessClient, message: dict[str, Any], header: bytes = b"", **fields: Any
) -> dict[str, Any]:
    body = {"group_name": "g", "msg_id": message["msg_id"], "fence": message["fence"], **fields}
    return client.command("MSG.ACK.in", body, header)


def stored(client: InProcessClient, box: str) -> list[dict[str, Any]]:
    messages: list[dict[str, Any]] = client.command(f"MSG.QUERY.{box}", {"encoding": "text"})[
        "messages"
    ]
    return messages
