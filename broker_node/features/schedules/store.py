"""The rows of schedules, and their changes that are not committed yet.

    mailbox u64 | 0              the number of schedules of the mailbox
    mailbox u64 | 1 | name       Schedule: its times and its position. Each run writes it
    mailbox u64 | 2 | name       ScheduledMessage
    mailbox u64 | 3 | account    how many of the schedules this user has set
    slot u16, 0 | clock u8 | time_ms u64 | mailbox u64 | name
                                 an empty *entry*: the schedule needs attention at this time

The rows of the last kind are the *queues*: one for each slot and clock (1 for the real time, 0 for
the broker time). They show what is due without loading a mailbox. A single broker also has queues
for each slot, so the conversion to a cluster changes no row.

A mailbox id is a slot (2 bytes) and a sequence (6 bytes). The keys of a queue begin like an id with
the sequence 0, which no mailbox has, so they cannot collide with the keys of a mailbox.

`cron` and `at` use the real time, and intervals the broker time, so a correction of the clock
changes no row. The EXPIRY table would not do: it has only broker time, and mass expiry would delay
runs. The message has its own row, so a run updates only a small one.
"""

import struct
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Final, Literal, NamedTuple

import msgspec

from broker_node.core import (
    SEQUENCE_BITS,
    Author,
    Cron,
    Mailbox,
    Mailboxes,
    Need,
    Scan,
    StorageBackend,
    Table,
    holds,
    mailbox_range,
    pack_u64,
    shard_range,
    slot_range,
    unpack_u64,
    verified_payload,
    with_checksum,
)
from mq9.common.base.clock import Clock
from mq9.common.base.shares import Shares
from mq9.common.config.bounds import internal_bound
from mq9.errors import Mq9Error, StorageError, error
from mq9.protocol.headers import is_for_archive

Missed = Literal["once", "all", "skip"]

_COUNT, _SCHEDULE, _MESSAGE, _ACCOUNT = b"\0", b"\1", b"\2", b"\3"
_SLOT_BYTES: Final = 2  # at the beginning of a mailbox id
_ID_BYTES: Final = 8
_PREFIX_BYTES: Final = _ID_BYTES + 1  # of all keys: with the kind of the row, or with the clock
_STEP_ROWS: Final = internal_bound("schedules.store.step_rows", 100)
_ENTRY: Final = struct.Struct(">QQ")  # time_ms and mailbox in the key of a queue

_ZONE_SHIFT_MS: Final = 3_600_000  # New rules move the clocks of a time zone by up to an hour.


