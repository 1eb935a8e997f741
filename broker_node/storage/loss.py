"""Decides whether the files of a data directory contain all commits that were acknowledged.

An unreadable record of the journal is either a torn last write, which was never acknowledged, or a
commit that the disk has corrupt. To tell them apart, `examine` compares the commits that it can
replay with evidence from outside their records: the lock file, the counter of acknowledged commits,
and intact later records. Evidence is written after its commit is durable, so it can be stale but
never ahead. If it shows more commits than can be replayed, they are lost.

This module changes nothing, and does not use LMDB, so corrupt files cannot end the process. A
start, `mq9 verify` and `mq9 backup` all ask it. `repair.py` accepts a loss.
See docs/design/storage.md#corruption.
"""

import shlex
import struct
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import msgspec

from broker_node.storage import layout, records
from broker_node.storage.directory import LOCK_FILE, Progress, read_acknowledged, read_progress
from broker_node.storage.findings import Finding
from broker_node.storage.format import COMMIT_KEY, check_format, meta_rows, read_format_row
from broker_node.storage.interface import Table
from broker_node.storage.journal import (
    JOURNAL_FILE,
    Checkpoint,
    JournalFile,
    JournalRecord,
    decode_commit,
    read_headers,
)
from broker_node.storage.lmdb_tables import read_commit_row
from mq9.errors import Mq9Error, error
from mq9.lmdb_format.lmdb_file import DATA_FILE, MetaPages, check_file

_NAMED_MAX: Final = 5  # mailboxes in the error of a start


@dataclass(slots=True)
class Examination:
    """The best state that the files contain, and what it lacks."""

    directory: Path
    last_commit: int  # in this state
    # The checkpoint to which the data file must return. With None, the file stays as it is.
    checkpoint: Checkpoint | None = None
    records: list[JournalRecord] = field(default_factory=list)  # the commits to add to it
    # Empty if nothing is lost. Otherwise the reason comes first, and then one for each mailbox.
    findings: list[Finding] = field(default_factory=list)
    # by mailbox: the highest message id in the lost commits
    last_ids: dict[int, int] = field(default_factory=dict)

    def check(self) -> None:
        """Raise DATA_DAMAGED if commits are lost."""
        if not self.findings:
            return
        reason, *mailboxes = self.findings
        parts = [reason.detail]
        parts += [f"mailbox {each.address} loses {each.detail}" for each in mailboxes[:_NAMED_MAX]]
        if len(mailboxes) > _NAMED_MAX:
            parts.append(f"and {len(mailboxes) - _NAMED_MAX} more mailboxes")
        parts.append(advice(self.directory))
        raise error("DATA_DAMAGED", reason="; ".join(parts))


def advice(directory: Path) -> str:
    """Return the advice that ends each error that stops a start."""
    name = shlex.quote(str(directory))
    return (
        f"`mq9 verify {name}` lists all damage. "
        f"Restore a backup, or accept the loss with `mq9 repair {name} --lose-data`"
    )


def examine(directory: Path) -> Examination:
    """Find the best state that the files contain, and the acknowledged commits that it lacks.

    Raises DATA_DAMAGED if the data file cannot be opened, STORAGE_FAILED if a newer release wrote
    it, or OSError.
    """
    # Read the evidence first, so that a running server cannot make it newer than the journal.
    progress, acknowledged = read_progress(directory), read_acknowledged(directory)
    path = directory / DATA_FILE
    if not path.exists():
        raise error(
            "DATA_DAMAGED",
            reason=f"{path} is missing; the store had committed transaction {progress.txn}",
        )
    headers = read_headers(directory)
    checkpoint, problem = _usable_checkpoint(headers, progress, path)
    journal = JournalFile(directory) if checkpoint or problem else headers

    # Which state can be reached?
    ends_early = False
    if checkpoint is not None:
        kept, ends_early = journal.records_after(checkpoint)
        found = Examination(directory, checkpoint.last_commit + len(kept), checkpoint, kept)
        txn = checkpoint.txn + len(kept)
    else:
        txn = check_file(path).txnid
        version, commit = _read_position(path, None)
        found = Examination(directory, progress.commit if commit is None else commit)
        if version == 1:
            problem = ""  # This format has no journal.

    # Does any evidence show a later one?
    journal_id = checkpoint.journal if checkpoint is not None else progress.journal
    later = sorted(journal.search(journal_id, found.last_commit))
    last_known = max(
        progress.commit, acknowledged.get(journal_id, 0), _last_proven(later, found.last_commit)
    )
    lacks_commits = ends_early or last_known > found.last_commit or txn < progress.txn
    if lacks_commits and not problem:
        if checkpoint is None:
            problem = _describe_older_file(path, txn, progress)
        else:
            problem = f"{directory / JOURNAL_FILE} is damaged or incomplete"
    if problem:
        _add_findings(found, problem, last_known, later)
    return found


