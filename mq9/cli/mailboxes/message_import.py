"""Sends the lines of standard input as messages, many at a time, for `mq9 mailbox import`.

The input arrives in blocks of lines, which are split into *runs*. The lines of a run are sent at
once, and further runs follow while the broker stores the first one. A repeated import sends the
same idempotency ids (`message_lines.py`), so that the broker stores only what is missing.
"""

import asyncio
import hashlib
import os
import stat
import sys
from collections import deque
from collections.abc import Iterable
from typing import Final, NamedTuple

from mq9.cli.common import output
from mq9.cli.common.standard_input import StandardInput
from mq9.cli.mailboxes.message_files import with_own_file
from mq9.cli.mailboxes.message_lines import OPTION_HEADERS, parse_message
from mq9.client.client import Client
from mq9.client.data.message import Receipt
from mq9.client.data.reference import OBJECT
from mq9.client.requests.commands import EncodedMessage
from mq9.common.config.bounds import internal_bound
from mq9.common.config.limits import DEDUP_WINDOW_S_DEFAULT
from mq9.errors import Mq9Error, RequestError, error

RUN_LINES_MAX: Final = internal_bound("cli.message_import.schedule_lines", 1000)
# The lines of all runs in flight: enough for a slow disk, and few enough for their deadline.
WAITING_LINES_MAX: Final = 4000
BEGINNING_BYTES: Final = 65_536  # files with the same beginning are versions of one file
REASONS_MAX: Final = 10  # An error explains only this many invalid lines.


class _Line(NamedTuple):
    """A valid line of the input."""

    number: int
    message: EncodedMessage


Run = list[_Line]


