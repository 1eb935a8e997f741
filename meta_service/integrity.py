"""Detects corruption in the data file of a meta node (docs/design/meta-service.md#disk-faults).

Each check finds a fault that the one before it misses:

- The checksum of a row finds flipped bits.
- The digest sums the checksums of each table. It finds a lost write that has left an older, valid
  page behind.
- The number of commits is repeated in a second file. It finds an older, valid data file.

This module reads the file without LMDB, because a corrupt file ends a process that uses LMDB with a
signal. disk.py writes the file, and repair.py decides what happens after corruption.
"""

import logging
import struct
import zlib
from collections.abc import Iterable
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NoReturn

from mq9.errors import Mq9Error, error
from mq9.lmdb_format.lmdb_file import newest_meta, read_meta_pages
from mq9.lmdb_format.pages import BadPage, PageReader

log = logging.getLogger(__name__)

# The first byte of every row. To change the format of rows, add a version, read old rows in
# `verified_payload` for at least one release, and keep a fixture with old rows in tests/meta.
ROW_VERSION: Final = 1
# Rows of this version have the same format, but make releases before 0.6 reject the data
# (docs/design/deployment.md#data-formats)
MARK_VERSION: Final = 2
# The row in the table `node` that has the feature level in one byte, from MARKED_DATA on.
LEVEL_KEY: Final = b"level"
_ROW_PREFIX = struct.Struct(">BI")

TABLE_NAMES: Final = (b"journal", b"node", b"config", b"brokers", b"slots", b"offsets", b"clients")
DIGEST_TABLE: Final = TABLE_NAMES.index(b"node")
DIGEST_KEY: Final = b"digest"
COMMITS_FILE: Final = "mq9-meta.commits"
_DIGEST = struct.Struct(f">Q{len(TABLE_NAMES)}Q")
_COMMITS = struct.Struct(">Q")
_SUM_MASK = (1 << 64) - 1

Table = dict[bytes, bytes]  # rows with checksums, in key order


def corruption_error(reason: str) -> Mq9Error:
    """Return the error for a corrupt file."""
    return error("DATA_DAMAGED", reason=reason)


def with_checksum(key: bytes, value: bytes, version: int = ROW_VERSION) -> bytes:
    """Return the row for `value`. Its checksum covers the key, so a misplaced row is corruption."""
    return _ROW_PREFIX.pack(version, zlib.crc32(value, zlib.crc32(key))) + value


def verified_payload(key: bytes, row: bytes) -> bytes:
    """Return the value of a row. Raises DATA_DAMAGED, or STORAGE_FAILED for a newer release."""
    version, checksum = _ROW_PREFIX.unpack_from(row) if len(row) >= _ROW_PREFIX.size else (0, 0)
    value = row[_ROW_PREFIX.size :]
    if version < ROW_VERSION or checksum != zlib.crc32(value, zlib.crc32(key)):
        raise corruption_error(f"meta row {key.hex()} has a wrong checksum")
    if version > MARK_VERSION:
        reason = (
            f"meta row {key.hex()} has version {version}; this program reads up to "
            f"{MARK_VERSION}: use a newer mq9"
        )
        raise error("STORAGE_FAILED", reason=reason)
    return value


def weight(row: bytes | None) -> int:
    """Return what a row adds to the sum of its table: its version and checksum as one number."""
    return int.from_bytes(row[: _ROW_PREFIX.size]) if row else 0


@dataclass(slots=True)
class Digest:
    """The number of commits of a data file, and for each table the sum of its rows' weights.

    Every commit stores the digest in a row, which the sums do not include.
    """

    commits: int = 0
    sums: list[int] = field(default_factory=lambda: [0] * len(TABLE_NAMES))

    @classmethod
    def from_row(cls, row: bytes) -> Digest:
        commits, *sums = _DIGEST.unpack(verified_payload(DIGEST_KEY, row))
        return cls(commits, sums)

    def row(self) -> bytes:
        return with_checksum(
            DIGEST_KEY, _DIGEST.pack(self.commits, *(each & _SUM_MASK for each in self.sums))
        )

    def check(self, table: int, total: int) -> None:
        """Raises DATA_DAMAGED unless `total` is the sum of this table."""
        if (total - self.sums[table]) & _SUM_MASK:
            raise corruption_error(
                f"table {TABLE_NAMES[table].decode()} has other rows than the last commit stored: "
                "a write was lost"
            )


