"""Own dead letters stay with their mailbox in splits, merges and restores with other slots."""

from contextlib import closing
from pathlib import Path

from broker_node.storage.interface import Table
from mq9.testing.broker import InProcessBroker, InProcessClient
from tests.cluster.in_process_cluster import InProcessCluster
from tests.cluster.server_data import merged, rows
from tests.cluster.shard_layouts import ALL, HALVES, SINGLE
from tests.mailbox.mailbox_with_users import good
from tests.mailbox.tasks.commands import fetch

BOXES = ("a", "b", "c", "d")


def _reject_in_each(client: InProcessClient) -> list[int]:
    """Reject a new message in each mailbox, and return how many letters each has."""
    for box in BOXES:
        good(client.command("MAILBOX.CREATE", {"name": box, "exist_ok": True}))
        good(client.send(box, b"bad"))
        [message] = fetch(client, box=box)
        body = {"group_name": "g", "msg_id": message["msg_id"], "outcome": "dead"}
        good(client.command(f"MSG.ACK.{box}", body))
    return [client.command(f"MAILBOX.INFO.{box}:mq9-dead")["messages"] for box in BOXES]


def test_letters_move_with_their_mailbox(tmp_path: Path) -> None:
    with closing(InProcessCluster("ab", shards=SINGLE)) as cluster:
        _reject_in_each(cluster["a"].client())
        for letters, shape in enumerate(({ALL: "b"}, HALVES), start=2):
            cluster.reshape(shape)
            assert _reject_in_each(cluster["a"].client()) == [letters] * len(BOXES)
        store = merged(cluster.store, tmp_path)
    with closing(InProcessBroker(store=store, embedding="none")) as single:
        client = single.client()
        assert _reject_in_each(client) == [4] * len(BOXES)
        for box in BOXES:
            good(client.command(f"MAILBOX.REMOVE.{box}"))
        single.advance(10)
        assert not any(rows(single.broker.store, each) for each in (Table.MAILBOX, Table.MESSAGE))
