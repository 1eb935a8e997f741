"""A run of SENDs to many mailboxes in a cluster: each one is stored or forwarded without a request, with the same results."""

from collections.abc import Iterator
from typing import Any, Final

import msgspec
import pytest

from broker_node.cluster.replication.shard_commit import outcome_unknown
from broker_node.cluster.routing.envelopes import read_forwards
from broker_node.storage.commit import complete
from mq9.nats.frames import Publish
from mq9.testing.broker import InProcessClient, header_block
from tests.cluster.audit_events import events
from tests.cluster.in_process_cluster import SLOTS, InProcessCluster
from tests.cluster.in_process_steps import GRANTS, open_boxes, user
from tests.cluster.shard_layouts import THIRDS

TRACE: Final = "4bf92f3577b34da6a3ce929d0e0e4736"
TRACED: Final = f"NATS/1.0\r\ntraceparent: 00-{TRACE}-00f067aa0ba902b7-00\r\n\r\n".encode()

Message = tuple[str, bytes, bytes]  # address, header and payload


@pytest.fixture
def cluster() -> Iterator[InProcessCluster]:
    instance = InProcessCluster("abc", shards=THIRDS, audit_retention_s=3600)
    yield instance
    instance.close()


def payloads(client: InProcessClient, box: str) -> list[str]:
    return [
        message["payload"]
        for message in client.command(f"MSG.QUERY.{box}", {"encoding": "text"})["messages"]
    ]


def publish(cluster: InProcessCluster, client: InProcessClient, messages: list[Message]) -> None:
    """Send a run without running the event loop. The reply subjects are the numbers of the messages."""
    run = [
        Publish(f"$mq9.AI.MSG.SEND.{box}".encode(), b"%d" % number, header, payload)
        for number, (box, header, payload) in enumerate(messages)
    ]
    cluster["a"].broker.on_burst(client, run)


def results(client: InProcessClient, count: int) -> list[Any]:
    """The id or the error of each message of `publish`, which has exactly one reply."""
    replies = [
        msgspec.json.decode(payload)
        for number in range(count)
        for _, payload in client.replies(b"%d" % number)
    ]
    assert len(replies) == count
    return [reply.get("code") or reply["msg_id"] for reply in replies]


def run_of_all_kinds(together: bool) -> tuple[object, ...]:
    """The replies, the content of the mailboxes and the audit log."""
    cluster = InProcessCluster("abc", audit_retention_s=3600, max_mailbox_bytes=2000)
    client = cluster["a"].client("anna")
    boxes = open_boxes(cluster, client)
    owned = [cluster.address_at(name, "own") for name in "abc"]
    in_memory = [cluster.address_at(name, "memory") for name in "abc"]
    for own, memory in zip(owned, in_memory, strict=True):
        client.command("MAILBOX.CREATE", {"name": f"{own}~secret-token-of-the-owner"})
        client.command("MAILBOX.CREATE", {"name": memory, "storage": "memory"})
    kinds: list[tuple[list[str], bytes, bytes]] = [
        (boxes, b"", b"plain"),
        (boxes, header_block(msg_id="a1"), b"with an id"),
        (boxes, header_block(priority="urgent"), b"with an option"),
        (boxes, header_block(msg_id="a1"), b"a duplicate"),
        (boxes, header_block(priority="wrong"), b"rejected"),
        (boxes, TRACED, b"traced"),
        (boxes, b"", b"x" * 3000),
        ([f"{box}.none" for box in boxes], b"", b"unknown"),
        ([f"{own}~wrong-token-of-a-stranger" for own in owned], b"", b"wrong token"),
        ([f"{own}~secret-token-of-the-owner" for own in owned], b"", b"owner"),
        (in_memory, b"", b"in memory"),
    ]
    messages = [
        (address, header, payload) for addresses, header, payload in kinds for address in addresses
    ] * 2
    replies = (
        client.send_mixed(messages)
        if together
        else [client.send_mixed([message])[0] for message in messages]
    )
    content = [payloads(client, box) for box in boxes + in_memory]
    cluster.advance(2)
    logs = [
        sorted(
            map(
                str,
                (each | {"time": ""} for each in events(cluster[cluster.leaders[slot][0]], slot)),
            )
        )
        for slot in range(SLOTS)
    ]
    assert sum(TRACE in event for log in logs for event in log) == 2 * len(boxes)
    forwarder, counters = cluster["a"].router.forwarder, cluster["a"].broker.counters
    assert forwarder.in_flight == forwarder.bytes == 0
    cluster.close()
    return replies, content, logs, counters.commands, sum(counters.send_seconds.counts)


