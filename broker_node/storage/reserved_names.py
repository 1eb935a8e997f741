"""Refuses older data with a name whose ending belongs to dead letters.

`slot_of` and the grants omit that ending. So such a mailbox or agent would not be found, and the
readers of another mailbox could reach it.
"""

from typing import Final

import lmdb

from broker_node.storage.format import Format
from broker_node.storage.interface import Table
from mq9.common.config.features import OWN_DEAD_LETTERS
from mq9.errors import error
from mq9.protocol.address import OWN_LETTERS

_SLOT_BYTES: Final = 2  # In both tables, the name follows them.


def check_stored_names(env: lmdb.Environment, found: Format, where: str) -> None:
    """Raise STORAGE_FAILED for such a name. Call it before the format row is replaced."""
    if found.level >= OWN_DEAD_LETTERS:
        return
    for table in (Table.MAILBOX, Table.AGENT):
        with env.begin(env.open_db(table.name.encode(), create=False)) as txn:
            keys = txn.cursor().iternext(values=False)
            key = next((key for key in keys if key.endswith(OWN_LETTERS)), None)
        if key is not None:
            name = key[_SLOT_BYTES:].decode(errors="replace")
            raise error(
                "STORAGE_FAILED",
                reason=f"{where} has the {table.name.lower()} {name!r}, but names that end with "
                f"{OWN_LETTERS.decode()} belong to dead letters. Nothing was changed: replace it "
                "with the release that has written this data",
            )
