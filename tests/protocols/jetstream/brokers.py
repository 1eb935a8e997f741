"""Clusters in this process with JetStream clients, in which streams can move."""

import json
from typing import Any

from broker_node.storage.interface import Store
from tests.cluster.in_process_cluster import InProcessCluster
from tests.cluster.shard_layouts import ALL
from tests.protocols.jetstream.clients import JsClient, Message
from tests.protocols.jetstream.consuming import SECOND

WATCH = {
    "ack_policy": "none",
    "mem_storage": True,
    "deliver_subject": "out",
    "idle_heartbeat": 5 * SECOND,
}


class Brokers(InProcessCluster):
    """Three brokers, with a client of each."""

    has_interest = True

    def __init__(self, store: Store | None = None) -> None:
        super().__init__("abc", store)
        self.clients = {name: JsClient(self[name]) for name in "abc"}

    def name_at(self, node: str, prefix: str = "S") -> str:
        """The name of a stream that this broker leads."""
        return self.address_at(node, f"$js.{prefix}").removeprefix("$js.")

    def relieve(self, node: str) -> None:
        """The broker leads no slot any more."""
        for slot in [slot for slot, (leader, _) in self.leaders.items() if leader == node]:
            self.move(slot, "b")

    def create(self, node: str, *subjects: str) -> tuple[str, int]:
        """The name and the slot of a new stream."""
        name = self.name_at(node)
        assert "error" not in self.clients["b"].api(
            f"STREAM.CREATE.{name}", {"name": name, "subjects": subjects}
        )
        return name, self.slot(f"$js.{name}")


def body(replies: list[Message]) -> dict[str, Any]:
    """The JSON of the only reply."""
    [reply] = replies
    decoded: dict[str, Any] = json.loads(reply.payload)
    return decoded


class Moves(Brokers):
    """The broker `a` leads a stream with the subject `x`."""

    def __init__(self, store: Store | None = None) -> None:
        super().__init__(store)
        self.name, self.stream_slot = self.create("a", "x")

    def consumer(self, **config: Any) -> None:
        body = {"stream_name": self.name, "config": config}
        assert "error" not in self.clients["b"].api(f"CONSUMER.CREATE.{self.name}.C", body)

    def put(self, count: int = 1) -> None:
        for _ in range(count):
            assert "seq" in self.clients["b"].put("x", b"m")

    def pull(self, node: str, **body: Any) -> list[Message]:
        got = self.clients[node].listen("_INBOX.own.*")
        self.clients[node].post(
            f"$JS.API.CONSUMER.MSG.NEXT.{self.name}.C", body, reply="_INBOX.own.1"
        )
        self.run()
        return got

    def hand_over(self, to: str) -> None:
        partition = self[self.leaders[self.stream_slot][0]].partition(self.stream_slot)
        assert partition is not None
        assert partition.prepare_hand_over()
        self.run()
        self.move(self.stream_slot, to)
        self.advance(0.2)


def apart(nodes: str) -> dict[range, str]:
    """A shard for each slot, so that a row in a wrong slot is missed."""
    return {range(slot, slot + 1): nodes[slot % len(nodes)] for slot in ALL}
