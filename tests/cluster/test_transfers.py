"""Messages that one slot stores for others: each of them arrives once, whatever happens on the way."""

import random
from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial

import pytest

from broker_node.mailbox.model import Transfer
from broker_node.storage.interface import Table
from broker_node.storage.layout import Direction, unpack_transfer_key
from mq9.common.config.limits import FORWARD_WAIT_S, TRANSFER_MESSAGES_MAX, TRANSFERS_WAITING_MAX
from mq9.errors import Mq9Error
from tests.cluster.exchanging_mailboxes import Exchange
from tests.cluster.in_process_cluster import SLOTS
from tests.cluster.random_shards import reshape_at_random

SCHEDULES = 60
STEPS = 60
RETRY_S = 1.0


@pytest.fixture
def exchange() -> Iterator[Exchange]:
    made = Exchange()
    yield made
    made.cluster.close()


def run_schedule(
    seed: int, *, forget: bool = False
) -> tuple[Counter[tuple[str, str]], Counter[tuple[str, str]]]:
    """Send messages while shards move or change, and links break. Returns the expected messages, and those that were stored.

    `forget`: the receiving slots forget which messages they have stored.
    """
    rng = random.Random(seed)
    exchange = Exchange()
    cluster = exchange.cluster
    for step in range(STEPS):
        event = rng.random()
        if event < 0.7:
            exchange.send(
                rng.choice(exchange.boxes), rng.sample(exchange.boxes, rng.randint(1, 4)), str(step)
            )
        elif event < 0.78 and seed % 2:
            reshape_at_random(cluster, rng)
        elif event < 0.85:
            cluster.move(rng.randrange(SLOTS), rng.choice("abc"))
        else:
            dialer, acceptor = rng.sample("abc", 2)
            cluster.network.cut(dialer, acceptor)
            cluster.network.connect(dialer, acceptor)
        for _ in range(rng.randint(0, 12)):
            cluster.loop.turn()
            if forget:
                exchange.forget_numbers()
    cluster.advance(2 * FORWARD_WAIT_S)
    found = exchange.stored()
    assert exchange.rows() == 0
    cluster.close()
    return exchange.expected, found


@pytest.mark.slow
def test_no_schedule_loses_or_repeats_a_message() -> None:
    sent = 0
    for seed in range(SCHEDULES):
        expected, found = run_schedule(seed)
        assert found == expected, f"seed {seed}"
        sent += expected.total()
    assert sent > 20 * SCHEDULES


@pytest.mark.slow
def test_schedules_find_a_target_that_forgets_the_numbers() -> None:
    """Otherwise the test above proves little."""
    assert any(
        (found - expected).total()
        for expected, found in (run_schedule(seed, forget=True) for seed in range(SCHEDULES))
    )


def other_slot(exchange: Exchange, *, same_broker: bool) -> tuple[str, str]:
    """Two mailboxes of different slots."""
    first = exchange.boxes[0]
    return first, next(
        box
        for box in exchange.boxes[1:]
        if (exchange.leader(box) is exchange.leader(first)) is same_broker
    )


@pytest.mark.slow
@pytest.mark.parametrize("same_broker", [True, False])
def test_order_stays_across_many_requests(exchange: Exchange, same_broker: bool) -> None:
    source, target = other_slot(exchange, same_broker=same_broker)
    for number in range(3 * TRANSFER_MESSAGES_MAX):
        exchange.send(source, [target], str(number))
    exchange.cluster.run()
    found = exchange.client.command(f"MSG.QUERY.{target}", {"encoding": "text", "limit": 1000})[
        "messages"
    ]
    assert [message["payload"] for message in found] == [
        str(number) for number in range(3 * TRANSFER_MESSAGES_MAX)
    ]
    assert exchange.rows() == 0


def test_numbers_rise_after_all_messages_were_delivered(exchange: Exchange) -> None:
    """The next leader of the source finds no message, and must not use a number twice. Its clock may be slow."""
    source, target = other_slot(exchange, same_broker=False)
    for number in range(5):
        exchange.send(source, [target], str(number))
        exchange.cluster.run()
        assert exchange.rows() == 0
        exchange.cluster.clock.jump_wall(-3600)
        exchange.cluster.move(exchange.cluster.slot(source), "abc"[number % 3])
    assert exchange.stored() == exchange.expected
    assert exchange.expected.total() == 5


@pytest.mark.slow
def test_messages_wait_for_a_slot_without_a_leader(exchange: Exchange) -> None:
    """For hours: the source sends one message at a time, and the requests of clients still get through."""
    source, target = other_slot(exchange, same_broker=False)
    slot = exchange.cluster.slot(target)
    name = exchange.cluster.leaders[slot][0]
    transfers, mailbox = exchange.transfers(source)
    for number in range(10):
        exchange.send(source, [target], str(number), size=20_000)
    while not exchange.expected:
        exchange.cluster.loop.turn()
    exchange.cluster.remove_leader(slot)
    exchange.cluster.announce(slot)
    exchange.cluster.advance(3600)
    assert exchange.rows() > 0
    forwarders = [broker.router.forwarder for broker in exchange.cluster.brokers.values()]
    assert sum(forwarder.bytes for forwarder in forwarders) < 30_000
    results: list[Mq9Error | None] = []
    transfers.check(mailbox, [target.encode()], results.append)
    exchange.cluster.advance(FORWARD_WAIT_S + 1)
    assert [each.code for each in results if each is not None] == ["UNAVAILABLE"]
    exchange.cluster.elect(slot, name)
    exchange.cluster.advance(5 * RETRY_S)  # the pauses have grown
    assert exchange.stored() == exchange.expected
    assert exchange.expected.total() == 10


