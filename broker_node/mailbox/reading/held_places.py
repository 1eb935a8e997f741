"""The places of `key_limit` (key_places.py) that tasks keep while they wait, and so have no message.

STEP    mailbox, HELD, digest of group and key          how many tasks hold a place
        mailbox, HELD, digest of group and key, task    empty
"""

from __future__ import annotations

from hashlib import blake2b

from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.writing.staged_rows import Rows, read_row, stage_rows
from broker_node.storage.interface import Table
from broker_node.storage.layout import StepRow, pack_u64, unpack_u64
from broker_node.storage.records import seal, unseal


class HeldPlaces:
    """Those of one consumer group. `digest` is that of a fair key."""

    def __init__(self, mailbox: Mailbox, group: str) -> None:
        self._mailbox = mailbox
        self._group = group.encode()
        self._prefix = pack_u64(mailbox.id) + bytes((StepRow.HELD,))

    def _key(self, digest: bytes) -> bytes:
        return self._prefix + blake2b(digest + self._group, digest_size=16).digest()

    def count(self, digest: bytes) -> int:
        """How many tasks hold a place of this key."""
        key = self._key(digest)
        row = read_row(self._mailbox, Table.STEP, key)
        return 0 if row is None else unpack_u64(unseal(key, row))

    def has(self, digest: bytes, task: bytes) -> bool:
        """Whether this task is one of them."""
        return (
            bool(task) and read_row(self._mailbox, Table.STEP, self._key(digest) + task) is not None
        )

    def any_task(self, digest: bytes) -> bytes:
        """One of them whose row is durable, or empty."""
        key = self._key(digest)
        return b"".join(
            self._mailbox.backend.store.keys(Table.STEP, key + b"\0", key + b"\xff", 1)
        ).removeprefix(key)

    def change(self, digest: bytes, task: bytes, *, is_held: bool) -> None:
        """A task begins or ends to hold a place, in an atomic block."""
        key, count = self._key(digest), self.count(digest) + (1 if is_held else -1)
        rows: Rows = {
            (Table.STEP, key): seal(key, pack_u64(count)) if count > 0 else None,
            (Table.STEP, key + task): seal(key + task, b"") if is_held else None,
        }
        stage_rows(self._mailbox, rows)
