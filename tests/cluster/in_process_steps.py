"""Steps for tests on an `InProcessCluster`: log in, open mailboxes, fetch, hand a slot over."""

from typing import Any, Final

import msgspec

from broker_node.access.rules.principal import Identity, Principal
from mq9.testing.broker import InProcessClient
from tests.cluster.in_process_cluster import InProcessCluster

NOW = {"max_wait_ms": 0}
GRANTS: Final = "anyone may manage, receive >\nanyone may send open.>"


def reply_to(client: InProcessClient, reply: bytes) -> dict[str, object]:
    """The JSON reply to a command; {} while there is none."""
    replies = client.replies(reply)
    assert len(replies) <= 1
    return msgspec.json.decode(replies[0][1]) if replies else {}


def hand_over(cluster: InProcessCluster, slot: int, to: str) -> bool:
    """Let `to` lead the slot, unless the present leader must keep it."""
    partition = cluster[cluster.leaders[slot][0]].partition(slot)
    assert partition is not None
    if not partition.prepare_hand_over():
        return False
    cluster.move(slot, to)
    return True


def fetch(client: Any, box: str, number: int = 10, **config: object) -> list[dict[str, Any]]:
    body = {
        "group_name": "g",
        "deliver": "earliest",
        "config": {**NOW, "num_msgs": number, **config},
    }
    messages: list[dict[str, Any]] = client.command(f"MSG.FETCH.{box}", body)["messages"]
    return messages


def open_boxes(
    cluster: InProcessCluster, client: InProcessClient, prefix: str = "open."
) -> list[str]:
    """A mailbox on each broker, with one message: the first SEND to a subject always is a request."""
    boxes = [cluster.address_at(name, prefix) for name in "abc"]
    for box in boxes:
        assert not client.command("MAILBOX.CREATE", {"name": box})["error"]
        client.send(box, b"first")
    return boxes


def user(cluster: InProcessCluster, name: str, document: str = GRANTS) -> InProcessClient:
    """A client of broker `a`, with access control."""
    for each in cluster.brokers.values():
        each.broker.access.load(document)
    client = cluster["a"].client(name)
    client.access = cluster["a"].broker.access.access_of(
        Identity(Principal(name), "key", ""), "192.0.2.1"
    )
    return client
