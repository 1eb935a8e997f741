"""Decides whether the files of a data directory contain all commits that the store has acknowledged.

This module changes nothing, and does not use LMDB, so damaged files cannot end the process. A start, `mq9 verify` and
`mq9 backup` all ask it. `repair.py` accepts a loss.
See docs/design/storage.md#corruption.
"""

from __future__ import annotations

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
    Record,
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
    # to which the data file must return; None: it stays as it is
    checkpoint: Checkpoint | None = None
    records: list[Record] = field(default_factory=list)  # the commits to add to it
    # empty if nothing is lost; otherwise the reason, then the mailboxes
    findings: list[Finding] = field(default_factory=list)
    # by mailbox: the highest message id in the lost commits
    last_ids: dict[int, int] = field(default_factory=dict)

    def check(self) -> None:
        """Raise DATA_DAMAGED if commits are lost."""
        if self.findings:
            reason, *mailboxes = self.findings
            named = [
                f"mailbox {each.address} loses {each.detail}" for each in mailboxes[:_NAMED_MAX]
            ]
            more = (
                [f"and {len(mailboxes) - _NAMED_MAX} more mailboxes"]
                if len(mailboxes) > _NAMED_MAX
                else []
            )
            raise error(
                "DATA_DAMAGED",
                reason="; ".join([reason.detail, *named, *more, advice(self.directory)]),
            )


def advice(directory: Path) -> str:
    """The end of each error that stops a start."""
    name = shlex.quote(str(directory))
    return f"`mq9 verify {name}` lists all damage. Restore a backup, or accept the loss with `mq9 repair {name} --lose-data`"


def examine(directory: Path) -> Examination:
    """Raises DATA_DAMAGED if the data file cannot be opened, STORAGE_FAILED if a newer release wrote it, or OSError."""
    # In this order, a running server cannot make the evidence newer than the journal.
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
    is_early = False
    if checkpoint is not None:
        kept, is_early = journal.records_after(checkpoint)
        found = Examination(directory, checkpoint.last_commit + len(kept), checkpoint, kept)
        txn = checkpoint.txn + len(kept)
    else:
        txn = check_file(path).txnid
        version, commit = _read_position(path, None)
        found = Examination(directory, progress.commit if commit is None else commit)
        problem = problem if version != 1 else ""  # this format has no journal
    number = checkpoint.journal if checkpoint is not None else progress.journal
    later = sorted(journal.search(number, found.last_commit))
    last = max(progress.commit, acknowledged.get(number, 0), _last_proven(later, found.last_commit))
    lacks_commits = is_early or last > found.last_commit or txn < progress.txn
    if lacks_commits and not problem:
        is_older_file = checkpoint is None
        problem = (
            _older_file(path, txn, progress)
            if is_older_file
            else f"{directory / JOURNAL_FILE} is damaged or incomplete"
        )
    if problem:
        _describe(found, problem, last, later)
    return found


def _last_proven(later: list[Record], last_commit: int) -> int:
    """The last commit that these records show as lost; 0 if there is none.

    Only the last write can be incomplete: the store begins a record when the one before it is durable.
    """
    return max(
        (record.number for record in later if record.is_intact and record.number > last_commit + 1),
        default=0,
    )


def _older_file(path: Path, txn: int, progress: Progress) -> str:
    return (
        f"{path} is at transaction {txn}, but {progress.txn} was acknowledged "
        f"(if you restored an older copy on purpose, remove {path.with_name(LOCK_FILE)})"
    )


def _usable_checkpoint(
    journal: JournalFile, progress: Progress, path: Path
) -> tuple[Checkpoint | None, str]:
    """The checkpoint to which the data file `path` must return, or why the journal has none although it should."""
    checkpoint, name = journal.checkpoint, path.with_name(JOURNAL_FILE)
    if progress.data == "complete" and not (
        checkpoint and journal.is_certain and checkpoint.number > progress.checkpoint
    ):
        return None, ""  # the store was closed, so the journal does not matter
    if not journal.is_certain:
        return None, f"a header of {name} fails its checksum"
    if checkpoint is None:
        return (
            None,
            f"{name} is missing or empty, and the store was not closed"
            if progress.data == "open"
            else "",
        )
    is_other = checkpoint.number == progress.checkpoint and checkpoint.journal != progress.journal
    if checkpoint.number < progress.checkpoint or is_other:
        return None, f"{name} is an older copy, or belongs to another directory"
    if checkpoint.is_closed:
        return None, ""
    try:
        if _read_position(path, checkpoint.meta_pages)[1] == checkpoint.last_commit:
            return checkpoint, ""
    except Mq9Error as failure:
        # only the release that has written the journal may repeat its commits
        if failure.code != "DATA_DAMAGED":
            raise
    return None, (
        f"{path} does not contain transaction {checkpoint.txn} of the journal "
        f"(if you restored another file on purpose, remove {name} and {LOCK_FILE})"
    )


def _read_position(path: Path, pages: MetaPages | None) -> tuple[int, int | None]:
    """The format version and the last commit of the state with these meta pages; (0, None) if their rows are damaged."""
    meta, rows = check_file(path, pages), meta_rows(path, pages)
    try:
        found = read_format_row(rows.get(layout.FORMAT_KEY), str(path))
        txn, commit = read_commit_row(rows.get(COMMIT_KEY))
    except Mq9Error:
        return 0, None
    check_format(found, str(path.parent))
    return found.version, commit if txn == meta.txnid else None


def _describe(found: Examination, problem: str, last: int, later: list[Record]) -> None:
    """Add the findings. `last` is the last commit that is known, and `later` are the remains of the lost ones."""
    first = found.last_commit + 1
    lost = f"the commits {first} to {last} are lost" if last > first else f"commit {first} is lost"
    found.findings.append(
        Finding(
            "loss",
            f"{problem}: {lost if last >= first else f'commits from {first} on may be lost'}",
        )
    )
    first_ids: dict[int, int] = {}
    addresses: dict[int, bytes] = {}
    for record in later:
        # the rest of this record cannot be read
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
        detail = (
            f"the messages {first_id} to {last_id}" if first_id < last_id else f"message {last_id}"
        )
        address = addresses[mailbox].decode("utf-8", "replace")
        found.findings.append(
            Finding(
                "loss",
                detail if first_id <= last_id else "changes",
                mailbox=mailbox,
                address=address,
            )
        )
