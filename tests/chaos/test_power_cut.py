"""A power cut at any moment violates no guarantee of the server. Without fsync, the same test finds losses.

The real server runs under strace while clients load it. For every cut, a broker starts on the files that the
disk would have after it. The test compares their content with the replies that the server had written to
sockets before the cut.
"""

import asyncio
import re
import shutil
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import pytest

from tests.chaos.actors import Consumer, Editor, GroupCreator, Registrar, Sender
from tests.chaos.history import History, compare
from tests.chaos.programs import DAY_S, ReaderProcess, Task
from tests.chaos.readback import sample_sends
from tests.chaos.result import Result, report
from tests.chaos.scenario import Scenario, create_mailboxes
from tests.chaos.traced_server import TracedServer
from tests.support import powercut
from tests.support.powercut import Cut, Output, Trace
from tests.support.server import COMMAND

SENDS = 60
CUTS = 28
LONG_SENDS = 400
LONG_CUTS = 1500
MAILBOXES = ("work", "later", "notes", "created")
GROUPS = (("work", "builders"), ("later", "builders"), ("created", "late"))
REPLY = re.compile(rb"MSG (_INBOX\.\d+\.\d+) 1 (\d+)\r\n")


@pytest.fixture(scope="module", autouse=True)
def _strace() -> None:
    reason = powercut.unavailable()
    if reason:
        pytest.skip(reason)


class Run(NamedTuple):
    """The record of one server process."""

    history: History
    trace: Trace
    root: Path
    ended_ms: int


def record(directory: Path, sends: int, **settings: Any) -> Run:
    """Load a server under strace, and stop it."""
    trace_file = directory / "trace"
    command = powercut.strace_command(COMMAND, trace_file)
    server = TracedServer(
        directory,
        command=command,
        monitor_port=-1,
        dedup_window_s=DAY_S,
        embedding="none",
        **settings,
    )
    history = History()
    server.start()
    try:
        asyncio.run(load(Scenario(server, history), sends))
    finally:
        server.close_clients()
        code = server.stop()
    assert code == 0, server.log
    server.check_log()
    return Run(
        history, Trace.parse(trace_file, server.data_dir), server.data_dir, int(time.time() * 1000)
    )


async def load(scenario: Scenario, sends: int) -> None:
    history = scenario.history
    create_mailboxes(scenario.server, *MAILBOXES)
    scenario.add(
        Sender(history, 1, "work", window=8, count=2 * sends),
        Sender(history, 2, "work", window=1, count=sends),
    )
    scenario.add(*(Consumer(history, seed, "work", "builders", limit=10) for seed in (3, 4)))
    scenario.add(
        Sender(history, 5, "later", window=2, delay_s=1.0, count=sends // 2),
        Consumer(history, 6, "later", "builders"),
    )
    scenario.add(Editor(history, 7, "notes", count=sends), Registrar(history, 8, count=sends // 3))
    scenario.add(GroupCreator(history, 9, "created", "late"))
    await scenario.connect()
    await scenario.until(
        lambda: all(actor.idle for actor in scenario.actors if not isinstance(actor, Consumer))
    )
    await scenario.finish()


def replies_before(run: Run, cut: Cut) -> dict[bytes, Any]:
    """The replies in the history that the server had written before the cut."""
    output = cut.output()
    replies = {}
    for match in REPLY.finditer(output):
        reply_subject = match[1]
        if reply_subject in run.history.replies:
            replies[reply_subject] = msgspec.json.decode(
                output[match.end() : match.end() + int(match[2])]
            )
    return replies


def power_cuts(run: Run, count: int, seed: int) -> Iterator[Cut]:
    """Most of the cuts happen while the server serves clients, and some while it starts."""
    ready = next(
        event
        for event in run.trace.events
        if isinstance(event.change, Output) and b" ready nats:" in event.change.data
    )
    yield from powercut.power_cuts(run.trace, run.root, count // 10, seed)
    yield from powercut.power_cuts(
        run.trace, run.root, count - count // 10, seed, first_moment=ready.end
    )


def replay(run: Run, directory: Path, cuts: int, seed: int) -> tuple[Result, Counter[str]]:
    """Check each cut. Returns the sum of all results, and the number of cuts by outcome."""
    total = Result()
    outcomes: Counter[str] = Counter()
    after = directory / "after"
    with ReaderProcess() as reader:
        for cut in power_cuts(run, cuts, seed):
            guarantees = run.history.guarantees(replies_before(run, cut))
            cut.write_to(after)
            wall_ms = run.ended_ms + 3_600_000  # all delayed messages are due by then
            task = Task(
                str(after),
                list(MAILBOXES),
                list(GROUPS),
                wall_ms,
                True,
                sample_sends(guarantees, ("work", "later")),
            )
            reply = reader.read(task)
            if reply.content is None:
                outcomes[f"rejected: {reply.error.partition(' ')[0]}"] += 1
                total.details.append(f"cut at {cut.moment} ({cut.plan}): {reply.error}")
                continue
            result = compare(guarantees, reply.content)
            outcomes["violated" if result.has_errors else "intact"] += 1
            total += result
    return total, outcomes


@pytest.fixture
def directory(tmp_path: Path) -> Iterator[Path]:
    """The traces and copies of data files are large, so the test deletes them."""
    yield tmp_path
    shutil.rmtree(tmp_path, ignore_errors=True)


@pytest.mark.slow
@pytest.mark.parametrize("commit", ["inline", "thread"])
def test_power_cut_keeps_all_guarantees(directory: Path, commit: str) -> None:
    run = record(directory, SENDS, commit=commit)
    result, outcomes = replay(run, directory, CUTS, seed=1)
    report(f"power cut, commits {commit}, {CUTS} cuts", dict(outcomes), result)
    assert run.history.acknowledged >= 3 * SENDS
    assert outcomes == {"intact": CUTS}, str(result)


@pytest.mark.slow
def test_replay_without_sync_finds_violations(directory: Path) -> None:
    """The positive control: a replay that finds nothing here cannot find anything in the other tests."""
    run = record(directory, SENDS, sync=False)
    result, outcomes = replay(run, directory, CUTS // 2, seed=1)
    report(f"power cut without sync, {CUTS // 2} cuts", dict(outcomes), result)
    assert outcomes["intact"] < CUTS // 4, str(result)


@pytest.mark.long
@pytest.mark.timeout(7200)
@pytest.mark.parametrize("commit", ["inline", "thread"])
def test_many_power_cuts_keep_all_guarantees(directory: Path, commit: str) -> None:
    run = record(directory, LONG_SENDS, commit=commit)
    result, outcomes = replay(run, directory, LONG_CUTS, seed=2)
    report(f"power cut, commits {commit}, {LONG_CUTS} cuts", dict(outcomes), result)
    assert outcomes == {"intact": LONG_CUTS}, str(result)
