"""A repeated change takes effect once, and gets its first reply."""

import re
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any, Final

import pytest

from broker_node.access.rules.principal import Identity, Principal
from broker_node.commands.request import Effect, Repeat
from broker_node.commands.tenants import Tenant
from broker_node.storage.interface import Batch, Table
from broker_node.storage.memory_store import MemoryStore
from mq9.common.config.limits import DEDUP_WINDOW_S_DEFAULT
from mq9.errors import error
from mq9.nats.frames import Publish
from mq9.protocol.request_ids import COMMANDS_WITH_ID
from mq9.testing.broker import InProcessBroker, header_block
from tests.broker.changes import RECORDED, ROWS, SETTINGS, prepare, succeed, success_at
from tests.cluster.in_process_cluster import SLOTS, InProcessCluster
from tests.cluster.server_data import merged

ID: Final = header_block(request_id="0123456789abcdef")
OTHER_ID: Final = header_block(request_id="fedcba9876543210")
PRIVATE: Final = {"name": "secret", "private": True}

# Why the other changes need no recorded reply. Those with `Repeat.WITH_ID` store their own id.
NOT_RECORDED: Final = {
    "ACCESS.SET": "no client repeats it, and the meta service knows the id of the broker's request",
    "AGENT.KEEPALIVE": "it only renews a lease in memory",
    "AGENT.ROUTE": "the pin of its mq9-route-id",
    "AGENT.SEND": "the pin of its mq9-msg-id",
    "MSG.ACK": "it names a delivery; with a fencing token, it stores its mq9-msg-id",
    "MSG.DONE": "it names a delivery",
    "OBJECT.PUT": "the id of the object, and the number of the part",
    "PEER.DATA": "the sequence numbers of the link",
    "PEER.HELLO": "it concerns only its connection",
    "PEER.PURGE": "it spans all slots: a repetition deletes what waits by then",
    "PEER.STATUS": "it changes nothing",
    "TASK.SUBMIT": "the name of the subtask",
    "TASK.TOKEN": "it creates the key of a mailbox only if there is none",
    "TASK.USAGE": "it claims a total, and not an increment",
    "TENANT.STATE": "its caller repeats it until nothing is left",
}
# Clients give these commands an mq9-msg-id where they need one, as they are on the hot paths.
WITH_MSG_ID: Final = {"MSG.SEND", "MAILBOX.MSG", "TASK.UPDATE", "TASK.HISTORY"}


class CrashingStore(MemoryStore):
    """Outlives its broker, counts its commits, and fails after `commits_max` of them."""

    commits = 0
    commits_max = 1 << 62

    def commit(self, batch: Batch) -> None:
        if batch and self.commits >= self.commits_max:
            raise error("STORAGE_FAILED", reason="the test has ended the broker")
        self.commits += bool(batch)
        super().commit(batch)

    def close(self) -> None:
        """Keep the rows."""


@pytest.fixture
def cluster() -> Iterator[InProcessCluster]:
    """Broker a leads all slots."""
    shards = {range(SLOTS): "a"}
    with closing(InProcessCluster("abc", CrashingStore(), shards, **SETTINGS)) as brokers:
        yield brokers


def all_rows(broker: InProcessBroker, *tables: Table) -> list[tuple[bytes, bytes]]:
    store = broker.broker.store
    return [row for table in tables for row in store.scan(table, b"", b"\xff" * 64, 10_000)]


def lose_reply(cluster: InProcessCluster) -> None:
    """Run until broker a has sent a reply, which b does not get."""
    cluster.network.dialed["b", "a"].other.is_held = True
    cluster.run()
    partition = cluster["a"].partition(0)
    assert partition is not None
    cluster.loop.run_until(lambda: not partition.replies.running)


def fail_over(cluster: InProcessCluster) -> None:
    cluster.move(0, "c")
    cluster.network.connect("b", "a")
    cluster.run()


