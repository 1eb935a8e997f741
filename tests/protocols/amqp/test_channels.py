"""Publishing and consuming, frame by frame."""

from typing import Any

import pytest
from pamqp.commands import Basic, Channel, Confirm, Connection, Queue, Tx
from pamqp.heartbeat import Heartbeat

from broker_node.protocols.amqp.replies import REPLY_QUEUE
from mq9.common.config.limits import AMQP_UNCONFIRMED_MAX
from tests.cluster.in_process_cluster import ClusterBroker
from tests.protocols.amqp.simulated import Port, Program, bodies, encoded, publication
from tests.support.later import BOSS_KEY, EVE_KEY

in_cluster = pytest.mark.parametrize("amqp", ["a"], indirect=True)


def cluster_of(amqp: Port) -> Any:
    assert isinstance(amqp.scene.host, ClusterBroker)
    return amqp.scene.host.cluster


def test_return_comes_before_the_confirmation(amqp: Port) -> None:
    program = amqp()
    program.fill("jobs", b"without a tag")
    program.call(Confirm.Select())
    assert dict(program.call(*publication("jobs") * 3)) == {"delivery_tag": 3, "multiple": True}
    returned, ack = program.send(*publication("nowhere", b"lost", mandatory=True))
    assert (returned.method.reply_code, returned.body, ack.name, ack.delivery_tag) == (
        312,
        b"lost",
        "Basic.Ack",
        4,
    )
    assert program.send(*publication("jobs"), Queue.Declare(passive=True))[-1].message_count == 5


@in_cluster
def test_confirmation_covers_no_message_that_waits(amqp: Port) -> None:
    cluster, program = cluster_of(amqp), amqp()
    program.fill("jobs", b"1")
    program.call(Confirm.Select())
    cluster.remove_leader(cluster.slot("jobs"))
    ack = program.call(*publication("jobs"), *publication(f"{REPLY_QUEUE}.gone"))
    assert dict(ack) == {"delivery_tag": 2, "multiple": False}
    amqp.advance(60)
    assert [(each.name, each.delivery_tag) for each in program.take()] == [("Basic.Nack", 1)]
    cluster.elect(cluster.slot("jobs"), "b")


@pytest.mark.slow
def test_publisher_continues_after_its_limit(amqp: Port) -> None:
    program, count = amqp(), 2 * AMQP_UNCONFIRMED_MAX + 1
    program.fill("jobs")
    assert (
        program.call(
            encoded(*publication("jobs")) * count, Queue.Declare(passive=True)
        ).message_count
        == count
    )


def test_urgent_message_overtakes_beyond_the_prefetch(amqp: Port) -> None:
    program = amqp()
    program.call(Queue.Declare(queue="jobs", arguments={"x-max-priority": 10}))
    program.send(
        *(frame for each in (b"", b"2" * 9000, b"3", b"4") for frame in publication("jobs", each))
    )
    assert bodies(program.consume("jobs", 2)) == [b"", b"2" * 9000]
    assert not program.send(
        *publication("jobs", b"now", priority=9),
        *publication("jobs", priority=9, expiration="1000"),
    )
    amqp.advance(2)
    assert bodies(program.send(Basic.Ack(2, multiple=True))) == [b"now", b"3"]


@pytest.mark.parametrize("product", ["test", "py-amqp"])
def test_consumers_share_the_prefetch_of_the_channel(amqp: Port, product: str) -> None:
    program, is_global = amqp(product=product), product == "test"
    program.fill("one", *[b"1"] * 9)
    program.fill("two", *[b"2"] * 9)
    if isinstance(amqp.scene.host, ClusterBroker):  # one queue answers faster
        cluster_of(amqp).move(cluster_of(amqp).slot("one"), "a")
    assert bodies(
        program.send(Basic.Qos(0, 1, is_global), Basic.Consume(0, "one"), Basic.Consume(0, "two"))
    ) == [b"1"]
    # none starves
    assert [program.call(Basic.Ack(tag)).body for tag in range(1, 9)].count(b"2") in range(2, 7)
    assert len(bodies(program.send(Basic.Qos(0, 3, is_global)))) == 2


@pytest.mark.parametrize(
    "end",
    [Basic.Nack(0, True), Basic.Recover(True), Channel.Close(200, "", 0, 0), Basic.Ack(9), None],
)
def test_unacknowledged_messages_return_in_order(amqp: Port, end: Any) -> None:
    first, second = amqp(), amqp()
    first.fill("jobs", b"1", b"2", b"3", b"4")
    assert [each.method.redelivered for each in first.consume("jobs")] == [False] * 4
    first.call(Basic.Cancel("jobs"), Basic.Ack(2), Basic.Reject(3, requeue=False))
    if end is None:
        first.disconnect()
    else:
        first.send(end)
    assert [(each.body, each.method.redelivered) for each in second.consume("jobs")] == [
        (b"1", True),
        (b"4", True),
    ]


