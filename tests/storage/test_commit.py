"""Group commit: order, atomicity, the thread of a commit, and the results of the completions after a
failure."""

import threading
from collections.abc import Iterator

import pytest

from broker_node.storage.commit import CHANGES_BUCKETS
from broker_node.storage.interface import Batch, Table
from mq9.common.config import limits
from mq9.errors import Mq9Error, error
from mq9.testing.broker import InProcessBroker
from mq9.testing.clock import ManualClock
from tests.storage.scripted_commit import ScriptedCommit


@pytest.fixture(params=["inline", "thread"])
def bench(request: pytest.FixtureRequest) -> Iterator[ScriptedCommit]:
    made = ScriptedCommit(request.param)
    yield made
    made.store.gate.set()
    made.commit.close()


def test_completion_runs_after_commit(bench: ScriptedCommit) -> None:
    def check(failure: Mq9Error | None) -> None:
        assert failure is None
        bench.completed.append((None, bench.stored()))

    bench.commit.batch.put(Table.MESSAGE, b"a", b"1")
    bench.commit.then(check)
    assert bench.completed == []
    assert bench.stored() == []
    bench.wait_for(1)
    assert bench.completed == [(None, ["a"])]


def test_changes_of_one_iteration_are_one_transaction(bench: ScriptedCommit) -> None:
    for number in range(100):
        bench.send(number)
    bench.wait_for(100)
    assert bench.store.commits == [100]
    assert bench.completed == [(None, number) for number in range(100)]


def test_changes_during_commit_go_into_next_one() -> None:
    bench = ScriptedCommit("thread")
    bench.store.gate.clear()
    bench.send("first")
    bench.loop.turn()
    assert bench.store.entered.wait(30)
    for number in range(5):
        bench.send(number)
    bench.store.gate.set()
    bench.wait_for(6)
    assert bench.store.commits == [1, 5]
    assert [name for _, name in bench.completed] == ["first", 0, 1, 2, 3, 4]
    bench.commit.close()


def test_completion_can_stage_changes(bench: ScriptedCommit) -> None:
    def chain(failure: Mq9Error | None, left: int) -> None:
        bench.completed.append((None, left))
        if left:
            bench.commit.batch.put(Table.MESSAGE, b"%d" % left, b"")
            bench.commit.then(chain, left - 1)

    bench.commit.then(chain, 5)
    bench.wait_for(6)
    assert [left for _, left in bench.completed] == [5, 4, 3, 2, 1, 0]
    assert bench.stored() == ["1", "2", "3", "4", "5"]
    bench.send("after it was idle")
    bench.wait_for(7)


def test_completion_without_changes_keeps_its_order(bench: ScriptedCommit) -> None:
    bench.send("change")
    bench.loop.turn()  # the commit of `change` runs or has returned, but its completion has not run
    bench.commit.then(bench.record, "nothing")
    bench.wait_for(2)
    assert bench.completed == [(None, "change"), (None, "nothing")]


@pytest.mark.slow
def test_size_of_transactions_is_bounded(bench: ScriptedCommit) -> None:
    for number in range(limits.COMMIT_OPS_MAX):
        bench.send(number)
    size = limits.COMMIT_BYTES_MAX // 8
    for number in range(40):
        bench.send(f"big{number}", size)
    expected = limits.COMMIT_OPS_MAX + 40
    bench.wait_for(expected)
    assert len(bench.store.commits) >= 8
    assert max(bench.store.commits) <= limits.COMMIT_OPS_MAX // 2
    assert [name for _, name in bench.completed] == [
        *range(limits.COMMIT_OPS_MAX),
        *(f"big{n}" for n in range(40)),
    ]
    assert len(bench.stored()) == expected


