"""Windows for mailboxes that another broker serves, and that move while the window is open."""

import re
from collections.abc import Iterator
from itertools import pairwise
from typing import Any

import pytest

from broker_node.cluster.routing.relayed_windows import REPEATS_MAX, ROUND_S
from broker_node.commands.windows import CREDIT_BYTES
from mq9.testing.broker import InProcessClient, header_block
from tests.cluster.audit_events import events
from tests.cluster.in_process_cluster import SLOTS, InProcessCluster
from tests.cluster.in_process_steps import user

END = (b"NATS/1.0 204\r\nmq9-count: 0\r\n\r\n", b"")


@pytest.fixture
def cluster() -> Iterator[InProcessCluster]:
    instance = InProcessCluster()
    yield instance
    instance.close()


def open_window(client: InProcessClient, box: str, size: int = 2) -> bytes:
    return client.publish(f"MSG.FETCH.{box}", {"group_name": "g", "config": {"window": size}})


def repeat(
    cluster: InProcessCluster, client: InProcessClient, box: str, reply: bytes, size: int
) -> None:
    """Send the request of a window again, with another size."""
    body = b'{"group_name": "g", "config": {"window": %d}}' % size
    cluster["a"].broker.on_command(client, f"$mq9.AI.MSG.FETCH.{box}".encode(), reply, b"", body)
    cluster.loop.run()


def take(client: InProcessClient, reply: bytes) -> list[int]:
    headers = [header for header, _ in client.replies(reply)]
    return [
        int(found[1]) for header in headers if (found := re.search(rb"mq9-msg-id: (\d+)", header))
    ]


def report(client: InProcessClient, payload: bytes = b"") -> dict[str, Any]:
    """Report the outcome of the oldest message."""
    return client.command(client.outcomes.pop(0).decode().removeprefix("$mq9.AI."), payload)


def test_a_window_of_another_broker(cluster: InProcessCluster) -> None:
    box = cluster.address_at("b")
    client, sender = cluster["a"].client(), cluster["b"].client()
    sender.command("MAILBOX.CREATE", {"name": box})
    sender.send(box, b"one")
    reply = open_window(client, box)
    cluster.loop.run()
    for _ in range(3):
        sender.send(box, b"more")
    assert take(client, reply) == [1, 2]
    assert report(client) == {"error": ""}
    assert take(client, reply) == [3]
    assert report(client, b"-NAK") == {"error": ""}
    assert take(client, reply) == [2]
    repeat(cluster, client, box, reply, 0)
    assert client.replies(reply) == [END]
    assert report(client) == {"error": ""}
    cluster.loop.run()
    assert take(client, reply) == []


def test_a_repeated_request_replaces_the_window(cluster: InProcessCluster) -> None:
    box = cluster.address_at("b")
    client, sender = cluster["a"].client(), cluster["b"].client()
    sender.command("MAILBOX.CREATE", {"name": box})
    reply = open_window(client, box)
    for size in (1, 3, 2):
        repeat(cluster, client, box, reply, size)
    assert cluster["a"].router.forwarder.in_flight == 1
    for _ in range(3):
        sender.send(box, b"x")
    assert take(client, reply) == [1, 2]


@pytest.mark.parametrize("size", [2, 0])
def test_messages_on_their_way_to_a_replaced_window(cluster: InProcessCluster, size: int) -> None:
    """They arrive, and in their order, as on one broker."""
    box = cluster.address_at("b")
    client, sender = cluster["a"].client(), cluster["b"].client()
    sender.command("MAILBOX.CREATE", {"name": box})
    assert (
        client.command(f"MSG.FETCH.{box}", {"group_name": "g", "config": {"max_wait_ms": 0}})[
            "messages"
        ]
        == []
    )
    for _ in range(2):
        sender.send(box, b"x")
    reply = open_window(client, box, 0)
    cluster.loop.run()
    assert client.replies(reply) == [END]
    body = b'{"group_name": "g", "config": {"window": 1}}'
    cluster["a"].broker.on_command(client, f"$mq9.AI.MSG.FETCH.{box}".encode(), reply, b"", body)
    repeat(cluster, client, box, reply, size)
    assert take(client, reply) == ([1, 2] if size else [1])