def test_full_socket_leaves_messages_in_the_queue(amqp: Port) -> None:
    slow, other = amqp(), amqp()
    slow.fill("jobs")
    slow.consume("jobs", no_ack=True)
    slow.wire.is_full = True
    other.fill("jobs", b"1")
    other.fill("jobs", b"2", b"3")
    message = other.call(Basic.Get(0, "jobs", no_ack=True))
    assert (message.body, message.method.redelivered, message.method.message_count) == (
        b"2",
        False,
        1,
    )
    slow.wire.accept_all()
    assert bodies(slow.take()) == [b"1", b"3"]
    slow.disconnect()
    assert other.call(Basic.Get(0, "jobs")).name == "Basic.GetEmpty"


def test_consumers_without_prefetch_share_a_burst(amqp: Port) -> None:
    publisher, *workers = amqp(), amqp(), amqp()
    publisher.fill("jobs")
    assert not any(each.consume("jobs") for each in workers)
    publisher.fill("jobs", *[b"x"] * 20)
    assert [len(each.take()) for each in workers] == [10, 10]


@pytest.mark.parametrize("prefetch", [0, 1])
def test_deleted_queue_cancels_its_consumer(amqp: Port, prefetch: int) -> None:
    program, other = amqp(), amqp()
    program.fill("jobs", b"old")
    program.consume("jobs", prefetch)
    other.call(Queue.Delete(0, "jobs"))
    assert [(each.name, each.consumer_tag) for each in program.take()] == [("Basic.Cancel", "jobs")]
    other.fill("jobs", b"new")
    other.consume("jobs")
    assert not program.send(Basic.Ack(1))
    assert other.call(Basic.Nack(1)).method.redelivered


@in_cluster
@pytest.mark.parametrize("prefetch", [0, 1])
def test_consumer_follows_its_queue_without_repetitions(amqp: Port, prefetch: int) -> None:
    cluster, program = cluster_of(amqp), amqp()
    program.fill("jobs", b"1")
    program.consume("jobs", prefetch)
    cluster.move(cluster.slot("jobs"), "a")
    amqp.advance(1)
    assert bodies(program.send(Basic.Ack(1), *publication("jobs", b"2"))) == [b"2"]
    program.disconnect()
    assert bodies(amqp().consume("jobs")) == [b"2"]


def test_mistakes_get_their_codes(amqp: Port) -> None:
    amqp().fill("jobs")
    mistakes: list[tuple[int, list[Any]]] = [
        (404, [Basic.Get(0, "missing")]),
        (404, [Basic.Consume(0, "")]),
        (406, [Basic.Consume(0, "jobs", arguments={"x-priority": 1})]),
        (406, [Basic.Consume(0, REPLY_QUEUE)]),
        (406, publication("jobs", bytes(65_537))),
        (406, publication("jobs", expiration="soon")),
        (406, publication("jobs", user_id="boss")),
        (406, publication("jobs", reply_to=REPLY_QUEUE)),
        (406, publication("jobs", headers={"CC": "other"})),
        (406, publication("jobs", headers={"mq9-delay": "soon"})),
        (406, publication("jobs", headers={"mq9-dealy": "5"})),
        (406, [Tx.Commit()]),
        (406, [Tx.Select(), Confirm.Select()]),
        (504, [Channel.Open()]),
        (504, [encoded(Basic.Get(0, "jobs"), channel=2)]),
        (505, publication("jobs")[1:]),
        (506, [Basic.Consume(0, "jobs")] * 6),
        (530, [Basic.Consume(0, "jobs", "twice")] * 2),
        (540, [Basic.Qos(1)]),
        (540, [Basic.Publish(immediate=True)]),
    ]
    for code, frames in mistakes:
        program = amqp()
        assert program.send(*frames)[-1].reply_code == code, frames
        assert program.wire.is_closed == (code > 500)
        if code < 500:
            replies = program.send(
                *publication("jobs"), Channel.CloseOk(), Channel.Open(), Basic.Get(0, "jobs")
            )
            assert [each.name for each in replies] == ["Channel.OpenOk", "Basic.GetEmpty"]


def test_silent_client_is_closed(amqp: Port) -> None:
    silent, alive = amqp(heartbeat=2), amqp(heartbeat=2)
    for _ in range(5):
        amqp.advance(1)
        assert isinstance(alive.call(Heartbeat(), channel=0), Heartbeat)
    assert "missed heartbeats" in silent.take()[-1].reply_text
    assert alive.call(Connection.Close(200, "", 0, 0), channel=0).name == "Connection.CloseOk"


def test_nothing_is_served_before_the_login(amqp: Port) -> None:
    assert Program(amqp).call(b"AMQP\0\1\0\0").minor_version == 9
    assert Program(amqp).send(b"AMQP\0\0\x09\1", Channel.Open())[-1].reply_code == 530
    assert Program(amqp).send(b"AMQP\0\0\x09\1", Connection.Open(), channel=0)[-1].reply_code == 503
    amqp.scene.grant()
    guesser = Program(amqp)
    guesser.call(
        b"AMQP\0\0\x09\1",
        Connection.StartOk(response="\0token\0wrong"),
        Connection.TuneOk(),
        channel=0,
    )
    amqp.advance(5)
    assert guesser.call().reply_code == 403


