"""The public directory of a cluster: subscribers get each event of all brokers once.

This includes events that a broker sent while a link was closed, and events of a leader that has died.
"""

from collections.abc import Iterator

import msgspec
import pytest

from broker_node.v1.directory import PAGE
from mq9.testing.broker import InProcessClient
from tests.cluster.in_process_cluster import ClusterBroker, InProcessCluster


@pytest.fixture
def cluster() -> Iterator[InProcessCluster]:
    instance = InProcessCluster()
    yield instance
    instance.close()


def pop_events(client: InProcessClient) -> list[tuple[str, str]]:
    """Remove the announced events from the client, and return (event, mailbox) of each."""
    events = [
        msgspec.json.decode(payload)
        for subject, _, payload in client.received
        if subject == b"$mq9.AI.PUBLIC.LIST"
    ]
    client.received.clear()
    return [(event["event"], event["mail_id"]) for event in events]


def subscribe(broker: ClusterBroker) -> InProcessClient:
    client = broker.client()
    client.subscribe(b"PUBLIC.LIST")
    assert msgspec.json.decode(client.received.pop(0)[2])["event"] == "reset"
    return client


def create(broker: ClusterBroker, box: str, **fields: object) -> str:
    assert broker.client().command("MAILBOX.CREATE", {"name": box, "public": True, **fields})[
        "is_new"
    ]
    return box


def disconnect(cluster: InProcessCluster) -> None:
    cluster.network.cut("a", "b")
    cluster.network.cut("b", "a")


def reconnect(cluster: InProcessCluster) -> None:
    cluster.network.connect_all()
    cluster.advance(1)


def test_mailbox_created_without_a_link_is_announced_later(cluster: InProcessCluster) -> None:
    subscriber = subscribe(cluster["a"])
    before, during, after = (
        cluster.address_at("b", prefix) for prefix in ("before", "during", "after")
    )
    create(cluster["b"], before)
    assert pop_events(subscriber) == [("created", before)]
    disconnect(cluster)
    create(cluster["b"], during)
    cluster.advance(1)
    assert pop_events(subscriber) == []
    reconnect(cluster)
    assert pop_events(subscriber) == [("created", during)]
    create(cluster["b"], after)
    cluster.advance(5)
    assert pop_events(subscriber) == [("created", after)]


def test_removed_and_recreated_mailboxes_are_announced_later(cluster: InProcessCluster) -> None:
    prefixes = ("kept", "ended", "anew")
    kept, ended, anew = (
        create(cluster["b"], cluster.address_at("b", prefix), desc=prefix) for prefix in prefixes
    )
    subscriber = subscribe(cluster["a"])
    assert sorted(pop_events(subscriber)) == [
        ("created", anew),
        ("created", ended),
        ("created", kept),
    ]
    disconnect(cluster)
    bob = cluster["b"].client()
    for box in (ended, anew):
        bob.command(f"MAILBOX.REMOVE.{box}")
    create(cluster["b"], anew, desc="another")
    reconnect(cluster)
    events = [msgspec.json.decode(payload) for _, _, payload in subscriber.received]
    assert events == [
        {"event": "expired", "mail_id": anew, "desc": "anew", "ttl": 0},
        {"event": "created", "mail_id": anew, "desc": "another", "ttl": 0},
        {"event": "expired", "mail_id": ended, "desc": "ended", "ttl": 0},
    ]


def test_missed_events_are_sent_when_one_link_was_closed(cluster: InProcessCluster) -> None:
    """Events are sent on the link that their broker opened. The other link can be open all the time."""
    subscriber = subscribe(cluster["a"])
    cluster.network.cut("b", "a")
    box = create(cluster["b"], cluster.address_at("b"))
    assert pop_events(subscriber) == []
    reconnect(cluster)
    assert pop_events(subscriber) == [("created", box)]


def test_next_leader_announces_mailboxes_of_a_dead_leader(cluster: InProcessCluster) -> None:
    subscriber = subscribe(cluster["a"])
    cluster.network.hold("b", "a")
    box = create(cluster["b"], cluster.address_at("b"))
    assert pop_events(subscriber) == []
    cluster.network.cut("b", "a")
    cluster.move(cluster.slot(box), "a")
    cluster.advance(1)
    assert pop_events(subscriber) == [("created", box)]
    cluster.network.connect_all()
    cluster.advance(1)
    assert pop_events(subscriber) == []


