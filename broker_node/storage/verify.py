"""Verifies a data directory in a child process, so that corrupt data cannot end the caller.

`mq9 verify DIR` uses this module. So does the store, when corruption may have ended the last
process on its directory.
"""

import contextlib
import os
import signal
import subprocess
import sys
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import msgspec

from broker_node.storage.directory import locked_for_reading, read_progress
from broker_node.storage.findings import Done, Finding
from mq9.errors import error, from_reply
from mq9.lmdb_format.lmdb_file import DATA_FILE

FINDINGS_MAX: Final = 1000  # findings beyond this number are only counted
# The child imports this package from here.
_SOURCE: Final = str(Path(__file__).resolve().parents[2])
# Corruption ends a reader with other signals. These come from an operator, a supervisor, or the
# kernel when memory is short. They must not count as corruption: a replica would set intact data
# aside.
_OUTSIDE_SIGNALS: Final = (signal.SIGKILL, signal.SIGTERM, signal.SIGINT, signal.SIGHUP)


@dataclass(slots=True)
class VerificationReport:
    """The result of a verification. `rows` is by table name, and empty for an unreadable file."""

    directory: Path
    findings: list[Finding] = field(default_factory=list)
    findings_dropped: int = 0
    rows: dict[str, int] = field(default_factory=dict)
    mailboxes: int = 0
    commits: int = 0  # that the next start repeats

    @property
    def ok(self) -> bool:
        return not self.findings

    @property
    def exit_code(self) -> int:
        """0 if the data is intact, and 1 if it is corrupt."""
        return 0 if self.ok else 1

    def summary(self) -> str:
        """Return the result in one line."""
        if self.ok:
            text = f"{sum(self.rows.values())} rows of {self.mailboxes} mailboxes are intact"
            if self.commits:
                text += f"; the next start adds the journal (commits: {self.commits})"
            return text
        more = len(self.findings) - 1 + self.findings_dropped
        return f"{self.findings[0]}" + (f" (and {more} more)" if more else "")

    def lines(self) -> list[str]:
        """Return the whole report as text: one line per finding, and the summary last."""
        lines = [str(finding) for finding in self.findings]
        if self.findings_dropped:
            lines.append(f"and {self.findings_dropped} more findings")
        count = len(self.findings) + self.findings_dropped
        return [
            *lines,
            self.summary() if self.ok else f"{count} findings: {self.directory} is damaged",
        ]


def verify_directory(directory: Path | str, *, locked: bool = False) -> VerificationReport:
    """Read all data in `directory` and report the corruption. Changes nothing in the directory.

    `locked` says that the caller holds the lock of the directory. Raises STORAGE_FAILED when a
    server uses the directory (stop it, or verify a copy), when a newer release wrote it, when it is
    no data directory, or when the verification is killed from outside.
    """
    path = Path(directory).absolute()
    # If only the lock file shows that there was data, the child reports the missing file as
    # corruption.
    is_data_directory = (path / DATA_FILE).is_file() or (
        path.is_dir() and read_progress(path).txn > 0
    )
    if not is_data_directory:
        raise error(
            "STORAGE_FAILED", reason=f"{path} is not a data directory: it has no {DATA_FILE}"
        )
    with contextlib.nullcontext() if locked else locked_for_reading(path):
        return _run_child(path)


def _run_child(path: Path) -> VerificationReport:
    report = VerificationReport(path)
    search_path = os.pathsep.join(filter(None, (_SOURCE, os.environ.get("PYTHONPATH"))))
    command = [sys.executable, "-m", "broker_node.storage.verify_child", str(path)]
    decoder = msgspec.json.Decoder(Finding | Done)
    is_done = False
    with subprocess.Popen(  # noqa: S603 - runs this interpreter and package, without a shell
        command,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        env={**os.environ, "PYTHONPATH": search_path},
    ) as child:
        assert child.stdout is not None
        for line in child.stdout:
            item = decoder.decode(line)
            if isinstance(item, Done):
                report.rows, report.mailboxes = item.rows, item.mailboxes
                report.commits = item.commits
                is_done = True
            elif len(report.findings) < FINDINGS_MAX:
                report.findings.append(item)
            else:
                report.findings_dropped += 1
    if -child.returncode in _OUTSIDE_SIGNALS:  # The code of a killed child is minus the signal.
        reason = f"the verification of {path} {_ending(child.returncode)} before it had a result"
        raise error("STORAGE_FAILED", reason=reason)
    if report.findings and report.findings[-1].kind == "format":
        raise from_reply("STORAGE_FAILED", report.findings[-1].detail)
    if not is_done or child.returncode:
        detail = f"the process reading {path / DATA_FILE} {_ending(child.returncode)}"
        report.findings.append(Finding("process", detail))
    return report


def _ending(code: int) -> str:
    """Describe the end of a child process by its return code."""
    return f"was killed by {signal.Signals(-code).name}" if code < 0 else f"exited {code}"