def test_a_window_follows_its_mailbox(cluster: InProcessCluster) -> None:
    box = cluster.address_at("a")
    client, sender = cluster["a"].client(), cluster["a"].client()
    sender.command("MAILBOX.CREATE", {"name": box})
    reply = open_window(client, box, 5)
    cluster.loop.run()
    seen = []
    for leader in ("b", "a", "b"):
        sender.send(box, b"x")
        seen += take(client, reply)
        assert report(client) == {"error": ""}
        cluster.move(cluster.slot(box), leader)
    sender.send(box, b"x")
    assert [*seen, *take(client, reply)] == [1, 2, 3, 4]


def assert_arrival_in_rounds(cluster: InProcessCluster, leader: str, box: str, total: int) -> None:
    active, counts = cluster[leader].partition(cluster.slot(box)).mailboxes.active, [0]
    for _ in range(5):
        counts.append(len(active[box.encode()].waiters.long_polls) if box.encode() in active else 0)
        cluster.advance(1.01 * ROUND_S)
    # and a probe
    assert max(later - earlier for earlier, later in pairwise(counts)) <= REPEATS_MAX + 1
    assert counts[-1] == total


@pytest.mark.slow
@pytest.mark.parametrize(("former", "leader"), [("a", "b"), ("b", "a")])
def test_many_windows_follow_their_mailbox_in_rounds(
    cluster: InProcessCluster, former: str, leader: str
) -> None:
    box = cluster.address_at(former)
    client, gone = cluster["a"].client(), cluster["a"].client()
    client.command("MAILBOX.CREATE", {"name": box})
    replies = [open_window(client, box, 1) for _ in range(2 * REPEATS_MAX + 1)]
    open_window(gone, box)
    cluster.run()
    cluster.move(cluster.slot(box), leader)
    gone.close()
    repeat(cluster, client, box, replies.pop(), 0)
    assert_arrival_in_rounds(cluster, leader, box, len(replies))
    for _ in replies:
        client.send(box, b"x")
    assert [len(take(client, reply)) for reply in replies] == [1] * len(replies)


@pytest.mark.parametrize("leader", ["a", "b"])
@pytest.mark.parametrize("config", [{"window": 1}, {"max_wait_ms": 9000}])
def test_fetches_that_waited_for_a_leader_reach_it_in_rounds(
    cluster: InProcessCluster, leader: str, config: Any
) -> None:
    box, client = cluster.address_at("b"), cluster["a"].client()
    client.command("MAILBOX.CREATE", {"name": box})
    cluster.remove_leader(cluster.slot(box))
    for _ in range(2 * REPEATS_MAX):
        client.publish(f"MSG.FETCH.{box}", {"group_name": "g", "config": config})
    cluster.run()
    cluster.elect(cluster.slot(box), leader)
    assert_arrival_in_rounds(cluster, leader, box, 2 * REPEATS_MAX)


def test_a_client_that_has_unsubscribed_loses_no_message(cluster: InProcessCluster) -> None:
    box = cluster.address_at("b")
    client, other = cluster["a"].client(), cluster["b"].client()
    other.command("MAILBOX.CREATE", {"name": box})
    client.unsubscribed.add(open_window(client, box))
    cluster.loop.run()
    other.send(box, b"one")
    body = {"group_name": "g", "config": {"max_wait_ms": 0}}
    assert [each["deliveries"] for each in other.command(f"MSG.FETCH.{box}", body)["messages"]] == [
        1
    ]