@pytest.mark.slow
def test_run_is_like_single_messages() -> None:
    assert run_of_all_kinds(together=True) == run_of_all_kinds(together=False)


def test_grants_and_owners_of_ids_apply(cluster: InProcessCluster) -> None:
    alice, eve = user(cluster, "alice"), user(cluster, "eve")
    boxes, closed = open_boxes(cluster, alice), open_boxes(cluster, alice, "closed.")
    for box in boxes:
        eve.send(box, b"first")
    with_id = [(box, header_block(msg_id="1"), b"x") for box in boxes]
    assert [
        [reply["msg_id"] for reply in each.send_mixed(with_id)] for each in (eve, alice, eve)
    ] == [[3] * 3, [4] * 3, [3] * 3]
    forbidden = [(box, b"", b"x") for box in closed] + [
        (box, header_block(session=closed[0]), b"x") for box in boxes
    ]
    assert [reply["code"] for reply in eve.send_mixed(forbidden)] == ["FORBIDDEN"] * 6


def test_content_policy_applies(cluster: InProcessCluster) -> None:
    alice = user(
        cluster, "alice", f"{GRANTS}\npattern codeword sesame\ncheck open.> codeword=reject"
    )
    boxes = open_boxes(cluster, alice)
    replies = alice.send_mixed(
        [(box, b"", payload) for payload in (b"open sesame", b"hello") for box in boxes]
    )
    assert [reply.get("code") or reply["msg_id"] for reply in replies] == [
        "POLICY_VIOLATION"
    ] * 3 + [2] * 3


def test_run_to_one_mailbox_with_ids_has_grants_too(cluster: InProcessCluster) -> None:
    alice, eve = user(cluster, "alice"), user(cluster, "eve")
    box, closed = open_boxes(cluster, alice)[1], open_boxes(cluster, alice, "closed.")[1]
    eve.send(box, b"first")
    run = [
        (header_block(msg_id="1"), b"x"),
        (header_block(msg_id="2"), b"x"),
        (header_block(session=closed), b"x"),
    ]
    found = [
        [reply.get("code") or reply["msg_id"] for reply in each.send_run(box, run)]
        for each in (eve, alice, eve)
    ]
    assert found == [[3, 4, "FORBIDDEN"], [5, 6, "FORBIDDEN"], [3, 4, "FORBIDDEN"]]


def test_slot_without_a_leader_waits_alone_and_in_order(cluster: InProcessCluster) -> None:
    alice = user(cluster, "alice")
    boxes = open_boxes(cluster, alice)
    cluster.remove_leader(cluster.slot(boxes[1]))
    for first in (0, 2):  # the former leader returns the first two; the others wait behind them
        publish(
            cluster,
            alice,
            [(box, b"", b"%d" % number) for number in (first, first + 1) for box in boxes],
        )
        cluster.run()
        assert len(alice.received) == 4
        alice.received.clear()
    cluster.elect(cluster.slot(boxes[1]), "c")
    cluster.advance(1)
    assert len(alice.received) == 4
    assert [payloads(alice, box) for box in boxes] == [["first", "0", "1", "2", "3"]] * 3


def test_broken_link_repeats_only_messages_with_an_id(cluster: InProcessCluster) -> None:
    alice = user(cluster, "alice")
    boxes = open_boxes(cluster, alice)
    before = cluster["b"].router.stats()["carried_out"]
    publish(
        cluster,
        alice,
        [(box, header, b"x") for header in (header_block(msg_id="1"), b"") for box in boxes],
    )
    while cluster["b"].router.stats()["carried_out"] < before + 2:
        cluster.loop.turn()
    cluster.network.cut("a", "b")
    cluster.network.connect("a", "b")
    cluster.run()
    assert results(alice, 6) == [2, 2, 2, 3, "UNAVAILABLE", 3]
    assert payloads(alice, boxes[1]) == ["first", "x", "x"]


