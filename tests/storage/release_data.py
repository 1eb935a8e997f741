"""The data in the fixture of each release: `fill` writes it, and `check` reads all of it."""

from collections.abc import Callable
from typing import Any

from tests.support.raw import RawClient

PRIORITIES = ("critical", "urgent", "normal", "low")
PER_PRIORITY = 3
ACKED = [2, 5, 6]  # of the first six messages, which the group `workers` fetched


def caller(client: RawClient) -> Callable[..., dict[str, Any]]:
    def call(command: str, body: Any = None, **headers: str) -> dict[str, Any]:
        names = {f"mq9-{name.replace('_', '-')}": value for name, value in headers.items()}
        reply = client.call(b"$mq9.AI." + command.encode(), body, headers=names)
        assert not reply.get("error"), reply
        return reply

    return call


def fill(client: RawClient) -> None:
    """Store rows of every kind: all tiers, keys, tags, a delay, acknowledgements out of order, agents."""
    call = caller(client)
    call("MAILBOX.CREATE", {"name": "orders", "desc": "Orders of the day"})
    call("MAILBOX.CREATE", {"name": "board", "public": True})
    call("MAILBOX.CREATE", {"name": "later"})
    for priority in PRIORITIES:
        for number in range(PER_PRIORITY):
            call(
                "MSG.SEND.orders",
                b"%b %d" % (priority.encode(), number),
                priority=priority,
                tags="a,b",
                msg_id=priority + str(number),
            )
    for payload in (b"old", b"new"):
        call("MSG.SEND.board", payload, key="price")
    call("MSG.SEND.later", b"delayed", delay="1")
    assert fetch(call, "orders", "workers", 6) == [1, 2, 3, 4, 5, 6]
    call("MSG.ACK.orders", {"group_name": "workers", "mode": "single", "msg_ids": ACKED})
    for agent, skill in (("rain", "forecasts the weather"), ("sums", "adds numbers")):
        call("AGENT.REGISTER", {"name": agent, "description": skill})
    call("AGENT.UNREGISTER", {"name": "sums"})


def fetch(
    call: Callable[..., dict[str, Any]], mailbox: str, group: str, limit: int = 100
) -> list[int]:
    config = {"num_msgs": limit, "max_wait_ms": 10_000}
    reply = call(
        f"MSG.FETCH.{mailbox}", {"group_name": group, "deliver": "earliest", "config": config}
    )
    return [message["msg_id"] for message in reply["messages"]]


def check(client: RawClient) -> None:
    """Read back what `fill` stored, and store something new."""
    call = caller(client)
    assert call("MAILBOX.INFO.orders")["desc"] == "Orders of the day"
    messages = call("MSG.QUERY.orders", {"limit": 100, "encoding": "text"})["messages"]
    assert sorted(
        (each["msg_id"], each["priority"], each["payload"], tuple(each["tags"]))
        for each in messages
    ) == [
        (1 + PER_PRIORITY * tier + number, priority, f"{priority} {number}", ("a", "b"))
        for tier, priority in enumerate(PRIORITIES)
        for number in range(PER_PRIORITY)
    ]
    assert fetch(call, "orders", "workers") == [each for each in range(1, 13) if each not in ACKED]
    assert [
        each["payload"]
        for each in call("MSG.QUERY.board", {"limit": 100, "encoding": "text"})["messages"]
    ] == ["new"]
    assert [each["mail_address"] for each in call("MAILBOX.LS")["mailboxes"]] == ["board"]
    assert fetch(call, "later", "readers") == [1]
    assert [agent["name"] for agent in call("AGENT.DISCOVER", {"text": "weather"})["agents"]] == [
        "rain"
    ]
    assert call("MSG.SEND.orders", b"one more")["msg_id"] == 13
