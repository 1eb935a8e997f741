"""A connection that closes while its FETCH waits for a commit gets no lease."""

import pytest

from mq9.testing.broker import InProcessBroker

FETCH = {"group_name": "g", "deliver": "earliest", "config": {"max_wait_ms": 5000}}


@pytest.mark.parametrize("sends_first", [False, True])
def test_fetch_of_closed_connection_leases_nothing(
    broker: InProcessBroker, *, sends_first: bool
) -> None:
    """The FETCH waits for the start of its group, or for a message that was sent immediately before it."""
    closed, other = broker.client(), broker.client()
    if sends_first:
        closed.publish("MSG.SEND.box", b"a")
    closed.publish("MSG.FETCH.box", FETCH)
    closed.close()
    broker.loop.run()
    if not sends_first:
        other.send("box", b"a")
    assert [
        message["payload"] for message in other.command("MSG.FETCH.box", FETCH)["messages"]
    ] == ["a"]
    fetcher = broker.broker.partition.fetcher
    assert not fetcher.deferred
    assert not fetcher.long_poll_count


def test_open_connection_does_not_remember_removed_mailboxes(broker: InProcessBroker) -> None:
    client = broker.client()
    for number in range(100):
        name = f"box{number}"
        client.command("MAILBOX.CREATE", {"name": name, "ttl": 60})
        client.send(name, b"a")
        client.command(f"MSG.FETCH.{name}", FETCH)
        if number:  # the lease of the first mailbox continues
            client.command(f"MSG.ACK.{name}", {"group_name": "g", "msg_id": 1})
    groups = broker.broker.partition.fetcher.leases.groups_of[client.id]
    assert "box0" in {mailbox.address.decode() for mailbox, _ in groups}
    assert len(groups) <= 8


def test_fetch_does_not_begin_to_wait_in_a_closed_broker(broker: InProcessBroker) -> None:
    """The start of its group becomes durable with the last commit."""
    broker.client().publish("MSG.FETCH.box", FETCH)
    fetcher = broker.broker.partition.fetcher
    assert fetcher.deferred
    broker.broker.close()
    assert not fetcher.deferred
    assert not fetcher.long_poll_count