@pytest.mark.parametrize("place", [0, 1], ids=["stored here", "forwarded"])
def test_message_follows_a_slot_that_moves_before_the_commit(
    cluster: InProcessCluster, place: int
) -> None:
    alice = user(cluster, "alice")
    boxes = open_boxes(cluster, alice)
    leader, slot = cluster["abc"[place]], cluster.slot(boxes[place])
    commit = leader.commits[cluster.shard(slot).start]
    publish(
        cluster,
        alice,
        [(box, header, b"x") for header in (header_block(msg_id="1"), b"") for box in boxes],
    )
    while not commit.batch:
        cluster.loop.turn()
    waiting, commit._waiting = commit._waiting, []
    cluster.remove_leader(slot)  # the replicas have the entry, but this leader does not learn it
    complete(waiting, outcome_unknown())
    cluster.elect(slot, "c")
    cluster.advance(1)
    assert results(alice, 6) == [
        2,
        2,
        2,
        *["UNAVAILABLE" if each == place else 3 for each in range(3)],
    ]
    assert payloads(alice, boxes[place]) == ["first", "x", "x"]


def test_mailbox_that_has_moved_and_returned_continues_its_ids(cluster: InProcessCluster) -> None:
    alice = cluster["a"].client()
    boxes = open_boxes(cluster, alice)
    for msg_id, leaders in enumerate(("bca", "abc", "cab", "abc"), 2):
        for box, name in zip(boxes, leaders, strict=True):
            cluster.move(cluster.slot(box), name)
        assert [
            reply["msg_id"] for reply in alice.send_mixed([(box, b"", b"x") for box in boxes])
        ] == [msg_id] * 3


@pytest.mark.parametrize("place", [0, 1], ids=["stored here", "forwarded"])
def test_broker_without_a_lease_stores_nothing(cluster: InProcessCluster, place: int) -> None:
    alice = cluster["a"].client()
    boxes = open_boxes(cluster, alice)
    cluster["abc"[place]].lease = False
    publish(cluster, alice, [(box, b"", b"%d" % number) for number in range(2) for box in boxes])
    cluster.run()
    assert len(alice.received) == 4
    cluster["abc"[place]].lease = True
    cluster.advance(1)
    assert results(alice, 6) == [2, 2, 2, 3, 3, 3]


def test_long_and_short_runs_to_one_mailbox_keep_their_order(cluster: InProcessCluster) -> None:
    alice = cluster["a"].client()
    boxes = open_boxes(cluster, alice)
    run: list[Publish] = []
    for box, count in zip(boxes * 3, (1, 20, 2, 8, 1, 7, 3, 9, 30), strict=True):
        subject = f"$mq9.AI.MSG.SEND.{box}".encode()  # one object, as the parser returns it
        run += [
            Publish(subject, b"%d" % number, b"", b"%d" % number)
            for number in range(len(run), len(run) + count)
        ]
    cluster["a"].broker.on_burst(alice, run)
    cluster.run()
    ids = results(alice, len(run))
    for box in boxes:
        sent = [
            message.payload.decode() for message in run if message.subject.endswith(box.encode())
        ]
        assert payloads(alice, box) == ["first", *sent]
        assert [ids[int(number)] for number in sent] == list(range(2, 2 + len(sent)))


def test_replies_for_one_mailbox_arrive_in_order(cluster: InProcessCluster) -> None:
    """A client with one reply subject for all its requests needs this."""
    alice = cluster["a"].client()
    boxes = open_boxes(cluster, alice)
    headers = (b"", b"", header_block(priority="low"), b"", header_block(ttl=9), b"")
    run = [
        Publish(f"$mq9.AI.MSG.SEND.{box}".encode(), box.encode(), header, b"x")
        for header in headers
        for box in boxes
    ]
    cluster["a"].broker.on_burst(alice, run)
    cluster.run()
    for box in boxes:
        assert [
            msgspec.json.decode(payload)["msg_id"] for _, payload in alice.replies(box.encode())
        ] == [2, 3, 4, 5, 6, 7]


def test_ids_of_several_users_in_one_batch_keep_their_owners(cluster: InProcessCluster) -> None:
    alice, eve = user(cluster, "alice"), user(cluster, "eve")
    boxes = open_boxes(cluster, alice)
    for client in (alice, eve, alice):
        publish(
            cluster,
            client,
            [(box, header_block(msg_id="1"), client.name.encode()) for box in boxes[1:]],
        )
    cluster.run()
    assert [payloads(alice, box) for box in boxes[1:]] == [["first", "alice", "eve"]] * 2


