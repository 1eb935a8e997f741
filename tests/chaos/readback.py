"""Reads the whole content of a server with a new group, so that the test covers the same code path as clients
use."""

from collections.abc import Callable, Iterable
from typing import Any

from tests.chaos.history import Content, Guarantees, body_of

# call(command, JSON body or raw payload, headers) -> the reply
Call = Callable[[str, Any, dict[str, str] | None], dict[str, Any]]

READER = "reader"
RESENDS = 20  # per mailbox
# a reply of DISCOVER says that it is partial if a broker needs more than a second
PARTIAL_REPLIES_MAX = 20
LEASE_S = 30  # of a FETCH without `ack_wait_ms`


def read_back(
    call: Call,
    mailboxes: Iterable[str],
    groups: Iterable[tuple[str, str]],
    *,
    agents: bool = False,
    reader: str = READER,
) -> Content:
    """All messages in `mailboxes`, the messages that `groups` still get, and with `agents` the registered
    agents.

    `reader` is the name of a group that does not exist yet.
    """
    content = Content()
    for mailbox, group in groups:
        content.offered[f"{mailbox} {group}"] = [
            msg_id for msg_id, _ in _fetch_all(call, mailbox, group, content)
        ]
    for mailbox in mailboxes:
        content.messages[mailbox] = _fetch_all(call, mailbox, reader, content)
    if agents:
        content.agents = sorted(_agents(call, content))
    return content


def read_expired_leases(call: Call, groups: Iterable[tuple[str, str]], content: Content) -> None:
    """Add the messages that these groups get when leases end. A client that has lost its connection may not have received the
    reply to its FETCH. Nothing is lost, but other members get the messages only after LEASE_S."""
    for mailbox, group in groups:
        rows = _fetch_all(call, mailbox, group, content, wait_ms=LEASE_S * 1000)
        content.offered[f"{mailbox} {group}"] += [msg_id for msg_id, _ in rows]


def sample_sends(guarantees: Guarantees, mailboxes: Iterable[str]) -> list[tuple[str, str]]:
    """(mailbox, name) of some acknowledged messages, spread over the whole test."""
    chosen = []
    for mailbox in mailboxes:
        acknowledged = [name for name, ids in guarantees.sends[mailbox].items() if ids]
        chosen += [
            (mailbox, name) for name in acknowledged[:: max(1, len(acknowledged) // RESENDS)]
        ]
    return chosen


def resend(call: Call, names: Iterable[tuple[str, str]], content: Content) -> None:
    """Send these messages again with the same mq9-msg-id, and store the ids of the replies in `content`."""
    for mailbox, name in names:
        reply = call(f"MSG.SEND.{mailbox}", body_of(name), {"mq9-msg-id": name})
        if not reply["error"]:
            content.resent[f"{mailbox} {name}"] = reply["msg_id"]
        else:
            assert reply["code"] == "MAILBOX_NOT_FOUND", reply  # then its messages count as lost


def _fetch_all(
    call: Call, mailbox: str, group: str, content: Content, *, wait_ms: int = 0
) -> list[tuple[int, str]]:
    """Fetch and acknowledge everything that the group gets. An error ends it and is stored in `content`.

    The error DELIVERY_LOST is none: the leader of the mailbox has changed, and the group gets the messages of this FETCH again.
    """
    rows: list[tuple[int, str]] = []
    again: set[int] = set()
    config = {"num_msgs": 1000, "max_wait_ms": wait_ms}
    while True:
        reply = call(
            f"MSG.FETCH.{mailbox}",
            {"group_name": group, "deliver": "earliest", "encoding": "text", "config": config},
            None,
        )
        if reply["error"]:
            content.rejected[f"{mailbox} {group}"] = reply["code"]
            return rows
        messages = reply["messages"]
        if not messages:
            return rows
        rows += [
            (message["msg_id"], message["payload"])
            for message in messages
            if message["msg_id"] not in again
        ]
        ack_reply = call(
            f"MSG.ACK.{mailbox}", {"group_name": group, "msg_id": messages[-1]["msg_id"]}, None
        )
        if ack_reply.get("code") == "DELIVERY_LOST":
            again = {message["msg_id"] for message in messages}
        elif ack_reply["error"]:
            content.rejected[f"{mailbox} {group}"] = ack_reply["code"]
            return rows
        else:
            again = set()


def _agents(call: Call, content: Content) -> set[str]:
    agents: set[str] = set()
    page, partial_replies = 1, 0
    while True:
        reply = call("AGENT.DISCOVER", {"limit": 1000, "page": page}, None)
        if reply["error"]:
            content.rejected["agents"] = reply["code"]
            return agents
        if reply.get("partial") and partial_replies < PARTIAL_REPLIES_MAX:
            page, partial_replies = 1, partial_replies + 1
            continue
        agents |= {agent["name"] for agent in reply["agents"]}
        if len(agents) >= reply["total"] or not reply["agents"]:
            return agents
        page += 1
