"""Work that takes several iterations has the same results as if it took one."""

import asyncio
from collections.abc import Iterator
from itertools import product

import pytest
from prometheus_client import CollectorRegistry, Gauge
from prometheus_client.exposition import choose_encoder

from broker_node.clients.graceful_close import GracefulClose
from mq9.monitor.http import metrics_page
from mq9.nats import replies
from mq9.protocol.headers import delivery_header
from mq9.testing.broker import InProcessBroker, InProcessClient, header_block
from mq9.testing.clock import BusyClock
from tests.support.nats_in_process import Listener

LEASES = 20
ONE_LEASE = {"group_name": "g", "config": {"num_msgs": 2, "hold": True, "max_wait_ms": 0}}


@pytest.fixture
def broker() -> Iterator[InProcessBroker]:
    """A broker that is so slow that each step ends its slice."""
    broker = InProcessBroker(clock=BusyClock(), embedding="none")
    broker.client().command("MAILBOX.CREATE", {"name": "box"})
    yield broker
    broker.close()


def _begin_disconnect(
    broker: InProcessBroker, worker: InProcessClient | None = None, **config: object
) -> list[str]:
    """Close a connection with many leases, without running the loop. Returns their tokens."""
    worker = worker or broker.client()
    worker.send_run("box", [(b"", b"x")] * (2 * LEASES + 1))
    body = ONE_LEASE | {"config": ONE_LEASE["config"] | config}
    fetched = [worker.command("MSG.FETCH.box", body)["messages"] for _ in range(LEASES)]
    broker.broker.client_closed(worker)
    assert broker.broker.partition.fetcher.leases.closing
    return [messages[0].get("fence") for messages in fetched]


def _fetch_all(client: InProcessClient) -> list[int]:
    body = {"group_name": "g", "config": {"max_wait_ms": 0}}
    return [each["msg_id"] for each in client.command("MSG.FETCH.box", body)["messages"]]


def test_no_message_overtakes_those_of_a_closed_connection(broker: InProcessBroker) -> None:
    _begin_disconnect(broker)
    assert _fetch_all(broker.client()) == list(range(1, 2 * LEASES + 2))


def test_window_gets_released_messages_first(broker: InProcessBroker) -> None:
    _begin_disconnect(broker)
    other = broker.client()
    other.publish("MSG.FETCH.box", {"group_name": "g", "config": {"window": 100}})
    broker.client().send("box", b"new")
    ids = [int(each.rpartition(b"-")[2]) for each in other.outcomes]
    assert ids == list(range(1, 2 * LEASES + 3))


def test_other_group_does_not_wait_for_a_closed_connection(broker: InProcessBroker) -> None:
    other = broker.client()
    body = {"group_name": "other", "config": {"max_wait_ms": 0}}
    other.command("MSG.FETCH.box", body)
    _begin_disconnect(broker)
    assert len(other.decode(other.publish("MSG.FETCH.box", body))["messages"]) == 2 * LEASES + 1
    broker.loop.run()
    assert not broker.broker.partition.fetcher.leases.closing


def test_worker_returns_during_its_disconnect(broker: InProcessBroker) -> None:
    fence = _begin_disconnect(broker, fence=True)[-1]
    report = {"group_name": "g", "msg_id": 2 * LEASES, "fence": fence, "outcome": "working"}
    assert broker.client().command("MSG.ACK.box", report)["error"] == ""
    broker.advance(15)
    assert _fetch_all(broker.client()) == [*range(1, 2 * LEASES - 1), 2 * LEASES + 1]


def test_worker_reports_on_the_connection_that_is_closing(broker: InProcessBroker) -> None:
    """Another broker forwards requests under the same id after its link has returned."""
    former, worker = broker.client(), broker.client()
    worker.id = former.id
    fence = _begin_disconnect(broker, former, fence=True)[-1]
    report = {"group_name": "g", "msg_id": 2 * LEASES, "fence": fence, "outcome": "working"}
    assert worker.command("MSG.ACK.box", report)["error"] == ""
    broker.advance(15)
    assert 2 * LEASES not in _fetch_all(broker.client())


def test_mailbox_is_removed_during_a_disconnect(broker: InProcessBroker) -> None:
    _begin_disconnect(broker)
    assert broker.client().command("MAILBOX.REMOVE.box")["error"] == ""
    assert not broker.broker.partition.fetcher.leases.closing


