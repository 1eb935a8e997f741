"""Calls with several requests: live output, task groups, pages of schedules, and removals. A scripted broker answers."""

import asyncio
import hashlib
from datetime import UTC, datetime
from typing import Any

import pytest

from sdk.conformance.broker import ScriptedBroker, stored_message
from sdk.conformance.driver import Driver, DriverError
from sdk.conformance.scripted_calls import OK, broker, client, group_reply, items, task_reply
from sdk.conformance.sealed import TRANSLATOR, VECTORS
from tests.client.proxy import Proxy
from tests.support.nats_server import NatsServer

__all__ = ["broker", "client"]  # fixtures

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(60, func_only=True)]

SENT = {**OK, "msg_id": 1, "task": "t", "generation": 1}


def stream_reply(after: str, *parts: tuple[str, Any, int], **fields: Any) -> dict[str, Any]:
    items = [
        {"kind": kind, "value": value, "number": 1, "attempt": 1, "omitted": omitted}
        for kind, value, omitted in parts
    ]
    return {**OK, "parts": items, "next": after, "ended": False, **fields}


def commands(broker: ScriptedBroker) -> list[str]:
    return [request["subject"].removeprefix("$mq9.AI.") for request in broker.requests]


async def test_stream(client: Any, broker: ScriptedBroker) -> None:
    """Y6: the stream follows its cursor, also to another agent, and ends with the result or the failure."""
    broker.replies.extend(
        [
            stream_reply("n1", ("summary", "Hel", 2), ("part", "lo", 0), ("part", {"a": 1}, 0)),
            stream_reply("n2"),
            stream_reply("n3", ("restart", None, 0), ended=True, moved_to="other"),
            stream_reply("n4", ("part", "Hi", 0), ended=True),
            task_reply("completed", result="Hi"),
        ]
    )
    parts = await items(await (await client.task("box/t1")).stream())
    assert [(part.kind, part.fields.get("value"), part.omitted, part.text) for part in parts] == [
        ("summary", "Hel", 2, "Hel"),
        ("part", "lo", 0, "lo"),
        ("part", {"a": 1}, 0, ""),
        ("restart", None, 0, ""),
        ("part", "Hi", 0, "Hi"),
        ("result", "Hi", 0, ""),
    ]
    assert commands(broker) == ["TASK.STREAM.box.t1"] * 3 + [
        "TASK.STREAM.other.t1",
        "TASK.GET.other.t1",
    ]
    assert [request["body"].get("after") for request in broker.requests[:4]] == [
        None,
        "n1",
        "n2",
        "n3",
    ]
    assert all(request["body"]["max_wait_ms"] > 0 for request in broker.requests[:4])
    broker.replies.extend([stream_reply("n1", ended=True), task_reply("failed", reason="no model")])
    with pytest.raises(DriverError, match=r"TaskFailed: .*no model"):
        await items(await (await client.task("box/t2")).stream())


async def test_submit_many(client: Any, broker: ScriptedBroker) -> None:
    """Y7: each payload has its index. The client sends the next task before it has the reply for the previous one."""
    held: list[str] = []

    def answer(request: dict[str, Any]) -> Any:
        if "TASKGROUP.CREATE" in request["subject"]:
            return {**OK, "group": "g1", "duplicate": False}
        if request["headers"]["mq9-task-group"] == "g1.0" and not held:
            held.append(broker.reply_subjects[-1])
            return None
        return SENT

    broker.answer = answer
    submitting = asyncio.ensure_future(
        client.submit_many("box~token", [f"p{index}" for index in range(250)], timeout_s=20)
    )
    while not held or len(broker.requests) < 3:
        broker.received.clear()
        await broker.received.wait()
    await broker.respond(held[0], SENT)
    assert (await submitting).id == "box/g1"
    create, *sends = broker.requests
    assert create["body"] == {"count": 250}
    assert sorted((send["headers"]["mq9-task-group"], send["body"]) for send in sends) == sorted(
        (f"g1.{index}", f"p{index}") for index in range(250)
    )
    assert len(set(broker.ids[1:])) == 250


async def test_submit_many_after_a_failure(client: Any, broker: ScriptedBroker) -> None:
    """Y7: a group with `msg_id` stays, and the next call completes it. Another one is canceled, because its id is lost."""
    created, found = ({**OK, "group": "g1", "duplicate": duplicate} for duplicate in (False, True))
    full = {"error": "the mailbox is full", "code": "LIMIT_EXCEEDED"}
    for options, last in (({}, ["TASKGROUP.CANCEL.box.g1"]), ({"msg_id": "job"}, [])):
        broker.requests.clear()
        broker.replies.extend([created, full])
        with pytest.raises(DriverError, match="LIMIT_EXCEEDED"):
            await client.submit_many("box", ["x"], **options)
        assert commands(broker) == ["TASKGROUP.CREATE.box", "MSG.SEND.box", *last]
    ended = {"error": "canceled", "code": "TASK_ENDED"}
    for sent, replies in ((0, [SENT]), (1, []), (0, [ended])):
        broker.requests.clear()
        broker.replies.extend([found, group_reply(0, count=1, sent=sent), *replies])
        assert (await client.submit_many("box", ["x"], msg_id="job")).id == "box/g1"
        assert commands(broker) == ["TASKGROUP.CREATE.box", "TASKGROUP.GET.box.g1"] + [
            "MSG.SEND.box"
        ] * len(replies)