def test_client_that_has_disconnected_is_forgotten(cluster: InProcessCluster) -> None:
    alice = cluster["a"].client()
    boxes = open_boxes(cluster, alice)
    publish(cluster, alice, [(box, b"", b"last") for box in boxes])
    alice.close()
    assert [
        payloads(cluster[name].client(), box) for name, box in zip("abc", boxes, strict=True)
    ] == [["first", "last"]] * 3
    assert cluster["a"].router.forwarder.in_flight == cluster["a"].router.forwarder.bytes == 0
    assert [cluster[name].router.stats()["remote_clients"] for name in "bc"] == [0, 0]


def boxes_in(cluster: InProcessCluster, client: InProcessClient, slots: range) -> list[str]:
    """`open_boxes` with one for each slot."""
    by_slot = {cluster.slot(f"m{number}"): f"m{number}" for number in range(100)}
    for slot in slots:
        client.command("MAILBOX.CREATE", {"name": by_slot[slot], "public": True})
        client.send(by_slot[slot], b"first")
    return [by_slot[slot] for slot in slots]


def test_clients_share_a_row_and_get_their_own_replies() -> None:
    """The fourth message is a duplicate, so the others after it have replies of their own."""
    cluster = InProcessCluster("abc", shards=THIRDS)
    clients, leader = [cluster["a"].client() for _ in range(3)], cluster["b"]
    boxes = boxes_in(cluster, cluster["a"].client(), range(4, 6))
    seen: list[int] = []

    def on_batch(link: Any, batch: Any) -> None:
        seen.extend(
            1 + len(row.following) for each in batch.forwards for row in read_forwards(each)
        )
        leader._on_batch(link, batch)

    leader.links.on_batch = on_batch
    for client, ids in zip(clients, ("12", "32", "45"), strict=True):
        publish(
            cluster,
            client,
            [(box, header_block(msg_id=each), b"x") for box, each in zip(boxes, ids, strict=True)],
        )
    cluster.run()
    assert ([results(client, 2) for client in clients], seen) == ([[2, 2], [3, 2], [4, 3]], [6])
    cluster.close()


@pytest.mark.parametrize("closed_iterations", range(1, 8))
def test_sends_keep_their_order_while_a_shard_splits(
    cluster: InProcessCluster, closed_iterations: int
) -> None:
    """The new shards open while the leader returns messages, and later ones are on their way."""
    alice = cluster["a"].client()
    boxes = boxes_in(cluster, alice, range(3, 5))
    for iteration in range(12):
        publish(cluster, alice, [(box, b"", b"%d" % iteration) for box in boxes])
        cluster.loop.turn()
        if iteration == 2:
            cluster["b"].close_slot(2)
        if iteration == 2 + closed_iterations:
            cluster.shards = tuple(range(first, first + 2) for first in range(0, SLOTS, 2))
            cluster.leaders.update(dict.fromkeys(range(2, 6), ("b", 2)))
            for name in "ba":
                cluster[name].learn_leaders([2, 4])
            for first in (2, 4):
                cluster["b"].open_slot(first)
    cluster.advance(0.2)
    assert [payloads(alice, box) for box in boxes] == [["first", *map(str, range(12))]] * 2


def test_pages_and_subscriptions_continue_in_other_shards(cluster: InProcessCluster) -> None:
    alice = cluster["a"].client()
    boxes = boxes_in(cluster, alice, range(SLOTS))
    subscribers = [cluster[name].client() for name in "ab"]
    for each in subscribers:
        each.subscribe(f"MAILBOX.MSG.{boxes[5]}.*".encode())
    listed, after = [], ""
    for shards in (
        {range(SLOTS): "b"},
        {range(4): "b", range(4, SLOTS): "b"},
        {range(4, SLOTS): "a"},
    ):
        page = alice.command("MAILBOX.LS", {"limit": 3, "after": after})
        listed += [each["mail_address"] for each in page["mailboxes"]]
        after = page.get("next", "")
        cluster.reshape(shards)
        alice.send(boxes[5], b"x")
        cluster.advance(0.2)
    assert listed == boxes
    assert [[payload for _, _, payload in each.received] for each in subscribers] == [
        [b"first", b"x", b"x", b"x"]
    ] * 2
