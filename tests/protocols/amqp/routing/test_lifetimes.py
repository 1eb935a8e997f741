"""Queues, exchanges and messages that end by themselves stay for their whole time."""

import pytest
from pamqp.commands import Queue

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("world", ["server"], indirect=True)
def test_outage_does_not_count_for_the_expiry_of_a_queue(world, one):
    one.declare("q", durable=True, x_expires=10_000)
    world.hosts[0].clock.advance(3600)
    world.reopen()
    one = world.connect()
    world.advance(9)
    assert one.publish("", "q") is True
    world.advance(3)
    assert one.publish("", "q") is False


def test_message_stays_until_its_time_to_live_ends(world, one):
    for queue in ("early", "late"):
        one.declare(queue, x_message_ttl=5000)
        one.publish("", queue)
    world.advance(4.5)
    assert one.bodies("early") == [b"m"]
    world.advance(1)
    assert one.bodies("late") == []


def test_auto_delete_exchange_ends_with_its_last_binding(world, one):
    one.exchange("events", auto_delete=True)
    world.advance(60)
    for queue in ("first", "second"):
        one.declare(queue)
        one.bind(queue, "events")
    one.run(Queue.Unbind, queue="first", exchange="events", routing_key="")
    assert one.exchange("events", passive=True) == ()
    one.run(Queue.Unbind, queue="second", exchange="events", routing_key="")
    assert one.exchange("events", passive=True) == 404
