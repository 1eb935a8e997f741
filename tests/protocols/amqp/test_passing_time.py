"""Messages that only a waiting consumer may get arrive although commits and links take time."""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

import pytest
from pamqp.commands import Basic, Queue, Tx

from mq9.common.config.limits import AMQP_ROOM_S
from tests.protocols.amqp.queues import burst, numbers, with_queue
from tests.protocols.amqp.simulated import Port, bodies, encoded, publication


@contextmanager
def passing_time(amqp: Port) -> Iterator[None]:
    """Each iteration of the event loop takes longer than the shortest time to live."""
    loop = amqp.scene.host.loop
    before, loop.on_turn = loop.on_turn, partial(loop.clock.advance, 0.001)
    yield
    for _ in range(100):
        loop.turn()
    loop.on_turn = before


@pytest.mark.parametrize("expiration", ["0", "1", "0000"])
@pytest.mark.parametrize("exchange", ["", "amq.direct", "amq.fanout"])
def test_waiting_consumer_gets_what_expires_at_once(
    amqp: Port, exchange: str, expiration: str
) -> None:
    publisher, worker = amqp(), amqp()
    for queue in ("jobs", "unread"):
        publisher.fill(queue)
        publisher.call(Queue.Bind(0, queue, exchange or "amq.direct", queue))
    worker.consume("jobs", no_ack=True)
    for payload in (b"first", b"second"):
        amqp.advance(2 * AMQP_ROOM_S)
        with passing_time(amqp):
            publisher.send(*publication("jobs", payload, exchange, expiration=expiration))
        assert bodies(worker.take()) == [payload]
    assert publisher.consume("unread") == []


def test_first_short_lives_fill_the_present_capacity_and_no_more(amqp: Port) -> None:
    """The fetch of the worker has begun to wait with capacity for one message."""
    publisher, worker = with_queue(amqp), amqp()
    worker.consume("jobs", 5)
    publisher.send(burst(4))
    amqp.advance(0.1)
    worker.send(Basic.Ack(0, multiple=True))
    amqp.advance(0.1)
    with passing_time(amqp):
        publisher.send(burst(8, expiration="0"))
    assert numbers(worker.take()) == [0, 1, 2, 3, 4]
    assert publisher.consume("jobs") == []


def test_end_of_a_partial_commit_follows_its_deliveries(amqp: Port) -> None:
    program = with_queue(amqp, **{"x-message-ttl": 0})
    program.call(
        Queue.Declare(queue="full", arguments={"x-max-length": 0, "x-overflow": "reject-publish"})
    )
    program.consume("jobs", no_ack=True)
    program.call(Tx.Select())
    arrived = program.send(burst(3), encoded(*publication("full"), Tx.Commit()))
    amqp.advance(0.1)
    *messages, close = arrived + program.take()
    assert (numbers(messages), close.reply_code) == ([0, 1, 2], 406)
