"""Subscriptions to mailboxes of another broker (v1 dialect): flow control, and changes of the leader."""

from collections.abc import Iterator
from itertools import chain

import msgspec
import pytest

from broker_node.pubsub.sublist import Subscription
from mq9.common.config.limits import PUSH_AHEAD_BYTES, PUSH_WINDOW_BYTES
from mq9.testing.broker import InProcessClient
from tests.cluster.in_process_cluster import InProcessCluster


@pytest.fixture
def cluster() -> Iterator[InProcessCluster]:
    instance = InProcessCluster()
    yield instance
    instance.close()


def pop_payloads(*clients: InProcessClient) -> list[bytes]:
    """Remove the pushed messages from the clients, and return their payloads."""
    payloads = []
    for client in clients:
        payloads += [
            payload
            for subject, _, payload in client.received
            if subject.startswith(b"$mq9.AI.MAILBOX.MSG.")
        ]
        client.received.clear()
    return payloads


def pop_marked(client: InProcessClient) -> list[tuple[bytes, bool]]:
    """The same, with whether each message is marked as maybe delivered before."""
    messages, client.received = client.received, []
    return [(payload, b"mq9-deliveries: 2\r\n" in header) for _, header, payload in messages]


def make_box(cluster: InProcessCluster, at: str = "b", **fields: object) -> str:
    box = cluster.address_at(at)
    cluster[at].client().command("MAILBOX.CREATE", {"name": box, **fields})
    return box


def subject_of(box: str, priority: str = "*") -> bytes:
    return f"MAILBOX.MSG.{box}.{priority}".encode()


def test_subscriber_gets_stored_and_new_messages(cluster: InProcessCluster) -> None:
    box = make_box(cluster)
    alice, bob = cluster["a"].client(), cluster["b"].client()
    bob.send(box, b"stored", priority="high")
    sub = alice.subscribe(subject_of(box))
    bob.send(box, b"live")
    assert [(subject, payload) for subject, _, payload in alice.received] == [
        (b"$mq9.AI.MAILBOX.MSG.%b.high" % box.encode(), b"stored"),
        (b"$mq9.AI.MAILBOX.MSG.%b.normal" % box.encode(), b"live"),
    ]
    assert b"mq9-msg-id: 1" in alice.received[0][1]
    pop_payloads(alice)
    alice.unsubscribe(sub)
    bob.send(box, b"too late")
    assert pop_payloads(alice) == []
    assert cluster["b"].router.stats()["subscribers"] == 0


def test_subscription_can_precede_its_mailbox(cluster: InProcessCluster) -> None:
    box = cluster.address_at("b")
    alice, bob = cluster["a"].client(), cluster["b"].client()
    alice.subscribe(subject_of(box, "low"))
    bob.command("MAILBOX.CREATE", {"name": box})
    bob.send(box, b"normal")
    bob.send(box, b"low", priority="low")
    assert pop_payloads(alice) == [b"low"]


def test_published_sdk_gets_json_messages(cluster: InProcessCluster) -> None:
    box = make_box(cluster)
    alice = cluster["a"].client("robustmq-mq9-python")
    alice.subscribe(subject_of(box))
    cluster["b"].client().send(box, b"hello", priority="urgent")
    [envelope] = [msgspec.json.decode(payload) for payload in pop_payloads(alice)]
    assert (envelope["payload"], envelope["priority"]) == ("aGVsbG8=", "high")


def test_group_members_on_two_brokers_share_messages(cluster: InProcessCluster) -> None:
    box = make_box(cluster)
    members = [cluster[name].client() for name in "aabb"]
    for member in members:
        member.subscribe(subject_of(box), b"workers")
    bob = cluster["b"].client()
    jobs = [b"job %d" % number for number in range(200)]
    for job in jobs:
        bob.send(box, job)
    shares = [pop_payloads(member) for member in members]
    assert sorted(chain(*shares)) == sorted(jobs)
    assert all(shares)
    (group,) = bob.command(f"MAILBOX.INFO.{box}")["groups"]
    assert (group["name"], group["lag"], group["unacked"]) == ("workers", 0, 0)


