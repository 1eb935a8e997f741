"""Queues are mailboxes: names, declarations, temporary queues, limits and dead letters."""

import pytest
from pamqp.commands import Queue

from broker_node.commands.feeds import FeedFetch
from broker_node.mailbox.state.fetch_request import ALL_TIERS
from mq9.common.config.limits import AMQP_OWNER_WAIT_S, AMQP_ROOM_S
from mq9.testing.broker import header_block
from tests.protocols.amqp.routing.conftest import deaths_of

pytestmark = pytest.mark.slow

TO_DEAD = {"x_dead_letter_exchange": "", "x_dead_letter_routing_key": "dead"}


def test_each_name_is_a_queue_of_its_own(one):
    names = [
        "task_queue",
        "celery@host.celery.pidbox",
        "a b",
        "a%20b",
        "..",
        "$js.x",
        "*",
        "a~b",
        "ü",
        " " * 255,
        " " * 254,
    ]
    for name in names:
        assert one.declare(name) == (name, 0, 0)
        assert one.publish("", name, name.encode()) is True
    assert [one.bodies(name) for name in names] == [[name.encode()] for name in names]
    assert one.publish("", "missing") is one.publish("", "") is False


def test_declarations_must_be_equivalent_and_supported(world, one):
    assert one.declare("q", passive=True) == 404
    one.declare("q", durable=True, x_max_priority=5)
    world.reopen()
    one = world.connect()
    assert one.declare("q", durable=True, x_max_priority=5, x_queue_type="classic") == ("q", 0, 0)
    assert one.declare("q", durable=True) == one.declare("q", x_max_priority=5) == 406
    for wrong in (
        {"x_other": 1},
        {"x_message_ttl": "1"},
        {"x_expires": 0},
        {"x_dead_letter_routing_key": "k"},
    ):
        assert one.declare("new", **wrong) == 406
    assert one.declare("amq.mine") == 403


def test_mailboxes_and_agents_are_queues(one):
    client = one.host.client()
    private = client.command("MAILBOX.CREATE", {})["mail_address"]
    public = private.partition("~")[0]
    assert one.publish("", public) is True
    assert one.declare(public, durable=True) == (public, 0, 0)
    assert (
        one.consume(public)
        == one.run(Queue.Delete, queue=public)
        == one.bind(public, "amq.fanout")
        == 404
    )
    assert one.declare(private, auto_delete=True) == 406
    assert one.bodies(private) == [b"m"]
    client.command("AGENT.REGISTER", {"name": "Support Triage", "mailbox": "triage.in"})
    assert one.declare("Support Triage", durable=True) == ("Support Triage", 0, 0)
    assert one.publish("", "Support Triage") is True
    assert one.bodies("triage.in") == [b"m"]


def test_counts_and_purge_leave_out_unacknowledged_messages(world, one):
    one.declare("q")
    one.burst([("", "q")] * 140)
    other = world.connect()
    other.consume("q")
    other.take("q", None, 2)
    one.take("q", limit=3)
    assert one.declare("q") == ("q", 135, 1)
    assert (
        one.run(Queue.Delete, queue="q", if_unused=True)
        == one.run(Queue.Delete, queue="q", if_empty=True)
        == 406
    )
    assert one.run(Queue.Purge, queue="q") == (135,)
    other.close()
    assert one.declare("q") == ("q", 2, 0)
    assert [one.run(Queue.Delete, queue="q") for _ in range(2)] == [(2,), (0,)]


def test_exclusive_queue_ends_with_its_connection(world, one):
    name, other = one.declare("", exclusive=True)[0], world.connect()
    world.advance(AMQP_OWNER_WAIT_S + 2)
    assert (
        other.declare(name, passive=True)
        == other.consume(name)
        == other.run(Queue.Delete, queue=name)
        == 405
    )
    assert other.publish("", name) is True
    one.close()
    assert other.publish("", name) is False


def test_auto_delete_waits_for_the_last_consumer(world, one):
    one.declare("q", auto_delete=True)
    other = world.connect()
    first, _ = one.consume("q"), other.consume("q")
    assert world.connect().consume("q", exclusive=True) == 403
    if world.cluster:
        world.reopen()
    one.call(one.routing.cancel, first)
    assert one.declare("q", passive=True) == ("q", 0, 1)
    other.close()
    assert one.publish("", "q") is False


def test_temporary_queues_end_after_a_crash_without_a_request(world, one):
    one.declare("mine", exclusive=True)
    one.declare("auto", auto_delete=True)
    one.declare("unused", x_expires=3000)
    one.consume("auto")
    world.reopen()
    other = world.connect()
    if world.cluster:
        for name in "bc":
            world.cluster.network.cut(name, "a")
        assert other.declare("mine", exclusive=True) == 320
    world.advance(2 * AMQP_OWNER_WAIT_S + 3)
    assert world.hosts[-1].broker.report().mailboxes == 0


def test_use_delays_the_expiry_of_a_queue(world, one):
    one.declare("q", x_expires=1000)
    world.advance(0.8)
    one.take("q")
    world.advance(0.8)
    source = one.consume("q")
    world.advance(2)
    one.call(one.routing.cancel, source)
    assert one.publish("", "q") is True
    world.advance(2.5)
    assert one.publish("", "q") is False