@pytest.mark.parametrize("size", [1, CREDIT_BYTES])
def test_tasks_during_a_slow_commit_have_one_attempt(cluster: InProcessCluster, size: int) -> None:
    """The request of the other broker must not end while messages wait for their commit."""
    box = cluster.address_at("b")
    client, sender = cluster["a"].client(), cluster["b"].client()
    sender.command("MAILBOX.CREATE", {"name": box})
    reply = open_window(client, box)
    cluster.loop.run()
    for _ in range(5):
        # Each of these commits takes one iteration.
        cluster["b"].commits[cluster.slot(box)].close_batch()
    for _ in range(2):
        sender.publish(f"MSG.SEND.{box}", bytes(size), header_block(task="new"))
        cluster.loop.turn()
    cluster.loop.run()
    assert [b"mq9-attempt: 1\r\n" in header for header, _ in client.replies(reply)] == [True, True]


@pytest.mark.parametrize("payload", [b"", b"+ACK", b"-NAK", b"+WPI", b"+TERM"])
def test_an_outcome_without_a_reply_subject_ends(cluster: InProcessCluster, payload: bytes) -> None:
    box = cluster.address_at("b")
    client, forwarder = cluster["a"].client(), cluster["a"].router.forwarder
    client.command("MAILBOX.CREATE", {"name": box})
    client.send(box, b"one")
    reply = open_window(client, box)
    cluster.run()
    cluster["a"].broker.on_command(client, client.outcomes.pop(), b"", b"", payload)
    cluster.advance(0.1)
    repeat(cluster, client, box, reply, 0)
    assert (forwarder.in_flight, forwarder.bytes) == (0, 0)
    assert {subject for subject, _, _ in client.received} == {reply}


def test_a_window_fails_that_another_connection_repeats(cluster: InProcessCluster) -> None:
    """The client has repeated its FETCH on another connection, and the first connection is still open."""
    box = cluster.address_at("b")
    first, second = cluster["a"].client(), cluster["b"].client()
    second.command("MAILBOX.CREATE", {"name": box})
    reply = open_window(first, box)
    cluster.run()
    assert cluster["a"].router.forwarder.in_flight == 1
    body = b'{"group_name": "g", "config": {"window": 2}}'
    cluster["b"].broker.on_command(second, f"$mq9.AI.MSG.FETCH.{box}".encode(), reply, b"", body)
    cluster.advance(1)
    assert cluster["a"].router.forwarder.in_flight == 0
    assert first.decode(reply)["code"] == "UNAVAILABLE"


def test_a_window_fails_that_the_leader_drops(cluster: InProcessCluster) -> None:
    """A leader of release 0.6 does this to a repeated request."""
    box = cluster.address_at("b")
    client = cluster["a"].client()
    client.command("MAILBOX.CREATE", {"name": box})
    reply = open_window(client, box)
    cluster.run()
    fetcher = cluster["b"].partition(cluster.slot(box)).fetcher
    fetcher.on_disconnected(*fetcher.long_polls_of)
    cluster.advance(1)
    assert cluster["a"].router.forwarder.in_flight == 0
    assert client.decode(reply)["code"] == "UNAVAILABLE"


class Worker:
    """A client of broker `a` with a window at broker `b`."""

    def __init__(
        self, cluster: InProcessCluster, client: InProcessClient | None = None, **body: object
    ) -> None:
        self.cluster, self.box = cluster, cluster.address_at("b")
        self.client, self.sender = client or cluster["a"].client("worker"), cluster["b"].client()
        self.forwarder = cluster["a"].router.forwarder
        self.sender.command("MAILBOX.CREATE", {"name": self.box})
        self.reply = self.client.publish(
            f"MSG.FETCH.{self.box}", {"group_name": "g", "config": {"window": 8}, **body}
        )
        cluster.run()

    def gets(self, *payloads: bytes) -> list[int]:
        """Send messages in one commit."""
        for payload in payloads:
            self.sender.publish(f"MSG.SEND.{self.box}", payload)
        self.cluster.run()
        return take(self.client, self.reply)

    def acknowledge(self) -> None:
        self.cluster["a"].broker.on_command(self.client, self.client.outcomes.pop(0), b"", b"", b"")
        self.cluster.run()

    def others_get(self) -> list[tuple[int, int]]:
        reply = self.sender.command(
            f"MSG.FETCH.{self.box}", {"group_name": "g", "config": {"max_wait_ms": 0}}
        )
        return [(each["msg_id"], each["deliveries"]) for each in reply["messages"]]


