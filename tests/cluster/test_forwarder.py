"""Commands for mailboxes on another broker work as on a single broker."""

from collections.abc import Iterator

import msgspec
import pytest

from broker_node.access.rules.policy import OPERATOR
from broker_node.base.holdings import Scope
from broker_node.cluster.replication.shard_commit import outcome_unknown
from broker_node.pubsub.sublist import Subscription
from broker_node.storage.commit import GroupCommit, complete
from mq9.common.config.limits import FORWARD_WAIT_S, FORWARD_WAITING_MAX
from mq9.nats.frames import Publish
from mq9.testing.broker import InProcessBroker, header_block
from tests.cluster.in_process_cluster import SLOTS, InProcessCluster, StubLeader
from tests.cluster.in_process_steps import reply_to
from tests.support.holdings import held


@pytest.fixture
def cluster() -> Iterator[InProcessCluster]:
    instance = InProcessCluster()
    yield instance
    instance.close()


NOW = {"max_wait_ms": 0}


def test_mailbox_commands_work_from_another_broker(cluster: InProcessCluster) -> None:
    box = cluster.address_at("b")
    alice = cluster["a"].client()
    assert alice.command("MAILBOX.CREATE", {"name": box})["is_new"]
    assert alice.command("MAILBOX.CREATE", {"name": box})["code"] == "MAILBOX_EXISTS"
    assert alice.send(box, b"one")["msg_id"] == 1
    assert alice.send(box, b"two", priority="urgent")["msg_id"] == 2
    body = {"group_name": "g", "deliver": "earliest", "config": NOW}
    found = alice.command(f"MSG.FETCH.{box}", body)["messages"]
    assert [message["msg_id"] for message in found] == [2, 1]
    assert alice.command(f"MSG.ACK.{box}", {"group_name": "g", "msg_ids": [1, 2]}) == {"error": ""}
    bob = cluster["b"].client()
    assert bob.command(f"MSG.FETCH.{box}", body)["messages"] == []
    assert len(bob.command(f"MSG.QUERY.{box}", {})["messages"]) == 2
    assert alice.command(f"MSG.DELETE.{box}.1")["deleted"]
    assert alice.command(f"MAILBOX.INFO.{box}")["messages"] == 1
    assert alice.command(f"MAILBOX.REMOVE.{box}") == {"error": ""}
    assert alice.command(f"MSG.FETCH.{box}", body)["code"] == "MAILBOX_NOT_FOUND"
    assert not cluster["a"].router.forwarder.in_flight


def test_operator_removes_a_mailbox_of_another_broker(cluster: InProcessCluster) -> None:
    box = cluster.address_at("b")
    alice = cluster["a"].client()
    alice.command("MAILBOX.CREATE", {"name": box})
    partition = cluster["b"].partition(cluster.slot(box))
    assert partition is not None
    access = cluster["a"].broker.access
    access.load("")
    alice.access = access.access_of(OPERATOR, "192.0.2.1")
    assert alice.command(
        f"MAILBOX.REMOVE.$mailboxes.{partition.mailboxes.active[box.encode()].id}"
    ) == {"error": ""}
    assert alice.command(f"MAILBOX.INFO.{box}")["code"] == "MAILBOX_NOT_FOUND"


def test_unnamed_mailboxes_are_spread_over_the_cluster(cluster: InProcessCluster) -> None:
    alice = cluster["a"].client()
    addresses = [alice.command("MAILBOX.CREATE", {})["mail_address"] for _ in range(40)]
    assert len({cluster.slot(address) for address in addresses}) > SLOTS // 2
    for address in addresses:
        assert alice.send(address, b"x")["msg_id"] == 1


def test_errors_are_those_of_a_single_broker(cluster: InProcessCluster) -> None:
    alice = cluster["a"].client()
    failed = alice.command("MAILBOX.CREATE", b"[1]")
    assert failed["code"] == "INVALID_REQUEST"
    assert failed["mail_address"] == ""
    box = cluster.address_at("b")
    assert alice.command("MAILBOX.CREATE", {"name": box, "ttl": -1})["mail_address"] == ""
    assert alice.send("nobody.home", b"x")["code"] == "MAILBOX_NOT_FOUND"
    assert alice.command(f"MSG.DELETE.{box}.no")["deleted"] is False