def test_length_limits_apply_to_each_protocol(one):
    one.declare("dead")
    one.declare("drops", x_max_length=2, **TO_DEAD)
    one.declare("rejects", x_max_length=2, x_overflow="reject-publish")
    assert one.burst([("", "drops")] * 4 + [("", "rejects")] * 3) == [True] * 6 + [False]
    replies = one.host.client().send_mixed(
        [(name, b"", b"n") for name in ("drops", "rejects", "rejects")]
    )
    assert [each.get("code") for each in replies] == [None, "MAILBOX_FULL", "MAILBOX_FULL"]
    assert one.bodies("drops") == [b"3", b"n"]
    assert [(each.message.payload, *deaths_of(each)) for each in one.take("dead")] == [
        (body, ("drops", "maxlen", 1)) for body in (b"0", b"1", b"2")
    ]
    one.take("rejects", None, 1)
    assert one.publish("", "rejects") is True


def test_messages_expire_into_dead_letters_after_a_restart(world, one):
    one.declare("dead")
    one.declare("q", x_message_ttl=1000, **TO_DEAD)
    one.burst([("", "q")] * 3)
    one.take("q", limit=1)
    world.reopen()
    world.advance(4)
    assert world.connect().bodies("dead") == [b"1", b"2"]


def test_expired_message_behind_the_first_is_not_delivered(world, one):
    one.declare("dead")
    one.declare("q", **TO_DEAD)
    one.publish("", "q", b"stays")
    one.publish("", "q", b"short", header_block(ttl=0.5))
    world.advance(1)
    assert one.bodies("q") == [b"stays"]
    world.advance(1)
    assert one.bodies("dead") == [b"short"]


def test_retry_circle_counts_and_one_without_rejection_ends(world, one):
    one.declare("work", x_dead_letter_exchange="amq.direct")
    one.declare("pause", x_message_ttl=200, x_dead_letter_exchange="")
    one.bind("pause", "amq.direct", "work")
    one.publish("", "work")
    one.publish("", "pause")
    for _ in range(3):
        (item,) = one.take("work", "dead")
        world.advance(0.3)
    assert deaths_of(item) == [("pause", "expired", 2), ("work", "rejected", 2)]
    assert one.declare("pause", passive=True) == ("pause", 0, 0)


def test_only_a_declared_queue_drops_what_amqp_rejects(one):
    client = one.host.client()
    client.command("MAILBOX.CREATE", {"name": "box"})
    one.declare("q")
    for name in ("box", "q"):
        one.publish("", name)
        assert one.take(name, "dead")
    assert client.command("MAILBOX.INFO.box:mq9-dead")["messages"] == 1
    assert client.command("MAILBOX.INFO.q:mq9-dead")["code"] == "MAILBOX_NOT_FOUND"

    one.publish("", "q")
    [message] = client.command("MSG.FETCH.q", {"group_name": "default"})["messages"]
    ack = {"group_name": "default", "msg_id": message["msg_id"], "outcome": "dead"}
    client.command("MSG.ACK.q", ack | {"reason": "a worker of mq9 cannot decode it"})
    assert client.command("MAILBOX.INFO.q:mq9-dead")["messages"] == 1


def test_delivery_limit_and_tasks(world, one):
    one.declare("dead")
    one.declare("q", x_delivery_limit=1, x_message_ttl=500, **TO_DEAD)
    client = one.host.client()
    failed = client.send("q", b"1", task="new")["task"]
    for count in (1, 1, 0):
        worker = world.connect()
        assert len(worker.take("q", None)) == count
        worker.close()
    expired = client.send("q", b"2", task="new")["task"]
    world.advance(1)
    assert [deaths_of(each)[0][1] for each in one.take("dead")] == ["delivery_limit", "expired"]
    assert [client.command(f"TASK.GET.q.{task}", {})["state"] for task in (failed, expired)] == [
        "failed",
        "canceled",
    ]
    assert client.command("MAILBOX.INFO.q")["messages"] == 0


def test_dead_letters_wait_for_the_grants_of_their_author(world):
    lines = ["ann may manage, send, receive q", "bob may manage, receive dead", "ann may send dead"]
    world.grant(*lines[:2])
    ann, bob = world.connect("ann"), world.connect("bob")
    bob.declare("dead")
    assert ann.declare("q", **TO_DEAD) == 403
    world.grant(*lines)
    ann.declare("q", **TO_DEAD)
    ann.publish("", "q")
    world.grant(*lines[:2])
    ann.take("q", "dead")
    assert bob.bodies("dead") == []
    world.grant(*lines)
    world.advance(1.1)
    assert bob.bodies("dead") == [b"m"]


@pytest.mark.parametrize("exchange", ["", "amq.fanout"])
def test_priorities_are_relative_to_the_maximum_of_each_queue(one, exchange):
    for name, maximum in (("small", 2), ("large", 10)):
        one.declare(name, x_max_priority=maximum)
        one.bind(name, "amq.fanout")
    for priority in (b"0", b"1", b"2"):
        one.publish(
            exchange, "small", priority, b"NATS/1.0\r\namqp-priority: %b\r\n\r\n" % priority
        )
    assert one.bodies("small") == [b"2", b"1", b"0"]
    assert one.bodies("large") == ([b"0", b"1", b"2"] if exchange else [])


def test_a_waiting_consumer_gets_a_burst_above_the_length(world, one):
    one.declare("q", x_max_length=2, x_queue_leader_locator="client-local")
    source = one.consume("q")
    one.port.reader(source.address, source.group).fetch(
        FeedFetch(1, tiers=ALL_TIERS, waits=True, room=5), lambda _: None
    )
    world.advance(0)
    one.burst([("", "q")] * 10)
    assert len(one.take("q", limit=5)) == 5
    world.advance(AMQP_ROOM_S + 0.2)  # the consumer does not ask again
    assert one.bodies("q") == [b"8", b"9"]