def test_stalled_client_gets_a_limited_number_of_bytes(cluster: InProcessCluster) -> None:
    box = make_box(cluster)
    alice, bob = cluster["a"].client(), cluster["b"].client()
    alice.subscribe(subject_of(box))
    cluster.run()
    alice.stall()
    for number in range(64):
        bob.send(box, bytes([number]) * 64 * 1024)
    pushed_bytes = len(alice.received) * 64 * 1024
    assert pushed_bytes < PUSH_AHEAD_BYTES + 2 * PUSH_WINDOW_BYTES
    alice.unstall()
    cluster.advance(1)
    assert [payload[0] for payload in pop_payloads(alice)] == list(range(64))


def test_unflushed_messages_go_to_another_group_member(cluster: InProcessCluster) -> None:
    box = make_box(cluster)
    alice, bob, carol = cluster["a"].client(), cluster["b"].client(), cluster["a"].client()
    alice.subscribe(subject_of(box), b"workers")
    bob.send(box, b"flushed")
    assert pop_payloads(alice) == [b"flushed"]
    alice.stall()
    bob.send(box, b"not flushed")
    assert cluster["a"].broker.has_unflushed_messages(alice)
    carol.subscribe(subject_of(box), b"workers")
    assert pop_payloads(carol) == []
    alice.close()
    assert pop_payloads(carol) == [b"not flushed"]


def test_flushed_messages_are_not_delivered_again(cluster: InProcessCluster) -> None:
    box = make_box(cluster)
    alice, bob, carol = cluster["a"].client(), cluster["b"].client(), cluster["b"].client()
    alice.subscribe(subject_of(box), b"workers")
    bob.send(box, b"one")
    bob.send(box, b"two")
    assert not cluster["a"].broker.has_unflushed_messages(alice)
    alice.close()
    carol.subscribe(subject_of(box), b"workers")
    cluster.advance(1)
    assert pop_payloads(carol) == []


@pytest.mark.parametrize(
    ("client_at", "first", "second"), [("a", "b", "c"), ("a", "b", "a"), ("b", "b", "a")]
)
def test_plain_subscription_follows_its_mailbox(client_at: str, first: str, second: str) -> None:
    """The mailbox moves between two other brokers, to the broker of the client, and away from it.

    Every message arrives once.
    """
    cluster = InProcessCluster("abc")
    box = make_box(cluster, first)
    alice, bob = cluster[client_at].client(), cluster["c"].client()
    alice.subscribe(subject_of(box))
    for number in range(5):
        bob.send(box, b"before %d" % number, priority=("normal", "low")[number % 2])
    before = pop_payloads(alice)
    assert len(before) == 5
    cluster.remove_leader(cluster.slot(box))
    cluster.advance(0.5)
    cluster.elect(cluster.slot(box), second)
    for number in range(5):
        bob.send(box, b"after %d" % number)
    cluster.advance(1)
    assert pop_payloads(alice) == [b"after %d" % number for number in range(5)]
    cluster.close()


def test_group_member_follows_its_mailbox() -> None:
    cluster = InProcessCluster("abc")
    box = make_box(cluster, "b")
    members = [cluster[name].client() for name in "abc"]
    for member in members:
        member.subscribe(subject_of(box), b"workers")
    bob = cluster["c"].client()
    bob.send(box, b"before")
    assert pop_payloads(*members) == [b"before"]
    cluster.move(cluster.slot(box), "c")
    jobs = [b"after %d" % number for number in range(30)]
    for job in jobs:
        bob.send(box, job)
    cluster.advance(1)
    shares = [pop_payloads(member) for member in members]
    assert sorted(chain(*shares)) == sorted(jobs)
    assert all(shares)
    cluster.close()


def test_subscription_continues_when_the_link_returns(cluster: InProcessCluster) -> None:
    box = make_box(cluster)
    alice, bob = cluster["a"].client(), cluster["b"].client()
    alice.subscribe(subject_of(box))
    bob.send(box, b"one")
    cluster.network.cut("a", "b")
    bob.send(box, b"two")
    assert pop_payloads(alice) == [b"one"]
    assert cluster["b"].router.stats()["subscribers"] == 0
    cluster.network.connect("a", "b")
    cluster.run()
    assert pop_payloads(alice) == [b"two"]


def test_message_in_flight_on_a_broken_link_is_delivered_again(cluster: InProcessCluster) -> None:
    box = make_box(cluster)
    alice, bob = cluster["a"].client(), cluster["b"].client()
    alice.subscribe(subject_of(box), b"workers")
    cluster.network.hold("a", "b")
    bob.send(box, b"job")
    assert pop_payloads(alice) == []
    cluster.network.cut("a", "b")
    carol = cluster["b"].client()
    carol.subscribe(subject_of(box), b"workers")
    assert pop_marked(carol) == [(b"job", True)]


