"""Messages of a run with the same problem are rejected together, with the same replies as one by one."""

from pathlib import Path
from typing import Any

import pytest

from broker_node.access.rules.principal import Identity, Principal
from mq9.testing.broker import InProcessBroker, InProcessClient, header_block

AGENT = Identity(Principal("agent"), "none", "")
ACCESS = """
agent may send full
agent may send large
agent may send missing
agent may send small rate=3/s
"""

# Messages that differ in everything that can make their replies differ.
MESSAGES = [
    (header_block(msg_id="first"), b"x" * 100),  # stored before the mailbox is full
    (header_block(msg_id="a"), b"x" * 300),
    (b"", b"x" * 300),
    (header_block(msg_id="b"), b"x" * 400),
    (header_block(msg_id="first"), b"x" * 300),
    (header_block(msg_id="c"), b"x" * 300),
    (header_block(msg_id="d"), b"x"),  # fits where only bytes are missing
    (header_block(msg_id="e", priority="unknown"), b"x" * 300),
    (header_block(msg_id="f", key="key"), b"x" * 300),
    (b"", b"x" * 300),
    (b"", b"x" * 500),
]


def _client(path: Path, access: str) -> tuple[InProcessBroker, InProcessClient]:
    path.write_text("")
    broker = InProcessBroker(
        max_mailbox_messages=4, max_mailbox_bytes=1500, access_file=str(path), embedding="none"
    )
    client = broker.client()
    for name in ("full", "large", "small", "forbidden"):
        client.command("MAILBOX.CREATE", {"name": name})
    if access:
        broker.broker.access.load(access)
        client.access = broker.broker.access.access_of(AGENT, "192.0.2.1")
    client.send("full", b"x" * 100, msg_id="first")
    for _ in range(3):
        client.send("full", b"x")
    client.send("large", b"x" * 100, msg_id="first")
    client.send("large", b"x" * 1000)
    return broker, client


@pytest.mark.parametrize("access", ["", ACCESS])
@pytest.mark.parametrize(
    ("mailbox", "codes"),
    [
        ("full", {"MAILBOX_FULL", "INVALID_HEADER", None}),
        ("large", {"MAILBOX_FULL", "INVALID_HEADER", None}),
        ("missing", {"MAILBOX_NOT_FOUND"}),
        ("small", {"FORBIDDEN", "MAILBOX_FULL", "INVALID_HEADER", None}),
        ("forbidden", {"FORBIDDEN", "MAILBOX_FULL", "INVALID_HEADER", None}),
    ],
)
def test_replies_are_those_of_single_messages(
    tmp_path: Path, mailbox: str, codes: set[str | None], access: str
) -> None:
    together, client = _client(tmp_path / "together", access)
    replies = client.send_run(mailbox, MESSAGES)
    one_by_one, client = _client(tmp_path / "one", access)
    expected: list[dict[str, Any]] = [
        reply for message in MESSAGES for reply in client.send_run(mailbox, [message])
    ]
    for reply in (*replies, *expected):
        # the text names one of the limits, and a large message can exceed both
        reply["error"] = bool(reply["error"])
    assert replies == expected
    assert {reply.get("code") for reply in replies} <= codes
    for broker in (together, one_by_one):
        counters = broker.broker.counters
        assert counters.refused == sum("code" in reply for reply in replies)
        broker.close()
