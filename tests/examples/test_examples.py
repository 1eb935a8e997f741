"""Runs each example against a real broker, two processes at the same time, and compares the results with the
README."""

import re
import subprocess
import sys
from collections.abc import Callable
from contextlib import ExitStack
from functools import cache
from pathlib import Path

import pytest

from tests.examples.expected_results import RESULTS, pattern_of
from tests.examples.programs import EXAMPLES, TIMEOUT_S, Example, user_environment
from tests.support.server import ServerProcess

NAMES = sorted(path.stem for path in EXAMPLES.glob("*.py"))

Run = Callable[[str], tuple[Example, Example]]


@pytest.fixture(scope="module")
def run(session_server: ServerProcess, tmp_path_factory: pytest.TempPathFactory) -> Run:
    """run(name) -> two finished processes of this example that ran at the same time. All tests share these
    processes."""

    @cache
    def finished(name: str) -> tuple[Example, Example]:
        with ExitStack() as running:
            one, other = (
                running.enter_context(
                    Example(name, session_server.url, tmp_path_factory.mktemp(name))
                )
                for _ in range(2)
            )
            one.finish()
            other.finish()
        return one, other

    return finished


@pytest.mark.slow
def test_readme_lists_every_example() -> None:
    assert sorted(RESULTS) == NAMES


@pytest.mark.slow
@pytest.mark.parametrize("name", NAMES)
def test_example_prints_the_documented_result(name: str, run: Run) -> None:
    for example in run(name):
        assert re.fullmatch(pattern_of(RESULTS[name]), example.lines[-1])
        assert example.log == ""


@pytest.mark.slow
def test_url_argument_overrides_the_environment(
    shared_server: ServerProcess, tmp_path: Path
) -> None:
    with Example("task_result", "nats://127.0.0.1:1", tmp_path, shared_server.url) as example:
        assert example.finish() == RESULTS["task_result"]


# offline_edge retries for half a minute, because its device is often offline. In coding_agents, a tool returns the error.
@pytest.mark.slow
@pytest.mark.parametrize(
    "name", [name for name in NAMES if name not in ("offline_edge", "coding_agents")]
)
def test_example_without_a_broker_fails_with_one_error(name: str) -> None:
    url = "nats://127.0.0.1:1"
    done = subprocess.run(
        [sys.executable, "-W", "error", EXAMPLES / f"{name}.py"],
        env=user_environment(url),
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
        check=False,
    )
    assert (done.returncode, done.stdout) == (1, "")
    *before, last = done.stderr.splitlines()
    assert re.search(f"(no server at|cannot connect to) {url}: ", last)
    assert not [line for line in before if "encountered error" in line]


@pytest.mark.slow
def test_result_is_stored_while_the_planner_is_offline(run: Run) -> None:
    for example in run("task_result"):
        steps = (
            "planner: the task is submitted; going offline",
            "analyst: the result is stored",
            RESULTS["task_result"],
        )
        assert [line for line in example.lines if line in steps] == list(steps)


@pytest.mark.slow
def test_registration_expires_but_the_last_status_remains(run: Run) -> None:
    for example in run("status_awareness"):
        before, after, _ = example.lines
        assert before == "dashboard: both are painting; registered: ada, bob"
        painted = re.fullmatch(
            r"new dashboard: ada is at fence (\d+), the last status of bob is fence (\d+)", after
        )
        assert painted is not None
        ada, bob = map(int, painted.groups())
        assert ada > bob >= 3


@pytest.mark.slow
def test_another_worker_does_the_task_of_a_killed_worker(run: Run) -> None:
    for example in run("task_broadcast"):
        assert example.lines[0].startswith("ada: hangs in task 1 ")
        killed = example.lines.index("boss: only one task is missing; killing ada")
        assert re.fullmatch(r"(bob|cyd): finished task 1", example.lines[killed + 1])
        finished = [
            int(line.rpartition(" ")[2]) for line in example.lines if ": finished task " in line
        ]
        assert sorted(finished) == list(range(1, 21))


@pytest.mark.slow
def test_each_subscriber_receives_the_alerts_of_its_priority(run: Run) -> None:
    """The analyst subscribes after the last alert, and receives the stored alerts in order of priority."""
    for example in run("alert_broadcast"):
        lines = [line.split(": ") for line in example.lines]
        alerts = {
            agent: [line[1] for line in lines if line[0] == agent]
            for agent in ("pager", "logbook", "analyst")
        }
        assert alerts["pager"] == ["critical"]
        assert sorted(alerts["logbook"]) == ["critical", "low", "normal", "urgent"]
        assert alerts["analyst"] == ["critical", "urgent", "normal", "low"]


@pytest.mark.slow
def test_edge_commands_run_in_order_without_outdated_ones(run: Run) -> None:
    for example in run("offline_edge"):
        assert [line for line in example.lines if line.startswith("pump: ")] == [
            "pump: online",
            "pump: executed: close the valve (critical)",
            "pump: executed: restart the camera (urgent)",
            "pump: lost power during: set pressure to 2.4 bar",
            "pump: offline",
            "pump: online",
            "pump: executed: set pressure to 2.4 bar (normal)",
            "pump: executed: upload the logs (low)",
            "pump: offline",
        ]


@pytest.mark.slow
def test_an_agent_that_left_is_not_found(run: Run) -> None:
    for example in run("capability_discovery"):
        # The score of monet is close to the minimum, and depends on the words of all agents on this broker.
        assert [
            line.replace(", monet", "") for line in example.lines if line.startswith("customer: ")
        ] == [
            "customer: found lex, poly, best first",
            "customer: lex has finished page 1",
            "customer: found poly, best first",
            "customer: poly has finished page 2",
        ]


@pytest.mark.slow
def test_person_receives_the_request_before_the_agent_acts(run: Run) -> None:
    for example in run("human_approval"):
        request, result = example.lines
        assert request.startswith(
            "person: received (urgent): May I delete 1204 log files of last year? To reply: mq9 send "
        )
        assert result == RESULTS["human_approval"]