@pytest.mark.parametrize("addresses", [("box",), ("box", "other")])
@pytest.mark.parametrize("is_closed_at_once", [False, True])
def test_burst_continues_in_later_slices(
    broker: InProcessBroker, addresses: tuple[str, ...], is_closed_at_once: bool
) -> None:
    broker.client().command("MAILBOX.CREATE", {"name": "other"})
    listener = Listener(broker)
    client = listener.connect()
    client.subscribe("_INBOX.sender.*")
    sends = [
        replies.publish(
            f"$mq9.AI.MSG.SEND.{addresses[number % len(addresses)]}".encode(),
            b"_INBOX.sender.%d" % number,
            header_block(task="new"),
            b"%d" % number,
        )
        for number in range(20)
    ]
    last = replies.publish(b"$mq9.AI.MSG.SEND.box", b"_INBOX.sender.20", b"", b"20")
    client.connection.data_received(b"".join(sends) + b"PING\r\n" + last)
    assert broker.broker.counters.sends < len(sends)
    if is_closed_at_once:
        client.connection.connection_lost(None)
    broker.loop.run()

    stored = broker.client().command("MSG.QUERY.box", {"encoding": "text"})["messages"]
    assert [int(each["payload"]) for each in stored] == list(range(0, 21, len(addresses)))
    assert listener.manager.traffic.in_msgs == 21
    if not is_closed_at_once:
        assert [each.subject for each in client.take()] == [
            b"_INBOX.sender.%d" % number for number in range(21)
        ]
        listener.close()


@pytest.mark.parametrize("is_observed_first", [False, True])
@pytest.mark.parametrize("stops_reading", [False, True])
def test_graceful_close_waits_only_for_the_commands_that_run(
    broker: InProcessBroker, is_observed_first: bool, stops_reading: bool
) -> None:
    listener = Listener(broker)
    client = listener.connect()
    client.subscribe("_INBOX.sender.*")
    session, close = client.connection._session, GracefulClose(broker.clock.monotonic_s)
    subject, header = b"$mq9.AI.MSG.SEND.box", header_block(task="new")
    sends = [
        replies.publish(subject, b"_INBOX.sender.%d" % each, header, b"x") for each in range(20)
    ]
    if is_observed_first:
        session.observe(close)
    client.connection.data_received(b"".join(sends))
    if not is_observed_first:
        session.observe(close)
    assert close.has_open_requests
    if stops_reading:
        session.stop_reading()
    broker.loop.run()
    assert (broker.broker.counters.sends < len(sends)) == stops_reading
    assert not close.has_open_requests
    listener.close()


@pytest.mark.parametrize("mailboxes", [1, 20])
def test_burst_in_several_batches_keeps_its_order(broker: InProcessBroker, mailboxes: int) -> None:
    """A batch ends after many messages with options, or when new subjects have used up the slice."""
    for number in range(mailboxes):
        broker.client().command("MAILBOX.CREATE", {"name": f"box{number}"})
    listener = Listener(broker)
    client = listener.connect()
    client.subscribe("_INBOX.sender.*")
    header = header_block(tags="a") if mailboxes == 1 else b""
    subjects = [b"_INBOX.sender.%d" % number for number in range(150)]
    sends = [
        replies.publish(b"$mq9.AI.MSG.SEND.box%d" % (number % mailboxes), subject, header, b"x")
        for number, subject in enumerate(subjects)
    ]
    client.connection.data_received(b"".join(sends))
    assert 0 < broker.broker.counters.commands - mailboxes - 1 < len(sends)
    broker.loop.run()
    assert [(each.subject, each.payload) for each in client.take()] == [
        (subject, b'{"error":"","msg_id":%d}' % (1 + number // mailboxes))
        for number, subject in enumerate(subjects)
    ]
    listener.close()


def test_shortcut_for_plain_headers_delivers_the_same_lines() -> None:
    lines = [b"a: 1", b"a: 2 3", b"A: a: 4", b"ab:5", b"b: 6 ", b"b:  7", b"c: ", b"d: \xff"]
    lines += [b"MQ9-Fence: 8", b"mq9-msg-id: 9", b"x-mq9-count: 0", b"mq9-counts: mq9-count: 1"]
    for chosen in product(lines, repeat=3):
        block = b"\r\n".join([b"NATS/1.0", *chosen, b"\r\n"])
        # No shortcut takes a block with a space after its version.
        unusual = block.replace(b"NATS/1.0", b"NATS/1.0 ")
        assert delivery_header(block, 1, 2, 3) == delivery_header(unusual, 1, 2, 3)


@pytest.mark.parametrize("accept", ["", "application/openmetrics-text; version=1.0.0"])
def test_metrics_in_parts_equal_those_of_the_library(accept: str) -> None:
    registry = CollectorRegistry()
    for number in range(70):
        Gauge(f"gauge_{number}", "A number.", registry=registry).set(number)
    encode, _ = choose_encoder(accept)
    assert asyncio.run(metrics_page(accept, registry)).body == encode(registry)
