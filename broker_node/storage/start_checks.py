"""Looks for corruption in the data file before LMDB opens it. Both checks raise DATA_DAMAGED."""

import logging
from pathlib import Path

from broker_node.storage.directory import (
    CrashMarker,
    DirectoryLock,
    is_corruption_accepted,
)
from broker_node.storage.findings import Finding
from broker_node.storage.loss import advice
from broker_node.storage.verify import verify_directory
from broker_node.storage.verify_child import check_directory
from mq9.common.config import limits
from mq9.errors import error
from mq9.lmdb_format.lmdb_file import DATA_FILE, check_file

log = logging.getLogger("mq9.storage")


def verify_after_crash(directory: Path, marker: CrashMarker, lock: DirectoryLock) -> None:
    """If corruption may have ended the last process, let a child process verify the data first."""
    crash = marker.read()
    if not crash and lock.previous.phase != "opening":
        return
    reason = f"failed:\n{crash}" if crash else "died while it opened the data"
    log.warning("the last process on %s %s; verifying", directory, reason)
    report = verify_directory(directory, locked=True)
    if not report.ok:
        raise error("DATA_DAMAGED", reason=f"{report.summary()}; {advice(directory)}")
    marker.archive()


def check_small_file(directory: Path) -> None:
    """Check the whole data file, if it is small.

    This finds lost and misplaced writes of pages, which the checksums of rows do not show. The
    reader does not use LMDB, so corruption cannot crash the process.
    """
    meta = check_file(directory / DATA_FILE)
    if meta.last_page * meta.page_bytes > limits.CHECKED_BYTES_MAX:
        return
    findings: list[Finding] = []
    check_directory(directory, findings.append)
    in_tree = [finding for finding in findings if finding.is_in_tree]
    if in_tree and not is_corruption_accepted(directory):
        raise error("DATA_DAMAGED", reason=f"{DATA_FILE}: {in_tree[0]}; {advice(directory)}")
    if findings:
        log.warning(
            "%s has damaged or missing rows, first in table %s: run `mq9 verify`",
            DATA_FILE,
            findings[0].table,
        )
