"""Idle workers cost an event nothing, and are served in order."""

from collections import deque
from typing import Any

import pytest

from mq9.testing.broker import header_block
from tests.mailbox.reading.tagged import TaggedBox, box
from tests.mailbox.reading.workers import Worker
from tests.support.growth import FEW, check_no_growth

__all__ = ["box"]


@pytest.mark.parametrize(
    ("headers", "key_limit"),
    [({}, 0), ({"task": "new"}, 0), ({"tags": "a"}, 0), ({"tags": "a", "fair_key": "k"}, 1)],
)
def test_idle_windows_cost_a_message_nothing(
    box: TaggedBox, headers: dict[str, Any], key_limit: int
) -> None:
    box.command("MAILBOX.UPDATE.box", key_limit=key_limit)
    line: deque[Worker] = deque()

    def serve_next() -> None:
        msg_id = box.client.send("box", b"m", **headers)["msg_id"]
        assert line[0].ids() == [msg_id]
        line[0].request(msg_id)
        line.rotate(-1)

    check_no_growth(
        lambda _: line.append(Worker(box.broker, 1, tags=headers.get("tags"))), serve_next
    )


def test_idle_long_polls_cost_a_message_nothing(box: TaggedBox) -> None:
    client = box.broker.client()
    replies: deque[bytes] = deque()

    def poll(_number: int = 0) -> None:
        body = {"group_name": "g", "config": {"hold": True}}
        replies.append(client.publish("MSG.FETCH.box", body))
        box.broker.loop.run()

    def serve_next() -> None:
        msg_id = box.send("a")
        assert client.decode(replies.popleft())["messages"][0]["msg_id"] == msg_id
        box.ack([msg_id])
        poll()

    check_no_growth(poll, serve_next)


def test_workers_of_several_versions_share_one_line(box: TaggedBox) -> None:
    workers = [Worker(box.broker, 2, version=version) for version in "aabacb"]
    for worker in 2 * workers:
        msg_id = box.send("a")
        assert worker.ids() == [msg_id]


def test_silent_workers_cost_nothing_and_keep_their_positions(box: TaggedBox) -> None:
    silent: list[Worker] = []
    alive = Worker(box.broker, 1)

    def add_silent(_number: int) -> None:
        silent.append(Worker(box.broker, 1))
        silent[-1].client.presence.is_silent = True

    def serve(worker: Worker = alive) -> None:
        msg_id = box.client.send("box", b"m")["msg_id"]
        assert worker.ids() == [msg_id]
        worker.request(msg_id)

    check_no_growth(add_silent, serve)
    for worker in reversed(silent[:FEW]):
        worker.client.presence.on_life()
    for worker in (*silent[:FEW], alive):
        serve(worker)


@pytest.mark.parametrize("outcome", [b"", b"-NAK"])
def test_idle_groups_cost_an_outcome_nothing(box: TaggedBox, outcome: bytes) -> None:
    worker = Worker(box.broker, 1)
    box.send(*"a" * 12)

    def finish_one() -> None:
        [msg_id] = worker.ids()
        worker.request(msg_id, outcome)

    check_no_growth(lambda number: Worker(box.broker, 20, f"idle{number}"), finish_one)


@pytest.mark.parametrize("has_new_message", [False, True])
def test_events_of_one_moment_wake_all_their_groups(box: TaggedBox, has_new_message: bool) -> None:
    workers = [Worker(box.broker, 2, f"g{number}") for number in range(FEW)]
    box.send("a")
    assert [each.ids() for each in workers] == [[1]] * FEW
    if has_new_message:
        box.client.publish("MSG.SEND.box", b"m", header_block(tags="a"))
    for each in workers[:2]:
        box.broker.broker.on_command(each.client, each.subjects[1], b"", b"", b"-NAK")
    box.broker.loop.run()
    new = [2] if has_new_message else []
    assert [sorted(each.ids()) for each in workers] == [[1, *new]] * 2 + [new] * (FEW - 2)