async def test_submit_many_sends_nothing(client: Any, broker: ScriptedBroker) -> None:
    """Y7, V6: with an invalid payload or an unknown recipient, not even the group is created."""
    with pytest.raises(DriverError, match="INVALID_REQUEST"):
        await client.submit_many("box", ["x", {"$number": "nan"}])
    with pytest.raises(DriverError, match="NO_KEY"):
        await client.submit_many("box", ["x"], seal_for="nobody")
    assert not broker.requests


async def test_results_of_a_group(client: Any, broker: ScriptedBroker) -> None:
    """Y8: tasks come in the order of their ends, and results in that of the payloads. A missing result is a failure."""
    pages = {
        0: group_reply(1, 2),
        1: group_reply(2, 0, ended=True),
        2: group_reply(3, 1, ended=True, states={"completed": 3}),
    }
    tasks = {f"t{index}": task_reply("completed", result=index * 10) for index in range(3)}

    def answer(request: dict[str, Any]) -> Any:
        if "TASKGROUP.GET.box.g1" in request["subject"]:
            return pages[request["body"].get("after", 0)]
        return tasks.get(request["subject"].rpartition(".")[2], OK)

    broker.answer = answer
    group = await client.task_group("box/g1")
    assert [(task.index, task.id) for task in await items(await group.as_completed())] == [
        (n, f"box/t{n}") for n in (2, 0, 1)
    ]
    assert await group.results() == [0, 10, 20]
    tasks["t0"] = task_reply("failed", reason="no model")
    with pytest.raises(DriverError, match=r"TaskFailed: .*no model"):
        await group.results()
    pages[0] = group_reply(1, 2, sent=1, ended=True, canceled=True, states={"completed": 1})
    with pytest.raises(DriverError, match="TaskFailed"):
        await group.results()
    assert (await group.status()).fields == {
        "count": 3,
        "sent": 1,
        "states": {"completed": 1},
        "ended": True,
        "canceled": True,
    }
    await group.cancel("too late")
    assert (commands(broker)[-1], broker.requests[-1]["body"]) == (
        "TASKGROUP.CANCEL.box.g1",
        {"reason": "too late"},
    )


async def test_sealed_group(
    sdk: Driver, client: Any, broker: ScriptedBroker, nats_server: NatsServer
) -> None:
    """Y3: the ids of the sealed tasks follow from the id of their group, so the broker cannot exchange their results."""
    broker.replies.extend([{**OK, "group": "g1", "duplicate": False}, SENT, SENT])
    group = await client.submit_many("box", ["a", 7], seal_for="translator", msg_id="job")
    key_id, group_id = VECTORS["key_ids"]["new"], hashlib.sha256(b"job").hexdigest()[:32]
    first_ids = [
        hashlib.sha256(f"{group_id}.{index}".encode()).hexdigest()[:32] for index in range(2)
    ]
    assert group.id == f"box/g1.{key_id}.{group_id}"
    sends = sorted(broker.requests[1:], key=lambda send: send["headers"]["mq9-task-group"])
    broker.replies.append({**OK, "messages": [stored_message(send) for send in sends]})
    messages = await (await sdk.connect(nats_server.url, **TRANSLATOR)).query("box")
    assert [(each.payload, each.sealed_id) for each in messages] == list(
        zip((b"a", b"7"), first_ids, strict=True)
    )
    # a program can pass the headers on
    assert not any("mq9-task-group" in each.headers for each in messages)
    broker.replies.append(group_reply(2, 0, 1, count=2, sent=2, ended=True))
    tasks = await items(await (await client.task_group(group.id)).as_completed())
    assert [task.id for task in tasks] == [
        f"box/t{index}.{key_id}.{first_ids[index]}" for index in range(2)
    ]


async def test_move_a_task_and_list_schedules(client: Any, broker: ScriptedBroker) -> None:
    """Y9: a delayed task gets a delay or a time. The list of schedules has all pages."""
    task = await client.task("box/t1")
    broker.replies.extend([{**OK, "due_ms": 5}] * 2)
    assert [
        await task.move(delay_s=1.5),
        await task.move(at=datetime.fromtimestamp(1_900_000_000, UTC)),
    ] == [5, 5]
    assert commands(broker) == ["TASK.MOVE.box.t1"] * 2
    assert [request["body"] for request in broker.requests] == [
        {"delay": 1.5},
        {"at": 1_900_000_000},
    ]
    broker.replies.extend(
        {**OK, "schedules": [{"name": name}], "next": after}
        for name, after in (("a", "a"), ("b", ""))
    )
    assert [schedule.name for schedule in await client.schedule_list("box~token")] == ["a", "b"]
    assert broker.requests[-1]["body"]["after"] == "a"


async def test_removal_with_a_lost_reply(
    sdk: Driver, nats_server: NatsServer, broker: ScriptedBroker
) -> None:
    """T5: "not found" means success for schedules and webhooks too, but not for a delayed message, which may be due."""
    removals = (
        ("schedule_remove", "SCHEDULE", "a"),
        ("webhook_remove", "WEBHOOK"),
        ("delayed_cancel", "MESSAGE", "d1"),
    )
    async with Proxy(nats_server.port) as proxy:
        client = await sdk.connect(proxy.url, reconnect_delay_s=0.02, timeout_s=20)
        for call, kind, *arguments in removals:
            broker.received.clear()
            broker.replies.extend([None, {"error": "not found", "code": f"{kind}_NOT_FOUND"}])
            removing = asyncio.ensure_future(getattr(client, call)("box~token", *arguments))
            await broker.received.wait()
            proxy.cut()
            [result] = await asyncio.gather(removing, return_exceptions=True)
            assert getattr(result, "code", result) == (
                "MESSAGE_NOT_FOUND" if call == "delayed_cancel" else None
            )
            assert not broker.replies
        await client.close()