def test_streamed_fetch_arrives_complete_and_in_order(cluster: InProcessCluster) -> None:
    box = cluster.address_at("b")
    alice = cluster["a"].client()
    alice.command("MAILBOX.CREATE", {"name": box})
    for number in range(5):
        alice.send(box, b"%d" % number)
    reply = alice.publish(f"MSG.FETCH.{box}", {"deliver": "earliest", "config": {"stream": True}})
    cluster.run()
    replies = alice.replies(reply)
    assert [payload for _, payload in replies] == [b"0", b"1", b"2", b"3", b"4", b""]
    assert b" 204\r\n" in replies[-1][0]


def test_streamed_fetch_of_large_messages_has_several_parts(cluster: InProcessCluster) -> None:
    box = cluster.address_at("b")
    alice = cluster["a"].client()
    alice.command("MAILBOX.CREATE", {"name": box})
    payloads = [b"%d" % number * 50_000 for number in range(10)]
    for payload in payloads:
        alice.send(box, payload)
    config = {"stream": True, "fence": True, **NOW}
    reply = alice.publish(
        f"MSG.FETCH.{box}",
        {"group_name": "g", "deliver": "earliest", "config": config},
    )
    cluster.run()
    *messages, end = alice.replies(reply)
    assert [payload for _, payload in messages] == payloads
    assert all(b"mq9-fence: " in header for header, _ in messages)
    assert b"mq9-count: 10" in end[0]
    assert cluster["a"].router.forwarder.in_flight == 0


def test_replies_of_another_broker_reach_no_other_client(cluster: InProcessCluster) -> None:
    box = cluster.address_at("b")
    alice = cluster["a"].client()
    spies = [cluster[name].client() for name in "ab"]
    for spy, name in zip(spies, "ab", strict=True):
        cluster[name].broker.core.subscribe(Subscription(spy, b">", b"", b"1"))
    alice.command("MAILBOX.CREATE", {"name": box})
    alice.send(box, b"secret")
    reply = alice.publish(f"MSG.FETCH.{box}", {"deliver": "earliest", "config": {"stream": True}})
    cluster.run()
    assert [payload for _, payload in alice.replies(reply)] == [b"secret", b""]
    assert [spy.received for spy in spies] == [[], []]


def test_long_poll_waits_on_the_other_broker(cluster: InProcessCluster) -> None:
    box = cluster.address_at("b")
    alice, bob = cluster["a"].client(), cluster["b"].client()
    bob.command("MAILBOX.CREATE", {"name": box})
    reply = alice.publish(
        f"MSG.FETCH.{box}", {"group_name": "g", "config": {"max_wait_ms": 20_000}}
    )
    cluster.advance(8)
    assert alice.replies(reply) == []
    bob.send(box, b"late")
    assert [message["payload"] for message in reply_to(alice, reply)["messages"]] == ["late"]  # type: ignore[attr-defined]


def test_request_of_an_unknown_newer_epoch_is_not_processed(cluster: InProcessCluster) -> None:
    """The broker may have lost the slot and lead it again. Its memory belongs to the epoch that it knows."""
    box = cluster.address_at("b")
    slot = cluster.slot(box)
    alice = cluster["a"].client()
    alice.command("MAILBOX.CREATE", {"name": box})
    processed = cluster["b"].router.stats()["carried_out"]
    cluster.leaders[slot] = ("b", cluster.leaders[slot][1] + 1)
    cluster["a"].learn_leaders([slot])
    reply = alice.publish(f"MSG.SEND.{box}", b"x")
    cluster.run()
    assert cluster["b"].router.stats()["carried_out"] == processed
    assert alice.replies(reply) == []
    cluster["b"].learn_leaders([slot])
    cluster.advance(FORWARD_WAIT_S / 2)
    assert reply_to(alice, reply)["msg_id"] == 1


