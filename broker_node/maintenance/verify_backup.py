"""`mq9 verify` for backups: compares each file with the manifest, and then reads its records.

Changes nothing.
"""

from collections import Counter
from pathlib import Path

from broker_node.storage.backup import parse_manifest
from broker_node.storage.findings import Finding
from broker_node.storage.format import meta_rows
from broker_node.storage.verify import VerificationReport, verify_directory
from meta_service.integrity import TABLE_NAMES, read_tables
from mq9.common.files.backups import MANIFEST, backup_of, is_backup, parts_in
from mq9.common.files.text_files import read_bytes, reading
from mq9.errors import Mq9Error, error
from mq9.lmdb_format.lmdb_file import DATA_FILE


def verify_backups(directory: Path) -> VerificationReport | None:
    """Verify a backup, a part of one, or a folder of parts. Return None for other directories.

    Raises STORAGE_FAILED.
    """
    folders = [directory] if backup_of(directory) else parts_in(directory)
    if not folders:
        return None
    report = VerificationReport(directory.absolute())
    for folder in folders:
        try:
            _verify_backup(folder.resolve(), report)
        except OSError as failure:
            raise error("STORAGE_FAILED", reason=f"{folder} cannot be read: {failure}") from failure
        except Mq9Error as failure:
            if failure.code != "DATA_DAMAGED":
                raise
            report.findings.append(Finding("backup", failure.text.removeprefix("damaged data: ")))
    return report


def _verify_backup(folder: Path, report: VerificationReport) -> None:
    """Verify those files of a backup that are below `folder`, and add the result to the report."""
    root = backup_of(folder) or folder
    with reading(root / MANIFEST):
        content = read_bytes(root / MANIFEST)
    manifest = parse_manifest(content, str(root))
    for name, file in manifest.files.items():
        path = root / name
        if not path.is_relative_to(folder):
            continue
        if not file.matches(path):
            report.findings.append(Finding("backup", _describe_change(path, root)))
        if path.name == DATA_FILE and path.exists():
            _add_records(path, report)


def _describe_change(path: Path, root: Path) -> str:
    change = "has changed since the backup" if path.exists() else "is missing"
    text = f"{path} {change}, so `mq9 restore` rejects it"
    if is_backup(path.parent):
        return text
    return f"{text}. A server has used this directory: to keep it as a data directory, delete {root / MANIFEST}"


def _add_records(path: Path, report: VerificationReport) -> None:
    """Verify the records in a data file, and add the result to the report.

    Raises DATA_DAMAGED for a corrupt file of a meta node, or for a file of no known kind.
    """
    is_of_broker = bool(meta_rows(path))
    if is_of_broker:
        part = verify_directory(path.parent)
    else:
        tables, _ = read_tables(path)
        part = VerificationReport(
            path.parent,
            rows={name.decode(): len(rows) for name, rows in zip(TABLE_NAMES, tables, strict=True)},
        )
    rows = Counter(report.rows)
    rows.update(part.rows)
    report.rows = dict(rows)
    report.findings += part.findings
    report.findings_dropped += part.findings_dropped
    report.mailboxes += part.mailboxes
