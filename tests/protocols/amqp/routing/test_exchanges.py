"""Exchanges, bindings, and messages for several queues."""

from itertools import product

import pytest
from pamqp.commands import Exchange, Queue

from broker_node.base.coroutines import spawn
from broker_node.protocols.amqp.routing import model
from broker_node.protocols.amqp.routing.matching import Bindings
from broker_node.protocols.amqp.routing.model import Ask, Binding, Declared
from broker_node.protocols.amqp.routing.requests import RoutingExtension
from mq9.access.tenants import Names
from mq9.common.config.limits import AMQP_COPIES_BYTES_MAX
from mq9.testing.broker import header_block
from tests.protocols.amqp.routing.conftest import AmqpBrokers

QUEUES = ("q1", "q2", "q3", "q4")


def bind_all(connection, exchange="amq.fanout", key=""):
    for queue in QUEUES:
        connection.declare(queue)
        assert connection.bind(queue, exchange, key) == ()


def matches(pattern, words):
    if pattern[:1] == ("#",):
        return any(matches(pattern[1:], words[start:]) for start in range(len(words) + 1))
    return (
        pattern[0] in ("*", words[0]) and matches(pattern[1:], words[1:])
        if pattern and words
        else pattern == words
    )


def test_topic_patterns_match_like_the_definition():
    table, patterns = (
        Bindings(Declared({"type": "topic"})),
        [each for size in range(4) for each in product("ab*#", repeat=size)],
    )
    for pattern in patterns:
        table.add(Binding(b"q", key=".".join(pattern)))
    for removed in ([], patterns[::2], patterns[1::2]):
        for pattern in removed:
            table.remove(Binding(b"q", key=".".join(pattern)))
            patterns.remove(pattern)
        for words in (each for size in range(5) for each in product("ab", repeat=size)):
            assert {each.key for each in table.match([".".join(words)], ())} == {
                ".".join(each) for each in patterns if matches(each, words)
            }
    assert (table.by_queue, table.shares.used) == ({}, 0)


def test_deleted_queue_loses_hundreds_of_bindings(one):
    one.run(Exchange.Declare, exchange="news", exchange_type="direct")
    one.declare("q")
    for number in range(300):
        one.bind("q", "news", str(number))
    assert one.run(Exchange.Delete, exchange="news", if_unused=True) == 406
    one.run(Queue.Delete, queue="q")
    assert one.run(Exchange.Delete, exchange="news", if_unused=True) == ()


def test_exchanges_refuse_what_they_cannot_do(one):
    one.declare("q")
    assert (
        one.exchange("x", passive=True)
        == one.publish("x", "")
        == one.bind("q", "x")
        == one.bind("no", "amq.topic")
        == 404
    )
    assert (
        one.exchange("amq.x")
        == one.bind("q", "")
        == one.run(Exchange.Delete, exchange="amq.topic")
        == 403
    )
    assert (one.exchange("x", "x-delayed-message"), one.run(Exchange.Bind)) == (503, 403)
    assert one.exchange("x", internal=True, auto_delete=True) == one.bind("q", "x") == ()
    assert one.exchange("x") == one.exchange("y", arguments={"x-delayed-type": "topic"}) == 406
    assert one.run(Exchange.Delete, exchange="x", if_unused=True) == 406
    assert one.publish("x", "") == 403
    one.run(Queue.Delete, queue="q")
    assert one.exchange("x", passive=True) == 404


def test_bindings_are_durable_and_end_with_their_queue(world, one):
    bind_all(one, "amq.direct", "*")
    assert world.connect().publish("amq.direct", "k") is False
    world.reopen()
    one = world.connect()
    one.run(Queue.Unbind, queue="q1", exchange="amq.direct", routing_key="*")
    one.run(Queue.Delete, queue="q2")
    one.host.client().command("MAILBOX.REMOVE.q3")
    for queue in QUEUES:
        one.declare(queue)
    assert world.connect().publish("amq.direct", "*") is True
    assert [one.bodies(queue) for queue in QUEUES] == [[], [], [], [b"m"]]