def test_each_change_has_an_id_or_a_reason() -> None:
    changes = {name for name, row in ROWS.items() if row.effect is Effect.CHANGE}
    with_own_id = {name for name in changes if ROWS[name].repeat is Repeat.WITH_ID}
    assert changes - with_own_id == NOT_RECORDED.keys() & ROWS.keys()
    assert {*RECORDED, *with_own_id} - WITH_MSG_ID == COMMANDS_WITH_ID & ROWS.keys()


@pytest.mark.parametrize(
    "file",
    [
        "csharp/src/Mq9/RequestIds.cs",
        "go/request_ids.go",
        "java/src/main/java/mq9/RequestIds.java",
        "js/src/request-ids.ts",
        "rust/src/request_ids.rs",
    ],
)
def test_all_clients_identify_the_same_commands(file: str) -> None:
    source = (Path(__file__).parents[2] / "sdk" / file).read_text()
    assert set(re.findall(r'"([A-Z]+\.[A-Z]+)"', source)) == COMMANDS_WITH_ID


@pytest.mark.parametrize("name", RECORDED)
def test_reply_is_in_the_commit_of_its_change(name: str) -> None:
    store = CrashingStore()
    with closing(InProcessBroker(store=store, embedding="none", **SETTINGS)) as broker:
        command, body = prepare(broker.client(), name)
        store.commits_max = store.commits + 1
        first = succeed(broker.client(), command, body, ID)
        store.commits_max = CrashingStore.commits_max
        broker.restart()
        broker.advance(2)
        commits = store.commits
        assert broker.client().command(command, body, ID) == first
        assert store.commits == commits


@pytest.mark.parametrize("name", RECORDED)
def test_broker_repeats_the_change_of_a_client_without_ids(
    cluster: InProcessCluster, name: str
) -> None:
    client = cluster["b"].client()
    command, body = prepare(client, name)
    inbox = client.publish(command, body)
    lose_reply(cluster)
    cluster.move(0, "c")
    commits = cluster.store.commits
    assert not client.received
    cluster.network.connect("b", "a")
    success_at(client, inbox)
    assert cluster.store.commits == commits


def test_repeated_register_does_not_undo_an_unregister(cluster: InProcessCluster) -> None:
    client, other = cluster["b"].client(), cluster["a"].client()
    inbox = client.publish("AGENT.REGISTER", {"name": "payer"})
    lose_reply(cluster)
    succeed(other, "AGENT.UNREGISTER", {"name": "payer"})
    fail_over(cluster)
    assert client.decode(inbox) == {"error": "", "mailbox": "payer"}
    assert other.command("AGENT.REPORT", {"name": "payer"})["code"] == "AGENT_NOT_FOUND"


@pytest.mark.parametrize("body", [PRIVATE, {}])
def test_token_survives_a_split_and_is_not_stored(
    cluster: InProcessCluster, body: dict[str, Any]
) -> None:
    first = succeed(cluster["b"].client(), "MAILBOX.CREATE", body, ID)
    cluster.reshape({range(slot, slot + 1): "abc"[slot % 3] for slot in range(SLOTS)})
    assert cluster["c"].client().command("MAILBOX.CREATE", body, ID) == first
    stored = b"".join(key + value for key, value in all_rows(cluster["a"], *Table))
    assert first["mail_address"].partition("~")[2].encode() not in stored
    assert b"0123456789abcdef" not in stored


def test_reply_survives_a_restore_as_one_server(cluster: InProcessCluster, tmp_path: Path) -> None:
    first = succeed(cluster["b"].client(), "MAILBOX.CREATE", PRIVATE, ID)
    with closing(InProcessBroker(store=merged(cluster.store, tmp_path, SLOTS))) as restored:
        assert restored.client().command("MAILBOX.CREATE", PRIVATE, ID) == first


def test_mailbox_that_was_lost_with_its_leader_is_created_again(cluster: InProcessCluster) -> None:
    client, body = cluster["b"].client(), {"name": "cache", "storage": "memory"}
    first = succeed(client, "MAILBOX.CREATE", body, ID)
    assert client.command("MAILBOX.CREATE", body, ID) == first
    fail_over(cluster)
    succeed(client, "MAILBOX.CREATE", body, ID)
    succeed(client, "MAILBOX.INFO.cache", {})


