"""The format of a data directory: its version, its tables and its number of slots, stored in the META row
FORMAT_KEY."""

from __future__ import annotations

from typing import Final

import msgspec

from broker_node.storage import records
from broker_node.storage.interface import TABLE_COUNT
from broker_node.storage.layout import FORMAT_KEY
from mq9.errors import error
from mq9.limits import SLOTS

# Every release opens the directories of all older releases, and rejects those of newer releases. To change
# what is on disk:
#
# - A new table: append a member to `Table`, and raise FEATURE_LEVEL (mq9/features.py). Keep FORMAT_VERSION.
#   `LmdbStore` creates the table in older directories.
# - New contents of a record: see records.py. Records have versions of their own. Keep FORMAT_VERSION.
# - Any other change, for example of keys: raise FORMAT_VERSION, and convert the rows of older versions in the
#   transaction of `open_tables` (lmdb_tables.py), or read both forms.
#
# In each case add a fixture of the new format (tests/storage/test_formats.py); never change the older
# fixtures.
# 1: without a journal, which an older release would ignore. 2: commits in the journal had the numbers of LMDB's transactions.
FORMAT_VERSION: Final = 3
KEY_BYTES_MAX: Final = 511  # the limit of LMDB; the memory store has the same limit
# META: the LMDB transaction that wrote the row, and the last commit in it, u64 each; of LMDB directories only.
COMMIT_KEY: Final = b"commit"


class Format(msgspec.Struct, frozen=True, omit_defaults=True):
    """Payload of the META row FORMAT_KEY."""

    version: int
    slots: int
    tables: int = 15  # the directory has the first `tables` members of Table; release 0.1.0 has 15 and does not write this field

    def __str__(self) -> str:
        return f"format {self.version} with {self.tables} tables"


FORMAT: Final = Format(FORMAT_VERSION, SLOTS, TABLE_COUNT)
FORMAT_ROW: Final = records.seal(FORMAT_KEY, msgspec.msgpack.encode(FORMAT))


def read_format_row(value: bytes | None, where: str) -> Format:
    """The format that the row of the directory `where` states. Raises DATA_DAMAGED."""
    if value is None:
        raise error("DATA_DAMAGED", reason=f"{where} has no format row")
    try:
        return msgspec.msgpack.decode(records.unseal(FORMAT_KEY, value), type=Format)
    except msgspec.MsgspecError as failure:
        raise error("DATA_DAMAGED", reason=f"the format row of {where} cannot be read: {failure}") from failure


def check_format(found: Format, where: str) -> None:
    """Raise STORAGE_FAILED, with advice, when this release cannot serve a directory of that format."""
    if found.version > FORMAT_VERSION or found.tables > TABLE_COUNT:
        raise error("STORAGE_FAILED", reason=f"{where} has {found}; this release reads up to {FORMAT}: use a newer mq9")
    if found.slots != SLOTS:
        raise error("STORAGE_FAILED", reason=f"{where} was made with {found.slots} slots; this program has {SLOTS}")
