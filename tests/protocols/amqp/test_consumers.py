"""What consumers get: before the limits of their queue, evenly, and in time. differential/ compares the rest with RabbitMQ."""

import json
import random
from contextlib import closing
from typing import Any

import pytest
from pamqp.commands import Basic, Channel, Confirm, Queue, Tx

from mq9.common.config.limits import AMQP_AWAITED_TASKS_MAX, AMQP_ROOM_S
from tests.policy.guards import ScriptedGuard
from tests.protocols.amqp.queues import burst, numbers, with_queue
from tests.protocols.amqp.simulated import Port, bodies, publication
from tests.support.later import EVE_KEY

LIMITS: dict[str, dict[str, Any]] = {
    "drop": {"x-max-length": 3},
    "reject": {"x-max-length": 3, "x-overflow": "reject-publish"},
    "drop bytes": {"x-max-length-bytes": 6},
    "reject bytes": {"x-max-length-bytes": 6, "x-overflow": "reject-publish"},
    "queue ttl": {"x-message-ttl": 0},
    "message ttl": {},
}


@pytest.mark.parametrize("limit", LIMITS)
def test_consumer_with_capacity_comes_before_the_limits(amqp: Port, limit: str) -> None:
    publisher, worker = with_queue(amqp, **LIMITS[limit]), amqp()
    worker.consume("jobs", no_ack=True)
    amqp.advance(2 * AMQP_ROOM_S)
    assert not publisher.send(burst(600, expiration="0" if limit == "message ttl" else None))
    amqp.advance(0.1)
    assert numbers(worker.take()) == list(range(600))


@pytest.mark.parametrize(
    ("limit", "left"),
    [("drop", [7, 8, 9]), ("drop bytes", [7, 8, 9]), ("reject", [2, 3, 4]), ("queue ttl", [])],
)
def test_limits_apply_beyond_the_prefetch(amqp: Port, limit: str, left: list[int]) -> None:
    publisher, worker = with_queue(amqp, **LIMITS[limit]), amqp()
    worker.consume("jobs", 2)
    publisher.send(burst(10))
    amqp.advance(0.1)
    assert (numbers(worker.take()), numbers(publisher.consume("jobs"))) == ([0, 1], left)


@pytest.mark.parametrize("limit", LIMITS)
def test_capacity_from_acknowledgements_comes_before_the_limits(amqp: Port, limit: str) -> None:
    """The second fetch of the worker begins to wait while it has capacity for only one message."""
    publisher, worker = with_queue(amqp, **LIMITS[limit]), amqp()
    worker.consume("jobs", 10)
    for count in (9, 10):
        publisher.send(burst(count, expiration="0" if limit == "message ttl" else None))
        amqp.advance(0.1)
        assert numbers(worker.take()) == list(range(count))
        worker.send(Basic.Ack(0, multiple=True))
        amqp.advance(0.1)


def test_capacity_of_a_closed_connection_ends(amqp: Port) -> None:
    publisher, worker = with_queue(amqp, **LIMITS["drop"]), amqp()
    worker.consume("jobs")
    worker.disconnect()
    publisher.send(burst(10))
    for _ in range(3):
        amqp.advance(AMQP_ROOM_S)
    assert numbers(publisher.consume("jobs")) == [7, 8, 9]


def test_idle_workers_get_equal_parts_of_a_burst(amqp: Port) -> None:
    publisher, workers = with_queue(amqp), [amqp() for _ in range(4)]
    for each in workers:
        each.consume("jobs", 10)
    publisher.send(burst(8))
    assert [len(each.take()) for each in workers] == [2, 2, 2, 2]


@pytest.mark.parametrize(
    ("arguments", "headers"), [({}, None), ({"x-queue-type": "quorum"}, {"x-delivery-count": 1})]
)
def test_only_a_quorum_queue_counts_deliveries(
    amqp: Port, arguments: dict[str, Any], headers: Any
) -> None:
    program = with_queue(amqp, **arguments, **{"x-quorum-initial-group-size": 3})
    program.consume("jobs")
    program.send(burst(1))
    assert program.call(Basic.Nack(1)).properties.headers == headers


