"""No reply shows a change that a failure can still undo."""

from collections.abc import Iterator
from contextlib import closing, contextmanager

import pytest

from broker_node.base.callbacks import ignore_result
from broker_node.commands.request import Scope
from broker_node.storage.interface import Batch
from broker_node.storage.memory_store import MemoryStore
from mq9.errors import error
from mq9.nats.frames import Publish
from mq9.testing.broker import InProcessBroker
from tests.broker.changes import RECORDED, ROWS, SETTINGS, prepare, succeed
from tests.cluster.in_process_cluster import SLOTS, InProcessCluster


@pytest.fixture
def cluster() -> Iterator[InProcessCluster]:
    with closing(InProcessCluster(shards={range(SLOTS): "a"}, **SETTINGS)) as brokers:
        yield brokers


@contextmanager
def stalled(cluster: InProcessCluster) -> Iterator[None]:
    """The leader commits nothing in this block."""
    commits = cluster["a"].commits[0], cluster["a"].broker.commit  # The second has the agents.
    for commit in commits:
        commit.pause(ignore_result)
    try:
        yield
    finally:
        for commit in commits:
            commit.resume()
        cluster.run()


@pytest.mark.parametrize("name", RECORDED)
def test_second_equal_change_waits_for_the_first(cluster: InProcessCluster, name: str) -> None:
    """It is refused, or it finds nothing to do."""
    client = cluster["b"].client()
    command, body = prepare(client, name)
    with stalled(cluster):
        assert [client.command(command, body) for _ in range(2)] == [{}, {}]
    cluster.loop.run_until(lambda: len(client.received) == 2)


@pytest.mark.parametrize("entrance", "ab")
def test_no_command_reveals_an_uncommitted_removal(
    cluster: InProcessCluster, entrance: str
) -> None:
    arguments = {Scope.ADDRESS: "box", Scope.ADDRESS_AND_ID: "box.1"}
    commands = [
        f"{name}.{arguments[row.scope]}"
        for name, row in ROWS.items()
        if row.scope in arguments and name != "WAIT.END"  # Its reply is always the same.
    ]
    client = cluster[entrance].client()
    succeed(client, "MAILBOX.CREATE", {"name": "box"})
    with stalled(cluster):
        client.publish("MAILBOX.REMOVE.box")
        assert [command for command in commands if client.command(command, {})] == []
    assert len(client.received) == 1 + len(commands)


def test_rejected_burst_waits(cluster: InProcessCluster) -> None:
    client = cluster["a"].client()
    succeed(client, "MAILBOX.CREATE", {"name": "box"})
    with stalled(cluster):
        cluster["a"].client().publish("MAILBOX.REMOVE.box")
        send = Publish(b"$mq9.AI.MSG.SEND.box", b"_INBOX.x", b"", bytes(1000))
        cluster["a"].broker.on_burst(client, [send] * 5)
        cluster.run()
        assert not client.received
        assert cluster["a"].broker.held_bytes > 5000
    assert [b"MAILBOX_NOT_FOUND" in reply for _, _, reply in client.received] == [True] * 5


def test_read_waits_for_an_uncommitted_change(cluster: InProcessCluster) -> None:
    client = cluster["b"].client()
    command, body = prepare(client, "GROUP.REMOVE")
    with stalled(cluster):
        client.publish(command, body)
        inbox = client.publish("MAILBOX.INFO.box")
        cluster.run()
        assert not client.received
    assert client.decode(inbox)["groups"] == []


def test_list_waits_for_an_uncommitted_removal(cluster: InProcessCluster) -> None:
    client = cluster["b"].client()
    succeed(client, "MAILBOX.CREATE", {"name": "box", "public": True})
    with stalled(cluster):
        assert client.command("MAILBOX.REMOVE.box") == {}
        inbox = client.publish("MAILBOX.LS")
        cluster.run()
        assert not client.received
    assert client.decode(inbox)["mailboxes"] == []


class BrieflyFullStore(MemoryStore):
    """Rejects one commit."""

    is_full = False

    def commit(self, batch: Batch) -> None:
        if self.is_full:
            self.is_full = False
            raise error("STORAGE_FULL")
        super().commit(batch)


def test_read_runs_again_if_its_state_is_undone() -> None:
    store = BrieflyFullStore()
    with closing(InProcessBroker(store=store)) as broker:
        client = broker.client()
        succeed(client, "MAILBOX.CREATE", {"name": "box"})
        store.is_full = True
        removal = client.publish("MAILBOX.REMOVE.box")
        assert succeed(client, "MAILBOX.INFO.box", {})["mail_address"] == "box"
        assert client.decode(removal)["code"] == "STORAGE_FULL"
