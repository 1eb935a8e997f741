"""With access control, idempotency ids belong to users: nobody can take the ids of another user."""

from pathlib import Path
from typing import Any

import pytest

from broker_node.access.rules.principal import Identity, Principal
from broker_node.storage.interface import Batch, Table
from broker_node.storage.layout import dedup_key, owner_of_ids, pack_u64, shared_ids_key, unpack_u64
from broker_node.storage.records import with_checksum
from mq9.testing.broker import InProcessBroker, InProcessClient, header_block
from tests.cluster.in_process_cluster import InProcessCluster
from tests.support.stored_keys import data_keys

GRANTS = "anyone may manage, send, receive >"


def _client(broker: InProcessBroker, user: str, document: str = GRANTS) -> InProcessClient:
    """A new connection of a user."""
    broker.broker.access.load(document)
    client = broker.client()
    client.access = broker.broker.access.access_of(
        Identity(Principal(user), "key", ""), "192.0.2.1"
    )
    return client


@pytest.fixture
def broker(tmp_path: Path) -> InProcessBroker:
    (tmp_path / "access").write_text(GRANTS)
    return InProcessBroker(
        tmp_path / "data", access_file=str(tmp_path / "access"), embedding="none"
    )


def _payloads(client: InProcessClient, address: str) -> list[str]:
    return [message["payload"] for message in client.command(f"MSG.QUERY.{address}")["messages"]]


@pytest.mark.parametrize("command", ["MSG.SEND.box", "MAILBOX.MSG.box.normal"])
def test_nobody_swallows_the_message_of_another_user(broker: InProcessBroker, command: str) -> None:
    eve, alice = (_client(broker, user) for user in ("eve", "alice"))
    alice.command("MAILBOX.CREATE", {"name": "box"})
    header = header_block(msg_id="order-1001")
    for client, payload in (
        (eve, b"nothing"),
        (alice, b"the order"),
        (alice, b"the order"),
        (eve, b"nothing"),
    ):
        client.command(command, payload, header)
    assert _payloads(alice, "box") == ["nothing", "the order"]
    broker.close()


def test_retry_from_another_process_and_after_a_restart(broker: InProcessBroker) -> None:
    client = _client(broker, "alice")
    client.command("MAILBOX.CREATE", {"name": "box"})
    first = client.send("box", b"x", msg_id="order-1001")["msg_id"]
    for _ in range(2):
        retry = {"error": "", "msg_id": first, "duplicate": True}
        assert _client(broker, "alice").send("box", b"x", msg_id="order-1001") == retry
        assert (
            _client(broker, "alice").send("box", b"x", msg_id="order-1001", priority="urgent")
            == retry
        )
        broker.restart()
    broker.close()


def test_bursts_of_messages(broker: InProcessBroker) -> None:
    """Busy clients send many messages together."""
    eve, alice = (_client(broker, user) for user in ("eve", "alice"))
    alice.command("MAILBOX.CREATE", {"name": "box"})
    alice.send("box", b"first")  # the broker remembers that the client may send
    run = [(header_block(msg_id=f"order-100{number}"), b"x") for number in range(4)]
    eve.send("box", b"x", msg_id="order-1002")
    assert [reply.get("duplicate", False) for reply in alice.send_run("box", run)] == [False] * 4
    assert [
        reply.get("duplicate", False) for reply in _client(broker, "alice").send_run("box", run)
    ] == [True] * 4
    alice.command("MAILBOX.CREATE", {"name": "other"})
    alice.send("other", b"first")
    mixed = [(box, header_block(msg_id="order-2001"), b"x") for box in ("box", "other", "box")]
    eve.send("box", b"x", msg_id="order-2001")
    assert [reply.get("duplicate", False) for reply in alice.send_mixed(mixed)] == [
        False,
        False,
        True,
    ]
    broker.close()


def test_id_of_an_ack_with_sends(broker: InProcessBroker) -> None:
    """Eve has sent the ids of the worker first: for requests, and for messages in `sends`."""
    eve, worker = (_client(broker, user) for user in ("eve", "worker"))
    for name in ("jobs", "results"):
        worker.command("MAILBOX.CREATE", {"name": name})

    def work(client: InProcessClient, payload: str) -> dict[str, Any]:
        client.send("jobs", b"job")
        [job] = client.command("MSG.FETCH.jobs", {"group_name": "g", "config": {"fence": True}})[
            "messages"
        ]
        sends = [{"to": "results", "payload": payload, "headers": {"mq9-msg-id": "result-1"}}]
        body = {"group_name": "g", "msg_id": job["msg_id"], "fence": job["fence"], "sends": sends}
        client.command("MSG.ACK.jobs", body, header_block(msg_id="ack-1"))
        # a retry succeeds without an effect
        return client.command("MSG.ACK.jobs", body, header_block(msg_id="ack-1"))

    assert [work(client, name)["error"] for client, name in ((eve, "eve"), (worker, "worker"))] == [
        "",
        "",
    ]
    assert _payloads(worker, "results") == ["eve", "worker"]
    broker.close()