def test_late_acknowledgement_does_not_reach_a_new_queue(amqp: Port) -> None:
    program = amqp()
    for payload in (b"old", b"new"):
        program.call(Queue.Delete(0, "jobs"))
        program.fill("jobs", payload)
        program.call(Basic.Get(0, "jobs"))
    program.send(Basic.Ack(1), Basic.Nack(2))
    assert bodies(program.consume("jobs")) == [b"new"]


@pytest.mark.parametrize("is_of_queue", [True, False])
def test_consumer_timeout_closes_the_channel(amqp: Port, is_of_queue: bool) -> None:
    timeout: Any = {"x-consumer-timeout": 5000}
    program = with_queue(amqp, **(timeout if is_of_queue else {}))
    program.consume("jobs", arguments={} if is_of_queue else timeout)
    program.send(burst(1), Basic.Qos(0, 0))
    amqp.advance(4)
    program.send(Basic.Ack(1), burst(1))
    amqp.advance(4)
    assert not program.take()
    amqp.advance(2)
    assert [(each.name, each.reply_code) for each in program.take()] == [("Channel.Close", 406)]
    assert numbers(amqp().consume("jobs")) == [0]


def test_next_single_consumer_follows_a_lost_connection(amqp: Port) -> None:
    publisher, first, second = (
        with_queue(amqp, **{"x-single-active-consumer": True}),
        amqp(),
        amqp(),
    )
    first.consume("jobs", 1)
    second.consume("jobs")
    publisher.send(burst(3))
    amqp.advance(1)
    assert (numbers(first.take()), second.take()) == ([0], [])
    first.disconnect()
    amqp.advance(1)
    assert numbers(second.take()) == [0, 1, 2]


def test_transaction_ends_with_its_channel(amqp: Port) -> None:
    program = with_queue(amqp)
    program.send(burst(1), Basic.Get(0, "jobs"), Tx.Select(), Basic.Ack(1), burst(5))
    assert program.link._session.incomplete_bytes > 0
    program.send(Channel.Close(200, "", 0, 0))
    assert (program.link._session.incomplete_bytes, numbers(amqp().consume("jobs"))) == (0, [0])


@pytest.mark.slow
def test_large_transaction_keeps_its_order(amqp: Port) -> None:
    program = with_queue(amqp)
    assert [each.name for each in program.send(Tx.Select(), burst(3000), Tx.Commit())] == [
        "Tx.SelectOk",
        "Tx.CommitOk",
    ]
    assert numbers(program.consume("jobs")) == list(range(3000))