def test_disconnected_client_releases_its_remote_leases(cluster: InProcessCluster) -> None:
    """Its long poll on the other broker ends too."""
    box = cluster.address_at("b")
    alice, bob = cluster["a"].client(), cluster["b"].client()
    bob.command("MAILBOX.CREATE", {"name": box})
    bob.send(box, b"job")
    body = {"group_name": "g", "deliver": "earliest", "config": NOW}
    assert len(alice.command(f"MSG.FETCH.{box}", body)["messages"]) == 1
    alice.publish(f"MSG.FETCH.{box}", {**body, "config": {"max_wait_ms": 20_000, "hold": True}})
    cluster.run()
    assert bob.command(f"MSG.FETCH.{box}", body)["messages"] == []
    alice.close()
    assert len(bob.command(f"MSG.FETCH.{box}", body)["messages"]) == 1
    partition = cluster["b"].partition(cluster.slot(box))
    assert partition is not None
    assert partition.fetcher.long_poll_count == 0
    assert cluster["a"].router.forwarder.in_flight == 0
    assert cluster["b"].router.stats()["remote_clients"] == 0


def test_request_after_a_disconnect_leaves_no_client(cluster: InProcessCluster) -> None:
    """A request can wait at its own broker, for example for the score of its text, while its connection closes."""
    box = cluster.address_at("b")
    alice, bob = cluster["a"].client(), cluster["b"].client()
    bob.command("MAILBOX.CREATE", {"name": box})
    alice.close()
    alice.send(box, b"late")
    assert bob.command(f"MAILBOX.INFO.{box}")["messages"] == 1
    assert held([cluster["a"].router.forwarder], Scope.CLIENTS) == {}
    assert cluster["b"].router.stats()["remote_clients"] == 0


def test_second_hop_forgets_a_client(cluster: InProcessCluster) -> None:
    """A broker passes on the request of a remote client if its lease ends after it has accepted this request."""
    here, there = cluster.address_at("a"), cluster.address_at("b")
    alice, second = cluster["a"].client(), cluster["b"]
    for box in (here, there):
        alice.command("MAILBOX.CREATE", {"name": box})
    [remote] = [
        client
        for clients in second.router.remote_requests._clients.values()
        for client in clients.values()
    ]
    second.broker.on_command(remote, b"$mq9.AI.MSG.SEND." + here.encode(), b"reply", b"", b"late")
    cluster.run()
    assert alice.command(f"MAILBOX.INFO.{here}")["messages"] == 1
    alice.close()
    cluster.run()
    assert held([second.router.forwarder], Scope.CLIENTS) == {}
    assert cluster["a"].router.stats()["remote_clients"] == 0


def test_ack_of_an_earlier_leaders_delivery_fails(cluster: InProcessCluster) -> None:
    """A crash loses the newest leases, so the next leader delivers the message again."""
    box = cluster.address_at("b")
    alice = cluster["a"].client()
    alice.command("MAILBOX.CREATE", {"name": box})
    for number in range(4):
        alice.send(box, b"%d" % number)
    body = {"group_name": "g", "deliver": "earliest", "config": {**NOW, "num_msgs": 3}}
    assert len(alice.command(f"MSG.FETCH.{box}", body)["messages"]) == 3
    assert alice.command(
        f"MSG.ACK.{box}", {"group_name": "g", "msg_ids": [1], "mode": "single"}
    ) == {"error": ""}
    cluster.forget_new_leases(cluster.slot(box))
    cluster.remove_leader(cluster.slot(box))
    cluster.elect(cluster.slot(box), "b")
    assert (
        alice.command(f"MSG.ACK.{box}", {"group_name": "g", "msg_id": 3})["code"] == "DELIVERY_LOST"
    )
    assert alice.command(f"MSG.ACK.{box}", {"group_name": "g", "msg_id": 1}) == {"error": ""}
    assert alice.command(f"MSG.ACK.{box}", {"group_name": "g", "msg_id": 99}) == {"error": ""}
    again = alice.command(f"MSG.FETCH.{box}", {**body, "config": NOW})["messages"]
    assert [message["msg_id"] for message in again] == [2, 3, 4]
    assert alice.command(f"MSG.ACK.{box}", {"group_name": "g", "msg_id": 3}) == {"error": ""}
    assert alice.command(f"MSG.ACK.{box}", {"group_name": "g", "msg_id": 3}) == {"error": ""}
    cluster.forget_new_leases(cluster.slot(box))
    cluster.remove_leader(cluster.slot(box))
    cluster.elect(cluster.slot(box), "b")
    assert (
        alice.command(f"MSG.ACK.{box}", {"group_name": "g", "msg_id": 4})["code"] == "DELIVERY_LOST"
    )