def lose_the_credit_of_a_job(cluster: InProcessCluster, box: str) -> None:
    """A member on another broker receives a job.

    Then the link breaks before the report of that arrives, and the member disconnects.
    """
    alice, bob = cluster["a"].client(), cluster["b"].client()
    alice.subscribe(subject_of(box), b"workers")
    cluster["b"].router.handlers = {**cluster["b"].router.handlers, "credits": lambda *_: None}
    bob.send(box, b"job")
    assert pop_payloads(alice) == [b"job"]
    cluster.network.cut("a", "b")
    alice.close()


@pytest.mark.parametrize("then", ["stays", "moves"])
def test_job_with_a_lost_credit_is_marked_when_redelivered(then: str) -> None:
    """The second member got the message as if it had not been delivered before."""
    cluster = InProcessCluster("abc")
    box = make_box(cluster)
    lose_the_credit_of_a_job(cluster, box)
    if then == "moves":
        cluster.move(cluster.slot(box), "c")
    cluster["c"].client().send(box, b"new")
    carol = cluster["c"].client()
    carol.subscribe(subject_of(box), b"workers")
    assert pop_marked(carol) == [(b"job", True), (b"new", False)]
    cluster.close()


def test_job_with_a_lost_credit_can_be_a_dead_letter(cluster: InProcessCluster) -> None:
    dead = cluster.address_at("b", "dead")
    box = make_box(cluster, max_deliver=1, dead_letter=dead)
    lose_the_credit_of_a_job(cluster, box)
    bob = cluster["b"].client()
    bob.subscribe(subject_of(box), b"workers")
    assert pop_payloads(bob) == []
    [letter] = bob.command(f"MSG.QUERY.{dead}", {"encoding": "text"})["messages"]
    assert letter["payload"] == "job"


def test_claimed_but_unsent_message_is_not_marked(cluster: InProcessCluster) -> None:
    box = make_box(cluster)
    alice, bob = cluster["a"].client(), cluster["b"].client()
    alice.subscribe(subject_of(box), b"workers")
    partition, link = cluster["b"].partition(cluster.slot(box)), cluster["a"].link("b")
    assert partition is not None
    assert link is not None
    bob.publish(f"MSG.SEND.{box}", b"job")
    while not partition.push_dispatcher.staged:
        cluster.loop.turn()
    # the link is congested when the claim is durable, so the message waits
    link.other.queued_bytes_max = -1
    cluster.run()
    assert [
        len(push.undelivered)
        for pushes in partition.push_dispatcher.by_client.values()
        for push in pushes
    ] == [1]
    cluster.network.cut("a", "b")
    carol = cluster["b"].client()
    carol.subscribe(subject_of(box), b"workers")
    assert pop_marked(carol) == [(b"job", False)]


@pytest.mark.parametrize("member_at", ["a", "b"])
def test_message_is_marked_if_its_member_may_have_it(member_at: str) -> None:
    """The mailbox moves, and the next leader only knows that the message was claimed.

    The member can be on any broker.
    """
    cluster = InProcessCluster("abc")
    box = make_box(cluster)
    alice, bob, carol = cluster[member_at].client(), cluster["b"].client(), cluster["c"].client()
    alice.subscribe(subject_of(box), b"workers")
    bob.send(box, b"flushed")
    alice.flushed_bytes = alice.queued_bytes
    alice.flushed_offset = lambda: alice.flushed_bytes  # type: ignore[method-assign]
    bob.send(box, b"in doubt")
    assert pop_payloads(alice) == [b"flushed", b"in doubt"]
    cluster.remove_leader(cluster.slot(box))
    alice.close()
    cluster.elect(cluster.slot(box), "c")
    bob.send(box, b"new")
    carol.subscribe(subject_of(box), b"workers")
    assert pop_marked(carol) == [(b"in doubt", True), (b"new", False)]
    cluster.close()


# --- Credits ----------------------------------------------------------------------------------------------------------------


def member_with_unflushed_message(
    cluster: InProcessCluster, box: str
) -> tuple[InProcessClient, Subscription]:
    """A member on the other broker. Its socket has not accepted the message yet, but would accept more."""
    alice = cluster["a"].client()
    alice.flushed_offset = lambda: alice.flushed_bytes  # type: ignore[method-assign]
    sub = alice.subscribe(subject_of(box), b"workers")
    cluster["b"].client().send(box, b"one")
    assert pop_payloads(alice) == [b"one"]
    return alice, sub