@pytest.mark.parametrize(
    "value",
    ["line\n" * 26_000, "x" * 130_000, bytearray(random.Random(1).randbytes(130_000))],
    ids=type,
)
def test_headers_can_fill_a_frame(amqp: Port, value: Any) -> None:
    program = amqp()
    for queue in ("jobs", "copy"):
        program.call(
            Queue.Declare(
                queue=queue,
                arguments={"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "copy"},
            )
        )
        program.call(Queue.Bind(0, queue, "amq.fanout"))
    assert not program.send(
        *publication("jobs", headers={"trace": value}),
        *publication("", b"y", "amq.fanout", headers={"trace": value}),
    )
    messages = program.consume("jobs")
    program.send(Basic.Reject(1, requeue=False))
    amqp.advance(1)
    messages += program.consume("copy")
    assert [each.properties.headers["trace"] == value for each in messages] == [True] * 4


CARD = "4111 1111 1111 1111"


@pytest.mark.parametrize(
    "headers",
    [
        {"note": f"first line\n{CARD}"},
        {"my note": CARD},
        {"note": {"inner": [1, CARD]}, "0" * 49: 1},
        {"note": [int(CARD.replace(" ", ""))]},
        {"note": bytearray(b"\xff" + CARD.encode())},
    ],
)
def test_content_policy_reads_each_header(amqp: Port, headers: dict[str, Any]) -> None:
    amqp.scene.grant("eve may send, receive, manage jobs", "check jobs card=reject")
    program = amqp(EVE_KEY)
    program.fill("jobs")
    assert not program.send(*publication("jobs", headers={"note": ["no\ncard"]}))
    assert "POLICY_VIOLATION" in program.call(*publication("jobs", headers=headers)).reply_text


def test_burst_through_an_exchange_waits_for_a_guard(amqp: Port) -> None:
    amqp.scene.grant(
        "eve may send, receive, manage, publish, subscribe >", "check jobs guard=shield"
    )
    program, texts = amqp(EVE_KEY), [b"%d" % number for number in range(5)]
    for queue in ("jobs", "copy"):
        program.fill(queue)
        program.call(Queue.Bind(0, queue, "amq.fanout"))
    with closing(ScriptedGuard(amqp.scene.host)) as guard:
        program.send(*[frame for text in texts for frame in publication("", text, "amq.fanout")])
        amqp.advance(1)
    assert bodies(program.consume("jobs")) == bodies(program.consume("copy")) == texts
    assert len(guard.seen) == len(texts)


def test_dead_letter_waits_for_the_guard_of_its_queue(amqp: Port) -> None:
    amqp.scene.grant("eve may send, receive, manage >", "check copy guard=shield")
    program = amqp(EVE_KEY)
    program.fill("copy")
    arguments = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "copy"}
    program.call(Queue.Declare(queue="jobs", arguments=arguments))
    program.send(*publication("jobs", b"please reject"), *publication("jobs", b"fine"))
    program.consume("jobs")
    program.send(Basic.Nack(2, multiple=True, requeue=False))
    amqp.advance(1)
    with closing(ScriptedGuard(amqp.scene.host)):
        amqp.advance(10)
    assert bodies(program.consume("copy")) == [b"fine"]


def submit(number: int) -> list[Any]:
    return publication(
        "jobs", b"1", reply_to="results", correlation_id=str(number), headers={"mq9-task": "new"}
    )


def test_result_ends_the_task_of_a_consumer_without_acks(amqp: Port) -> None:
    caller, worker = with_queue(amqp), amqp()
    caller.fill("results")
    caller.consume("results")
    worker.consume("jobs", no_ack=True)
    assert not caller.send(*submit(1))
    [task] = worker.take()
    assert not worker.send(
        *publication(task.properties.reply_to, b"6"), *publication(task.properties.reply_to, b"7")
    )
    assert bodies(caller.take()) == [b"6"]
    caller.send(*submit(2))
    worker.send(Channel.Close(200, "", 0, 0))
    assert len(amqp().consume("jobs")) == 1


@pytest.mark.parametrize("confirms", [True, False])
def test_too_many_open_tasks_lose_no_result(amqp: Port, confirms: bool) -> None:
    """The fixture permits five subscriptions."""
    caller, worker = with_queue(amqp), amqp()
    caller.fill("results")
    caller.consume("results")
    if confirms:
        caller.call(Confirm.Select())
    caller.link._session.awaited_tasks = earlier = AMQP_AWAITED_TASKS_MAX - 7
    replies = [reply for number in range(8) for reply in caller.send(*submit(number))]
    assert (
        replies[-1].name == "Basic.Nack"
        if confirms
        else replies[-1].properties.headers["task-state"] == "rejected"
    )
    for task in worker.consume("jobs"):
        worker.send(
            *publication(task.properties.reply_to, b"6"), Basic.Ack(task.method.delivery_tag)
        )
    assert list(map(json.loads, bodies(caller.take()))) == [6] * 7
    assert caller.link._session.awaited_tasks == earlier
