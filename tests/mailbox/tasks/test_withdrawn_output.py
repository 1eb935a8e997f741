"""Live output that a worker withdraws with `first`, and that of a task that waits."""

from typing import Any

from mq9.common.config.limits import OUTPUT_KEEP_S
from tests.mailbox.mailbox_with_users import good
from tests.mailbox.tasks.task_mailboxes import Reply, TaskMailboxes


def emit(desk: TaskMailboxes, run: Reply, number: int, *parts: str, **body: Any) -> Reply:
    return desk.call("EMIT", run, "boss", fence=run["fence"], number=number, parts=parts, **body)


class Reader:
    """It continues behind its last reply."""

    def __init__(self, desk: TaskMailboxes, run: Reply) -> None:
        self.desk, self.run, self.after = desk, run, None

    def read(self) -> list[str]:
        reply = good(self.desk.call("STREAM", self.run, after=self.after))
        self.after = reply["next"]
        assert not any(item["omitted"] for item in reply["parts"])
        return [item["value"] or item["kind"] for item in reply["parts"]]


def test_only_a_reader_of_void_parts_starts_again(desk: TaskMailboxes) -> None:
    run = desk.start()
    early, late = Reader(desk, run), Reader(desk, run)
    assert late.read() == []
    good(emit(desk, run, 1, "a", "b", "c"))
    assert early.read() == ["a", "b", "c"]
    good(emit(desk, run, 4, "d", first=3))
    assert (early.read(), late.read()) == (["restart", "c", "d"], ["c", "d"])
    desk.restart()
    good(emit(desk, run, 5, "e", first=3))
    assert (early.read(), late.read()) == (["e"], ["e"])
    good(emit(desk, run, 6, "f", first=6))
    good(desk.update(run, "completed"))
    desk.restart()
    assert (early.read(), early.read(), Reader(desk, run).read()) == (["restart", "f"], [], ["f"])


def test_waiting_reader_learns_at_once_that_all_parts_are_void(desk: TaskMailboxes) -> None:
    run, caller = desk.start(), desk.eve
    reader = Reader(desk, run)
    good(emit(desk, run, 1, "a"))
    reader.read()

    def wait() -> bytes:
        return caller.publish(
            f"TASK.STREAM.box.{run['task']}", {"after": reader.after, "max_wait_ms": 10_000}
        )

    first = wait()
    assert emit(desk, run, 2, first=3)["code"] == "INVALID_REQUEST"
    good(emit(desk, run, 2, first=2))
    assert [item["kind"] for item in caller.decode(first)["parts"]] == reader.read() == ["restart"]
    second = wait()
    good(emit(desk, run, 2, first=2))
    assert caller.decode(second) == {}
    good(emit(desk, run, 2, "b", first=2))
    assert [item["value"] for item in caller.decode(second)["parts"]] == ["b"]


def test_output_of_a_waiting_task_moves_to_the_disk(desk: TaskMailboxes) -> None:
    run = desk.start()
    reader = Reader(desk, run)
    good(emit(desk, run, 1, "a", "b"))
    desk.park_for(run, 3600)
    desk.wait(OUTPUT_KEEP_S)
    for broker in desk.brokers:
        assert not any(
            each.mailboxes.outputs.memory.of("boss") for each in broker.broker.cluster.partitions()
        )
    assert reader.read() == ["ab"]
    desk.wait(3600)
    again = desk.take()
    assert reader.read() == ["restart"]
    good(desk.update(again, "completed"))
    assert Reader(desk, run).read() == []
    desk.check_nothing_stays()