@pytest.mark.parametrize("is_in_flight", [False, True])
def test_ack_of_a_disconnected_client_is_not_repeated(
    cluster: InProcessCluster, is_in_flight: bool
) -> None:
    """It would also acknowledge what comes before its message in the reply to another FETCH."""
    box = cluster.address_at("b")
    first, second = cluster["a"].client(), cluster["b"].client()
    second.command("MAILBOX.CREATE", {"name": box})
    second.send(box, b"old", priority="low")
    body = {"group_name": "g", "config": NOW}
    assert len(first.command(f"MSG.FETCH.{box}", body)["messages"]) == 1
    cluster.network.hold("a", "b") if is_in_flight else cluster.network.cut("a", "b")
    first.publish(f"MSG.ACK.{box}", {"group_name": "g", "msg_id": 1})
    cluster.run()
    first.close()
    if is_in_flight:
        cluster.network.cut("a", "b")
    second.send(box, b"new")
    for _ in range(2):
        assert [
            each["msg_id"] for each in second.command(f"MSG.FETCH.{box}", body)["messages"]
        ] == [2, 1]
        if cluster["a"].link("b") is None:
            cluster.network.connect("a", "b")
        cluster.run()


def test_equal_client_ids_on_two_brokers_are_two_clients(cluster: InProcessCluster) -> None:
    box = cluster.address_at("b")
    alice, bob = cluster["a"].client(), cluster["b"].client()
    assert alice.id == bob.id
    bob.command("MAILBOX.CREATE", {"name": box})
    bob.send(box, b"job")
    body = {"group_name": "g", "deliver": "earliest", "config": NOW}
    assert len(alice.command(f"MSG.FETCH.{box}", body)["messages"]) == 1
    bob.close()
    other = cluster["b"].client()
    assert other.command(f"MSG.FETCH.{box}", body)["messages"] == []


def test_message_without_a_reply_subject_is_stored(cluster: InProcessCluster) -> None:
    box = cluster.address_at("b")
    alice = cluster["a"].client()
    alice.command("MAILBOX.CREATE", {"name": box})
    cluster["a"].broker.on_command(alice, b"$mq9.AI.MSG.SEND." + box.encode(), b"", b"", b"quiet")
    cluster.run()
    assert alice.command(f"MAILBOX.INFO.{box}")["messages"] == 1
    assert cluster["a"].router.forwarder.in_flight == 0


def test_v1_client_gets_v1_replies(cluster: InProcessCluster) -> None:
    box = cluster.address_at("b")
    alice = cluster["a"].client()
    alice.command("MAILBOX.CREATE", {"name": box, "public": False})
    assert alice.command(f"MAILBOX.MSG.{box}.high", b"x") == {"msg_id": 1}
    assert alice.dialect == 2
    listed = alice.command(f"MAILBOX.LIST.{box}")["messages"]
    assert [message["msg_id"] for message in listed] == ["1"]
    assert alice.command(f"MAILBOX.DELETE.{box}.1") == {"deleted": True}


def test_dialect_of_a_connection_is_the_same_on_all_brokers(cluster: InProcessCluster) -> None:
    """Every request contains the dialect of its client."""
    boxes = [cluster.address_at("a"), cluster.address_at("b")]
    v1, v2 = cluster["a"].client(), cluster["a"].client()
    assert v2.command("MAILBOX.CREATE", {"name": boxes[0]})["error"] == ""
    v1.command(f"MAILBOX.MSG.{boxes[0]}.high", b"x")
    assert (v1.dialect, v2.dialect) == (1, 2)
    assert "error" not in v1.command("MAILBOX.CREATE", {"name": boxes[1]})
    v2.send(boxes[1], b"x", priority="critical")
    listed = [client.command(f"MAILBOX.LIST.{boxes[1]}")["messages"] for client in (v1, v2)]
    assert [[message["priority"] for message in messages] for messages in listed] == [
        ["high"],
        ["critical"],
    ]


