"""The results of a verification, in a form that can be printed and sent between processes."""

import msgspec

from broker_node.storage import layout
from broker_node.storage.interface import Table
from mq9.errors import StorageError

_BY_MAILBOX = frozenset(
    {
        Table.STATE,
        Table.MESSAGE,
        Table.KEY,
        Table.DEDUP,
        Table.DELAYED,
        Table.GROUP,
        Table.ACKED,
        Table.TRASH,
        Table.ARCHIVE,
        Table.SUBJECT,
        Table.CONSUMER,
        Table.OBJECT,
        Table.STEP,
    }
)


class Finding(msgspec.Struct, tag="finding", omit_defaults=True):
    """One instance of corruption.

    `kind` is loss (of acknowledged commits), file, structure, page, record, count, process or
    backup; or format, if a newer release wrote the data.

    `mailbox` and `address` name the mailbox, if it is known. `first` and `last` describe the range
    of keys; for a page, this is the range that its parent page gives. `count` is the number of
    records or pages.
    """

    kind: str
    detail: str
    table: str = ""
    mailbox: int | None = None
    address: str = ""
    first: str = ""
    last: str = ""
    count: int = 1

    @property
    def is_in_tree(self) -> bool:
        """Whether LMDB's structure is corrupt, so that reads miss rows and writes destroy more."""
        is_row_count_of_table = self.kind == "count" and self.mailbox is None
        return self.kind in ("file", "structure", "page") or is_row_count_of_table

    def __str__(self) -> str:
        parts = [self.kind]
        if self.table:
            parts.append(f"table {self.table}")
        if self.mailbox is not None:
            parts.append(f"mailbox {self.address or '?'} (id {self.mailbox})")
        if self.first:
            parts.append(self.first if self.first == self.last else f"{self.first} to {self.last}")
        if self.count != 1:
            parts.append(f"count {self.count}")
        return ", ".join(parts) + f": {self.detail}"


class Done(msgspec.Struct, tag="done"):
    """The last line of the output: the number of rows of each table, and of mailboxes."""

    rows: dict[str, int]
    mailboxes: int
    commits: int = 0  # in the journal of a store that was not closed


def mailbox_of(table: Table, key: bytes) -> int | None:
    """Return the mailbox of a row, or None if the key does not contain it."""
    return layout.unpack_u64(key[:8]) if table in _BY_MAILBOX and len(key) >= 8 else None


def describe_key(table: Table, key: bytes) -> str:
    """Return a key as text for a report."""
    try:
        if table == Table.MESSAGE:
            mailbox, tier, msg_id = layout.unpack_message_key(key)
            return f"mailbox id {mailbox} tier {tier} message {msg_id}"
        if table == Table.ARCHIVE:
            mailbox, tier, msg_id = layout.unpack_message_key(key)
            kind = "block" if tier < layout.TIERS else "content of the block"
            return f"mailbox id {mailbox} tier {tier % layout.TIERS} {kind} up to message {msg_id}"
        if table == Table.DELAYED:
            mailbox, due_ms, sequence = layout.unpack_delayed_key(key)
            return f"mailbox id {mailbox} due {due_ms} sequence {sequence}"
        if table == Table.ACKED:
            mailbox, group, tier, low = layout.unpack_acked_key(key)
            return f"mailbox id {mailbox} group {group} tier {tier} from message {low}"
    except StorageError:
        return f"key {key.hex()}"  # a shortened key of a branch page, or a corrupt key
    if table in (Table.MAILBOX, Table.AGENT, Table.AGENT_VECTOR):
        return key[2:].decode("utf-8", "replace")
    mailbox_id = mailbox_of(table, key)
    if mailbox_id is None:
        return f"key {key.hex()}"
    rest = key[8:]
    return f"mailbox id {mailbox_id}" + (f" key {rest.hex()}" if rest else "")