class Times(msgspec.Struct, array_like=True, frozen=True):
    """The times at which a schedule runs.

    Only one of the first three fields is set. Stored as a msgpack array: append fields with
    defaults.
    """

    cron: str = ""  # from `parse_cron`
    every_ms: int = 0
    at_ms: int = 0
    zone: str = "UTC"

    @property
    def is_real(self) -> bool:
        """Whether the times are real times. An interval is a duration, and has broker times."""
        return not self.every_ms

    def after(self, time_ms: int, known_ms: int) -> int:
        """The first time after `time_ms`; 0 if there is none.

        An interval continues from `known_ms`, one of its times.
        """
        if self.every_ms:
            intervals = (time_ms - known_ms) // self.every_ms + 1
            return known_ms + intervals * self.every_ms
        if self.cron:
            return 1000 * Cron(self.cron, self.zone).after(time_ms // 1000)
        return self.at_ms if self.at_ms > time_ms else 0

    def postponed(self, planned_ms: int) -> int:
        """The time that replaces one that older rules of the time zone have planned too early.

        A run at the planned time would be repeated within the hour. Returns 0 for any other time.
        """
        if not self.cron or self.zone == "UTC":
            return 0
        nearest_ms = self.after(planned_ms - _ZONE_SHIFT_MS - 1, planned_ms)
        return nearest_ms if planned_ms < nearest_ms <= planned_ms + _ZONE_SHIFT_MS else 0

    def latest(self, first_ms: int, until_ms: int) -> int:
        """The last time up to `until_ms`. `first_ms` is one of the times, and not later."""
        if self.cron:
            return 1000 * Cron(self.cron, self.zone).latest(first_ms // 1000, until_ms // 1000)
        if self.every_ms:
            return until_ms - (until_ms - first_ms) % self.every_ms
        return first_ms


class Schedule(msgspec.Struct, array_like=True, frozen=True):
    """A schedule without its message. Stored as a msgpack array: append fields with defaults."""

    times: Times
    text: str = ""  # the cron expression as the client wrote it
    missed: Missed = "once"
    is_paused: bool = False
    # the earliest time that has not run and was not skipped, on the clock of `times`; 0: none
    next_ms: int = 0
    retry_ms: int = 0  # when to try this time again, on the same clock; 0: no run has failed
    last_ms: int = 0  # mq9-due of the latest message: a real time
    runs: int = 0
    late_runs: int = 0  # since `next_ms` was last in the future
    problem: str = ""  # why the latest attempt has failed
    # whose share it takes; empty: the operator, or an earlier release, has set it
    account: str = ""
    # the times up to this one had run when the clock was set back far: see corrections.py
    left_ms: int = 0
    skips_overlap: bool = False  # no run while `last_task` is open
    skipped: int = 0  # the runs that were left out for this reason
    last_task: str = ""  # the task of the latest run; empty: it has opened none

    @property
    def wake_ms(self) -> int:
        """The time of the schedule in its queue, or 0 if it is in no queue."""
        if self.is_paused:
            return 0
        return self.retry_ms or self.next_ms


class ScheduledMessage(msgspec.Struct, array_like=True, frozen=True):
    """What each run stores. Stored as a msgpack array: append fields with defaults."""

    header: bytes
    payload: bytes
    author: Author | None = None  # the client that has set the schedule; None: no access control
    is_owner: bool = False  # it had the owner token, and needs no grant

    def needs(self, mailbox: Mailbox) -> list[Need]:
        """The rights of the same SEND.

        A run reads nothing, because it cannot have a session or a context.
        """
        operations = ("send", "manage") if is_for_archive(self.header) else ("send",)
        return [Need(operation, mailbox.address, self.is_owner) for operation in operations]


class ScheduleQueue(NamedTuple):
    """The schedules of one slot that follow the same clock, in the order of their times."""

    backend: StorageBackend
    slot: int
    is_real: bool

    @property
    def prefix(self) -> bytes:
        return pack_u64(self.slot << SEQUENCE_BITS) + bytes((self.is_real,))

    def now_ms(self, clock: Clock) -> int:
        return clock.real_ms() if self.is_real else clock.wall_ms()

    def keys(self, until_ms: int, limit: int) -> list[bytes]:
        """The keys of the first entries up to this time."""
        return self.backend.store.keys(
            Table.SCHEDULE, self.prefix, self.prefix + pack_u64(until_ms + 1), limit
        )


class Entry(NamedTuple):
    """The key of a row of a queue."""

    time_ms: int
    mailbox: int
    name: bytes


# Gets the mailbox id, the name and the new value of a schedule whose change is durable.
OnChanged = Callable[[StorageBackend, int, bytes, Schedule | None], None]

_schedules: Final = msgspec.msgpack.Decoder(Schedule)
_messages: Final = msgspec.msgpack.Decoder(ScheduledMessage)


def unpack_entry(key: bytes) -> Entry:
    """Parse the key of a row of a queue. Raises DATA_DAMAGED."""
    if len(key) < _PREFIX_BYTES + _ENTRY.size:
        raise error("DATA_DAMAGED", reason=f"key {key.hex()} has the wrong length")
    time_ms, mailbox = _ENTRY.unpack_from(key, _PREFIX_BYTES)
    return Entry(time_ms, mailbox, key[_PREFIX_BYTES + _ENTRY.size :])


def entry_key_with(key: bytes, new_id: Callable[[int], int]) -> bytes:
    """The key of an entry after its mailbox has got a new id, which begins with the new slot.

    Raises DATA_DAMAGED.
    """
    entry = unpack_entry(key)
    mailbox = new_id(entry.mailbox)
    prefix = pack_u64(mailbox)[:_SLOT_BYTES] + key[_SLOT_BYTES:_PREFIX_BYTES]
    return prefix + _ENTRY.pack(entry.time_ms, mailbox) + entry.name


def queue_of(backend: StorageBackend, mailbox: int, times: Times) -> ScheduleQueue:
    """The queue for a schedule of this mailbox."""
    return ScheduleQueue(backend, mailbox >> SEQUENCE_BITS, times.is_real)


def entry_key(
    backend: StorageBackend, mailbox: int, name: bytes, schedule: Schedule | None
) -> bytes:
    """The key of the schedule in its queue; empty if it is in none."""
    if schedule is None or not schedule.wake_ms:
        return b""
    queue = queue_of(backend, mailbox, schedule.times)
    return queue.prefix + _ENTRY.pack(schedule.wake_ms, mailbox) + name


def stored_queues(backend: StorageBackend) -> Iterator[ScheduleQueue]:
    """The queues of the slots that have schedules."""
    start, stop = shard_range(backend.shard)
    while keys := backend.store.keys(Table.SCHEDULE, start, stop, 1):
        slot = int.from_bytes(keys[0][:_SLOT_BYTES])
        yield ScheduleQueue(backend, slot, is_real=False)
        yield ScheduleQueue(backend, slot, is_real=True)
        _, start = slot_range(slot)


def _count_key(mailbox: Mailbox, account: str) -> bytes:
    """Return the key of an account's count, or of the whole mailbox for the empty account."""
    return pack_u64(mailbox.id) + (_ACCOUNT + account.encode() if account else _COUNT)


@holds(for_requests="_staged")
class ScheduleStore:
    """Reads and stages the rows of the schedules of one partition.

    The rows count as bytes of their mailboxes. `change` writes a schedule, its counts and its entry
    in one commit, so a schedule has an entry exactly if it has a `wake_ms`. Reads of a single row
    include staged changes, but `page`, `stored` and the queues do not.
    """

    def __init__(self, mailboxes: Mailboxes, places: Shares, on_changed: OnChanged) -> None:
        """Create the store.

        `places` counts the schedules of the whole broker by account, for the shares of the users.
        The store adds the counts in its rows of accounts to it, and subtracts them in `close`.
        """
        self._mailboxes = mailboxes
        self._places = places
        self._on_changed = on_changed
        self._counted: dict[bytes, int] = {}  # by the key of an account: what `places` contains
        self._sums: dict[str, int] = {}  # the same by account
        self._is_closed = False
        # by key: the values whose commit has not returned, the oldest first
        self._staged: dict[bytes, list[bytes | None]] = {}

    def find(self, mailbox: Mailbox, name: bytes) -> Schedule | None:
        """The schedule with its staged changes."""
        key = pack_u64(mailbox.id) + _SCHEDULE + name
        payload = self._payload(mailbox, key, self._row(mailbox.backend, key))
        return _schedules.decode(payload) if payload is not None else None

    def message(self, mailbox: Mailbox, name: bytes) -> ScheduledMessage:
        """The message of a schedule that exists. Raises DATA_DAMAGED."""
        key = pack_u64(mailbox.id) + _MESSAGE + name
        payload = self._payload(mailbox, key, self._row(mailbox.backend, key))
        if payload is None:
            raise error(
                "DATA_DAMAGED",
                reason="the message of the schedule cannot be read; set the schedule again",
            )
        return _messages.decode(payload)

    def message_growth(self, mailbox: Mailbox, name: bytes, message: ScheduledMessage) -> int:
        """How many more bytes the mailbox has with this message for the schedule."""
        key = pack_u64(mailbox.id) + _MESSAGE + name
        new_row = with_checksum(key, msgspec.msgpack.encode(message))
        old_row = self._row(mailbox.backend, key) or b""
        return len(new_row) - len(old_row)

    def count(self, mailbox: Mailbox, account: str = "") -> int:
        """The number of schedules: all, or those of one user."""
        key = _count_key(mailbox, account)
        payload = self._payload(mailbox, key, self._row(mailbox.backend, key))
        return unpack_u64(payload) if payload is not None else 0

    def page(
        self, mailbox: Mailbox, after: bytes, limit: int
    ) -> list[tuple[bytes, Schedule | None]]:
        """The stored schedules whose names follow `after`, with their names.

        None stands for a corrupt one.
        """
        prefix, _ = mailbox_range(mailbox.id)
        rows = mailbox.backend.store.scan(
            Table.SCHEDULE, prefix + _SCHEDULE + after + b"\0", prefix + _MESSAGE, limit
        )
        payloads = [(key[_PREFIX_BYTES:], self._payload(mailbox, key, row)) for key, row in rows]
        return [
            (name, _schedules.decode(payload) if payload is not None else None)
            for name, payload in payloads
        ]

    def change(
        self,
        mailbox: Mailbox,
        name: bytes,
        old: Schedule | None,
        new: Schedule | None,
        message: ScheduledMessage | None = None,
    ) -> None:
        """Stage a new schedule, a change or a removal.

        `old` comes from `find`. Without `message`, the schedule keeps its own.
        """
        backend = mailbox.backend
        rows = self._rows_after(mailbox, name, old, new, message)
        before = {key: self._row(mailbox.backend, key) for key in rows}
        changed = [key for key, row in rows.items() if row != before[key]]
        if not changed:
            return
        for key in changed:
            self._staged.setdefault(key, []).append(rows[key])
            self._recount(backend, key)
            mailbox.size_bytes += len(rows[key] or b"") - len(before[key] or b"")
        batch = backend.commit.batch
        batch.update({Table.SCHEDULE: {key: rows[key] for key in changed}})
        if entry := entry_key(backend, mailbox.id, name, old):
            batch.delete(Table.SCHEDULE, entry)
        if entry := entry_key(backend, mailbox.id, name, new):
            batch.put(Table.SCHEDULE, entry, with_checksum(entry, b""))
        if not mailbox.is_state_dirty:
            backend.mark_dirty(mailbox)
        mailbox.after_commit(self._on_committed, mailbox, changed, name, new)

    def _rows_after(
        self,
        mailbox: Mailbox,
        name: bytes,
        old: Schedule | None,
        new: Schedule | None,
        message: ScheduledMessage | None,
    ) -> dict[bytes, bytes | None]:
        """The rows that `change` may write; None stands for a deletion."""
        prefix = pack_u64(mailbox.id)
        payloads: dict[bytes, bytes | None] = {}
        payloads[prefix + _SCHEDULE + name] = None if new is None else msgspec.msgpack.encode(new)
        if message is not None:
            payloads[prefix + _MESSAGE + name] = msgspec.msgpack.encode(message)
        elif new is None:
            payloads[prefix + _MESSAGE + name] = None
        # A schedule counts for its account, and for the whole mailbox, which has the empty name.
        old_accounts = set() if old is None else {"", old.account}
        new_accounts = set() if new is None else {"", new.account}
        for account in old_accounts ^ new_accounts:
            count = self.count(mailbox, account) + (1 if account in new_accounts else -1)
            payloads[_count_key(mailbox, account)] = pack_u64(count) if count > 0 else None
        return {
            key: None if payload is None else with_checksum(key, payload)
            for key, payload in payloads.items()
        }

    def _on_committed(
        self,
        failure: Mq9Error | None,
        mailbox: Mailbox,
        keys: list[bytes],
        name: bytes,
        new: Schedule | None,
    ) -> None:
        """Forget the staged values of a change. After a failure, take back its counts."""
        for key in keys:
            values = self._staged[key]
            del values[0]
            if not values:
                del self._staged[key]
            if failure is not None:
                self._recount(mailbox.backend, key)
        if failure is None:
            self._on_changed(mailbox.backend, mailbox.id, name, new)

    def stage_removal(self, backend: StorageBackend, key: bytes) -> None:
        """Clean up for a row of a removed mailbox, which the reclaimer deletes.

        This deletes the schedule's row in its queue too, and gives its places back.
        """
        mailbox_id = unpack_u64(key[:_ID_BYTES])
        kind = key[_ID_BYTES:_PREFIX_BYTES]
        name = key[_PREFIX_BYTES:]
        if kind == _ACCOUNT:
            backend.commit.then(lambda _: self._recount(backend, key))
        if kind != _SCHEDULE:
            return
        row = backend.store.get(Table.SCHEDULE, key)
        if row is None:
            return
        self._on_changed(backend, mailbox_id, name, None)
        with suppress(StorageError):  # Then the entry is deleted when its time has come.
            schedule = _schedules.decode(verified_payload(key, row))
            if entry := entry_key(backend, mailbox_id, name, schedule):
                backend.commit.batch.delete(Table.SCHEDULE, entry)

    def count_stored(self) -> Scan:
        """Add the stored schedules to the places of the broker."""
        for backend in (self._mailboxes.durable, self._mailboxes.memory):
            start, stop = shard_range(backend.shard)
            while keys := backend.store.keys(Table.SCHEDULE, start, stop, 1):
                key = keys[0]
                self._recount(backend, key)
                # Only the rows of accounts matter, so the scan skips the others of this mailbox.
                start = max(key + b"\0", key[:_ID_BYTES] + _ACCOUNT)
                yield 2  # the rows that this step has read

    def stored(self, backend: StorageBackend) -> Iterator[tuple[int, bytes, Schedule | None]]:
        """Yield each stored schedule after its mailbox id and its name. A corrupt one is None."""
        start, stop = shard_range(backend.shard)
        while keys := backend.store.keys(Table.SCHEDULE, start, stop, 1):
            mailbox_id = unpack_u64(keys[0][:_ID_BYTES])
            prefix, following = mailbox_range(mailbox_id)
            is_queue = not mailbox_id % (1 << SEQUENCE_BITS)
            if is_queue:
                start = following
                continue
            first = max(start, prefix + _SCHEDULE)
            rows = backend.store.scan(Table.SCHEDULE, first, prefix + _MESSAGE, _STEP_ROWS)
            start = rows[-1][0] + b"\0" if len(rows) == _STEP_ROWS else following
            for key, row in rows:
                schedule = None
                with suppress(StorageError):  # A request reports the corruption.
                    schedule = _schedules.decode(verified_payload(key, row))
                yield mailbox_id, key[_PREFIX_BYTES:], schedule

    def _recount(self, backend: StorageBackend, key: bytes) -> None:
        """If this is the row of an account, use its latest value for the places of the broker."""
        if key[_ID_BYTES:_PREFIX_BYTES] != _ACCOUNT or self._is_closed:
            return
        count = 0
        with suppress(StorageError):  # A request reports the corruption.
            row = self._row(backend, key)
            count = unpack_u64(verified_payload(key, row)) if row is not None else 0
        account = key[_PREFIX_BYTES:].decode(errors="replace")
        growth = count - self._counted.pop(key, 0)
        self._places.add(account, growth)
        total = self._sums.pop(account, 0) + growth
        if total:
            self._sums[account] = total
        if count:
            self._counted[key] = count

    def close(self) -> None:
        """Give the places of this partition's schedules back to the broker."""
        for account, count in self._sums.items():
            self._places.add(account, -count)
        self._is_closed = True

    def _row(self, backend: StorageBackend, key: bytes) -> bytes | None:
        """Return the latest value of a row, whether it is staged or stored."""
        staged = self._staged.get(key)
        return staged[-1] if staged else backend.store.get(Table.SCHEDULE, key)

    def _payload(self, mailbox: Mailbox, key: bytes, row: bytes | None) -> bytes | None:
        """Return the payload of a row, or None if the row is missing.

        A corrupt row counts as missing, so that a client can replace it. Raises DATA_DAMAGED
        instead if another broker has an intact copy.
        """
        try:
            return verified_payload(key, row) if row is not None else None
        except StorageError as failure:
            self._mailboxes.report_corruption(mailbox, failure)
            if self._mailboxes.events.has_intact_replica():
                raise
            return None
