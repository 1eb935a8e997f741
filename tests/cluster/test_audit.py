"""The audit log in a cluster: each slot has its part, which moves with the slot."""

import pytest

from broker_node.storage.interface import Table
from broker_node.storage.layout import unpack_audit_key
from tests.cluster.audit_events import events
from tests.cluster.in_process_cluster import SLOTS, InProcessCluster
from tests.mailbox.audit_events import DAY_S


def test_event_names_the_client_of_another_broker() -> None:
    cluster = InProcessCluster("ab", audit_retention_s=DAY_S)
    box = cluster.address_at("b")
    client = cluster["a"].client("anna")
    assert not client.command("MAILBOX.CREATE", {"name": box})["error"]
    assert not client.send(box, b"hello")["error"]
    assert client.send(f"{box}.none", b"hello")["code"] == "MAILBOX_NOT_FOUND"
    cluster.advance(2)
    found = events(cluster["b"], cluster.slot(box))
    assert [
        (each["user"], each["command"], each["result"])
        for each in found
        if each.get("mailbox") == box
    ] == [
        ("anna", "MAILBOX.CREATE", "ok"),
        ("anna", "MSG.SEND", "ok"),
    ]
    every = [
        each for slot in range(SLOTS) for each in events(cluster[cluster.leaders[slot][0]], slot)
    ]
    assert [each["result"] for each in every] == ["ok", "ok", "MAILBOX_NOT_FOUND"], (
        "only one of the two brokers records a request"
    )
    cluster.close()


def test_next_leader_continues_the_offsets() -> None:
    cluster = InProcessCluster("ab", audit_retention_s=DAY_S)
    box = cluster.address_at("a")
    slot = cluster.slot(box)
    client = cluster["a"].client()
    client.command("MAILBOX.CREATE", {"name": box})
    for number in range(1, 20):
        cluster.move(slot, "ab"[number % 2])
        assert client.send(box, b"x")["msg_id"] == number
    cluster.advance(2)
    sent = [
        each["msg_ids"]
        for each in events(cluster[cluster.leaders[slot][0]], slot)
        if each["command"] == "MSG.SEND"
    ]
    assert sent == [[[number, number]] for number in range(1, 20)]
    cluster.close()


def test_request_that_no_broker_serves_has_an_event() -> None:
    cluster = InProcessCluster("ab", audit_retention_s=DAY_S)
    box = cluster.address_at("b")
    client = cluster["a"].client("anna")
    client.command("MAILBOX.CREATE", {"name": box})
    cluster.remove_leader(cluster.slot(box))
    cluster.announce(cluster.slot(box))
    reply = client.publish(f"MSG.SEND.{box}", b"x")
    cluster.advance(8)
    assert b"UNAVAILABLE" in client.replies(reply)[0][1]
    found = [
        each
        for slot in range(SLOTS)
        if cluster["a"].partition(slot)
        for each in events(cluster["a"], slot)
    ]
    assert [(each["mailbox"], each["result"]) for each in found] == [(box, "UNAVAILABLE")]
    cluster.close()


def test_message_for_another_slot_names_its_client() -> None:
    """The SEND waits until the broker of the session has replied. The copy arrives there without a client."""
    cluster = InProcessCluster("ab", audit_retention_s=DAY_S)
    box, session = cluster.address_at("a"), cluster.address_at("b", "session")
    client = cluster["a"].client("anna")
    for name in (box, session):
        client.command("MAILBOX.CREATE", {"name": name})
    assert client.send(box, b"x", session=session)["msg_id"] == 1
    cluster.advance(2)
    found = [
        events(cluster[name], cluster.slot(address))[-1]
        for name, address in (("a", box), ("b", session))
    ]
    assert [
        (each["command"], each["user"], each["mailbox"], each["msg_ids"]) for each in found
    ] == [
        ("MSG.SEND", "anna", box, [[1, 1]]),
        ("TRANSFER", "anna", session, [[1, 1]]),
    ]
    cluster.close()


def test_each_slot_keeps_its_log_across_merges_and_splits() -> None:
    cluster = InProcessCluster("ab", audit_retention_s=DAY_S)
    boxes = {cluster.slot(f"box{number}"): f"box{number}" for number in range(30)}
    client = cluster["a"].client()
    for box in boxes.values():
        client.command("MAILBOX.CREATE", {"name": box})
    for shards in ({range(SLOTS): "a"}, {range(3): "a", range(3, SLOTS): "b"}, {range(SLOTS): "b"}):
        cluster.reshape(shards)
        for box in boxes.values():
            client.send(box, b"x")
            client.command(f"MSG.QUERY.{box}")  # its event waits for the next commit
    cluster.advance(2)
    for slot in range(SLOTS):
        found = [(each["command"], each["mailbox"]) for each in events(cluster["b"], slot)]
        assert found == [
            (command, boxes[slot]) for command in ["MAILBOX.CREATE", *["MSG.SEND", "MSG.QUERY"] * 3]
        ]
    cluster.clock.advance(DAY_S)
    cluster.advance(2)
    newest = [
        unpack_audit_key(key) for key in cluster.store.keys(Table.AUDIT, b"", b"\xff" * 9, 99)
    ]
    assert newest == [(slot, 6) for slot in range(SLOTS)]
    cluster.close()


@pytest.mark.parametrize("leader", "ab")
def test_event_names_a_client_that_has_gone(leader: str) -> None:
    cluster = InProcessCluster("ab", audit_retention_s=DAY_S)
    box = cluster.address_at("b")
    slot, client = cluster.slot(box), cluster["a"].client("anna")
    client.command("MAILBOX.CREATE", {"name": box})
    cluster.remove_leader(slot)
    client.publish(f"MSG.SEND.{box}", b"hello")
    cluster.run()
    client.close()
    cluster.elect(slot, leader)
    cluster.announce(slot)
    cluster.advance(2)
    assert [
        each.get("user") for each in events(cluster[leader], slot) if each["command"] == "MSG.SEND"
    ] == ["anna"]
    cluster.close()
