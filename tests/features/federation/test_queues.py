"""The queues of one remote mailbox: priorities, a full mailbox, and the purge."""

from typing import Any

import msgspec
import pytest

from broker_node.core import verified_payload, with_checksum
from broker_node.features.federation.rows import Kind, NewKeys, queue_key, sibling_key
from broker_node.storage.interface import Batch, Table
from mq9.testing.broker import InProcessClient, header_block
from tests.features.federation.conftest import MakeSite
from tests.features.federation.link_requests import ack_with_sends
from tests.features.federation.linked_sites import FederatedSite, Wire, copy_of


def send(site: FederatedSite, *texts: str, **options: Any) -> None:
    """Send the texts to `orders.in@eu`. Those in capitals are critical."""
    for text in texts:
        priority = "critical" if text.isupper() else "normal"
        assert not site.operator.send("orders.in@eu", text.encode(), priority=priority, **options)[
            "error"
        ]
    site.loop.advance(0)


def purge(site: FederatedSite, client: InProcessClient, address: str) -> dict[str, Any]:
    reply = client.publish("PEER.PURGE", {"mail_address": address})
    site.loop.advance(1)
    return client.decode(reply)


def test_only_critical_messages_overtake(us: FederatedSite, eu: FederatedSite) -> None:
    large = "C" * 100_000
    send(us, "a", "A", "b", "B", large, "c")
    Wire(us, eu).run(3)
    arrived = "".join(text[0] for text in eu.payloads("orders.in"))
    assert arrived in ("ABabCc", "ABaCbc")


def test_older_value_does_not_replace_a_critical_one(us: FederatedSite, eu: FederatedSite) -> None:
    send(us, "old", key="k")
    send(us, "NEW", key="k")
    Wire(us, eu).run(3)
    assert eu.payloads("orders.in") == ["NEW"]


def test_conversation_keeps_its_order(us: FederatedSite, eu: FederatedSite) -> None:
    us.create("here")
    for priority in ("normal", "critical"):
        us.operator.send("here", priority.encode(), priority=priority, session="orders.in@eu")
    us.loop.advance(0)
    Wire(us, eu).run(3)
    assert eu.payloads("orders.in") == ["normal", "critical"]


@pytest.mark.parametrize("make_site", [True], indirect=True)
@pytest.mark.parametrize("has_old_rows", [False, True])
def test_critical_messages_keep_their_order_in_an_upgrade(
    us: FederatedSite, eu: FederatedSite, make_site: MakeSite, has_old_rows: bool
) -> None:
    """Earlier releases have stored all priorities in the ordinary queue."""
    send(us, "a", "x")
    store, batch = copy_of(us.store), Batch()
    for key, value in store.scan(Table.PEER, b"", b"\xff", 9):
        fields = msgspec.msgpack.decode(verified_payload(key, value))
        if key[2] == Kind.QUEUE:
            # The oldest rows do not say up to which number messages may be critical.
            _, last, *_ = fields
            fields[4:] = [] if has_old_rows else [0, last]
        elif key[2] == Kind.WAITING:
            if fields[7] == b"x":
                fields[6:8] = header_block(priority="critical"), b"A"
            fields[9:] = [] if has_old_rows else [0]
        batch.put(Table.PEER, key, with_checksum(key, msgspec.msgpack.encode(fields)))
    store.commit(batch)
    upgraded = make_site("us", "eu", store=store)
    send(upgraded, "B")
    Wire(upgraded, eu).run(3)
    assert eu.payloads("orders.in") == ["a", "A", "B"]


def test_siblings_stay_together_in_a_merged_restore() -> None:
    key, new_keys = queue_key(700, b"orders.in@eu"), NewKeys(list)
    assert new_keys.of(sibling_key(key)) == [sibling_key(*new_keys.of(key))]


def test_stopped_critical_queue_delays_no_other_user(us: FederatedSite, eu: FederatedSite) -> None:
    us.load("anyone may send $peers.eu.>")
    us.user("eve").send("orders.in@eu", b"of eve", priority="critical")
    us.load("bob may send $peers.eu.>")
    wire = Wire(us, eu)
    wire.run(3)
    us.user("bob").send("orders.in@eu", b"of bob")
    wire.run(2)
    assert (eu.payloads("orders.in"), us.payloads("refused.eu")) == (["of bob"], ["of eve"])


def test_full_mailbox_leaves_space_is_named_and_purged(make_site: MakeSite) -> None:
    us = make_site("us", "eu", peer_max_bytes=1 << 20)
    eu = make_site("eu", "us", max_mailbox_messages=1)
    us.load("anyone may send $peers.>", "anyone may receive $peers", "admin may manage $peers")
    others = [f"free{number}" for number in range(6)]
    eu.create("full", *others)
    anna, wire = us.user("anna"), Wire(us, eu)
    replies = [anna.send("full@eu", bytes(50_000)) for _ in range(22)]
    assert "its share of the outbox" in replies[-1]["error"]
    waiting = sum(not reply["error"] for reply in replies) - 1
    wire.run(4)
    waiting += not anna.send("full@eu", bytes(50_000))["error"]
    for name in others:
        assert not anna.send(f"{name}@eu", b"x")["error"]
        wire.run()
        assert eu.payloads(name) == ["x"]

    assert "full@eu" not in str(anna.command("PEER.STATUS"))
    for client in (us.operator, us.user("admin")):
        [blocked] = client.command("PEER.STATUS")["peers"][0]["blocked"]
        assert (blocked["mail_address"], blocked["problem"]) == ("full@eu", "MAILBOX_FULL")
        assert blocked["waiting_messages"] == waiting
    assert purge(us, anna, "full@eu")["code"] == "FORBIDDEN"
    assert purge(us, us.user("admin"), "full@eu") == {"error": "", "removed": waiting}
    wire.run(2)
    assert (us.status().waiting_bytes, us.status().problem) == (0, "")
    assert not us.store.keys(Table.PEER, b"", b"\xff", 1)


def test_purge_reaches_all_queues_of_one_mailbox_only(us: FederatedSite, eu: FederatedSite) -> None:
    eu.create("orders.other")
    for box in ("one", "two", "three"):
        us.create(box)
        us.operator.send(box, b"x")
        ack_with_sends(us.operator, box, {"to": "orders.in@eu", "payload": box})
    send(us, "a", "A")
    us.operator.send("orders.other@eu", b"kept")
    assert purge(us, us.operator, "orders.in@eu")["removed"] == 5
    send(us, "later")
    Wire(us, eu).run(3)
    assert (eu.payloads("orders.in"), eu.payloads("orders.other")) == (["later"], ["kept"])


def test_purge_does_not_wait_for_a_receipt(
    us: FederatedSite, eu: FederatedSite, wire: Wire
) -> None:
    send(us, "under way")
    send(us, "purged")
    reply = us.operator.publish("PEER.PURGE", {"mail_address": "orders.in@eu"})
    us.loop.advance(1)
    assert us.operator.decode(reply)["removed"] == 2
    send(us, "later")
    wire.run(4)
    assert (eu.payloads("orders.in"), us.status().waiting_bytes) == (["under way", "later"], 0)


def test_purge_needs_the_address_of_a_peer(us: FederatedSite) -> None:
    for address in ("", "eu", "orders.in", "orders.in@us", "orders.in@asia", "a@b@eu"):
        assert purge(us, us.operator, address)["code"] == "INVALID_ADDRESS"
