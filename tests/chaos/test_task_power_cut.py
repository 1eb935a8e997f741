"""After a power cut at any moment, each task is as its last reply says, and its outputs belong to its state."""

import shutil
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from mq9.testing.broker import InProcessBroker
from mq9.testing.clock import ManualClock
from tests.chaos.result import report
from tests.chaos.traced_server import TracedServer
from tests.support import powercut
from tests.support.powercut import Cut, Trace
from tests.support.raw import RawClient
from tests.support.server import COMMAND

TASKS = 40
CUTS = 40
COMPLETED = b'"state":"completed"'
SAVED = b'"state":"working","generation":3'


@pytest.fixture
def directory(tmp_path: Path) -> Iterator[Path]:
    """The trace and the copies of data files are large, so the test deletes them."""
    reason = powercut.unavailable()
    if reason:
        pytest.skip(reason)
    yield tmp_path
    shutil.rmtree(tmp_path, ignore_errors=True)


def work(client: RawClient) -> None:
    """Process one task after the other."""

    def call(command: str, body: Any = None, **headers: str) -> dict[str, Any]:
        reply = client.call(b"$mq9.AI." + command.encode(), body, headers=headers or None)
        assert not reply["error"], reply
        return reply

    call("MAILBOX.CREATE", {"name": "in"})
    call("MAILBOX.CREATE", {"name": "out"})
    for number in range(TASKS):
        task = call("MSG.SEND.in", b"%d" % number, **{"mq9-task": "new"})["task"]
        fetch = {"group_name": "g", "deliver": "earliest", "config": {"num_msgs": 1, "fence": True}}
        fence = call("MSG.FETCH.in", fetch)["messages"][0]["fence"]
        call(f"TASK.UPDATE.in.{task}", {"fence": fence, "event": number, "snapshot": number})
        sends = [{"to": "out", "payload": str(number)}]
        call(
            f"TASK.UPDATE.in.{task}",
            {"fence": fence, "state": "completed", "result": number, "sends": sends},
        )


def check(cut: Cut, directory: Path, wall_ms: int) -> None:
    """Compare the files after the cut with the replies before it."""
    output = cut.output()
    cut.write_to(directory)
    broker = InProcessBroker(directory, clock=ManualClock(wall_ms), embedding="none", sync=False)
    try:
        client = broker.client()
        tasks = client.command("TASK.LIST.in", {"limit": 1000}).get("tasks", [])
        states = Counter(task["state"] for task in tasks)
        outputs = client.command("MSG.QUERY.out", {"limit": 1000}).get("messages", [])
        assert output.count(COMPLETED) <= states["completed"] <= output.count(COMPLETED) + 1
        assert len(outputs) == states["completed"]
        saved = 0
        for task in tasks:
            events = client.command(f"TASK.GET.in.{task['task']}")["events"]
            assert [event["generation"] for event in events] == list(
                range(1, task["generation"] + 1)
            )
            saved += any("event" in event for event in events)
        assert saved >= output.count(SAVED)
    finally:
        broker.close()


@pytest.mark.slow
def test_power_cut_keeps_tasks_and_outputs_together(directory: Path) -> None:
    trace_file = directory / "trace"
    command = powercut.strace_command(COMMAND, trace_file)
    server = TracedServer(
        directory, command=command, monitor_port=-1, embedding="none", commit="inline"
    )
    server.start()
    try:
        with server.raw() as client:
            work(client)
    finally:
        server.close_clients()
        assert server.stop() == 0, server.log
    trace = Trace.parse(trace_file, server.data_dir)
    wall_ms = int(time.time() * 1000)
    cuts = 0
    for cut in powercut.power_cuts(trace, server.data_dir, CUTS, seed=3):
        check(cut, directory / "after", wall_ms)
        cuts += 1
    report("power cuts with tasks", cuts)
    assert cuts == CUTS