def test_repetition_waits_for_the_first_run(broker: InProcessBroker) -> None:
    client = broker.client()
    inboxes = [client.publish("MAILBOX.CREATE", PRIVATE, ID) for _ in range(2)]
    broker.advance(1)
    first, second = map(client.decode, inboxes)
    assert first["is_new"]
    assert second == first


def test_run_that_ended_with_its_connection_blocks_no_repetition(broker: InProcessBroker) -> None:
    client, body = broker.client(), {"what": "messages"}
    client.send_run("box", [(b"", b"old")] * 500)
    client.publish("MAILBOX.PURGE.box", body, ID)
    client.close()
    assert 0 < broker.client().command("MAILBOX.PURGE.box", body, ID)["removed"] < 500


def test_id_belongs_to_one_request(broker: InProcessBroker) -> None:
    client = broker.client()
    succeed(client, "MAILBOX.CREATE", PRIVATE, ID)
    assert client.command("MAILBOX.CREATE", PRIVATE, OTHER_ID)["code"] == "MAILBOX_EXISTS"
    assert succeed(client, "MAILBOX.CREATE", {"name": "other"}, ID)["mail_address"] == "other"
    guessable = header_block(request_id="1")
    assert client.command("MAILBOX.CREATE", {}, guessable)["code"] == "INVALID_HEADER"


def test_id_belongs_to_one_user(tmp_path: Path) -> None:
    (tmp_path / "access").write_text("ann may manage secret\neve may manage secret\n")
    with closing(InProcessBroker(access_file=str(tmp_path / "access"))) as broker:
        ann, eve = broker.client("ann"), broker.client("eve")
        for client in (ann, eve):
            identity = Identity(Principal(client.name), "key", "")
            client.access = broker.broker.access.access_of(identity, "127.0.0.1")
        first = succeed(ann, "MAILBOX.CREATE", PRIVATE, ID)
        assert eve.command("MAILBOX.CREATE", PRIVATE, ID)["code"] == "MAILBOX_EXISTS"
        assert ann.command("MAILBOX.CREATE", PRIVATE, ID) == first


def test_tenant_gets_one_generated_address_for_each_id(broker: InProcessBroker) -> None:
    tenant = Tenant(broker.broker.access.names_of("acme"), broker.settings.naming)
    bodies = [
        tenant.command(Publish(b"$mq9.AI.MAILBOX.CREATE", b"", header, b"{}")).payload
        for header in (ID, ID, OTHER_ID, b"", b"")
    ]
    assert bodies[0] == bodies[1]
    assert len(set(bodies)) == 4


def test_refused_change_can_succeed_later(broker: InProcessBroker) -> None:
    client = broker.client()
    assert client.command("MSG.DELETE.box.1", {}, ID)["code"] == "MESSAGE_NOT_FOUND"
    client.send("box", b"first")
    succeed(client, "MSG.DELETE.box.1", {}, ID)


def test_id_replaces_a_missing_idempotency_key(broker: InProcessBroker) -> None:
    groups = [
        succeed(broker.client(), "TASKGROUP.CREATE.box", {"count": 2}, header)["group"]
        for header in (ID, ID, OTHER_ID)
    ]
    assert groups[0] == groups[1] != groups[2]


def test_reply_expires_with_the_window(broker: InProcessBroker) -> None:
    client = broker.client()
    succeed(client, "MAILBOX.REMOVE.box", {}, ID)
    broker.clock.advance(DEDUP_WINDOW_S_DEFAULT - 5)
    broker.advance(2)
    succeed(client, "MAILBOX.REMOVE.box", {}, ID)
    broker.advance(5)
    assert not all_rows(broker, Table.STEP, Table.EXPIRY)
    assert client.command("MAILBOX.REMOVE.box", {}, ID)["code"] == "MAILBOX_NOT_FOUND"


def test_removal_works_without_capacity_for_its_reply(broker: InProcessBroker) -> None:
    broker.broker.partition.durable.is_writable = False
    succeed(broker.client(), "MAILBOX.REMOVE.box", {}, ID)
    assert not all_rows(broker, Table.STEP)
