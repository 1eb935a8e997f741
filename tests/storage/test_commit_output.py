"""No reply waits for a commit that it does not need, or for more input."""

from tests.storage.scripted_commit import ScriptedCommit


def test_output_is_written_before_and_after_a_commit() -> None:
    bench = ScriptedCommit("inline")
    seen: list[tuple[list[str], int]] = []
    bench.commit.flush_output = lambda: seen.append((bench.stored(), len(bench.completed)))
    bench.send("a")
    bench.wait_for(1)
    assert seen == [([], 0), (["a"], 1)]
    bench.commit.close()


def test_function_of_many_completions_runs_once_after_them() -> None:
    bench = ScriptedCommit("inline")
    seen: list[int] = []

    def write() -> None:
        seen.append(len(bench.completed))

    for name in "ab":
        bench.commit.then(lambda _: bench.commit.after_completions.update({write: None}))
        bench.send(name)
    bench.wait_for(2)
    bench.send("c")
    bench.wait_for(3)
    assert seen == [2]
    bench.commit.close()