def test_present_grants_decide(amqp: Port) -> None:
    amqp.scene.grant("eve may receive jobs")
    boss, eve = amqp(BOSS_KEY), amqp(EVE_KEY)
    boss.fill("jobs", b"1")
    assert amqp(EVE_KEY).call(*publication("jobs")).reply_code == 403
    assert bodies(eve.consume("jobs")) == [b"1"]
    amqp.scene.grant()
    boss.fill("jobs", b"2")
    assert [each.reply_code for each in eve.take()] == [403]
    assert bodies(boss.consume("jobs")) == [b"1", b"2"]
    amqp.scene.grant(has_eve=False)
    assert eve.wire.is_closed


def test_reply_to_borrows_no_rights(amqp: Port) -> None:
    amqp.scene.grant("eve may send jobs", "eve may receive mine")
    boss = amqp(BOSS_KEY)
    boss.fill("jobs")
    assert not amqp(EVE_KEY).send(
        *publication("jobs", reply_to="mine"), *publication("jobs", reply_to="payments")
    )
    amqp.scene.client().command(
        "MSG.SEND.jobs", b"", b"NATS/1.0\r\namqp-reply-to: payments\r\n\r\n"
    )
    assert [each.properties.reply_to for each in boss.consume("jobs")] == ["mine", None, None]


def test_direct_reply(amqp: Port) -> None:
    amqp.scene.grant("eve may send jobs")
    caller, server = amqp(EVE_KEY), amqp(BOSS_KEY)
    server.fill("jobs")
    caller.consume(REPLY_QUEUE, no_ack=True)
    caller.send(*publication("jobs", reply_to=REPLY_QUEUE))
    reply_to = server.consume("jobs")[0].properties.reply_to
    server.send(
        *publication(reply_to, b"answer", correlation_id="7", headers={"mq9-from": "forged"})
    )
    assert [
        (each.body, each.properties.correlation_id, each.properties.headers)
        for each in caller.take()
    ] == [(b"answer", "7", None)]
    assert amqp(EVE_KEY).call(*publication(reply_to)).reply_code == 403


@pytest.mark.parametrize("reply_to", [REPLY_QUEUE, "results"])
def test_result_of_a_task_reaches_its_caller(amqp: Port, reply_to: str) -> None:
    caller, worker = amqp(), amqp()
    worker.fill("jobs")
    caller.fill("results")
    caller.consume(reply_to, no_ack=True)
    for name in "abc":
        assert not caller.send(
            *publication(
                "jobs", reply_to=reply_to, correlation_id=name, headers={"mq9-task": "new"}
            )
        )
    first, second, _ = (each.properties.reply_to for each in worker.consume("jobs"))
    amqp.advance(100)
    assert not worker.send(
        *publication(first, b"[1]"),
        Basic.Ack(1),
        *publication(second, b"text"),
        Basic.Ack(2),
        Basic.Reject(3, False),
    )
    results = {
        each.properties.correlation_id: (each.properties.headers["task-state"], each.body)
        for each in caller.take()
    }
    assert results == {
        "a": ("completed", b"[1]"),
        "b": ("completed", b'"text"'),
        "c": ("failed", b"null"),
    }
    assert worker.call(*publication(first)).reply_code == 406


def test_invalid_or_late_result_completes_no_task(amqp: Port) -> None:
    worker, caller = amqp(), amqp.scene.host.client()
    worker.fill("jobs")
    task = caller.send("jobs", b"", task="new")["task"]
    failing = amqp()
    assert (
        failing.call(
            *publication(failing.consume("jobs")[0].properties.reply_to, b"\xff"), Basic.Ack(1)
        ).reply_code
        == 406
    )
    [message] = worker.consume("jobs")
    caller.command(f"TASK.CANCEL.jobs.{task}", {})
    assert not worker.send(*publication(message.properties.reply_to), Basic.Ack(1))
    assert "result" not in caller.command(f"TASK.GET.jobs.{task}", {})


@in_cluster
@pytest.mark.parametrize("prefetch", [0, 1])
def test_task_gets_a_result_after_a_move(amqp: Port, prefetch: int) -> None:
    cluster, worker, caller = cluster_of(amqp), amqp(), amqp.scene.host.client()
    worker.fill("jobs")
    task = caller.send("jobs", b"", task="new")["task"]
    messages = worker.consume("jobs", prefetch)
    cluster.move(cluster.slot("jobs"), "a")
    amqp.advance(1)
    while messages:
        message = messages.pop(0)
        messages += worker.send(
            *publication(message.properties.reply_to, b"7"), Basic.Ack(message.method.delivery_tag)
        )
    assert {"state": "completed", "result": 7}.items() <= caller.command(
        f"TASK.GET.jobs.{task}", {}
    ).items()