def test_window_gets_no_more_than_its_credit_at_once(cluster: InProcessCluster) -> None:
    worker, large = Worker(cluster), bytes(CREDIT_BYTES // 2)
    cluster.network.hold("a", "b")
    first = worker.gets(large, large, b"x")
    assert worker.others_get() == [(3, 1)]
    worker.gets(*[large] * 5)
    cluster.network.release("a", "b")
    assert first + worker.gets() == [1, 2, 4, 5, 6, 7, 8]


def test_others_get_the_messages_while_a_client_is_slow(cluster: InProcessCluster) -> None:
    worker = Worker(cluster)
    worker.client.ready = False
    assert [worker.gets(b"x") for _ in range(2)] == [[1], []]
    assert worker.others_get() == [(2, 1)]
    assert worker.gets(b"x") == []
    worker.client.ready = True
    cluster.advance(0.1)
    assert worker.gets() == [3]


def test_removed_grant_ends_a_window_and_its_outcomes(cluster: InProcessCluster) -> None:
    worker = Worker(cluster, user(cluster, "alice"))
    assert worker.gets(b"x") == [1]
    worker.client.access = user(cluster, "alice", "anyone may send >").access
    worker.acknowledge()
    assert cluster["b"].broker.counters.acks == 0
    for _ in range(2):  # both are on their way when the window ends
        worker.sender.publish(f"MSG.SEND.{worker.box}", b"secret")
    cluster.run()
    assert [b"FORBIDDEN" in payload for _, payload in worker.client.replies(worker.reply)] == [True]
    assert (worker.others_get(), worker.forwarder.in_flight) == ([(2, 1), (3, 1)], 0)


def test_audit_log_has_deliveries_and_outcomes() -> None:
    cluster = InProcessCluster(audit_retention_s=3600)
    worker = Worker(cluster)
    assert worker.gets(b"x") + worker.gets(b"x") == [1, 2]
    worker.acknowledge()
    cluster.advance(2)
    logged = [
        each for each in events(cluster["b"], cluster.slot(worker.box)) if each["user"] == "worker"
    ]
    expected = [
        ("MSG.FETCH", None),
        ("MSG.FETCH", [[1, 1]]),
        ("MSG.FETCH", [[2, 2]]),
        ("MSG.DONE", [[1, 1]]),
    ]
    assert [(each["command"], each.get("msg_ids")) for each in logged] == expected
    cluster.close()


@pytest.mark.parametrize("change", ["link", "merge", "leader"])
def test_open_window_continues_and_does_not_restart_its_group(
    cluster: InProcessCluster, change: str
) -> None:
    worker = Worker(cluster, force_deliver=True)
    assert worker.gets(b"x") == [1]
    if change == "link":
        cluster.network.hold("a", "b")  # the acknowledgement is lost, and must be repeated
    worker.acknowledge()
    cluster.advance(0.1)
    if change == "merge":
        cluster.reshape({range(SLOTS): "b"})
    else:
        cluster.network.cut("a", "b")
        if change == "leader":
            cluster.move(cluster.slot(worker.box), "a")
        cluster.network.connect("a", "b")
    cluster.advance(10)
    assert worker.gets(b"x") == [2]
    worker.sender.publish(f"MSG.SEND.{worker.box}", b"on its way")
    worker.client.close()
    cluster.advance(10)
    assert [msg_id for msg_id, _ in worker.others_get()] == [2, 3]
    assert (worker.forwarder.in_flight, worker.forwarder.bytes) == (0, 0)