@pytest.mark.parametrize(
    "size", [1, limits.COMMIT_BYTES_MAX // 2], ids=["many changes", "large changes"]
)
def test_atomic_block_is_one_transaction(bench: ScriptedCommit, size: int) -> None:
    count = limits.COMMIT_OPS_MAX if size == 1 else 8
    bench.send("before")
    with bench.commit.atomic():
        for number in range(count - 1):
            bench.send(number, size)
        with bench.commit.atomic():
            bench.send("last", size)
        assert not bench.store.commits
    bench.send("after", limits.COMMIT_BYTES_MAX)
    bench.wait_for(count + 2)
    assert bench.store.commits == [count + 1, 1]


@pytest.mark.slow
def test_error_in_an_atomic_block_ends_it(bench: ScriptedCommit) -> None:
    with pytest.raises(ValueError, match="a reason"), bench.commit.atomic():
        raise ValueError("a reason")
    test_size_of_transactions_is_bounded(bench)


def test_staged_bytes_count_changes_until_durable(bench: ScriptedCommit) -> None:
    assert bench.commit.staged_bytes == 0
    for number in range(3):
        bench.send(number, limits.COMMIT_BYTES_MAX)
    assert bench.commit.staged_bytes >= 3 * limits.COMMIT_BYTES_MAX
    bench.wait_for(3)
    assert bench.commit.staged_bytes == 0


def test_full_store_fails_staged_changes_only(bench: ScriptedCommit) -> None:
    bench.store.failures.append(error("STORAGE_FULL"))
    bench.send("a")
    bench.send("b")
    bench.wait_for(2)
    assert bench.completed == [("STORAGE_FULL", "a"), ("STORAGE_FULL", "b")]
    bench.send("c")
    bench.wait_for(3)
    assert bench.completed[2] == (None, "c")
    assert bench.stored() == ["c"]


def test_changes_after_failed_one_fail_too(bench: ScriptedCommit) -> None:
    """They depend on counts and ids that the store does not have."""
    resets: list[tuple[str, int]] = []
    bench.commit.set_hooks(
        on_failure=lambda failure: resets.append((failure.code, len(bench.completed)))
    )
    bench.store.failures.append(error("STORAGE_FULL"))
    bench.send("failed", limits.COMMIT_BYTES_MAX + 1)
    bench.send("queued behind", limits.COMMIT_BYTES_MAX + 1)
    bench.send("open")
    bench.wait_for(3)
    assert bench.completed == [
        ("STORAGE_FULL", "failed"),
        ("STORAGE_FULL", "queued behind"),
        ("STORAGE_FULL", "open"),
    ]
    assert resets == [("STORAGE_FULL", 0)], "the failure hook runs once, before the completions"
    assert bench.stored() == []
    assert bench.commit.staged_bytes == 0
    bench.send("after")
    bench.wait_for(4)
    assert bench.completed[3] == (None, "after")


def test_failed_completion_can_stage_new_change(bench: ScriptedCommit) -> None:
    def retry(failure: Mq9Error | None) -> None:
        assert failure is not None
        bench.send("second try")

    bench.store.failures.append(error("STORAGE_FULL"))
    bench.commit.batch.put(Table.MESSAGE, b"x", b"")
    bench.commit.then(retry)
    bench.wait_for(1)
    assert bench.completed == [(None, "second try")]


def test_failed_store_fails_all_later_changes(bench: ScriptedCommit) -> None:
    bench.store.failures.extend([error("STORAGE_FAILED", reason="fsync")] * 3)
    for number in range(3):
        bench.send(number)
        bench.wait_for(number + 1)
    assert [code for code, _ in bench.completed] == ["STORAGE_FAILED"] * 3
    assert bench.commit.stats.failures == 3
    assert bench.commit.stats.commits == 0


def test_completions_run_when_failure_hook_fails(bench: ScriptedCommit) -> None:
    """After a failed write of the meta page, LMDB allows no reads, and the hook reads the store."""

    def reset(failure: Mq9Error) -> None:
        raise error("STORAGE_FAILED", reason="nothing can be read")

    bench.commit.set_hooks(on_failure=reset)
    bench.store.failures.append(error("STORAGE_FAILED", reason="fsync"))
    bench.send("a")
    bench.wait_for(1)
    assert bench.completed == [("STORAGE_FAILED", "a")]


def test_bug_in_store_fails_one_commit(
    bench: ScriptedCommit, caplog: pytest.LogCaptureFixture
) -> None:
    bench.store.failures.append(RuntimeError("unforeseen"))
    bench.send("a")
    bench.wait_for(1)
    assert bench.completed == [("INTERNAL", "a")]
    assert "unforeseen" in caplog.text
    bench.send("b")
    bench.wait_for(2)
    assert bench.completed[1] == (None, "b")


def test_bug_in_completion_does_not_stop_others(
    bench: ScriptedCommit, caplog: pytest.LogCaptureFixture
) -> None:
    def broken(failure: Mq9Error | None) -> None:
        raise RuntimeError("bug in a handler")

    bench.send("a")
    bench.commit.then(broken)
    bench.send("b")
    bench.wait_for(2)
    assert bench.completed == [(None, "a"), (None, "b")]
    assert "bug in a handler" in caplog.text


def test_close_commits_staged_changes(bench: ScriptedCommit) -> None:
    bench.send("a", limits.COMMIT_BYTES_MAX + 1)
    bench.send("b")
    bench.loop.turn()
    bench.send("c")
    bench.commit.close()
    assert bench.completed == [(None, "a"), (None, "b"), (None, "c")]
    assert bench.stored() == ["a", "b", "c"]


def test_change_after_close_is_rejected(bench: ScriptedCommit) -> None:
    bench.commit.close()
    bench.send("late")
    assert bench.completed == [("UNAVAILABLE", "late")]
    assert bench.stored() == []
    bench.commit.close()


def test_change_from_completion_of_close_is_rejected(bench: ScriptedCommit) -> None:
    bench.commit.batch.put(Table.MESSAGE, b"x", b"")
    bench.commit.then(lambda failure: bench.send("more"))
    bench.send("y")
    bench.commit.close()
    assert ("UNAVAILABLE", "more") in bench.completed
    assert (None, "y") in bench.completed
    assert bench.stored() == ["x", "y"]


def test_close_fails_later_changes_after_failure(bench: ScriptedCommit) -> None:
    bench.store.failures.append(error("STORAGE_FULL"))
    bench.send("a", limits.COMMIT_BYTES_MAX + 1)
    bench.send("b")
    bench.commit.close()
    assert bench.completed == [("STORAGE_FULL", "a"), ("STORAGE_FULL", "b")]


def test_auto_uses_thread_while_disk_is_slow() -> None:
    bench = ScriptedCommit("auto")

    def commit_once() -> str:
        bench.send(len(bench.completed))
        bench.wait_for(len(bench.completed) + 1)
        return bench.store.threads[-1]

    here = threading.current_thread().name
    assert {commit_once() for _ in range(10)} == {here}
    bench.store.sync_s = 10 * limits.INLINE_COMMIT_S_MAX
    commit_once()
    assert commit_once() == here, "one stall is not a slow disk"
    for _ in range(10):
        commit_once()
    assert commit_once() == "mq9-commit"
    # faster, but not fast enough to return to the loop's thread
    bench.store.sync_s = 0.8 * limits.INLINE_COMMIT_S_MAX
    for _ in range(200):
        commit_once()
    assert commit_once() == "mq9-commit"
    bench.store.sync_s = 0.1 * limits.INLINE_COMMIT_S_MAX
    for _ in range(200):
        commit_once()
    assert commit_once() == here
    assert [code for code, _ in bench.completed] == [None] * len(bench.completed)
    bench.commit.close()


@pytest.mark.slow
def test_auto_takes_no_large_commit_for_a_slow_disk() -> None:
    bench = ScriptedCommit("auto")
    bench.store.sync_s = 2 * limits.INLINE_COMMIT_S_MAX
    for count in range(2000, 60_001, 2000):
        for number in range(count - 2000, count):
            bench.send(number)
        bench.wait_for(count)
    assert set(bench.store.threads) == {threading.current_thread().name}
    bench.commit.close()


@pytest.mark.parametrize("is_replicated", [True, False])
def test_auto_uses_thread_on_busy_replicated_broker(is_replicated: bool) -> None:
    """With three brokers and many clients, each loop would otherwise wait for the disks of the other
    brokers."""
    clock = ManualClock()
    bench = ScriptedCommit("auto", clock, is_replicated=is_replicated)
    commit = bench.store.commit

    def slow_commit(batch: Batch) -> None:
        clock.advance(1)
        commit(batch)

    bench.store.commit = slow_commit  # type: ignore[method-assign]

    def commit_after(idle_s: int) -> str:
        for _ in range(200):
            clock.advance(idle_s)
            bench.send(len(bench.completed))
            bench.wait_for(len(bench.completed) + 1)
        return bench.store.threads[-1]

    here = threading.current_thread().name
    there = "mq9-commit" if is_replicated else here
    assert [commit_after(idle_s) for idle_s in (4, 0, 4)] == [here, there, here]
    bench.commit.close()


def test_single_broker_is_not_replicated() -> None:
    """Otherwise, a client with one request at a time would wait for two thread switches in each commit."""
    broker = InProcessBroker()
    assert not broker.broker.commit._is_replicated
    broker.close()


def test_stats_count_commits(bench: ScriptedCommit) -> None:
    bench.store.sync_s = 0.003
    for number in range(3):
        bench.send(number, 9)
    bench.wait_for(3)
    stats = bench.commit.stats
    assert (stats.commits, stats.changes, stats.bytes, stats.completions, stats.failures) == (
        1,
        3,
        30,
        3,
        0,
    )
    assert stats.sync_last_s == 0.003
    assert sum(stats.sync_counts) == sum(stats.changes_counts) == 1
    assert stats.changes_counts[CHANGES_BUCKETS.index(4)] == 1
