"""The filter `having` of a list of all mailboxes. It reads one row, and loads no mailbox."""

from typing import Final

from broker_node.mailbox.reports.unread import dead_letter_reason
from broker_node.storage.interface import Store, Table
from broker_node.storage.layout import mailbox_range
from broker_node.storage.records import unpack_metadata
from mq9.common.config.limits import SCAN_ROW_BYTES

DEAD_LETTERS: Final = "dead_letters"
TABLES: Final = {"schedules": Table.SCHEDULE, "webhook": Table.WEBHOOK, DEAD_LETTERS: Table.MESSAGE}
_SEEK_ROWS: Final = 4  # One lookup takes as long as reading this many rows.


def look_for(having: str, store: Store, mailbox_id: int) -> tuple[bool, int]:
    """Return whether the mailbox has what `having` names, and the work in rows.

    As in unread.py, a mailbox has dead letters if its first message is one.
    """
    for key, row in store.scan(TABLES[having], *mailbox_range(mailbox_id), 1):
        work = _SEEK_ROWS + len(row) // SCAN_ROW_BYTES
        if having != DEAD_LETTERS:
            return True, work
        reason = dead_letter_reason(unpack_metadata(key, row).header)
        return reason not in (b"", b"policy"), work
    return False, _SEEK_ROWS
