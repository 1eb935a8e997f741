"""The storage contract: an ordered key-value store with atomic, durable batches.

The store owns the bytes on disk. It knows when they are durable, and it distinguishes corrupt data
from a full disk. It does not know NATS, mailboxes, time or asyncio. `layout.py` defines the keys of
the rows, and `records.py` the bytes of the values.

The methods of `Store` are the whole contract. A replica repeats a change by committing the same
batch. For this reason a batch contains the final values of rows, never the operations that lead to
them.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from enum import IntEnum
from typing import Protocol

from mq9.common.config.limits import DISK_WATERMARK_FRACTION
from mq9.errors import error


class Table(IntEnum):
    """The tables of a store. Keys sort bytewise inside a table.

    The comment of each member has the form "parts of the key -> value".

    To add a table, append a member; the store creates it in the directories of older releases (see
    format.py). Never rename, renumber or remove a member: the names are those of the LMDB
    databases, and brokers send each other the numbers.
    """

    META = 0  # name -> value: format, counters, ids of the directory and its cluster
    MAILBOX = 1  # slot u16, address -> mailbox definition
    STATE = 2  # mailbox u64 -> last id, counts, bytes
    MESSAGE = 3  # mailbox u64, tier u8, msg_id u64 -> message
    KEY = 4  # mailbox u64, key digest -> tier, msg_id of the newest message of the key
    DEDUP = 5  # mailbox u64, idempotency id -> msg_id: old rows, see mailbox/older_ids.py
    EXPIRY = 6  # slot u16, time_ms u64, kind u8, key of the expiring row -> empty
    DELAYED = 7  # mailbox u64, due_ms u64, sequence u64 -> message
    GROUP = 8  # mailbox u64, group name -> group id, floors
    # mailbox u64, group u32, tier u8, low u64 -> high u64: messages above the floor that are
    # acknowledged
    ACKED = 9
    TRASH = 10  # mailbox u64 -> empty: a removed mailbox whose rows are not deleted yet
    AGENT = 11  # slot u16, agent name -> agent record
    AGENT_VECTOR = 12  # slot u16, agent name -> embedding vectors of the agent record
    # slot u16 -> last offset and epochs of the slot on this broker (members of a cluster only)
    SLOT = 13
    SLOT_LOG = 14  # slot u16, offset u64 -> keys that this entry of the slot changed
    # slot u16, digest of a user or network -> mailboxes and bytes that it has in the slot
    ACCOUNT = 15
    # mailbox u64, group u32, msg_id u64 -> lease, number of deliveries and failed attempts
    DELIVERY = 16
    # mailbox u64, task id, 0 byte, kind u8, generation u64 -> record, result, snapshot or event of
    # a task
    TASK = 17
    # mailbox u64, inverse time of the last change u64, task id -> state of the task
    TASK_ORDER = 18
    # slot u16, direction u8, other slot u16, number u64 -> message for another slot, or the last
    # number
    TRANSFER = 19
    AUDIT = 20  # slot u16, offset u64 -> events of one commit; the offset is that of the last event
    ARCHIVE = 21  # mailbox u64, tier u8, last msg_id u64 -> block of archived messages
    # slot u16, digest of the group, partition u32, topic -> offset of a group of Kafka clients
    KAFKA_OFFSET = 22
    # slot u16 and 0, or mailbox u64; start of idempotency ids -> last character, msg_id and mailbox
    # of each
    IDS = 23
    # slot u16, kind u8, digests -> queue or message for another cluster, or how far a stream has
    # arrived
    PEER = 24
    # mailbox u64, kind u8, name -> schedule or its message; slot u16 and 0, clock u8, time_ms u64,
    # ... -> empty
    SCHEDULE = 25
    # mailbox u64, tier u8, msg_id u64 and digest of its fair key, in both orders -> empty
    FAIR_KEY = 26
    # mailbox u64, group id, kind u8, number -> record of a task group, one of its tasks, or the end
    # of one
    TASK_GROUP = 27
    DELAY_ID = 28  # mailbox u64, id of a delayed message -> its DELAYED key
    WEBHOOK = 29  # mailbox u64 -> webhook of the mailbox
    # mailbox u64, kind u8, subject, 0 byte, msg_id u64 -> stream index
    # (docs/design/jetstream.md#streams)
    SUBJECT = 30
    # mailbox u64, kind u8, name, 0 byte, msg_id u64 -> a consumer of a stream, or one of its
    # deliveries
    CONSUMER = 31
    # mailbox u64 or slot u16 and 0, kind u8, ... -> files of messages and results: see
    # object_rows.py
    OBJECT = 32
    # slot u16, kind u8, digest of user and client id, ... -> see
    # protocols/mqtt/sessions/session_rows.py
    MQTT_SESSION = 33
    # mailbox u64, kind u8, list u64, number u64 -> a step or a signal of a task, or its place in a
    # queue
    STEP = 34


TABLE_COUNT = len(Table)
Row = tuple[bytes, bytes]
Changes = dict[bytes, bytes | None]  # of one table, by key; None: the row is deleted
Tables = defaultdict[int, Changes]  # by table


class Batch:
    """Changes that become durable together or not at all. For one key the last change wins.

    `tables[table]` maps each key to its new value, or to None to delete the row, which need not
    exist. To save a call for each row, hot paths write to these dictionaries directly. They must
    then add the sizes to `bytes_staged` themselves: a batch without staged bytes counts as empty.
    """

    __slots__ = ("bytes_staged", "tables")

    def __init__(self) -> None:
        self.tables: Tables = defaultdict(dict)
        self.bytes_staged = 0

    def put(self, table: Table, key: bytes, value: bytes) -> None:
        self.tables[table][key] = value
        self.bytes_staged += len(key) + len(value)

    def update(self, rows: Mapping[int, Mapping[bytes, bytes | None]]) -> None:
        """Stage many changes, by table number and key.

        Raises STORAGE_FAILED, and stages nothing, if a table number is unknown, which means that a
        newer release sent the rows.
        """
        if rows and max(rows) >= TABLE_COUNT:
            raise error(
                "STORAGE_FAILED",
                reason=f"rows of table {max(rows)} came from a newer release: upgrade this broker",
            )
        tables = self.tables
        for table, changes in rows.items():
            tables[table].update(changes)
            key_bytes = sum(map(len, changes))
            value_bytes = sum(map(len, filter(None, changes.values())))
            self.bytes_staged += key_bytes + value_bytes

    def add(self, later: Batch) -> None:
        """Stage the changes of another batch."""
        for table, changes in later.tables.items():
            self.tables[table].update(changes)
        self.bytes_staged += later.bytes_staged

    def delete(self, table: Table, key: bytes) -> None:
        self.tables[table][key] = None
        self.bytes_staged += len(key)

    def __len__(self) -> int:
        """Return the number of changed rows."""
        return sum(map(len, self.tables.values()))

    def __bool__(self) -> bool:
        """Whether there is a change. This is faster than `len`."""
        return self.bytes_staged > 0


@dataclass(frozen=True, slots=True)
class StoreStat:
    """The sizes of a store and its disk, in bytes (docs/design/storage.md#disk-space).

    `writable` is False while there is no space above the disk reserve: new data is then rejected,
    and deletions are accepted. It stays False after the store has `failed`.
    """

    used_bytes: int  # the pages with rows
    file_bytes: int  # the data file, including its free pages
    disk_free_bytes: int
    disk_total_bytes: int
    writable: bool
    failed: bool = False
    reserve_bytes: int = 0  # below this free space, the store is not writable
    # The store needs so many free bytes inside its file for itself: the ballast, and the pages that
    # wait for a checkpoint. With more of them, it is writable whatever the disk has left.
    slack_bytes: int = 0
    unusable_bytes: int = 0  # free inside the file, but LMDB has grown the file instead
    backup_fraction: float = 0.0  # of the capacity: the space that backups need (backup_space.py)

    @property
    def reusable_bytes(self) -> int:
        """Free bytes inside the file. Deletions add to them, and no other program can use them."""
        return max(self.file_bytes - self.used_bytes - self.unusable_bytes, 0)

    @property
    def free_space_bytes(self) -> int:
        """The free space for new data: on the disk above the reserve, and inside the file."""
        return max(self.disk_free_bytes - self.reserve_bytes, 0) + self.reusable_bytes

    @property
    def capacity_bytes(self) -> int:
        """How much the store could hold, beside the present files of other programs."""
        return self.used_bytes + self.free_space_bytes

    @property
    def safe_space_bytes(self) -> int:
        """The free space with which the store is writable, and stays so for a moment."""
        return self.slack_bytes * 3 // 2

    @property
    def watermark_bytes(self) -> int:
        """The free space below which history is deleted to make way for new data."""
        fraction = max(DISK_WATERMARK_FRACTION, self.backup_fraction)
        return self.safe_space_bytes + int(fraction * self.capacity_bytes)

    @property
    def reserve_left(self) -> float:
        """The part of the reserve that is unused, from 0 to 1.

        The file never shrinks. So once it has grown into the reserve, its slack takes that role.
        """
        if self.writable:
            return 1.0
        on_disk = self.disk_free_bytes / self.reserve_bytes if self.reserve_bytes else 0.0
        in_file = self.reusable_bytes / self.slack_bytes if self.slack_bytes else 0.0
        return min(max(on_disk, in_file), 1.0)

    def bytes_above(self, fraction: float) -> int:
        """Return how much can be stored before only this fraction of the reserve is left."""
        on_disk = self.disk_free_bytes - fraction * self.reserve_bytes
        in_file = self.reusable_bytes - fraction * self.slack_bytes
        return int(max(on_disk, in_file, 0))


class Store(Protocol):
    """One data directory, or the memory of one process.

    One thread at a time may call `commit`. Any thread may call `get` and `scan`, also during a
    commit. Readers see only committed batches, and each batch completely.
    """

    sync_s: float  # how long the last commit waited for the disk, in seconds
    # True in the first start after a loss: the store may have an older state than it acknowledged.
    may_lack_commits: bool

    def get(self, table: Table, key: bytes) -> bytes | None:
        """Return the value of `key`, or None."""

    def get_many(self, keys: Iterable[tuple[Table, bytes]]) -> list[bytes | None]:
        """Return the values of all keys at one moment: no commit happens between the reads."""

    def scan(
        self, table: Table, start: bytes, stop: bytes, limit: int, bytes_max: int = 1 << 62
    ) -> list[Row]:
        """Return copies of the rows with start <= key < stop, in key order.

        The result ends after `limit` rows, or after the row with which the values together reach
        `bytes_max`.
        """

    def keys(self, table: Table, start: bytes, stop: bytes, limit: int) -> list[bytes]:
        """Return the keys of the rows that `scan` would return, without reading the values."""

    def last(self, table: Table, start: bytes, stop: bytes) -> Row | None:
        """Return the row with the greatest key in start <= key < stop, or None."""

    def commit(self, batch: Batch) -> None:
        """Write the whole batch; it is on stable storage when this method returns.

        Raises:
            STORAGE_FULL: nothing has changed, and a later commit may succeed.
            STORAGE_FAILED: the state of the disk is unknown. Every later commit fails too, because
                a retry cannot repair a failed fsync.
            ValueError: a key is empty or longer than 511 bytes, which is a bug of the caller.
                Nothing has changed.

        `stat` can lag behind the commits. After two empty batches in a row, it includes them all.
        """

    def stat(self) -> StoreStat:
        """Return the present sizes, or after `close` the last known ones.

        This is cheap enough for one call per second.
        """

    def close(self) -> None:
        """Release the directory. All committed data stays."""