class Import:
    """One import. `sent` counts the new messages, and `known` those that were stored already.

    Runs finish in the order of their lines. So all valid lines from `_from_line` up to, but not
    including, `_next_line` are stored, and an interrupted import can continue there.
    """

    def __init__(
        self,
        client: Client,
        address: str,
        from_line: int,
        directory: str | None,
        without: Iterable[str],
    ) -> None:
        """Prepare an import.

        `directory` has the files of the messages. `without` names headers, without `mq9-`.
        """
        self.sent = 0
        self.known = 0
        self._client = client
        self._address = address
        self._directory = directory
        self._kept_headers = OPTION_HEADERS - {f"mq9-{name}" for name in without}
        self._lines_read = 0
        self._from_line = from_line
        self._next_line = from_line
        self._invalid_lines: dict[int, str] = {}  # the reason for each line number
        # The runs in flight, the oldest first, each with the task that sends it.
        self._runs: deque[tuple[Run, asyncio.Task[None]]] = deque()

    async def run(self) -> None:
        """Send each line of standard input as a message.

        Raises INVALID_REQUEST with the numbers of invalid lines. The valid lines are stored, unless
        a line in the first block is invalid. Then nothing is stored, so that a small file can be
        corrected and imported again.
        """
        source = StandardInput(2 * BEGINNING_BYTES)
        is_first_block = True
        try:
            async for block in source.blocks():
                file_id = hashlib.sha256(source.beginning[:BEGINNING_BYTES]).digest()
                lines = self._parse(block, file_id)
                if is_first_block:
                    self._raise_if_invalid("Nothing is stored.")
                    is_first_block = False
                await self._start_runs(lines)
            while self._runs:
                await self._finish_oldest_run()
        except BaseException:  # also after Ctrl-C
            for _, task in self._runs:
                task.cancel()
            if self._next_line > self._from_line:
                self._note_how_to_continue()
            raise
        self._raise_if_invalid("The other messages are stored.")

    def _note_how_to_continue(self) -> None:
        end_of_progress = "\n" if sys.stderr.isatty() else ""
        output.note(
            f"{end_of_progress}The lines before {self._next_line} are stored. "
            "Repeat the command to continue, "
            f"after {DEDUP_WINDOW_S_DEFAULT // 60} minutes with --from-line {self._next_line}."
        )

    def _parse(self, block: list[bytes], file_id: bytes) -> list[_Line]:
        """Return the lines of a block that must be sent, and record the invalid ones."""
        lines = []
        for number, text in enumerate(block, self._lines_read + 1):
            if not text.strip() or number < self._from_line:
                continue
            try:
                message = parse_message(text, number, file_id, self._kept_headers)
            except (ValueError, RecursionError, Mq9Error) as failure:
                reason = getattr(failure, "text", failure)
                self._invalid_lines[number] = f"line {number} contains no message: {reason}"
                continue
            if message is not None:
                lines.append(_Line(number, message))
        self._lines_read += len(block)
        return lines

    def _raise_if_invalid(self, consequence: str) -> None:
        """Raise INVALID_REQUEST if any line was invalid so far."""
        if not self._invalid_lines:
            return
        first, *others = list(self._invalid_lines.values())[:REASONS_MAX]
        failure = error("INVALID_REQUEST", reason=first)
        for reason in others:
            failure.add_note(reason)
        hidden = len(self._invalid_lines) - REASONS_MAX
        if hidden > 0:
            failure.add_note(f"{hidden} more lines contain no message")
        failure.add_note(f"{consequence} Correct the file, and repeat the command.")
        raise failure

    async def _start_runs(self, lines: list[_Line]) -> None:
        """Upload the files of the messages, and start sending the messages in runs.

        A message with a file ends its run, because the broker removes an upload that waits too
        long.
        """
        run: Run = []
        for line in lines:
            _, headers = line.message
            has_file = OBJECT in headers
            try:
                run.append(await self._upload_file(line) if has_file else line)
            except Mq9Error as failure:
                self._on_failure(line.number, failure)
            ends_run = has_file or len(run) == RUN_LINES_MAX or line is lines[-1]
            if run and ends_run:
                await self._start_run(run)
                run = []

    async def _upload_file(self, line: _Line) -> _Line:
        message = await with_own_file(self._client, line.message, self._address, self._directory)
        return _Line(line.number, message)

    async def _start_run(self, run: Run) -> None:
        while sum(len(each) for each, _ in self._runs) + len(run) > WAITING_LINES_MAX:
            await self._finish_oldest_run()
        self._runs.append((run, asyncio.create_task(self._send(run))))
        await asyncio.sleep(0)  # the run is sent before the next lines are read

    async def _finish_oldest_run(self) -> None:
        """Wait until the oldest run is stored, and show the progress on a terminal."""
        run, task = self._runs[0]
        await task
        self._runs.popleft()
        last_number = run[-1].number
        self._next_line = last_number + 1
        if sys.stderr.isatty():
            line_end = "" if self._runs else "\n"
            sys.stderr.write(f"\r{last_number:,} lines{_percentage_read()}{line_end}")

    async def _send(self, run: Run) -> None:
        results = await self._client.send_run(self._address, [line.message for line in run])
        for line, result in zip(run, results, strict=True):
            if not isinstance(result, Receipt):
                self._on_failure(line.number, result)
            elif result.duplicate:
                self.known += 1
            else:
                self.sent += 1

    def _on_failure(self, number: int, failure: Mq9Error) -> None:
        """Record the failure of a line, or raise it if it concerns the mailbox or the broker."""
        # The subclasses of RequestError, such as NotFound and Forbidden, do not count.
        is_about_line = type(failure) is RequestError or failure.code == "OBJECT_NOT_FOUND"
        if not is_about_line:
            raise failure
        self._invalid_lines[number] = f"line {number}: {failure.text}"


def _percentage_read() -> str:
    """Format the percentage of standard input that has been read, if the input is a file."""
    status = os.fstat(sys.stdin.fileno())
    if not stat.S_ISREG(status.st_mode):
        return ""
    position = os.lseek(sys.stdin.fileno(), 0, os.SEEK_CUR)
    return f" ({position / status.st_size:.0%})"
