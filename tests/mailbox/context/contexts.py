"""Fills a session with messages, and asks for the context of a new message."""

import json
from pathlib import Path
from typing import Any

from mq9.testing.broker import InProcessBroker, InProcessClient, header_block


def open_broker(directory: Path | None = None, **settings: Any) -> InProcessBroker:
    """A broker with the mailboxes `in`, `out` and `talk`."""
    broker = InProcessBroker(directory, **{"sync": False, "embedding": "none", **settings})
    for name in ("in", "out", "talk"):
        broker.client().command("MAILBOX.CREATE", {"name": name})
    return broker


def message_at(client: InProcessClient, box: str, msg_id: int) -> dict[str, Any]:
    found: dict[str, Any] = client.command(
        f"MSG.QUERY.{box}", {"from_id": msg_id, "limit": 1, "encoding": "text"}
    )["messages"][0]
    return found


def ask(
    broker: InProcessBroker, text: str, budget: int = 1024, session: str = "talk"
) -> dict[str, Any]:
    """Send a message, and return its context."""
    client = broker.client()
    reply = client.publish(
        "MSG.SEND.out", text.encode(), header_block(session=session, context=budget)
    )
    broker.loop.run_until(lambda: bool(client.received))
    header = message_at(client, "out", client.decode(reply)["msg_id"])["headers"]["mq9-context"]
    assert len(header.encode()) <= budget
    context: dict[str, Any] = json.loads(header)
    return context


def texts(context: dict[str, Any]) -> list[str]:
    return [each["text"] for each in context["messages"]]


def fill(client: InProcessClient, count: int, session: str = "talk") -> None:
    client.send_run(
        session,
        [(b"", b"Status report number %d: all is quiet." % number) for number in range(count)],
    )
