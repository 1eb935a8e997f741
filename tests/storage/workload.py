"""A workload with a known result: after commit N the store must contain exactly the expected rows.

Commit N adds a few messages to mailboxes and deletes some older ones, with the same kinds of rows as a
broker. All rows follow from N, so a test can check a store by the number of its last commit.
"""

import random

from broker_node.storage import layout, records
from broker_node.storage.interface import Batch, Store, Table
from mq9.errors import StorageError
from mq9.protocol.message import StoredMessage

MAILBOXES = 5
COMMITS = 60  # in the stores that a test corrupts
LIFETIME = 12  # number of commits until a message is deleted
END = b"\xff" * 64
NUMBER_KEY = b"workload"  # META: the number of the newest commit


class WorkloadError(Exception):
    """The store does not contain the expected rows."""


class Workload:
    """Creates the batches. `rows` is the expected content of the store after them."""

    def __init__(self) -> None:
        self.number = 0
        self.rows: dict[tuple[Table, bytes], bytes] = {}
        self._sent: list[list[tuple[int, bytes]]] = []  # per commit: (mailbox, message key)
        self._states = [
            records.MailboxState(0, (0, 0, 0, 0), 0, 0, 1, b"box%d" % n) for n in range(MAILBOXES)
        ]

    def next_batch(self) -> Batch:
        """The batch of the next commit."""
        self.number += 1
        rng = random.Random(self.number)
        batch = Batch()
        self._sent.append([])
        for _ in range(rng.randint(1, 6)):
            self._send(batch, rng)
        if self.number > LIFETIME:
            for mailbox, key in self._sent[self.number - LIFETIME - 1]:
                self._delete(batch, mailbox, key)
        for mailbox, state in enumerate(self._states):
            key = layout.pack_u64(mailbox)
            self._put(batch, Table.STATE, key, records.pack_state(key, state))
        self._put(
            batch,
            Table.META,
            NUMBER_KEY,
            records.with_checksum(NUMBER_KEY, layout.pack_u64(self.number)),
        )
        return batch

    def _send(self, batch: Batch, rng: random.Random) -> None:
        mailbox = rng.randrange(MAILBOXES)
        tier = rng.randrange(layout.TIERS)
        state = self._states[mailbox]
        msg_id = state.last_id + 1
        size = rng.choice((10, 256, 256, 256, 2000, 20_000))
        key = layout.message_key(mailbox, tier, msg_id)
        record = records.pack_message(
            key, StoredMessage(msg_id, 0, b"", b"", b"", b"", rng.randbytes(size))
        )
        self._put(batch, Table.MESSAGE, key, record)
        expiry = layout.expiry_key(0, rng.getrandbits(40), layout.ExpiryKind.MESSAGE, key)
        self._put(batch, Table.EXPIRY, expiry, records.with_checksum(expiry, b""))
        dedup = layout.dedup_key(mailbox, rng.randbytes(12))
        self._put(batch, Table.DEDUP, dedup, records.with_checksum(dedup, layout.pack_u64(msg_id)))
        self._sent[-1].append((mailbox, key))
        self._count(mailbox, tier, 1, len(record), msg_id)

    def _delete(self, batch: Batch, mailbox: int, key: bytes) -> None:
        size = len(self.rows.pop((Table.MESSAGE, key)))
        batch.delete(Table.MESSAGE, key)
        self._count(
            mailbox, layout.unpack_message_key(key)[1], -1, -size, self._states[mailbox].last_id
        )

    def _count(self, mailbox: int, tier: int, rows: int, size: int, last_id: int) -> None:
        state = self._states[mailbox]
        c0, c1, c2, c3 = (count + rows * (tier == n) for n, count in enumerate(state.counts))
        self._states[mailbox] = state._replace(
            last_id=last_id, counts=(c0, c1, c2, c3), size=state.size + size
        )

    def _put(self, batch: Batch, table: Table, key: bytes, value: bytes) -> None:
        batch.put(table, key, value)
        self.rows[table, key] = value


def number_of(store: Store) -> int:
    """The number of the last commit in the store."""
    value = store.get(Table.META, NUMBER_KEY)
    return 0 if value is None else layout.unpack_u64(records.verified_payload(NUMBER_KEY, value))


def compare(store: Store) -> tuple[int, int, int]:
    """Compare a corrupt store with the workload after COMMITS commits. Returns the numbers of (wrong,
    corrupt, missing) rows; `wrong` rows have a valid checksum, but another value than the original. A corrupt
    page can point to one row twice: then another row is missing."""
    workload = Workload()
    for _ in range(COMMITS):
        workload.next_batch()
    missing = set(workload.rows)
    wrong = corrupt = 0
    for table in Table:
        for key, value in store.scan(table, b"", END, 1 << 30):
            if table == Table.META and key != NUMBER_KEY:
                continue
            original = workload.rows.get((table, key))
            missing.discard((table, key))
            try:
                payload = records.verified_payload(key, value)
            except StorageError:
                corrupt += 1
            else:
                wrong += original is None or records.verified_payload(key, original) != payload
    return wrong, corrupt, len(missing)


def check(store: Store) -> int:
    """Return the number of the last commit. Raises WorkloadError when any row differs from the expected."""
    number = number_of(store)
    workload = Workload()
    for _ in range(number):
        workload.next_batch()
    expected = workload.rows
    found = 0
    for table in Table:
        for key, value in store.scan(table, b"", END, 1 << 30):
            if table == Table.META and key != NUMBER_KEY:
                continue
            found += 1
            if expected.get((table, key)) != value:
                raise WorkloadError(f"commit {number}: {table.name} {key.hex()} has a wrong value")
    if found != len(expected):
        raise WorkloadError(f"commit {number}: {found} rows of {len(expected)}")
    return number