# --- Consecutive SENDs, which are forwarded together ------------------------------------------------------------------------


RUNS = {
    "plain": [(b"", b"%d" % number) for number in range(20)],
    "with ids": [(header_block(msg_id=f"id{number % 7}"), b"%d" % number) for number in range(20)],
    "with options": [
        (header_block(priority="urgent") if number % 5 else header_block(delay=5), b"x")
        for number in range(20)
    ],
    "with an error": [
        (header_block(priority="wrong") if number == 3 else b"", b"x") for number in range(6)
    ],
    "too large": [(b"", b"x" * 50_000) for _ in range(20)],
}


@pytest.mark.parametrize("run", RUNS.values(), ids=RUNS)
def test_bursts_have_the_replies_of_a_single_broker(
    cluster: InProcessCluster, run: list[tuple[bytes, bytes]]
) -> None:
    box = cluster.address_at("b")
    single = InProcessBroker()
    clients = single.client(), cluster["a"].client()
    expected, found = [
        (
            client.send_run(box, run),
            client.command("MAILBOX.CREATE", {"name": box})["error"],
            client.send_run(box, run),
        )
        for client in clients
    ]
    for reply in (*found[2], *expected[2]):
        reply["delay_id"] = bool(reply.get("delay_id"))  # it is random
    assert found == expected
    assert cluster["a"].router.forwarder.in_flight == cluster["a"].router.forwarder.bytes == 0
    single.close()


def test_run_follows_its_mailbox(cluster: InProcessCluster) -> None:
    """Its former leader rejects each message. None is lost, and the order stays."""
    box = cluster.address_at("b")
    alice = cluster["a"].client()
    alice.command("MAILBOX.CREATE", {"name": box})
    slot = cluster.slot(box)
    cluster.remove_leader(slot)
    assert alice.send_run(box, RUNS["plain"]) == []
    cluster.elect(slot, "a")
    cluster.advance(1)
    found = alice.command(f"MSG.QUERY.{box}", {"encoding": "text"})["messages"]
    assert [message["payload"] for message in found] == [
        payload.decode() for _, payload in RUNS["plain"]
    ]


def test_run_on_a_broken_link_is_stored_once(cluster: InProcessCluster) -> None:
    """The other broker has stored it, but the replies are lost. Messages without an id cannot be sent again."""
    box = cluster.address_at("b")
    alice = cluster["a"].client()
    alice.command("MAILBOX.CREATE", {"name": box})
    subject = f"$mq9.AI.MSG.SEND.{box}".encode()
    run = [
        Publish(
            subject, b"r%d" % number, header_block(msg_id=str(number)) if number % 2 else b"", b"x"
        )
        for number in range(8)
    ]
    cluster["a"].broker.on_burst(alice, run)
    while cluster["b"].router.stats()["carried_out"] < 9:
        cluster.loop.turn()
    cluster.network.cut("a", "b")
    cluster.network.connect("a", "b")
    cluster.run()
    assert alice.command(f"MAILBOX.INFO.{box}")["messages"] == 8


# --- Changes of leaders -----------------------------------------------------------------------------------------------------


def test_requests_wait_for_a_leader_in_their_order(cluster: InProcessCluster) -> None:
    box = cluster.address_at("b")
    alice = cluster["a"].client()
    alice.command("MAILBOX.CREATE", {"name": box})
    slot = cluster.slot(box)
    cluster.remove_leader(slot)
    cluster.announce(slot)
    replies = [alice.publish(f"MSG.SEND.{box}", b"%d" % number) for number in range(20)]
    cluster.advance(1)
    assert not any(alice.replies(reply) for reply in replies)
    cluster.elect(slot, "a")
    assert [reply_to(alice, reply)["msg_id"] for reply in replies] == list(range(1, 21))