def flush(cluster: InProcessCluster, client: InProcessClient) -> None:
    """The socket accepts everything that is queued."""
    client.flushed_bytes = client.queued_bytes
    client.unstall()
    cluster.run()


def messages_for_new_member(cluster: InProcessCluster, box: str) -> list[tuple[bytes, bool]]:
    carol = cluster["b"].client()
    carol.subscribe(subject_of(box), b"workers")
    return pop_marked(carol)


def test_bytes_flushed_before_the_disconnect_count(cluster: InProcessCluster) -> None:
    box = make_box(cluster)
    alice, _ = member_with_unflushed_message(cluster, box)
    alice.flushed_bytes = alice.queued_bytes  # this was not reported yet
    alice.close()
    assert messages_for_new_member(cluster, box) == []


def test_unsubscribed_member_keeps_its_queued_message(cluster: InProcessCluster) -> None:
    box = make_box(cluster)
    alice, sub = member_with_unflushed_message(cluster, box)
    alice.unsubscribe(sub)
    cluster["b"].client().send(box, b"two")
    assert messages_for_new_member(cluster, box) == [(b"two", False)]
    flush(cluster, alice)
    assert pop_marked(alice) == messages_for_new_member(cluster, box) == []


def test_message_in_flight_at_unsubscribe_goes_to_others(cluster: InProcessCluster) -> None:
    box = make_box(cluster)
    alice, sub = member_with_unflushed_message(cluster, box)
    cluster.network.hold("a", "b")
    cluster["b"].client().send(box, b"two")
    alice.unsubscribe(sub)
    cluster.network.release("a", "b")
    cluster.run()
    flush(cluster, alice)  # then the other broker knows that the second message is undelivered
    assert pop_payloads(alice) == []
    assert messages_for_new_member(cluster, box) == [(b"two", False)]


def test_stopping_broker_waits_for_credits(cluster: InProcessCluster) -> None:
    box = make_box(cluster)
    alice, _ = member_with_unflushed_message(cluster, box)
    partition = cluster["b"].partition(cluster.slot(box))
    assert partition is not None
    partition.push_dispatcher.stop_delivering()
    cluster["b"].client().send(box, b"two")
    assert pop_payloads(alice) == []
    assert partition.push_dispatcher.is_waiting()
    flush(cluster, alice)
    assert not partition.push_dispatcher.is_waiting()
    alice.close()
    cluster.move(cluster.slot(box), "a")
    assert messages_for_new_member(cluster, box) == [(b"two", False)]


def test_group_member_with_a_full_socket_is_skipped(cluster: InProcessCluster) -> None:
    box = make_box(cluster)
    alice, bob, carol = cluster["a"].client(), cluster["b"].client(), cluster["b"].client()
    alice.subscribe(subject_of(box), b"workers")
    alice.stall()
    bob.send(box, b"first")
    assert pop_payloads(alice) == [b"first"]
    carol.subscribe(subject_of(box), b"workers")
    jobs = [b"job %d" % number for number in range(10)]
    for job in jobs:
        bob.send(box, job)
    assert (pop_payloads(alice), pop_payloads(carol)) == ([], jobs)


@pytest.mark.parametrize("queue", [b"", b"workers"])
def test_remote_group_member_has_a_small_send_buffer(
    cluster: InProcessCluster, queue: bytes
) -> None:
    """The bytes in this buffer are lost when the connection breaks."""
    box, calls = make_box(cluster), []
    alice = cluster["a"].client()
    alice.limit_send_buffer = lambda: calls.append(queue)  # type: ignore[method-assign]
    alice.subscribe(subject_of(box), queue)
    assert calls == [queue] * bool(queue)


def test_subscriber_continues_after_link_congestion(cluster: InProcessCluster) -> None:
    box = make_box(cluster)
    alice, bob = cluster["a"].client(), cluster["b"].client()
    alice.subscribe(subject_of(box))
    link = cluster["a"].link("b")
    assert link is not None
    link.other.queued_bytes_max = -1
    bob.send(box, b"x")
    assert pop_payloads(alice) == []
    link.other.queued_bytes_max = 1 << 20
    cluster.advance(1)
    assert pop_payloads(alice) == [b"x"]