def test_ids_that_are_already_stored_stay_valid(tmp_path: Path) -> None:
    """They are from a time without access control. Then they end."""
    broker = InProcessBroker(tmp_path / "data", embedding="none", dedup_window_s=120)
    client = broker.client()
    client.command("MAILBOX.CREATE", {"name": "box"})
    stored = {
        name: client.send("box", b"x", msg_id=name)["msg_id"]
        for name in ("order-1", "order-2", "y" * 80)
    }
    for _ in range(2):
        for name, msg_id in stored.items():
            assert _client(broker, "alice").send("box", b"x", msg_id=name) == {
                "error": "",
                "msg_id": msg_id,
                "duplicate": True,
            }
        replies = _client(broker, "alice").send_run(
            "box", [(header_block(msg_id=f"order-{number}"), b"x") for number in (2, 3)]
        )
        assert [reply.get("duplicate", False) for reply in replies] == [True, _ > 0]
        broker.restart()
    broker.advance(121)
    assert "duplicate" not in _client(broker, "alice").send("box", b"x", msg_id="order-1")
    broker.close()


def test_id_in_a_row_of_release_0_1_counts_for_all_users(broker: InProcessBroker) -> None:
    _client(broker, "alice").command("MAILBOX.CREATE", {"name": "box"})
    store, batch = broker.broker.store, Batch()
    [mailbox] = data_keys(store, Table.STATE)
    key = dedup_key(unpack_u64(mailbox), b"order-1001")
    row = pack_u64(7) + pack_u64(broker.clock.wall_ms() + 60_000)
    batch.put(Table.DEDUP, key, with_checksum(key, row))
    store.commit(batch)
    broker.restart()
    for user in ("alice", "bob"):
        reply = _client(broker, user).send("box", b"x", msg_id="order-1001")
        assert reply == {"error": "", "msg_id": 7, "duplicate": True}
    broker.close()


def test_without_access_control_nothing_changes() -> None:
    broker = InProcessBroker(embedding="none")
    first, second = broker.client(), broker.client()
    first.command("MAILBOX.CREATE", {"name": "box"})
    first.send("box", b"x", msg_id="order-1001")
    assert second.send("box", b"x", msg_id="order-1001")["duplicate"] is True
    broker.close()


def test_owner_is_a_stored_format() -> None:
    """The value is in the data directories of users."""
    owner = b"\x02" + bytes.fromhex("ff23ef7fc0d8229f03a71d51")
    assert owner_of_ids("alice") == owner
    assert shared_ids_key(7, owner + b"order-100") == bytes(7) + b"\x07\x02" + owner + b"order-100"


# --- In a cluster -----------------------------------------------------------------------------------------------------


@pytest.fixture
def cluster() -> InProcessCluster:
    return InProcessCluster()


def _send_all_ways(cluster: InProcessCluster, user: str, address: str) -> list[bool]:
    """Send the same message through each broker. Returns whether it was a duplicate."""
    found = []
    for name in "ab":
        client = _client(cluster[name], user)
        found.append("duplicate" in client.send(address, b"x", msg_id="order-1001"))
    return found


def test_ids_are_equal_on_all_brokers_and_move_with_their_slot(cluster: InProcessCluster) -> None:
    address = cluster.address_at("a")
    _client(cluster["a"], "alice").command("MAILBOX.CREATE", {"name": address})
    assert _send_all_ways(cluster, "eve", address) == [False, True]
    assert _send_all_ways(cluster, "alice", address) == [False, True]
    cluster.move(cluster.slot(address), "b")
    assert _send_all_ways(cluster, "alice", address) == [True, True]
    assert _send_all_ways(cluster, "bob", address) == [False, True]
    cluster.close()


def test_run_of_messages_for_another_broker(cluster: InProcessCluster) -> None:
    address = cluster.address_at("a")
    alice = _client(cluster["b"], "alice")
    alice.command("MAILBOX.CREATE", {"name": address})
    run = [(header_block(msg_id=f"order-100{number}"), b"x") for number in range(4)]
    _client(cluster["a"], "eve").send_run(address, run)
    for is_duplicate in (False, True):
        assert [reply.get("duplicate", False) for reply in alice.send_run(address, run)] == [
            is_duplicate
        ] * 4
    cluster.close()