def test_former_leader_rejects_requests_and_they_wait(cluster: InProcessCluster) -> None:
    """The broker of the client does not know yet that the slot has no leader.

    Each request is processed once.
    """
    box = cluster.address_at("b")
    alice = cluster["a"].client()
    alice.command("MAILBOX.CREATE", {"name": box})
    slot = cluster.slot(box)
    cluster.remove_leader(slot)
    replies = [alice.publish(f"MSG.SEND.{box}", b"%d" % number) for number in range(5)]
    cluster.advance(2)
    assert len(cluster["a"].router.forwarder.pending) + cluster["a"].router.forwarder.in_flight == 5
    cluster["b"].known[slot] = cluster.leaders[slot] = ("b", 9)
    cluster["b"].open_slot(slot)
    cluster.advance(1)
    assert [reply_to(alice, reply)["msg_id"] for reply in replies] == [1, 2, 3, 4, 5]


def test_probe_of_a_disconnected_client_is_forgotten(cluster: InProcessCluster) -> None:
    """A long poll tests whether the new leader serves the slot, and never gets a reply."""
    box = cluster.address_at("b")
    slot = cluster.slot(box)
    alice = cluster["a"].client()
    alice.command("MAILBOX.CREATE", {"name": box})
    cluster.leaders[slot] = ("b", cluster.leaders[slot][1] + 1)
    cluster["a"].learn_leaders([slot])
    alice.publish(f"MSG.FETCH.{box}", {"group_name": "g", "config": {"max_wait_ms": 20_000}})
    cluster.run()
    cluster["b"].learn_leaders([slot])
    cluster.advance(1)
    assert cluster["a"].router.forwarder.in_flight == 1
    alice.close()
    cluster.advance(1)
    assert held([cluster["a"].router.forwarder], Scope.REQUESTS) == {}


def test_request_without_a_leader_fails_after_its_deadline(cluster: InProcessCluster) -> None:
    box = cluster.address_at("b")
    alice = cluster["a"].client()
    slot = cluster.slot(box)
    cluster.remove_leader(slot)
    cluster.announce(slot)
    reply = alice.publish(f"MSG.SEND.{box}", b"x")
    create = alice.publish("MAILBOX.CREATE", {"name": box})
    cluster.advance(FORWARD_WAIT_S - 1)
    assert reply_to(alice, reply) == {}
    cluster.advance(2)
    assert reply_to(alice, reply)["code"] == "UNAVAILABLE"
    failed = reply_to(alice, create)
    assert (failed["code"], failed["mail_address"]) == ("UNAVAILABLE", "")
    assert not cluster["a"].router.forwarder.pending.bytes


def test_request_has_one_deadline_although_its_mailbox_moves(cluster: InProcessCluster) -> None:
    """Each leader loses the slot before it has stored the message. This must not go on for ever."""
    box = cluster.address_at("b")
    alice, slot, leader = cluster["a"].client(), cluster.slot(box), cluster["b"]
    alice.command("MAILBOX.CREATE", {"name": box})
    leader.close_slot(slot)
    reply = alice.publish(f"MSG.SEND.{box}", b"x", header_block(msg_id="1"))
    found: dict[str, object] = {}
    for _ in range(round(4 * FORWARD_WAIT_S)):
        # it never commits
        commit = GroupCommit(cluster.store, cluster.clock, call_soon=str, call_soon_threadsafe=str)
        leader.router.partitions_here.open(StubLeader(slot, commit))
        cluster.advance(0.5)
        leader.router.partitions_here.close(slot)
        complete(commit._waiting, outcome_unknown())
        cluster.run()
        found = found or reply_to(alice, reply)
    leader.open_slot(slot)
    assert found["code"] == "UNAVAILABLE"


def test_number_of_waiting_requests_is_limited(cluster: InProcessCluster) -> None:
    box = cluster.address_at("b")
    alice = cluster["a"].client()
    slot = cluster.slot(box)
    cluster.remove_leader(slot)
    cluster.announce(slot)
    replies = [alice.publish(f"MSG.SEND.{box}", b"x") for _ in range(FORWARD_WAITING_MAX + 3)]
    cluster.run()
    rejected = [reply for reply in replies if reply_to(alice, reply).get("code") == "UNAVAILABLE"]
    assert rejected == replies[FORWARD_WAITING_MAX:]