def test_each_way_to_a_queue_keeps_the_order(one):
    bind_all(one, "amq.topic", "all")
    one.bind("q1", "amq.topic", "#")
    assert all(
        one.burst(
            [("amq.topic", "all"), ("", "q1"), ("amq.topic", "one"), ("amq.topic", "all")] * 5
        )
    )
    assert one.bodies("q1") == [b"%d" % number for number in range(20)]


def test_full_queue_keeps_no_message_from_the_others(one):
    bind_all(one)
    one.declare("short", x_max_length=2, x_overflow="reject-publish")
    one.bind("short", "amq.fanout")
    assert one.publish("amq.fanout", "", header=header_block(task="new")) == 406
    assert one.publish("amq.fanout", "", bytes(AMQP_COPIES_BYTES_MAX // 4)) == 406
    assert one.burst([("amq.fanout", "")] * 4) == [True, True, False, False]
    assert [one.bodies(queue) for queue in QUEUES] == [[b"0", b"1", b"2", b"3"]] * 4
    assert one.bodies("short") == [b"0", b"1"]


def test_an_exchange_lends_no_rights(world):
    lines = [
        "bob may subscribe amq.fanout",
        "bob may manage, receive *",
        "ann may publish amq.fanout",
        "ann may send q1",
    ]
    world.grant(*lines, "eve may send, manage *")
    ann, bob, eve = map(world.connect, ("ann", "bob", "eve"))
    bind_all(bob)
    assert (
        ann.publish("amq.fanout", "")
        == eve.publish("amq.fanout", "")
        == eve.bind("q1", "amq.fanout")
        == 403
    )
    assert (
        ann.declare("new")
        == ann.declare("q2")
        == ann.consume("q1")
        == ann.run(Queue.Purge, queue="q1")
        == 403
    )
    world.grant(*lines, "ann may send *")
    assert ann.publish("amq.fanout", "") is True
    assert (ann.declare("q1"), bob.declare("q1")) == (("q1", 0, 0), ("q1", 1, 0))
    world.grant(*lines[1:], "ann may send *")
    assert ann.publish("amq.fanout", "") is False


def test_tenants_have_their_own_queues_and_exchanges(world):
    acme, beta = world.connect(prefix="acme."), world.connect(prefix="beta.")
    bind_all(acme)
    assert (
        acme.publish("amq.fanout", ""),
        beta.publish("amq.fanout", ""),
        beta.publish("", "q1"),
    ) == (True, False, False)
    assert world.connect().bodies("acme.q1") == [b"m"]


def test_content_policy_and_audit_log_see_the_copies(tmp_path):
    world = AmqpBrokers(tmp_path, audit_retention_s=3600)
    world.grant(
        "ann may manage, send, receive, publish, subscribe >",
        "ann may receive $audit",
        "check q2 card=reject",
        "bob may send >",
    )
    ann = world.connect("ann")
    bind_all(ann)
    assert ann.publish("amq.fanout", "", b"4111 1111 1111 1111") == 406
    assert ann.publish("amq.fanout", "") is True
    assert [ann.bodies(queue) for queue in QUEUES] == [[b"m"]] * 4
    bob = world.connect("bob")
    assert bob.publish("amq.fanout", "") == 403
    bob.close()
    world.advance(1)
    events = ann.call(ann.port.call, b"AUDIT.READ.0", {}, dict)["events"]
    assert [each["result"] for each in events if each["command"] == "AMQP.PUBLISH"] == [
        "POLICY_VIOLATION",
        "ok",
    ]
    assert [
        (each["user"], each["mailbox"]) for each in events if each["command"] == "TRANSFER"
    ] == [("ann", q) for q in QUEUES]
    assert [(each["user"], each["subject"]) for each in events if each["command"] == "PUB"] == [
        ("bob", "amq.fanout")
    ]
    ann.close()
    world.close()


def test_bindings_of_exchanges_lend_no_rights(world):
    lines = [
        "bob may subscribe, publish, manage, receive >",
        "ann may publish first",
        "ann may send q1",
        "eve may manage own",
    ]
    world.grant(*lines)
    ann, bob, eve = map(world.connect, ("ann", "bob", "eve"))
    bob.exchange("first")
    bind_all(bob)
    assert eve.exchange("own", arguments={"alternate-exchange": "first"}) == 403
    assert (eve.exchange("own"), eve.run(Exchange.Bind, destination="own", source="first")) == (
        (),
        403,
    )
    assert bob.run(Exchange.Bind, destination="amq.fanout", source="first") == ()
    assert ann.publish("first", "") == 403
    world.grant(*lines, "ann may send *")
    assert ann.publish("first", "") is True


def test_alternate_exchange_is_in_the_tenant_of_its_owner(world):
    first, second = world.connect(prefix="a."), world.connect(prefix="b.")
    for each in (first, second):
        each.exchange("x", arguments={"alternate-exchange": "amq.fanout"})
        bind_all(each)
    world.reopen()
    first, second = world.connect(prefix="a."), world.connect(prefix="b.")
    assert first.publish("x", "") is True
    assert (first.bodies("q1"), second.bodies("q1")) == ([b"m"], [])


def test_new_queue_inherits_no_binding_after_a_crash(world, one):
    """The crash came before the exchange has removed the binding."""
    bind_all(one)
    exchange, port = (
        model.exchange_address(Names(""), "amq.fanout"),
        one.host.broker.parts[RoutingExtension].own_port,
    )
    (bindings,) = one.call(
        spawn,
        model.call(port, "ROUTE", exchange, Ask("amq.fanout", keys=[""]), list[list[Binding]]),
    )
    one.run(Queue.Delete, queue="q1")
    stale = next(each for each in bindings if each.queue == b"q1")
    assert not isinstance(
        one.call(
            spawn, model.call(port, "ADD", exchange, Ask("amq.fanout", binding=stale), object)
        ),
        int,
    )
    world.reopen()
    one = world.connect()
    one.declare("q1")
    assert one.publish("amq.fanout", "") is True
    assert [one.bodies(queue) for queue in QUEUES[:2]] == [[], [b"m"]]


@pytest.mark.slow
@pytest.mark.parametrize("world", ["cluster"], indirect=True)
@pytest.mark.parametrize("binds_again", [True, False])
def test_bind_of_a_deleted_queue_leaves_a_new_queue_alone(world, binds_again):
    """The queue is deleted and declared again, while the disk of its exchange is slow."""
    cluster = world.cluster
    exchange = model.exchange_address(Names(""), "news").decode()
    slot = cluster.slot(exchange)
    far, _ = cluster.leaders[slot]
    near = next(name for name in cluster.brokers if name != far)
    connections = [world.connect() for _ in range(9)]
    first, second, third = (each for each in connections if each.host is cluster[near])
    queue = cluster.address_at(near)
    first.exchange("news")
    first.declare(queue)

    replies = []
    commit = cluster[far].commits[slot]
    commit.pause(lambda: None)
    first.routing.run(Queue.Bind(queue=queue, exchange="news"), replies.append)
    second.routing.run(Queue.Delete(queue=queue), replies.append)
    assert third.declare(queue) == (queue, 0, 0)
    if binds_again:
        third.routing.run(Queue.Bind(queue=queue, exchange="news"), replies.append)
        cluster.run()
    commit.resume()
    cluster.run()

    assert {each.name for each in replies} == {"Queue.BindOk", "Queue.DeleteOk"}
    deletion = third.run(Exchange.Delete, exchange="news", if_unused=True)
    assert deletion == (406 if binds_again else ())
    third.publish("news", "")
    assert third.bodies(queue) == ([b"m"] if binds_again else [])


@pytest.mark.slow
def test_many_bindings_are_loaded_in_steps(world, one):
    one.declare("q")
    for number in range(1100):
        one.bind("q", "amq.direct", str(number))
    world.reopen()
    assert world.connect().burst(
        [("amq.direct", key) for key in ("0", "499", "500", "1099", "1100")]
    ) == [True] * 4 + [False]
