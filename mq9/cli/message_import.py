"""Sends the lines of standard input as messages, many at a time, for `mq9 mailbox import`.

The lines of a run are sent at once, and further runs follow while the broker stores the first one. A repeated import sends the
same idempotency ids, so that the broker stores only what is missing.
"""

from __future__ import annotations

import asyncio
import hashlib
import os
import stat
import sys
from collections import deque
from collections.abc import Iterable
from typing import Final

from mq9.bounds import internal_bound
from mq9.cli import output
from mq9.cli.message_files import with_own_file
from mq9.cli.message_lines import OPTION_HEADERS, parse_message
from mq9.cli.standard_input import StandardInput
from mq9.client.client import Client
from mq9.client.data.message import Receipt
from mq9.client.data.reference import OBJECT
from mq9.client.requests.commands import EncodedMessage
from mq9.errors import Mq9Error, RequestError, error
from mq9.limits import DEDUP_WINDOW_S_DEFAULT

SCHEDULE_LINES: Final = internal_bound("cli.message_import.schedule_lines", 1000)
# enough for a slow disk, and few enough for the deadline of the requests
WAITING_LINES_MAX: Final = 4000
BEGINNING_BYTES: Final = 65_536  # files with the same beginning are versions of one file
REASONS_MAX: Final = 10  # more of them do not help

Run = list[tuple[int, EncodedMessage]]  # with the number of each line


class Import:
    """One import. `sent` counts the new messages, and `known` those that an earlier import has stored."""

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
        self._kept = OPTION_HEADERS - {f"mq9-{name}" for name in without}
        self._line = 0  # the last one that was read
        self._from_line = self._next_line = from_line  # the lines before `_next_line` are stored
        self._wrong: dict[int, str] = {}  # the reasons, by line
        # each with the task that sends it
        self._runs: deque[tuple[Run, asyncio.Task[None]]] = deque()

    async def run(self) -> None:
        """Send each line of standard input as a message.

        Raises INVALID_REQUEST with the numbers of invalid lines. The valid lines are stored, unless
        a line in the first block is invalid. Then nothing is stored, so that a small file can be
        corrected and imported again.
        """
        source, file_id = StandardInput(2 * BEGINNING_BYTES), b""
        try:
            async for lines in source.blocks():
                is_beginning, file_id = (
                    not file_id,
                    hashlib.sha256(source.beginning[:BEGINNING_BYTES]).digest(),
                )
                messages = self._parse(lines, file_id)
                if is_beginning:
                    self._check("Nothing is stored.")
                await self._start_all(messages)
            while self._runs:
                await self._finish()
        except BaseException:  # also after Ctrl-C
            for _, task in self._runs:
                task.cancel()
            if self._next_line > self._from_line:
                later = f"after {DEDUP_WINDOW_S_DEFAULT // 60} minutes with --from-line {self._next_line}"
                line_end = "\n" * sys.stderr.isatty()  # of the progress
                output.note(
                    f"{line_end}The lines before {self._next_line} are stored. Repeat the command to continue, {later}."
                )
            raise
        self._check("The other messages are stored.")

    def _parse(self, lines: list[bytes], file_id: bytes) -> Run:
        messages: Run = []
        for number, line in enumerate(lines, self._line + 1):
            if not line.strip() or number < self._from_line:
                continue
            try:
                message = parse_message(line, number, file_id, self._kept)
            except (ValueError, RecursionError, Mq9Error) as failure:
                self._wrong[number] = (
                    f"line {number} contains no message: {getattr(failure, 'text', failure)}"
                )
            else:
                if message is not None:
                    messages.append((number, message))
        self._line += len(lines)
        return messages

    def _check(self, consequence: str) -> None:
        if self._wrong:
            first, *others = list(self._wrong.values())[:REASONS_MAX]
            failure = error("INVALID_REQUEST", reason=first)
            hidden = len(self._wrong) - REASONS_MAX
            for note in (
                *others,
                *([f"{hidden} more lines contain no message"] if hidden > 0 else []),
            ):
                failure.add_note(note)
            failure.add_note(f"{consequence} Correct the file, and repeat the command.")
            raise failure

    async def _start_all(self, messages: Run) -> None:
        """Upload the files of the messages, and start sending the messages in runs.

        A message with a file ends its run, because the broker removes an upload that waits too
        long.
        """
        run: Run = []
        for number, message in messages:
            has_file = OBJECT in message[1]
            try:
                run.append(
                    (
                        number,
                        await with_own_file(self._client, message, self._address, self._directory)
                        if has_file
                        else message,
                    )
                )
            except Mq9Error as failure:
                self._on_failure(number, failure)
            if run and (has_file or len(run) == SCHEDULE_LINES or number == messages[-1][0]):
                await self._start(run)
                run = []

    async def _start(self, run: Run) -> None:
        while sum(len(each) for each, _ in self._runs) + len(run) > WAITING_LINES_MAX:
            await self._finish()
        self._runs.append((run, asyncio.create_task(self._send(run))))
        await asyncio.sleep(0)  # the run is sent before the next lines are read

    async def _finish(self) -> None:
        """Wait until the first run is stored."""
        run, task = self._runs[0]
        await task
        self._runs.popleft()
        end = run[-1][0]
        self._next_line = end + 1
        if sys.stderr.isatty():
            sys.stderr.write(f"\r{end:,} lines{_share()}" + "\n" * (not self._runs))

    async def _send(self, run: Run) -> None:
        results = await self._client.send_run(self._address, [message for _, message in run])
        for (number, _), result in zip(run, results, strict=True):
            if isinstance(result, Receipt):
                self.known += result.duplicate
                self.sent += not result.duplicate
            else:
                self._on_failure(number, result)

    def _on_failure(self, number: int, failure: Mq9Error) -> None:
        """Record the failure of a line, or raise it if it concerns the mailbox or the broker."""
        if type(failure) is not RequestError and failure.code != "OBJECT_NOT_FOUND":
            raise failure
        self._wrong[number] = f"line {number}: {failure.text}"


def _share() -> str:
    """Format the percentage of standard input that has been read, if the input is a file."""
    status = os.fstat(sys.stdin.fileno())
    return (
        f" ({os.lseek(sys.stdin.fileno(), 0, os.SEEK_CUR) / status.st_size:.0%})"
        if stat.S_ISREG(status.st_mode)
        else ""
    )
