"""The format of a data directory, which is in the META row FORMAT_KEY.

The row has a version, the number of tables and of slots, and the feature level of the newest
release that has opened the directory.
"""

from contextlib import closing
from pathlib import Path
from typing import Final

import msgspec

from broker_node.storage import records
from broker_node.storage.interface import TABLE_COUNT, Table
from broker_node.storage.layout import FORMAT_KEY
from mq9.common.config.features import FEATURE_LEVEL
from mq9.common.config.limits import SLOTS
from mq9.errors import error
from mq9.lmdb_format.lmdb_file import MetaPages, check_file
from mq9.lmdb_format.pages import PageReader

# Every release opens the directories of all older releases, and rejects those of newer releases. A
# store writes FEATURE_LEVEL to this row before anything else, so this level marks all that the
# release stores. See docs/design/deployment.md#data-formats.
#
# After a change of what is on disk, run `make docs`. It lists the new forms in
# tests/tidy/stored_forms.txt, and says when FEATURE_LEVEL must rise. Also:
#
# - A new table: append a member to `Table`. `LmdbStore` creates the table in older directories.
# - New contents of a record: see records.py. Records have versions of their own.
# - Rows that must be converted: raise FORMAT_VERSION, and convert them in the transaction of
#   `open_tables` (lmdb_tables.py).
#
# If this row changes, add a fixture of the new format (tests/storage/test_formats.py). Never change
# the older fixtures. The earlier versions:
#
# 1: had no journal, which an older release would ignore.
# 2: numbered the commits in the journal like LMDB's transactions.
# 3: had no level, which an older release would ignore.
FORMAT_VERSION: Final = 4
KEY_BYTES_MAX: Final = 511  # the limit of LMDB; the memory store has the same limit
# A META row of LMDB directories: the transaction that wrote it, and its last commit, as u64 each.
COMMIT_KEY: Final = b"commit"


class Format(msgspec.Struct, frozen=True, omit_defaults=True):
    """Payload of the META row FORMAT_KEY."""

    version: int
    slots: int
    # The directory has so many of the first members of Table. Release 0.1 has 15, and does not
    # write this field.
    tables: int = 15
    level: int = 0  # 0: a release before 0.6

    def __str__(self) -> str:
        return f"format {self.version} of feature level {self.level} with {self.tables} tables"


FORMAT: Final = Format(FORMAT_VERSION, SLOTS, TABLE_COUNT, FEATURE_LEVEL)
FORMAT_ROW: Final = records.with_checksum(FORMAT_KEY, msgspec.msgpack.encode(FORMAT))


def read_format_row(value: bytes | None, where: str) -> Format:
    """Return the format that the row of the directory `where` states. Raises DATA_DAMAGED."""
    if value is None:
        raise error("DATA_DAMAGED", reason=f"{where} has no format row")
    try:
        return msgspec.msgpack.decode(records.verified_payload(FORMAT_KEY, value), type=Format)
    except msgspec.MsgspecError as failure:
        raise error(
            "DATA_DAMAGED", reason=f"the format row of {where} cannot be read: {failure}"
        ) from failure


def meta_rows(path: Path, pages: MetaPages | None = None) -> dict[bytes, bytes]:
    """Return the readable META rows of a data file, without LMDB. A meta node's file has none.

    Raises DATA_DAMAGED or OSError.
    """
    with closing(PageReader(path, check_file(path, pages))) as reader:
        table = reader.tables(lambda _: None).get(Table.META.name.encode())
        return dict(reader.rows(table, lambda _: None)) if table is not None else {}


def read_format(path: Path) -> Format:
    """Return the format of a closed data file. Raises DATA_DAMAGED or OSError."""
    return read_format_row(meta_rows(path).get(FORMAT_KEY), str(path))


def check_format(found: Format, where: str) -> None:
    """Raise STORAGE_FAILED, with advice, if this release cannot serve a directory of a format."""
    if found.version > FORMAT_VERSION or found.tables > TABLE_COUNT or found.level > FEATURE_LEVEL:
        raise error(
            "STORAGE_FAILED",
            reason=f"{where} has {found}; this release reads up to {FORMAT}: use a newer mq9",
        )
    if found.slots != SLOTS:
        raise error(
            "STORAGE_FAILED",
            reason=f"{where} was made with {found.slots} slots; this program has {SLOTS}",
        )
