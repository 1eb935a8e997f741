"""Replies of JetStream around a change of the leader."""

from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest

from broker_node.storage.commit import GroupCommit
from broker_node.storage.interface import Batch, Table
from tests.protocols.jetstream.brokers import Moves, body

ID = {"mq9-request-id": "0123456789abcdef"}


@pytest.fixture
def cluster() -> Iterator[Moves]:
    with closing(Moves()) as brokers:
        brokers.consumer(durable_name="C")
        brokers.put(3)
        yield brokers


def test_first_list_of_a_new_leader_counts_pending_messages(cluster: Moves) -> None:
    cluster.remove_leader(cluster.stream_slot)
    cluster.announce(cluster.stream_slot)
    replies = cluster.clients["c"].request(f"$JS.API.CONSUMER.LIST.{cluster.name}")
    cluster.elect(cluster.stream_slot, "c")
    cluster.advance(1)
    assert [each["num_pending"] for each in body(replies)["consumers"]] == [3]


@pytest.mark.parametrize(
    "call", ["STREAM.CREATE", "STREAM.UPDATE", "CONSUMER.CREATE", "CONSUMER.PAUSE"]
)
def test_reply_is_stored_in_the_commit_of_its_change(cluster: Moves, call: str) -> None:
    name, new = cluster.name, cluster.name_at("a", "NEW")
    requests: dict[str, tuple[str, dict[str, Any]]] = {
        "STREAM.CREATE": (new, {"name": new}),
        "STREAM.UPDATE": (name, {"name": name, "max_msgs": 9}),
        "CONSUMER.CREATE": (f"{name}.D", {"stream_name": name, "config": {"durable_name": "D"}}),
        "CONSUMER.PAUSE": (f"{name}.C", {"pause_until": "2100-01-01T00:00:00Z"}),
    }
    target, fields = requests[call]

    def ask() -> dict[str, Any]:
        subject = f"$JS.API.{call}.{target}"
        reply = body(cluster.clients["b"].request(subject, fields, headers=ID))
        assert "error" not in reply
        return reply | {"cluster": None}

    batches: list[Batch] = []
    partition = cluster["a"].partition(cluster.slot("$js." + target.partition(".")[0]))
    assert partition is not None
    assert isinstance(partition.durable.commit, GroupCommit)
    partition.durable.commit.on_committed = batches.append
    first = ask()
    [tables] = [each.tables for each in batches if each.tables.get(Table.STEP)]
    assert tables.get(Table.MAILBOX) or tables.get(Table.CONSUMER)
    cluster.relieve("a")
    assert ask() == first
