"""Runs the examples while the broker is killed and restarted, and while agents die."""

import os
import re
import signal
from pathlib import Path

import pytest

from tests.examples.expected_results import RESULTS, pattern_of
from tests.examples.programs import Example
from tests.support.server import ServerProcess

pytestmark = pytest.mark.server(monitor_port=0)


def crash(server: ServerProcess) -> None:
    """Kill the broker with SIGKILL, and start it again with the same data and port."""
    server.kill()
    server.start()


def finished_tasks(example: Example) -> list[int]:
    return [
        int(match[1])
        for line in example.lines
        if (match := re.search(r": finished task (\d+)$", line))
    ]


@pytest.mark.slow
def test_tasks_survive_a_killed_broker(server: ServerProcess, tmp_path: Path) -> None:
    """The workers reconnect automatically. After a crash, the boss may get a report again."""
    with Example("task_broadcast", server.url, tmp_path) as example:
        example.read_to("cyd: finished")
        before = len(finished_tasks(example))
        crash(server)
        assert re.fullmatch(pattern_of(RESULTS["task_broadcast"]), example.finish())
    assert before < 20
    assert sorted(set(finished_tasks(example))) == list(range(1, 21))


@pytest.mark.long
def test_tasks_survive_repeatedly_killed_brokers(server: ServerProcess, tmp_path: Path) -> None:
    with Example("task_broadcast", server.url, tmp_path) as example:
        example.read_to("cyd: finished")
        for _ in range(3):
            crash(server)
            example.read_to(": finished")
        example.finish()
    assert sorted(set(finished_tasks(example))) == list(range(1, 21))


@pytest.mark.slow
def test_task_of_a_killed_worker_is_delivered_again(
    shared_server: ServerProcess, tmp_path: Path
) -> None:
    """Its lease ends, because nobody renews it."""
    with Example("task_broadcast", shared_server.url, tmp_path) as example:
        process = re.search(r"process (\d+)", example.read_to("ada: hangs"))
        assert process is not None
        os.kill(int(process[1]), signal.SIGKILL)
        example.finish()
    assert sorted(finished_tasks(example)) == list(range(1, 21))
    assert not [line for line in example.lines if line.startswith("boss: ")]


@pytest.mark.slow
def test_edge_commands_survive_a_crash_while_the_device_works(
    server: ServerProcess, tmp_path: Path
) -> None:
    """The broker delivers an executed and unacknowledged command again; the device recognizes it and executes
    it once."""
    with Example("offline_edge", server.url, tmp_path) as example:
        example.read_to("pump: executed: close the valve")
        crash(server)
        example.read_to("pump: executed: restart the camera")
        crash(server)
        assert example.finish() == RESULTS["offline_edge"]
    executed = [line for line in example.lines if line.startswith("pump: executed: ")]
    assert [line.removeprefix("pump: executed: ") for line in executed] == [
        "close the valve (critical)",
        "restart the camera (urgent)",
        "set pressure to 2.4 bar (normal)",
        "upload the logs (low)",
    ]


@pytest.mark.slow
def test_edge_commands_survive_a_crash_while_the_device_is_off(
    server: ServerProcess, tmp_path: Path
) -> None:
    with Example("offline_edge", server.url, tmp_path) as example:
        example.read_to("controller: 6 commands sent")
        crash(server)
        assert example.finish() == RESULTS["offline_edge"]


@pytest.mark.slow
def test_result_survives_a_crash_while_the_planner_is_offline(
    server: ServerProcess, tmp_path: Path
) -> None:
    with Example("task_result", server.url, tmp_path) as example:
        example.read_to("analyst: working")
        crash(server)
        assert example.finish() == RESULTS["task_result"]


@pytest.mark.slow
def test_requests_survive_a_crash_before_their_replies(
    server: ServerProcess, tmp_path: Path
) -> None:
    with Example("request_reply", server.url, tmp_path) as example:
        example.read_to("client: chat is cat")
        crash(server)
        example.finish()
    assert example.lines[-1].endswith("no reply: tomorrow")


@pytest.mark.slow
def test_research_continues_after_a_crash_of_agent_and_broker(
    server: ServerProcess, tmp_path: Path
) -> None:
    """One program dies at the question, and then the broker. Another program continues behind the stored steps."""
    with Example("research", server.url, tmp_path) as first:
        task = first.read_to("^task: ").partition(" ")[2]
        first.read_to("^question: ")
    crash(server)
    with Example("research", server.url, tmp_path, server.url, task) as second:
        assert second.finish().startswith("result: tea answer ")
    assert not [
        line
        for line in second.lines
        if line.startswith(("reader:", "model: investigate", "e-mail: tea notify"))
    ]