@pytest.mark.slow
def test_number_of_waiting_messages_is_limited(exchange: Exchange) -> None:
    source, target = other_slot(exchange, same_broker=False)
    transfers, mailbox = exchange.transfers(source)
    for _ in range(TRANSFERS_WAITING_MAX):
        transfers.stage(mailbox, Transfer(target.encode(), b"", b"", b"x"))
    results: list[Mq9Error | None] = []
    transfers.check(mailbox, [target.encode()], results.append)
    assert [each.code for each in results if each is not None] == ["UNAVAILABLE"]
    exchange.cluster.run()
    transfers.check(mailbox, [target.encode()], results.append)
    exchange.cluster.run()
    assert results[1:] == [None]


def test_mailbox_in_memory_sends_to_others_in_memory(exchange: Exchange) -> None:
    """Also after its slot has moved, which removes it, and it was created again."""
    source, target = other_slot(exchange, same_broker=False)
    for box in (source, target):
        exchange.client.command(f"MAILBOX.REMOVE.{box}")
        exchange.client.command("MAILBOX.CREATE", {"name": box, "storage": "memory"})
    for number in range(4):
        exchange.send(source, [target], str(number))
        exchange.send(source, [exchange.boxes[-1]], f"durable {number}")
        exchange.cluster.run()
        exchange.cluster.move(exchange.cluster.slot(source), "abc"[number % 3])
        exchange.client.command("MAILBOX.CREATE", {"name": source, "storage": "memory"})
    assert exchange.stored() == exchange.expected
    assert exchange.expected.total() == 4
    assert {exchange.results[f"durable {number}"] for number in range(4)} == {"INVALID_REQUEST"}


def test_message_for_a_mailbox_that_was_removed_is_dropped(exchange: Exchange) -> None:
    source, target = other_slot(exchange, same_broker=False)
    transfers, mailbox = exchange.transfers(source)
    exchange.client.command(f"MAILBOX.REMOVE.{target}")
    transfers.stage(mailbox, Transfer(target.encode(), b"", b"", b"lost"))
    exchange.cluster.run()
    exchange.client.command("MAILBOX.CREATE", {"name": target})
    exchange.send(source, [target], "next")
    exchange.cluster.run()
    assert exchange.stored() == Counter({(target, "next"): 1})
    leader = exchange.leader(target)
    assert leader is not None
    assert leader.broker.counters.transfers_dropped == 1


@pytest.mark.parametrize("storage", ["durable", "memory"])
@pytest.mark.parametrize("iterations", range(5))
def test_order_stays_across_merges_and_splits(
    exchange: Exchange, storage: str, iterations: int
) -> None:
    """The merge comes while a row waits, its batch is on its way, or the target has stored it."""
    cluster, apart = exchange.cluster, {range(4): "a", range(4, SLOTS): "a"}
    cluster.reshape(apart)
    source, target = (
        next(box for box in exchange.boxes if cluster.slot(box) == slot) for slot in (2, 6)
    )
    for box in (source, target) if storage == "memory" else ():
        exchange.client.command(f"MAILBOX.REMOVE.{box}")
        exchange.client.command("MAILBOX.CREATE", {"name": box, "storage": storage})

    def stage(payload: bytes) -> None:
        transfers, mailbox = exchange.transfers(source)
        transfers.stage(mailbox, Transfer(target.encode(), b"", b"", payload))

    stage(b"1")
    for _ in range(iterations):
        cluster.loop.turn()
    cluster.reshape({range(SLOTS): "a"})
    stage(b"2")
    cluster.advance(RETRY_S)
    stage(b"3")
    assert exchange.transfers(target)[1].last_id == 3, (
        "inside a shard, the message is a part of the commit"
    )
    cluster.reshape(apart)
    stage(b"4")
    cluster.reshape(apart if storage == "memory" else {range(4): "b", range(4, SLOTS): "c"})
    cluster.advance(RETRY_S)
    found = exchange.client.command(f"MSG.QUERY.{target}", {"encoding": "text"})["messages"]
    assert [message["payload"] for message in found] == ["1", "2", "3", "4"]
    rows = [
        unpack_transfer_key(key)[:3]
        for key in cluster.store.keys(Table.TRANSFER, b"", b"\xff" * 20, 9)
    ]
    assert rows == (
        [] if storage == "memory" else [(2, Direction.LAST_OUT, 6), (6, Direction.LAST_IN, 2)]
    )


# --- Dead letters ---------------------------------------------------------------------------------


def make_dead_letter(exchange: Exchange) -> tuple[str, str, Callable[[], None]]:
    """A message that may not be delivered again. The function lets a client ask for it."""
    source, dead = other_slot(exchange, same_broker=False)
    exchange.client.command(f"MAILBOX.REMOVE.{source}")
    exchange.client.command(
        "MAILBOX.CREATE", {"name": source, "max_deliver": 1, "dead_letter": dead}
    )
    exchange.client.send(source, b"poison")
    body = {"group_name": "g", "deliver": "earliest", "config": {"max_wait_ms": 0}}
    fetch = partial(exchange.client.command, f"MSG.FETCH.{source}", body)
    assert len(fetch()["messages"]) == 1

    def fetch_nothing() -> None:
        assert fetch()["messages"] == []

    return source, dead, fetch_nothing


def test_removed_dead_letter_mailbox_is_created_again(exchange: Exchange) -> None:
    _, dead, fetch = make_dead_letter(exchange)
    exchange.client.command(f"MAILBOX.REMOVE.{dead}")
    fetch()
    exchange.cluster.run()
    assert exchange.stored() == Counter({(dead, "poison"): 1})
    assert exchange.client.command(f"MAILBOX.INFO.{dead}")["desc"] == "dead letters"