def read_tables(path: Path) -> tuple[list[Table], Digest]:
    """Return the checked rows of a data file, and their digest.

    Raises DATA_DAMAGED, STORAGE_FAILED or OSError.
    """
    tables = _read_pages(path)
    _check_rows([row for table in tables for row in table.items()])
    row = tables[DIGEST_TABLE].pop(DIGEST_KEY, None)
    stored = Digest.from_row(row) if row else Digest()
    digest = Digest(stored.commits, [sum(map(weight, table.values())) for table in tables])
    # The rows beside the digest are in its page, so they are never older or newer than it by
    # accident. If they differ, a release without digests has written the last commit.
    if row and stored.sums[DIGEST_TABLE] == digest.sums[DIGEST_TABLE]:
        for table, total in enumerate(digest.sums):
            stored.check(table, total)
    return tables, digest


def _read_pages(path: Path) -> list[Table]:
    with path.open("rb") as file:
        meta = newest_meta(read_meta_pages(file.fileno()))
    # A short file alone is not corruption: LMDB does not write last pages that their own
    # transaction has freed.
    pages = path.stat().st_size // meta.page_bytes

    def reject(bad: BadPage) -> NoReturn:
        if pages <= bad.page <= meta.last_page:
            raise corruption_error(
                f"{path.name} is cut short: it has {pages} pages, and page {bad.page} is in use"
            )
        raise corruption_error(f"page {bad.page} of {path.name}: {bad.reason}")

    with closing(
        PageReader(path, meta._replace(last_page=min(meta.last_page, pages - 1)))
    ) as reader:
        trees = reader.tables(reject)
        if missing := [name.decode() for name in TABLE_NAMES if name not in trees]:
            raise corruption_error(f"{path.name} has no table {missing[0]}")
        if len(trees) > len(TABLE_NAMES):
            raise error(
                "STORAGE_FAILED",
                reason=f"{path} has tables that this program does not know: use a newer mq9",
            )
        tables = [dict(reader.rows(trees[name], reject)) for name in TABLE_NAMES]
    for name, table in zip(TABLE_NAMES, tables, strict=True):
        if len(table) != trees[name].entries:
            raise corruption_error(
                f"table {name.decode()} has {len(table)} rows instead of {trees[name].entries}"
            )
    return tables


def _check_rows(rows: Iterable[tuple[bytes, bytes]]) -> None:
    """Check each row. Raises DATA_DAMAGED, or STORAGE_FAILED for the data of a newer release.

    The checksum does not cover the version, so a flipped bit can look like a newer release. But
    such a release writes several rows with every commit, so a single newer row is corruption.
    """
    newer_keys: list[bytes] = []
    for key, row in rows:
        try:
            verified_payload(key, row)
        except Mq9Error as failure:
            if failure.code == "DATA_DAMAGED":
                raise
            newer_keys.append(key)
            if len(newer_keys) > 1:
                raise
    if newer_keys:
        raise corruption_error(f"meta row {newer_keys[0].hex()} has a wrong version")


def commits_record(commits: int) -> bytes:
    """Return the content of COMMITS_FILE."""
    return with_checksum(COMMITS_FILE.encode(), _COMMITS.pack(commits))


def check_commits(directory: Path, commits: int) -> None:
    """Raises DATA_DAMAGED if the directory has seen more commits than its data file has."""
    path = directory / COMMITS_FILE
    try:
        (seen,) = _COMMITS.unpack(verified_payload(COMMITS_FILE.encode(), path.read_bytes()))
    except FileNotFoundError:
        return  # a backup, or the directory of an older release
    except Mq9Error, struct.error:
        log.warning(
            "%s is damaged, which a power failure can cause; the node writes it again", path
        )
        return
    if commits < seen:
        raise corruption_error(
            f"the data file has {commits} commits, but {COMMITS_FILE} has counted {seen}: writes "
            "were lost, or the file is an "
            f"old copy (to use it anyway, delete {COMMITS_FILE})"
        )
