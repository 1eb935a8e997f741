"""The broker packs a completed task that has a session. Readers get the same replies, and the mailbox counts the bytes right."""

import random
from typing import Any

import pytest

from broker_node.storage.interface import Batch, Table
from broker_node.storage.layout import StepRow
from mq9.common.config.limits import OUTPUT_KEEP_S, PACK_BYTES_MAX, RECLAIM_TICK_S
from mq9.testing.broker import header_block
from tests.mailbox.leaps import leap
from tests.mailbox.mailbox_with_users import good
from tests.mailbox.tasks.commands import send
from tests.mailbox.tasks.task_mailboxes import Reply, TaskMailboxes
from tests.mailbox.tasks.tight_mailboxes import SPACE, TightMailboxes
from tests.mailbox.writing.large_files import File


def noise(chars: int, seed: int = 0) -> str:
    """A text that compresses to a little more than half."""
    return random.Random(seed).randbytes(chars // 2).hex()


ANSWER = noise(4000)


def step(value: Any) -> Reply:
    return {"kind": "step", "name": "model", "value": {"result": value, "parts": [value]}}


def begin(desk: TaskMailboxes) -> Reply:
    desk.grant("eve may send box", "eve may send talk")
    return desk.start(session="talk")


def complete(desk: TaskMailboxes, run: Reply) -> None:
    good(
        desk.call(
            "EMIT", run, "boss", fence=run["fence"], number=1, parts=[ANSWER[:2000], ANSWER[2000:]]
        )
    )
    good(desk.store(run, "first", step(ANSWER), state="completed", result=ANSWER))


def all_steps(desk: TaskMailboxes, run: Reply, limit: int = 1000) -> list[Reply]:
    steps: list[Reply] = []
    page = {"next": 0}
    while "next" in page:
        page = desk.steps(run, after=page["next"], limit=limit)
        assert 0 < len(page["steps"]) <= limit
        steps += page["steps"]
    return steps


def test_answer_is_stored_once_and_read_as_before(desk: TaskMailboxes) -> None:
    run = begin(desk)
    complete(desk, run)
    steps, size_bytes = all_steps(desk, run), desk.info()["bytes"]
    desk.wait(OUTPUT_KEEP_S)
    assert desk.info()["bytes"] < len(ANSWER) < size_bytes / 4
    desk.restart()
    assert all_steps(desk, run) == steps
    assert desk.status(run)["result"] == ANSWER
    assert [part["value"] for part in good(desk.call("STREAM", run))["parts"]] == [ANSWER]
    desk.check_nothing_stays()


def test_long_journal_keeps_its_pages_gaps_and_objects(desk: TaskMailboxes) -> None:
    run, file = begin(desk), File(parts=(b'{"result":', b'"long"}')).put(desk.boss)
    good(desk.store(run, "a", "b", "dropped", state="failed"))
    good(desk.call("RETRY", run, from_step="dropped"))
    run = desk.take()
    with_object = {"kind": "step", "name": "large", "value": file.reference()}
    good(desk.store(run, "c", with_object, header=header_block(object=file.header)))
    for size in (PACK_BYTES_MAX // 5, PACK_BYTES_MAX // 5, PACK_BYTES_MAX // 5, PACK_BYTES_MAX):
        good(desk.store(run, step(noise(size, size)), "small"))
    good(desk.update(run, "completed"))
    steps, sizes = all_steps(desk, run), [desk.info()["bytes"]]
    for _ in range(8):
        leap(desk.host.loop, RECLAIM_TICK_S, 1)
        assert all_steps(desk, run, limit=3) == steps
        sizes.append(desk.info()["bytes"])
    assert sizes[-1] == sizes[-2] < sizes[0] - PACK_BYTES_MAX // 2
    assert file.exists(desk.boss)
    desk.check_nothing_stays()


def test_packing_continues_after_a_restart(desk: TaskMailboxes) -> None:
    run = begin(desk)
    complete(desk, run)
    desk.restart()
    desk.wait(1)
    assert desk.info()["bytes"] < len(ANSWER)


def test_task_is_deleted_before_or_after_packing(desk: TaskMailboxes) -> None:
    for pause_s in (0, RECLAIM_TICK_S):
        run = begin(desk)
        complete(desk, run)
        leap(desk.host.loop, pause_s, 1)
        good(desk.call("DELETE", run, "boss"))
    desk.check_nothing_stays()


def test_failed_task_stays_as_a_retry_needs_it(desk: TaskMailboxes) -> None:
    run = begin(desk)
    good(desk.store(run, step(ANSWER), state="failed", result=ANSWER))
    desk.wait(1)
    good(desk.call("RETRY", run))
    assert desk.steps(desk.take())["steps"][0]["value"]["result"] == ANSWER


def test_task_with_a_corrupt_step_keeps_its_result_and_expires() -> None:
    with TaskMailboxes() as desk:
        run, store, batch = begin(desk), desk.host.broker.store, Batch()
        complete(desk, run)
        key, row = next(
            each
            for each in store.scan(Table.STEP, b"", b"\xff" * 64, 100)
            if each[0][8] == StepRow.STEP
        )
        batch.put(Table.STEP, key, row[:-1] + b"!")
        store.commit(batch)
        desk.wait(1)
        assert desk.call("STEPS", run, "boss")["code"] == "DATA_DAMAGED"
        assert desk.status(run)["result"] == ANSWER
        desk.check_nothing_stays()


@pytest.mark.slow
def test_packed_and_unpacked_tasks_are_evicted() -> None:
    with TightMailboxes() as desk:
        runs = []
        for number in range(30):
            runs.append(desk.begin(session="talk"))
            good(
                desk.store(
                    runs[-1], "first", step(noise(30_000, number)), state="completed", result=number
                )
            )
            desk.tick(RECLAIM_TICK_S * (number % 3 == 0))
        assert (desk.left_of(runs[0]), desk.left_of(runs[-1])) == ("trimmed", "all")
        desk.check_nothing_stays()


def test_full_mailbox_frees_no_row_twice() -> None:
    """A message that needs space makes the reclaimer pack at once, and then looks for tasks to trim."""
    with TightMailboxes() as desk:
        for number in range(3):
            good(
                desk.store(
                    desk.begin(session="talk"),
                    "first",
                    step(noise(20_000, number)),
                    state="completed",
                    result=1,
                )
            )
        desk.tick(0.002)
        send(desk.boss, b"x" * (SPACE - 10_000))
        for run in desk.ready():
            good(desk.update(run, "completed"))
        desk.check_nothing_stays()
