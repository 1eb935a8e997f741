"""The places of `key_limit` (key_places.py) that suspended tasks hold without a message.

They exist only as rows, so that suspended tasks need no memory:

    STEP    mailbox, HELD, digest of group and key          how many tasks hold a place
            mailbox, HELD, digest of group and key, task    empty

A task keeps its place while it is paused or in the backoff of a step, which the broker recognizes
by a `failure` row with a delay. With `hold_key`, it keeps it through all waits.
"""

from hashlib import blake2b

from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.staged_rows import Rows, read_row, stage_rows
from broker_node.storage.interface import Table
from broker_node.storage.layout import StepRow, pack_u64, unpack_u64
from broker_node.storage.records import verified_payload, with_checksum


class HeldPlaces:
    """The held places of one consumer group. Each `digest` is that of a fair key."""

    def __init__(self, mailbox: Mailbox, group: str) -> None:
        self._mailbox = mailbox
        self._group = group.encode()
        self._prefix = pack_u64(mailbox.id) + bytes((StepRow.HELD,))

    def _key(self, digest: bytes) -> bytes:
        return self._prefix + blake2b(digest + self._group, digest_size=16).digest()

    def count(self, digest: bytes) -> int:
        """Return how many tasks hold a place of this key."""
        key = self._key(digest)
        row = read_row(self._mailbox, Table.STEP, key)
        return 0 if row is None else unpack_u64(verified_payload(key, row))

    def has(self, digest: bytes, task: bytes) -> bool:
        """Whether this task holds a place of this key."""
        if not task:
            return False
        return read_row(self._mailbox, Table.STEP, self._key(digest) + task) is not None

    def any_task(self, digest: bytes) -> bytes:
        """Return a task whose hold on this key is durable, or b"" if there is none."""
        key = self._key(digest)
        found = self._mailbox.backend.store.keys(Table.STEP, key + b"\0", key + b"\xff", 1)
        return found[0].removeprefix(key) if found else b""

    def change(self, digest: bytes, task: bytes, *, is_held: bool) -> None:
        """Stage that a task takes or gives up a place. The caller must be in an atomic block."""
        key = self._key(digest)
        count = self.count(digest) + (1 if is_held else -1)
        rows: Rows = {
            (Table.STEP, key): with_checksum(key, pack_u64(count)) if count > 0 else None,
            (Table.STEP, key + task): with_checksum(key + task, b"") if is_held else None,
        }
        stage_rows(self._mailbox, rows)