@pytest.mark.parametrize("node", ["a", "b"])
def test_long_poll_follows_its_mailbox(cluster: InProcessCluster, node: str) -> None:
    """The client is connected to the new leader or to the former one."""
    box = cluster.address_at("b")
    client = cluster[node].client()
    client.command("MAILBOX.CREATE", {"name": box})
    reply = client.publish(
        f"MSG.FETCH.{box}", {"group_name": "g", "config": {"max_wait_ms": 30_000}}
    )
    cluster.run()
    cluster.move(cluster.slot(box), "a")
    cluster.advance(1)
    cluster["b"].client().send(box, b"found you")
    assert [message["payload"] for message in reply_to(client, reply)["messages"]] == ["found you"]  # type: ignore[attr-defined]


@pytest.mark.parametrize("node", ["a", "b"])
@pytest.mark.parametrize("command", ["MSG.FETCH", "MSG.QUERY"])
def test_request_waiting_for_a_commit_follows_its_mailbox(
    cluster: InProcessCluster, node: str, command: str
) -> None:
    """It must not read the closed partition, which may lack new messages."""
    box = cluster.address_at("b")
    client = cluster[node].client()
    client.command("MAILBOX.CREATE", {"name": box})
    client.publish(f"MSG.SEND.{box}", b"sent")
    reply = client.publish(
        f"{command}.{box}",
        {"group_name": "g", "deliver": "earliest"} if command == "MSG.FETCH" else {},
    )
    while node == "a" and cluster["b"].router.stats()["carried_out"] < 3:
        cluster.loop.turn()
    cluster.remove_leader(cluster.slot(box))
    cluster.run()
    assert reply_to(client, reply) == {}
    cluster.elect(cluster.slot(box), "a")
    assert len(reply_to(client, reply)["messages"]) == 1  # type: ignore[arg-type]


def test_broken_link_repeats_only_repeatable_requests(cluster: InProcessCluster) -> None:
    box = cluster.address_at("b")
    alice = cluster["a"].client()
    alice.command("MAILBOX.CREATE", {"name": box})
    cluster.network.hold("a", "b")
    plain = alice.publish(f"MSG.SEND.{box}", b"plain")
    once = alice.publish(f"MSG.SEND.{box}", b"once", header_block(msg_id="7"))
    query = alice.publish(f"MSG.QUERY.{box}", {})
    cluster.run()
    cluster.network.cut("a", "b")
    cluster.run()
    failed = reply_to(alice, plain)
    assert failed["code"] == "UNAVAILABLE"
    assert "not known" in str(failed["error"])
    assert (reply_to(alice, once), reply_to(alice, query)) == ({}, {})
    cluster.network.connect("a", "b")
    cluster.run()
    assert reply_to(alice, once)["msg_id"] == 1
    assert len(reply_to(alice, query)["messages"]) == 1  # type: ignore[arg-type]


def test_broker_without_a_lease_serves_nothing(cluster: InProcessCluster) -> None:
    box = cluster.address_at("b")
    alice, bob = cluster["a"].client(), cluster["b"].client()
    alice.command("MAILBOX.CREATE", {"name": box})
    cluster["b"].lease = False
    replies = [(client, client.publish(f"MSG.SEND.{box}", b"x")) for client in (alice, bob)]
    cluster.advance(1)
    assert [reply_to(*each) for each in replies] == [{}, {}]
    cluster["b"].lease = True
    cluster.advance(1)
    assert sorted(str(reply_to(*each)["msg_id"]) for each in replies) == ["1", "2"]


def test_stopping_broker_replies_to_waiting_requests(cluster: InProcessCluster) -> None:
    box = cluster.address_at("b")
    alice = cluster["a"].client()
    alice.command("MAILBOX.CREATE", {"name": box})
    reply = alice.publish(
        f"MSG.FETCH.{box}", {"group_name": "g", "config": {"max_wait_ms": 30_000}}
    )
    cluster.run()
    cluster["a"].close()
    assert reply_to(alice, reply)["code"] == "UNAVAILABLE"
    cluster.network.leave("a")


# --- Lists and dead letters -------------------------------------------------------------------------------------------------


