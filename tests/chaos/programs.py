"""Reads data directories in a separate process, because corrupt data may end it: python -m
tests.chaos.programs

Each line of input is a Task as JSON. The program opens a broker on the directory of the task, at the given
time, and writes a Reply as one line of JSON: the content that `read_back` finds, or an error.
"""

import os
import subprocess
import sys
from pathlib import Path
from types import TracebackType
from typing import Any, Self

import msgspec

from mq9.errors import Mq9Error
from mq9.testing.broker import InProcessBroker
from mq9.testing.clock import ManualClock
from tests.chaos.history import Content
from tests.chaos.readback import read_back, resend
from tests.support.raw import header_block

ROOT = Path(__file__).resolve().parents[2]
DAY_S = 86_400


class Task(msgspec.Struct):
    """One directory to read. `resends`: (mailbox, name) of messages to send again."""

    directory: str
    mailboxes: list[str]
    groups: list[tuple[str, str]]
    wall_ms: int
    agents: bool = True
    resends: list[tuple[str, str]] = []


class Reply(msgspec.Struct):
    """The content of the directory, or the error that made reading impossible."""

    content: Content | None = None
    error: str = ""


def read_directory(task: Task) -> Content:
    broker = InProcessBroker(
        task.directory,
        clock=ManualClock(task.wall_ms),
        dedup_window_s=DAY_S,
        embedding="none",
        sync=False,
    )
    try:
        client = broker.client()

        def call(command: str, body: Any, headers: dict[str, str] | None) -> dict[str, Any]:
            return client.command(
                command, b"" if body is None else body, header_block(headers) if headers else b""
            )

        content = read_back(call, task.mailboxes, task.groups, agents=task.agents)
        resend(call, task.resends, content)
        return content
    finally:
        broker.close()


def main() -> None:
    for line in sys.stdin:
        try:
            reply = Reply(read_directory(msgspec.json.decode(line, type=Task)))
        except Mq9Error as failure:
            reply = Reply(error=f"{failure.code} {failure.text}")
        os.write(1, msgspec.json.encode(reply) + b"\n")


class ReaderProcess:
    """The process that runs `main`. It is started again after a directory has ended it."""

    def __init__(self) -> None:
        self._process: subprocess.Popen[bytes] | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        value: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._stop()

    def read(self, task: Task) -> Reply:
        if self._process is None:
            command = [sys.executable, "-m", "tests.chaos.programs"]
            self._process = subprocess.Popen(
                command, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE
            )
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._process.stdin.write(msgspec.json.encode(task) + b"\n")
        self._process.stdin.flush()
        line = self._process.stdout.readline()
        if not line:
            return Reply(error=f"died {self._stop()}")
        return msgspec.json.decode(line, type=Reply)

    def _stop(self) -> int:
        process, self._process = self._process, None
        if process is None:
            return 0
        with process:
            if process.stdin is not None:
                process.stdin.close()
        return process.returncode


if __name__ == "__main__":
    main()