def test_mailbox_of_a_slot_without_a_leader_has_not_expired(cluster: InProcessCluster) -> None:
    subscriber = subscribe(cluster["a"])
    box = create(cluster["b"], cluster.address_at("b"))
    pop_events(subscriber)
    slot = cluster.slot(box)
    disconnect(cluster)
    cluster.remove_leader(slot)
    cluster.announce(slot)
    reconnect(cluster)
    assert pop_events(subscriber) == []
    cluster.elect(slot, "b")
    cluster.advance(1)
    assert pop_events(subscriber) == []


@pytest.mark.parametrize("is_recreated", [False, True])
def test_event_is_newer_than_a_page_that_arrives_later(
    cluster: InProcessCluster, is_recreated: bool
) -> None:
    """The page was written before the mailbox was removed, and arrives after the event."""
    box = create(cluster["b"], cluster.address_at("b"))
    cluster.network.hold("a", "b")
    subscriber = subscribe(cluster["a"])
    cluster.network.release("a", "b")
    cluster.network.step()  # the request
    cluster.network.hold("a", "b")
    cluster.network.step()  # the reply stays in flight
    cluster["b"].client().command(f"MAILBOX.REMOVE.{box}")
    if is_recreated:
        create(cluster["b"], box)
    cluster.network.release("a", "b")
    cluster.advance(5)
    assert pop_events(subscriber) == ([("created", box)] if is_recreated else [])
    assert cluster["a"].broker.directory.remembered == is_recreated


def test_stalled_subscriber_gets_missed_events_later(cluster: InProcessCluster) -> None:
    subscriber = subscribe(cluster["a"])
    ended = create(cluster["b"], cluster.address_at("b", "ended"))
    pop_events(subscriber)
    disconnect(cluster)
    new = create(cluster["b"], cluster.address_at("b", "new"))
    cluster["b"].client().command(f"MAILBOX.REMOVE.{ended}")
    subscriber.stall()
    reconnect(cluster)
    assert pop_events(subscriber) == []
    subscriber.unstall()
    cluster.advance(1)
    assert pop_events(subscriber) == [("created", new), ("expired", ended)]


def test_subscriber_above_the_memory_limit_gets_events_again(cluster: InProcessCluster) -> None:
    cluster["a"].broker.directory.remembered_max = 3
    boxes = [create(cluster["b"], cluster.address_at("b", prefix)) for prefix in ("one", "two")]
    first, second = subscribe(cluster["a"]), subscribe(cluster["a"])
    for subscriber in (first, second):
        assert sorted(pop_events(subscriber)) == [("created", box) for box in boxes]
    assert cluster["a"].broker.directory.remembered == 2
    disconnect(cluster)
    later = create(cluster["b"], cluster.address_at("b", "zoo"))
    reconnect(cluster)
    assert pop_events(first) == [("created", later)]
    reset, *listed = pop_events(second)
    assert (reset, sorted(listed)) == (("reset", ""), [("created", box) for box in (*boxes, later)])
    first.close()
    second.close()
    assert cluster["a"].broker.directory.remembered == 0


def test_recreated_mailbox_is_not_announced_as_expired(cluster: InProcessCluster) -> None:
    subscriber = subscribe(cluster["a"])
    back, gone = (
        create(cluster["b"], cluster.address_at("b", prefix)) for prefix in ("back", "gone")
    )
    pop_events(subscriber)
    disconnect(cluster)
    for box in (back, gone):
        cluster["b"].client().command(f"MAILBOX.REMOVE.{box}")
    new = create(cluster["b"], cluster.address_at("b", "new"))
    receive = subscriber.receive

    def receive_one(*args: object) -> None:
        receive(*args)  # type: ignore[arg-type]
        subscriber.stall()

    subscriber.receive = receive_one  # type: ignore[method-assign, assignment]
    reconnect(cluster)
    assert pop_events(subscriber) == [("created", new)]
    create(cluster["b"], back)
    subscriber.receive = receive  # type: ignore[method-assign]
    subscriber.unstall()
    cluster.advance(1)
    assert pop_events(subscriber) == [("expired", gone)]


@pytest.mark.slow
def test_many_expired_mailboxes_are_all_announced_later(cluster: InProcessCluster) -> None:
    bob = cluster["b"].client()
    boxes = [
        box
        for box in (f"many{number:04}" for number in range(1400))
        if cluster.leaders[cluster.slot(box)][0] == "b"
    ]
    assert len(boxes) > 2 * PAGE
    for box in boxes:
        create(cluster["b"], box)
    subscriber = subscribe(cluster["a"])
    assert sorted(pop_events(subscriber)) == [("created", box) for box in boxes]
    disconnect(cluster)
    for box in boxes:
        bob.command(f"MAILBOX.REMOVE.{box}")
    reconnect(cluster)
    assert sorted(pop_events(subscriber)) == [("expired", box) for box in boxes]
    assert cluster["a"].broker.directory.remembered == 0
