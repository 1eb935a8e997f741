"""An event visits only the waiting requests that it can serve, and these keep their positions."""

import cProfile
import random
from collections.abc import Callable
from contextlib import closing

import pytest

from mq9.common.config.limits import FETCH_MESSAGES_MAX, UNACKED_PER_GROUP_MAX
from tests.mailbox.reading.tagged import TaggedBox, box
from tests.mailbox.reading.workers import Worker

__all__ = ["box"]

FEW, MANY = 5, 40


def count_calls(action: Callable[[], None]) -> int:
    """Return the fewest calls in a run of an action. Other threads and finalizers can add some."""
    action()
    action()
    counts = []
    for _ in range(3):
        with cProfile.Profile() as profile:
            action()
        counts.append(sum(entry.callcount for entry in profile.getstats()))
    return min(counts)


def calls_with_busy_workers(count: int) -> int:
    box = TaggedBox()
    with closing(box.broker):
        worker, *_ = [Worker(box.broker, 1) for _ in range(count)]
        box.send(*"x" * (count + 1))

        def finish_one() -> None:
            box.client.send("box", b"m")
            (msg_id,) = worker.ids()
            worker.request(msg_id)

        return count_calls(finish_one)


def test_busy_workers_cost_a_message_nothing() -> None:
    assert calls_with_busy_workers(MANY) < 1.1 * calls_with_busy_workers(FEW)


def calls_with_tagged_readers(count: int, kind: str) -> int:
    box = TaggedBox()
    with closing(box.broker):
        workers = []
        for number in range(count):
            tags = ["all", f"t{number}"]
            group = "g" if kind == "one group" else f"g{number}"
            workers.append(
                Worker(box.broker, 1, group, {"fixed": tags} if kind == "fixed" else tags)
            )
            box.client.publish("MSG.FETCH.box", {"tags": f"without a group {number}"})

        def finish_one() -> None:
            msg_id = box.send("all,t0")
            assert workers[0].ids() == [msg_id]
            workers[0].request(msg_id)

        return count_calls(finish_one)


@pytest.mark.parametrize("kind", ["one group", "a group each", "fixed"])
def test_readers_of_other_tags_cost_a_message_nothing(kind: str) -> None:
    assert calls_with_tagged_readers(MANY, kind) < 1.2 * calls_with_tagged_readers(FEW, kind)


def test_parked_readers_skip_the_messages_of_others(box: TaggedBox) -> None:
    workers = [Worker(box.broker, 1, tags=f"t{number}") for number in range(8)]
    reader = box.broker.client()
    reply = reader.publish("MSG.FETCH.box", {"tags": "t7"})
    box.send(*["other"] * 100)
    box.take_reads()
    msg_id = box.send("t7")
    assert workers[7].ids() == [reader.decode(reply)["messages"][0]["msg_id"]] == [msg_id]
    assert box.take_reads() < 10


def test_returned_message_wakes_only_its_readers(box: TaggedBox) -> None:
    worker, *_ = [Worker(box.broker, 2, tags=f"t{number}") for number in range(MANY)]
    msg_id = box.send("t0")
    assert worker.ids() == [msg_id]
    box.take_reads()
    worker.request(msg_id, b"-NAK")
    assert worker.ids() == [msg_id]
    assert box.take_reads() < 10


def test_parked_windows_learn_that_their_group_is_removed(box: TaggedBox) -> None:
    workers = [Worker(box.broker, 1, tags=tag) for tag in "aaabbb"]
    box.send(*"aaaa")
    assert sum(len(each.ids()) for each in workers) == 3
    box.command("GROUP.REMOVE.box", group_name="g")
    box.send("for nobody")
    assert {each.client.decode(each.reply)["code"] for each in workers} == {"GROUP_NOT_FOUND"}


@pytest.mark.slow
def test_search_that_frees_a_full_group_skips_nothing(box: TaggedBox) -> None:
    """The urgent tier is served before the search finds the expired message."""
    expiring_ids = [box.send("x", ttl=ttl_s) for ttl_s in (1, 3, 5)]
    assert box.fetch() == expiring_ids
    while capacity := min(UNACKED_PER_GROUP_MAX - box.group.unacked_count, FETCH_MESSAGES_MAX):
        box.client.send_run("box", [(b"", b"x")] * capacity)
        box.fetch(count=capacity)
    for _ in range(FEW):
        box.client.publish("MSG.FETCH.box", {"tags": "none", "config": {"max_wait_ms": 10_000}})

    for tags, overtake_limit in (("a", 0), ("", 0), ("", 5)):
        box.command("MAILBOX.UPDATE.box", overtake_limit=overtake_limit)
        box.ack([expiring_ids.pop(0)], outcome="release")
        urgent_id = box.send("a", priority="urgent")
        assert box.group.unacked_count == UNACKED_PER_GROUP_MAX
        box.broker.clock.advance(2)
        assert Worker(box.broker, 1, tags=tags).ids() == [urgent_id]


@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 30))]
)
def test_message_goes_to_the_first_window_that_can_take_it(box: TaggedBox, seed: int) -> None:
    chance, size = random.Random(seed), 1 + (seed + 1) % 2
    filters = ("a", "", "b", "a", "", "c", "b")
    wanted = {Worker(box.broker, size, tags=tag): tag for tag in filters}
    line = list(wanted)
    held: dict[int, Worker] = {}
    tags: dict[int, str] = {}  # Those of the unacknowledged messages.
    for _ in range(150):
        if held and chance.random() < 0.55:
            msg_id, outcome = chance.choice(list(held)), chance.choice((b"", b"", b"", b"-NAK"))
            assert held.pop(msg_id).request(msg_id, outcome)["error"] == ""
            if not outcome:
                del tags[msg_id]
        else:
            tag = chance.choice(("", "a", "b", "c"))
            tags[box.send(tag) if tag else box.client.send("box", b"m")["msg_id"]] = tag
        for worker in list(line):
            capacity = size - list(held.values()).count(worker)
            free = [
                each for each in tags if each not in held and wanted[worker] in ("", tags[each])
            ]
            assert worker.ids() == free[:capacity]
            if free[:capacity]:
                held |= dict.fromkeys(free[:capacity], worker)
                line.append(line.pop(line.index(worker)))