def test_pages_contain_public_mailboxes_of_all_brokers(cluster: InProcessCluster) -> None:
    alice = cluster["a"].client()
    names = {f"list.{number}" for number in range(30)}
    for name in names:
        alice.command("MAILBOX.CREATE", {"name": name, "public": True})
    alice.command("MAILBOX.CREATE", {"name": "private"})
    listed: list[str] = []
    after = ""
    while True:
        reply = alice.publish("MAILBOX.LS", {"limit": 4, "after": after})
        cluster.run()
        page = reply_to(alice, reply)
        listed += [each["mail_address"] for each in page["mailboxes"]]  # type: ignore[attr-defined]
        after = str(page.get("next", ""))
        if not after:
            break
    assert len(listed) == len(names)
    assert set(listed) == names


def test_incomplete_list_is_rejected(cluster: InProcessCluster) -> None:
    alice = cluster["a"].client()
    slot = next(slot for slot, (name, _) in cluster.leaders.items() if name == "b")
    cluster["b"].close_slot(slot)
    assert alice.command("MAILBOX.LS", {})["code"] == "UNAVAILABLE"
    cluster["b"].open_slot(slot)
    assert alice.command("MAILBOX.LS", {})["mailboxes"] == []


def test_directory_announces_mailboxes_of_other_brokers(cluster: InProcessCluster) -> None:
    alice, bob = cluster["a"].client(), cluster["b"].client()
    before, after = cluster.address_at("b", "before"), cluster.address_at("b", "after")
    bob.command("MAILBOX.CREATE", {"name": before, "public": True, "desc": "here first"})
    alice.subscribe(b"PUBLIC.LIST")
    cluster.run()
    bob.command("MAILBOX.CREATE", {"name": after, "public": True})
    events = [msgspec.json.decode(payload) for _, _, payload in alice.received]
    assert [(each["event"], each["mail_id"]) for each in events] == [
        ("reset", ""),
        ("created", before),
        ("created", after),
    ]
    assert events[1]["desc"] == "here first"


def test_directory_announces_expired_mailboxes_of_others(cluster: InProcessCluster) -> None:
    alice, bob = cluster["a"].client(), cluster["b"].client()
    brief, removed = cluster.address_at("b", "brief"), cluster.address_at("b", "removed")
    bob.command("MAILBOX.CREATE", {"name": brief, "public": True, "desc": "a minute", "ttl": 60})
    bob.command("MAILBOX.CREATE", {"name": removed, "public": True})
    alice.subscribe(b"PUBLIC.LIST")
    cluster.run()
    alice.received.clear()
    bob.command(f"MAILBOX.REMOVE.{removed}")
    cluster.advance(120)
    events = [msgspec.json.decode(payload) for _, _, payload in alice.received]
    assert [(each["event"], each["mail_id"]) for each in events] == [
        ("expired", removed),
        ("expired", brief),
    ]
    assert events[1]["desc"] == "a minute"


def test_dead_letter_is_stored_once_on_another_broker(cluster: InProcessCluster) -> None:
    box, dead = cluster.address_at("a"), cluster.address_at("b", "dead")
    alice = cluster["a"].client()
    alice.command("MAILBOX.CREATE", {"name": box, "max_deliver": 1, "dead_letter": dead})
    alice.send(box, b"poison", priority="urgent")
    body = {"group_name": "g", "deliver": "earliest", "config": NOW}
    assert len(alice.command(f"MSG.FETCH.{box}", body)["messages"]) == 1
    cluster.network.hold("a", "b")
    alice.command(f"MSG.ACK.{box}", {"group_name": "g", "msg_id": 1, "nack": True})
    assert alice.command(f"MSG.FETCH.{box}", body)["messages"] == []
    assert alice.command(f"MAILBOX.INFO.{box}")["messages"] == 1, (
        "the message stays until the copy is durable"
    )
    cluster.network.release("a", "b")
    cluster.run()
    assert alice.command(f"MAILBOX.INFO.{box}")["messages"] == 0
    [letter] = alice.command(f"MSG.QUERY.{dead}", {"encoding": "text"})["messages"]
    assert (letter["payload"], letter["priority"]) == ("poison", "urgent")
    assert cluster["a"].broker.counters.dead_letters == 1
