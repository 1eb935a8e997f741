"""The supervisor of `--workers` and `mq9 cluster up`: when it gives up, and when it must not."""

import asyncio
import os
import select
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager, redirect_stderr
from io import FileIO, TextIOWrapper
from pathlib import Path

import pytest

from broker_node.cli.clusters.local_cluster import ProcessPlan, SupervisedProcess
from tests.meta.cluster import DEADLINE_S, until
from tests.support.process import open_pidfd

pytestmark = [pytest.mark.slow, pytest.mark.anyio]

# Each start appends its process id to a file. It is ready when the file `held` does not exist.
# With the file `hangs`, it ignores SIGTERM.
PROGRAM = """
import os, signal, sys, threading
os.chdir(sys.argv[1])
if os.path.exists("hangs"):
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
with open("starts", "a") as starts:
    print(os.getpid(), file=starts)
print("verifying the data", file=sys.stderr, flush=True)
while os.path.exists("held"):
    threading.Event().wait(0.01)
print("mq9 ready now", flush=True)
signal.pause()
"""


class Child:
    """A supervised process that runs PROGRAM."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.log = directory / "child.log"
        command = [sys.executable, "-c", PROGRAM, str(directory)]
        plan = ProcessPlan("child", command, dict(os.environ), self.log)
        self.process = SupervisedProcess(plan, restart=True)

    def starts(self) -> list[int]:
        return [int(pid) for pid in (self.directory / "starts").read_text().split()]

    def kill(self) -> None:
        os.kill(self.starts()[-1], signal.SIGKILL)

    async def wait_for_restart(self) -> None:
        async def has_restarted() -> bool:
            return len(self.starts()) == 2

        await until("the second start", has_restarted)


@pytest.fixture
async def child(tmp_path: Path) -> AsyncIterator[Child]:
    child = Child(tmp_path)
    yield child
    await child.process.stop()


async def wait_for_note(capsys: pytest.CaptureFixture[str], text: str) -> None:
    async def is_printed() -> bool:
        return text in capsys.readouterr().err

    await until(f"the note {text!r}", is_printed)


@contextmanager
def closed_terminal() -> Iterator[None]:
    """Standard error fails, as after the end of an SSH session, or on a full disk."""
    reader, writer = os.pipe()
    os.close(reader)
    with TextIOWrapper(FileIO(writer, "w"), write_through=True) as pipe, redirect_stderr(pipe):
        yield


async def test_slow_start_is_reported_and_awaited(
    child: Child, capsys: pytest.CaptureFixture[str]
) -> None:
    (child.directory / "held").touch()
    starting = asyncio.create_task(child.process.start(report_s=0.05))
    for _ in range(2):
        await wait_for_note(capsys, "verifying the data")
    (child.directory / "held").unlink()
    await starting
    assert len(child.starts()) == 1


async def test_process_restarts_although_nothing_can_be_printed(child: Child) -> None:
    await child.process.start()
    with closed_terminal():
        child.kill()
        await child.wait_for_restart()


async def test_restart_that_fails_is_repeated(
    child: Child, capsys: pytest.CaptureFixture[str]
) -> None:
    """A log that cannot be opened has the same effect as a machine without free memory."""
    await child.process.start()
    child.log.unlink()
    child.log.mkdir()
    child.kill()
    await wait_for_note(capsys, "child cannot be started")
    child.log.rmdir()
    await child.wait_for_restart()


async def test_process_that_does_not_stop_is_killed(
    child: Child, capsys: pytest.CaptureFixture[str]
) -> None:
    (child.directory / "hangs").touch()
    await child.process.start()
    (pid,) = child.starts()
    await child.process.stop(timeout_s=0.05)
    assert "killing it" in capsys.readouterr().err
    with pytest.raises(ProcessLookupError):
        os.kill(pid, 0)


async def test_process_that_stops_in_time_is_not_killed(
    child: Child, capsys: pytest.CaptureFixture[str]
) -> None:
    await child.process.start()
    await child.process.stop()
    assert capsys.readouterr().err == ""
    with pytest.raises(ProcessLookupError):
        os.kill(child.starts()[0], 0)


SUPERVISOR = """
import asyncio, os, pathlib, sys
from broker_node.cli.clusters.local_cluster import ProcessPlan, SupervisedProcess

async def main():
    directory, program = sys.argv[1:]
    command = [sys.executable, "-c", program, directory]
    plan = ProcessPlan("child", command, dict(os.environ), pathlib.Path("child.log"))
    await SupervisedProcess(plan, restart=True).start()
    print(pathlib.Path("starts").read_text(), flush=True)
    await asyncio.Event().wait()

asyncio.run(main())
"""


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux can do this")
def test_process_ends_with_its_supervisor_and_no_earlier(tmp_path: Path) -> None:
    command = [sys.executable, "-c", SUPERVISOR, str(tmp_path), PROGRAM]
    with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE) as supervisor:
        try:
            assert supervisor.stdout is not None
            # it becomes readable when the process has ended
            ending = open_pidfd(int(supervisor.stdout.readline()))
            supervisor.send_signal(signal.SIGSTOP)
            os.waitpid(supervisor.pid, os.WUNTRACED)
            assert not select.select([ending], [], [], 0)[0]
        finally:
            supervisor.kill()
    assert select.select([ending], [], [], DEADLINE_S)[0]
    os.close(ending)