def _last_proven(later: list[JournalRecord], last_commit: int) -> int:
    """Return the last commit that these records show as lost, or 0 if there is none.

    Only the last write can be torn, because the store begins a record when the one before it is
    durable. So an intact record behind a gap proves that the commits in the gap were durable.
    """
    return max(
        (record.number for record in later if record.is_intact and record.number > last_commit + 1),
        default=0,
    )


def _describe_older_file(path: Path, txn: int, progress: Progress) -> str:
    return (
        f"{path} is at transaction {txn}, but {progress.txn} was acknowledged "
        f"(if you restored an older copy on purpose, remove {path.with_name(LOCK_FILE)})"
    )


def _usable_checkpoint(
    journal: JournalFile, progress: Progress, path: Path
) -> tuple[Checkpoint | None, str]:
    """Return the checkpoint to which the data file `path` must return, and a problem.

    Without a checkpoint, the problem says why the journal has none although it should. It is empty
    if the data file needs no journal.
    """
    checkpoint, name = journal.checkpoint, path.with_name(JOURNAL_FILE)
    is_journal_newer = (
        checkpoint is not None and journal.is_certain and checkpoint.number > progress.checkpoint
    )
    if progress.data == "complete" and not is_journal_newer:
        return None, ""  # The store was closed, so the journal does not matter.
    if not journal.is_certain:
        return None, f"a header of {name} fails its checksum"
    if checkpoint is None:
        if progress.data == "open":
            return None, f"{name} is missing or empty, and the store was not closed"
        return None, ""
    is_other = checkpoint.number == progress.checkpoint and checkpoint.journal != progress.journal
    if checkpoint.number < progress.checkpoint or is_other:
        return None, f"{name} is an older copy, or belongs to another directory"
    if checkpoint.is_closed:
        return None, ""
    try:
        _, commit = _read_position(path, checkpoint.meta_pages)
        if commit == checkpoint.last_commit:
            return checkpoint, ""
    except Mq9Error as failure:
        # A newer format is not corruption: only the release that wrote the journal may repeat it.
        if failure.code != "DATA_DAMAGED":
            raise
    return None, (
        f"{path} does not contain transaction {checkpoint.txn} of the journal "
        f"(if you restored another file on purpose, remove {name} and {LOCK_FILE})"
    )


def _read_position(path: Path, pages: MetaPages | None) -> tuple[int, int | None]:
    """Return the format version and the last commit of the state with these meta pages.

    The result is (0, None) if the rows with these facts are corrupt. The commit alone is None if
    its row belongs to another transaction than the meta pages.
    """
    meta, rows = check_file(path, pages), meta_rows(path, pages)
    try:
        found = read_format_row(rows.get(layout.FORMAT_KEY), str(path))
        txn, commit = read_commit_row(rows.get(COMMIT_KEY))
    except Mq9Error:
        return 0, None
    check_format(found, str(path.parent))
    return found.version, commit if txn == meta.txnid else None


def _add_findings(found: Examination, problem: str, last: int, later: list[JournalRecord]) -> None:
    """Add the findings: the reason for the loss, and what each mailbox loses.

    `last` is the last commit that is known, and `later` are the remains of the lost ones.
    """
    first = found.last_commit + 1
    if last > first:
        lost = f"the commits {first} to {last} are lost"
    elif last == first:
        lost = f"commit {first} is lost"
    else:
        lost = f"commits from {first} on may be lost"
    found.findings.append(Finding("loss", f"{problem}: {lost}"))

    first_ids: dict[int, int] = {}
    addresses: dict[int, bytes] = {}
    for record in later:
        # A corrupt record is read as far as possible.
        with suppress(Mq9Error, msgspec.DecodeError, struct.error):
            tables = decode_commit(record.content).tables
            for key, value in tables[Table.STATE].items():
                if value is not None:
                    state, mailbox = records.unpack_state(key, value), layout.unpack_u64(key)
                    found.last_ids[mailbox], addresses[mailbox] = state.last_id, state.address
            for key, value in tables[Table.MESSAGE].items():
                if value is not None:
                    mailbox, _, msg_id = layout.unpack_message_key(key)
                    first_ids[mailbox] = min(msg_id, first_ids.get(mailbox, msg_id))
    for mailbox, last_id in found.last_ids.items():
        first_id = first_ids.get(mailbox, last_id + 1)
        if first_id < last_id:
            detail = f"the messages {first_id} to {last_id}"
        elif first_id == last_id:
            detail = f"message {last_id}"
        else:
            detail = "changes"  # The mailbox has lost no new message.
        address = addresses[mailbox].decode("utf-8", "replace")
        found.findings.append(Finding("loss", detail, mailbox=mailbox, address=address))
