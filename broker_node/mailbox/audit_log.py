"""The audit log of a partition: who did what, when, and with which result.

An event becomes a part of the commit that contains its change, so the store has both or neither:

    audit.run(request, handler, request)   if the handler stages a change, the event of the request
                                           goes into the same commit
    audit.add(event)                       for an event without a change, which waits for the next
                                           commit, or for about a second

Each slot has its own log (`SlotAudit`), and an event goes to the log of its mailbox or agent. A
single server has one log. The log of a slot moves with the slot, and the next leader continues it.

The events of a log have consecutive *offsets*. Those of one commit share an AUDIT row, whose key
contains the offset of the last one. The row has a `_RowHeader`, and then the events as msgpack.
Each header has the size of all earlier rows, so the size of a log is a difference, and needs no
scan.

An event is first in `AuditLog._events`. Its log becomes *due* when the open batch must contain it.
`write` makes the rows when the batch closes, and readers see them when the commit has returned.
"""

import re
import struct
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from datetime import UTC, datetime
from functools import partial
from math import inf
from typing import Any, Final, NamedTuple, Protocol

import msgspec

from broker_node.access.rules.principal import NO_ACTOR, Actor
from broker_node.base.holdings import holds
from broker_node.mailbox.eviction_log import Evicted
from broker_node.mailbox.host import PartitionHost
from broker_node.mailbox.model import Mailbox, StorageBackend, Transfer
from broker_node.storage.interface import Row, Store, Table
from broker_node.storage.layout import (
    SEQUENCE_BITS,
    audit_key,
    id_in_address,
    slot_of,
    unpack_audit_key,
)
from broker_node.storage.records import verified_payload, with_checksum
from mq9.common.base.clock import shown_ms, stored_ms
from mq9.common.config.limits import AUDIT_EVENTS_PER_ROW, AUDIT_WAIT_MS, GENERATED_ADDRESS_CHARS
from mq9.errors import Mq9Error, StorageError
from mq9.nats.frames import Sent
from mq9.protocol.message import Fetched
from mq9.protocol.task_names import task_digest

IdRange = tuple[int, int]  # the first and the last of consecutive message ids

_ROW_HEADER: Final = struct.Struct("<QQI")  # see `_RowHeader`
_PREFIX_BYTES: Final = len(with_checksum(b"", b""))
_DELETE_BYTES_MAX: Final = 4 * 1024 * 1024  # of the rows that one step reads and deletes
_ID_END: Final = 1 << 63  # no message has this id, or a higher one
_SLOT_NUMBER: Final = re.compile(rb"\d{1,5}")
_TRACE_ID: Final = re.compile(rb"(?i)\r\ntraceparent[ \t]*:[ \t]*[0-9a-f]{2}-([0-9a-f]{32})-")
# The name of `target` in JSON, by the first word of the command; for others, it is "mailbox".
_TARGETS: Final = {"AGENT": "agent", "AUDIT": "partition", "PUB": "subject", "SUB": "subject"}


class AuditEvent(msgspec.Struct, array_like=True, gc=False):
    """One event in an AUDIT row. Stored as a msgpack array: append fields with defaults."""

    actor: Actor
    command: str  # such as MSG.SEND; docs/reference/access.md lists those that are no commands
    target: bytes = b""  # public address of the mailbox, name of the agent, or subject
    size: int = 0  # bytes of the payloads
    msg_ids: Sequence[IdRange] = ()
    result: str = ""  # an error code; empty after a success
    trace_id: bytes = b""
    count: int = 0  # refusals that this event stands for
    group: str = ""  # consumer group
    detail: str = ""
    time_ms: int = 0
    task_digest: bytes = b""
    on_behalf_of: str = ""  # the person for whom the user claims to answer a question

    def set_task(self, task_id: bytes) -> None:
        """Name a task by a digest, because its id is a permission."""
        self.task_digest = task_digest(task_id)

    def set_ids(self, ids: Iterable[int]) -> None:
        """Set the messages that the event concerns. Impossible ids from a client are left out."""
        ranges: list[IdRange] = []
        for msg_id in ids:
            if not 0 < msg_id < _ID_END:
                continue
            if ranges and ranges[-1][1] == msg_id - 1:
                ranges[-1] = ranges[-1][0], msg_id
            else:
                ranges.append((msg_id, msg_id))
        self.msg_ids = ranges

    def set_duplicate(self, msg_id: int) -> None:
        """Record that the SEND has stored nothing, because this message exists."""
        self.msg_ids = ((msg_id, msg_id),)
        self.detail = "duplicate"

    def set_messages(self, messages: Sequence[Fetched]) -> None:
        """Record the messages that the client gets."""
        self.set_ids([each.msg_id for each in messages])
        self.size = sum([len(each.message.payload) for each in messages])


class AuditRecord(NamedTuple):
    """An event for readers."""

    offset: int
    time_ms: int
    key: bytes  # the mailbox, agent or subject; empty if the event concerns none
    value: bytes  # JSON, see docs/reference/access.md


class Audited(Protocol):
    """A request with its event."""

    event: AuditEvent | None  # None once the event has been added to the log

    @property
    def is_long_poll(self) -> bool:
        """Whether only the reply completes the event."""


_decode_events: Final = msgspec.msgpack.Decoder(list[AuditEvent]).decode


class _RowHeader(NamedTuple):
    """The header of a row."""

    bytes_before: int  # the size of all earlier rows, including deleted ones
    time_ms: int  # of the last event in the row
    events: int  # the number of events in the row


@holds(for_requests="_staged")
class AuditLog:
    """Adds events to the logs of one partition, and deletes old ones. An idle log costs no time."""

    def __init__(
        self,
        backend: StorageBackend,
        host: PartitionHost,
        slots: int,
        on_corruption: Callable[[StorageError], None],
    ) -> None:
        """`backend` is the partition's durable one. `slots` is their number in a cluster."""
        self.is_closed = False
        self._backend = backend
        self._clock = host.clock
        self._counters = host.counters
        self._slots = 1 if backend.shard is None else slots
        self._budget = host.disk.audit
        self._evictions = host.disk.evictions
        self._budget_bytes = host.settings.audit_max_bytes
        self.logs = {
            slot: SlotAudit(backend.store, slot, host, on_corruption)
            for slot in backend.shard or (0,)
        }
        self._first = next(iter(self.logs.values()))
        self._events: dict[SlotAudit, list[AuditEvent]] = {}  # the events that are in no row yet
        self._due: dict[SlotAudit, None] = {}  # the logs whose events go into the open batch
        # For each commit that has not returned: the next offset of each log that it changes.
        self._staged: deque[dict[SlotAudit, int]] = deque()

        self._new_rows = 0  # since the last deletion
        self._unchecked: dict[SlotAudit, None] = {}  # the logs that may have old rows
        self._expiry_ms: float = 0  # no row of the other logs expires earlier

        # The request that is being processed, and its mailbox. By comparing `_last_id` and
        # `_staged_bytes` with their later values, `run` sees what the request has changed.
        self._request: Audited | None = None
        self._mailbox: Mailbox | None = None
        self._last_id = 0  # of the mailbox, before the request changes it
        self._staged_bytes = 0  # of the open batch, at the same time

    # --- Requests ---------------------------------------------------------------------------------

    def run[T](self, request: Audited, step: Callable[..., T], *args: Any) -> T:
        """Call `step` of a request. If it stages a change, add the event to the same commit.

        Calls can be nested, so the state of the outer request is restored afterwards.
        """
        commit = self._backend.commit
        outer = self._request, self._mailbox, self._last_id, self._staged_bytes
        self._request, self._mailbox, self._staged_bytes = request, None, commit.batch.bytes_staged
        try:
            with commit.atomic():  # No batch may close between the change and its event.
                result = step(*args)
                if request.event is not None:
                    self._on_processed(request, request.event)
                return result
        finally:
            self._request, self._mailbox, self._last_id, self._staged_bytes = outer

    def _on_processed(self, request: Audited, event: AuditEvent) -> None:
        """Complete the event after a step, and add it to the open batch if there is a change."""
        mailbox = self._mailbox
        if mailbox is not None and mailbox.last_id > self._last_id and not event.msg_ids:
            event.msg_ids = ((self._last_id + 1, mailbox.last_id),)  # the messages that it stored
        has_change = self._backend.commit.batch.bytes_staged != self._staged_bytes
        if has_change and not request.is_long_poll:
            request.event = None
            self.add_change(event)

    def on_found(self, mailbox: Mailbox) -> None:
        """Make this mailbox the target of the current request, unless it already has one."""
        request = self._request
        if request is None or request.event is None or self._mailbox is not None:
            return
        request.event.target = name_of(mailbox)
        self._mailbox = mailbox
        self._last_id = mailbox.last_id
        self._staged_bytes = self._backend.commit.batch.bytes_staged

    def bind[T](self, step: Callable[..., T]) -> Callable[..., T]:
        """Return a function that runs `step` later, as a part of the current request."""
        request, mailbox = self._request, self._mailbox
        if request is None:
            return step

        def resume(*args: Any) -> T:
            if mailbox is not None:
                self.on_found(mailbox)
            return step(*args)

        return partial(self.run, request, resume)

    @property
    def actor(self) -> Actor | None:
        """The client whose request is being processed."""
        event = self._request.event if self._request is not None else None
        return event.actor if event is not None else None

    def note_answer(self) -> None:
        """Tell the SEND that is being processed from other messages to its task."""
        event = self._request.event if self._request is not None else None
        if event is not None and event.command == "MSG.SEND":
            event.detail = "; ".join(filter(None, ("answer", event.detail)))

    def add_transfer(self, mailbox: Mailbox, transfer: Transfer) -> None:
        """Add the event for a message that another mailbox, or the broker itself, has caused."""
        event = AuditEvent(
            transfer.actor or self.actor or NO_ACTOR,
            "TRANSFER",
            name_of(mailbox),
            len(transfer.payload),
        )
        event.set_ids((mailbox.last_id,))
        self.add_for(mailbox, event)

    def add_for(self, mailbox: Mailbox, event: AuditEvent) -> None:
        """Add the event of a change in a mailbox, to the same commit if the mailbox is durable."""
        if mailbox.backend is self._backend:
            self.add_change(event)
        else:
            self.add(event)

    # --- Writing ----------------------------------------------------------------------------------

    def add(self, event: AuditEvent, slot: int | None = None) -> None:
        """Add an event without a change. It is durable after the next commit of its log.

        `slot` selects the log, in place of the slot of the event's target.
        """
        log = self._append(event, slot, self._clock.wall_ms())
        if len(self._events[log]) >= AUDIT_EVENTS_PER_ROW:
            self._make_due(log)

    def add_change(
        self,
        event: AuditEvent,
        done: Callable[[Mq9Error | None], None] | None = None,
        slot: int | None = None,
    ) -> None:
        """Add the event of a change to the open batch, and call `done` when its commit returns."""
        self._make_due(self._append(event, slot, self._clock.wall_ms()))
        if done is not None:
            self._backend.commit.then(done)

    def add_sends(
        self, actor: Actor, mailboxes: list[Mailbox], msg_ids: list[int], run: Sequence[Sent]
    ) -> None:
        """Like `add_change`, for each message of a burst to several mailboxes."""
        now_ms = self._clock.wall_ms()
        logs: dict[SlotAudit, bool] = {}  # an ordered set
        for mailbox, msg_id, message in zip(mailboxes, msg_ids, run, strict=True):
            size = len(message.payload)
            trace_id = trace_id_in(message.header) if message.header else b""
            event = AuditEvent(
                actor, "MSG.SEND", name_of(mailbox), size, ((msg_id, msg_id),), "", trace_id
            )
            logs[self._append(event, mailbox.slot, now_ms)] = True
        self._make_due(*logs)

    def _append(self, event: AuditEvent, slot: int | None, now_ms: int) -> SlotAudit:
        """Add an event to its log, and return that. Events of other slots go to the first log."""
        log = self._first
        if self._slots > 1:
            log = self.logs.get(self._slot_of(event) if slot is None else slot, log)
        event.time_ms = log.last_ms = max(log.last_ms, now_ms)
        self._events.setdefault(log, []).append(event)
        return log

    def _slot_of(self, event: AuditEvent) -> int:
        """Return the slot of an event's target, which can be a slot, a mailbox id or a name."""
        target = event.target
        if event.command == "AUDIT.READ" and _SLOT_NUMBER.fullmatch(target):
            return int(target)
        mailbox_id = id_in_address(target) if target[:1] == b"$" else None
        return slot_of(target, self._slots) if mailbox_id is None else mailbox_id >> SEQUENCE_BITS

    def _make_due(self, *logs: SlotAudit) -> None:
        """Let the open batch contain the events of these logs. One callback serves all of them."""
        had_commit = bool(self._due)
        for log in logs:
            self._due[log] = None
        if logs and not had_commit:
            self._backend.commit.then(self._on_committed)

    def _on_committed(self, failure: Mq9Error | None) -> None:
        if failure is None:
            for log, offset in self._staged.popleft().items():
                log.next_offset = offset
                self._unchecked[log] = None

    def write(self) -> None:
        """Put the rows of the due logs into the open batch, which is about to close."""
        if not self._due:
            return
        due, self._due = self._due, {}
        for log in due:
            events = self._events.pop(log)
            self._counters.audit_events += len(events)
            for start in range(0, len(events), AUDIT_EVENTS_PER_ROW):
                key, value = log.new_row(events[start : start + AUDIT_EVENTS_PER_ROW])
                self._backend.commit.batch.put(Table.AUDIT, key, value)
                self._new_rows += 1
        self._staged.append({log: log.staged_offset for log in due})

    def on_commit_failed(self) -> None:
        """Drop the events of a failed commit. Its requests get errors, which are new events."""
        changed = set(self._due).union(*self._staged)
        self._staged.clear()
        self._due.clear()
        for log in changed:
            self._events.pop(log, None)
            log.load()

    # --- Retention --------------------------------------------------------------------------------

    def commit_waiting(self) -> None:
        """Commit the events that have waited for AUDIT_WAIT_MS. Call this a few times a second."""
        until_ms = self._clock.wall_ms() - AUDIT_WAIT_MS
        overdue = [log for log, events in self._events.items() if events[0].time_ms <= until_ms]
        self._make_due(*overdue)

    def close(self) -> None:
        """Write all waiting events with the last commit of the partition."""
        self.is_closed = True
        self._make_due(*self._events)

    def delete_old(self, limit: int) -> int:
        """Stage the deletion of about `limit` old rows, and return their number."""
        # Deleting must be faster than writing, or a busy log would grow without a bound.
        limit = max(limit, 2 * self._new_rows)
        self._new_rows = 0
        if self._clock.wall_ms() >= self._expiry_ms:
            self._unchecked = dict.fromkeys(self.logs.values())
            self._expiry_ms = inf
        bytes_max = self._budget.log_bytes_max(self._budget_bytes)
        if bytes_max < self._budget_bytes:  # An idle log can have to make space for the others.
            too_large = (log for log in self.logs.values() if log.size_bytes > bytes_max)
            self._unchecked.update(dict.fromkeys(too_large))

        deleted = size_bytes = 0
        for log in list(self._unchecked):
            del self._unchecked[log]
            for row in log.old_rows(bytes_max):
                self._unchecked[log] = None  # Check this log again, after the others.
                self._backend.commit.batch.delete(Table.AUDIT, row[0])
                self._count_if_evicted(log, _header_of(row))
                deleted += 1
                size_bytes += _size(row)
                if deleted >= limit or size_bytes >= _DELETE_BYTES_MAX:
                    return deleted
            self._expiry_ms = min(self._expiry_ms, log.expiry_ms)
        return deleted

    def _count_if_evicted(self, log: SlotAudit, deleted: _RowHeader) -> None:
        if not log.is_expired(deleted):
            self._counters.audit_events_evicted += deleted.events
            self._evictions.add(Evicted.AUDIT_EVENTS, deleted.events)

    @property
    def size_bytes(self) -> int:
        """The size of all logs."""
        return sum(log.size_bytes for log in self.logs.values())


class SlotAudit:
    """The audit log of one slot: writes, reads and expires its rows."""

    def __init__(
        self,
        store: Store,
        slot: int,
        host: PartitionHost,
        on_corruption: Callable[[StorageError], None],
    ) -> None:
        self.next_offset = 0  # the events before this offset are durable
        self.staged_offset = 0  # the events before this offset are in rows, staged or durable
        self.last_ms = 0  # times never decrease
        self.expiry_ms = inf  # of the next row that `old_rows` can return
        self._store = store
        self._slot = slot
        self._clock = host.clock
        self._on_corruption = on_corruption
        self._retention_ms = host.settings.audit_retention_s * 1000
        self._bytes = 0  # the size of all rows, including deleted ones
        self._oldest: _RowHeader | None = None  # of the oldest row, as it was last read
        self.load()

    def load(self) -> None:
        """Continue after the last row of the store."""
        row = self._store.last(Table.AUDIT, audit_key(self._slot, 0), audit_key(self._slot + 1, 0))
        self.staged_offset, self._bytes = self.next_offset, 0
        if row is None:
            return
        self.next_offset = self.staged_offset = _offset_after(row)
        self._oldest = _header_of(self._scan(0, 1)[0])
        try:
            verified_payload(*row)
        except StorageError as failure:
            self._on_corruption(failure)
            # The size in the corrupt header cannot be trusted, so the row before it gives that.
            previous = self._store.last(Table.AUDIT, audit_key(self._slot, 0), row[0])
            self._bytes = _size(row) + (_bytes_after(previous) if previous else 0)
            return
        header = _header_of(row)
        self.last_ms = max(self.last_ms, header.time_ms)
        self._bytes = _bytes_after(row)

    def new_row(self, events: list[AuditEvent]) -> Row:
        """Give the events the next offsets, and return their row."""
        self.staged_offset += len(events)
        key = audit_key(self._slot, self.staged_offset - 1)
        header = _ROW_HEADER.pack(self._bytes, events[-1].time_ms, len(events))
        row = key, with_checksum(key, header + msgspec.msgpack.encode(events))
        self._bytes += _size(row)
        return row

    def old_rows(self, bytes_max: int) -> Iterator[Row]:
        """Yield the rows to delete. The newest one always stays, as it has the next offset."""
        if self._oldest is not None and not self._is_old(self._oldest, bytes_max):
            self.expiry_ms = self._oldest.time_ms + self._retention_ms
            return
        self.expiry_ms = inf
        offset, limit = 0, 2  # Usually few rows are old, so the scans begin small and double.
        while rows := self._scan(offset, limit, _DELETE_BYTES_MAX):
            for row in rows:
                self._oldest, offset = _header_of(row), _offset_after(row)
                if not self._is_old(self._oldest, bytes_max):
                    self.expiry_ms = self._oldest.time_ms + self._retention_ms
                    return
                if offset < self.next_offset:
                    yield row
            limit *= 2

    def _is_old(self, header: _RowHeader, bytes_max: int) -> bool:
        """Return whether a row has expired, or must go because the log is too large."""
        return self.is_expired(header) or self._bytes - header.bytes_before > bytes_max

    def is_expired(self, header: _RowHeader) -> bool:
        """Return whether all events of a row are older than the retention."""
        return header.time_ms <= self._clock.wall_ms() - self._retention_ms

    @property
    def size_bytes(self) -> int:
        """The size of all rows."""
        deleted_bytes = self._oldest.bytes_before if self._oldest is not None else 0
        return max(self._bytes - deleted_bytes, 0)  # A corrupt header can contain any number.

    # --- Reading ----------------------------------------------------------------------------------

    def _scan(self, offset: int, limit: int, bytes_max: int = 1 << 62) -> list[Row]:
        """Return the durable rows from `offset` on. The first can begin with earlier events."""
        start, stop = audit_key(self._slot, offset), audit_key(self._slot, self.next_offset)
        return self._store.scan(Table.AUDIT, start, stop, limit, bytes_max)

    @property
    def first_offset(self) -> int:
        """The offset of the oldest event; `next_offset` if there is none."""
        rows = self._scan(0, 1)
        return _first_offset(rows[0]) if rows else self.next_offset

    def offset_at(self, moment_ms: int) -> int:
        """Return the offset of the first event at or after this time, or else `next_offset`."""
        time_ms = stored_ms(self._clock, moment_ms)
        # A binary search finds the row. Both bounds are always the first offset of a row.
        low, high = self.first_offset, self.next_offset
        while low < high:
            [row] = self._scan((low + high) // 2, 1)
            if _header_of(row).time_ms < time_ms:
                low = _offset_after(row)
            else:
                high = _first_offset(row)
        for record in self.read(low, AUDIT_EVENTS_PER_ROW):
            if record.time_ms >= moment_ms:
                return record.offset
        return low

    def read(self, offset: int, limit: int, bytes_max: int = 1 << 62) -> list[AuditRecord]:
        """Return up to `limit` events from `offset` on. Only the first may exceed `bytes_max`."""
        return list(self.events(offset, limit, bytes_max))

    def events(self, offset: int, limit: int, bytes_max: int) -> Iterator[AuditRecord]:
        """Like `read`, for a caller that pauses between the events."""
        count = 0
        offset = max(0, offset)
        bytes_left = bytes_max
        # A further scan is needed only if all rows of the last one were corrupt.
        while not count and offset < self.next_offset:
            rows = self._scan(offset, limit, bytes_left)
            if not rows:
                break
            for row in rows:
                for record in self._decode(row, offset):
                    bytes_left -= len(record.key) + len(record.value)
                    if count >= limit or (count and bytes_left < 0):
                        return
                    count += 1
                    yield record
                offset = _offset_after(row)

    def _decode(self, row: Row, offset: int) -> Iterator[AuditRecord]:
        """Yield the events of a row from `offset` on, or none if the row is corrupt."""
        try:
            events = _decode_events(verified_payload(*row)[_ROW_HEADER.size :])
        except StorageError as failure:
            self._on_corruption(failure)
            return
        skipped = max(0, offset - _first_offset(row))
        for number, event in enumerate(events[skipped:], _first_offset(row) + skipped):
            event.time_ms = shown_ms(self._clock, event.time_ms)
            yield _record(number, event)


def _header_of(row: Row) -> _RowHeader:
    """Return the header of a row. It ignores the checksum, since a corrupt row must expire too."""
    value = row[1]
    return _RowHeader(
        *_ROW_HEADER.unpack_from(
            value.ljust(_PREFIX_BYTES + _ROW_HEADER.size, b"\0"), _PREFIX_BYTES
        )
    )


def time_of_row(row: Row) -> int:
    """Return the time of the last event in a row."""
    return _header_of(row).time_ms


def copy_row(payload: bytes, slot: int, offset: int, bytes_before: int) -> tuple[Row, int]:
    """Return a row for another log with the events in an old `payload`, and the next offset."""
    _, time_ms, events = _ROW_HEADER.unpack_from(payload)
    key = audit_key(slot, offset + events - 1)
    header = _ROW_HEADER.pack(bytes_before, time_ms, events)
    row = key, with_checksum(key, header + payload[_ROW_HEADER.size :])
    return row, offset + events


def _size(row: Row) -> int:
    return len(row[0]) + len(row[1])


def _bytes_after(row: Row) -> int:
    """Return the size of a row and of all earlier ones."""
    return _header_of(row).bytes_before + _size(row)


def _offset_after(row: Row) -> int:
    """Return the offset that follows the last event of a row."""
    return unpack_audit_key(row[0])[1] + 1


def _first_offset(row: Row) -> int:
    return _offset_after(row) - _header_of(row).events


def trace_id_in(header: bytes) -> bytes:
    """Return the 32 hexadecimal digits of the trace id in the header `traceparent`, or empty."""
    # The substring test is ten times faster than the search. It omits the "t", which may be "T".
    found = _TRACE_ID.search(header) if b"raceparent" in header else None
    return found[1] if found is not None else b""


def name_of(mailbox: Mailbox) -> bytes:
    """Return the name of a mailbox for the log: its address, unless that is a secret.

    Without an owner token, everybody who knows a random address may use the mailbox. The log then
    names its id instead.
    """
    if len(mailbox.address) == GENERATED_ADDRESS_CHARS and not mailbox.definition.owner_hash:
        return b"$mailboxes.%d" % mailbox.id
    return mailbox.address


def _record(offset: int, event: AuditEvent) -> AuditRecord:
    """Return an event for readers, as JSON without the fields that are empty."""
    actor, ids = event.actor, event.msg_ids
    moment = datetime.fromtimestamp(event.time_ms / 1000, UTC)
    target_field = _TARGETS.get(event.command.partition(".")[0], "mailbox")
    fields = {
        "time": moment.isoformat(timespec="milliseconds"),
        "user": actor.name,
        "on_behalf_of": event.on_behalf_of,
        "method": actor.method,
        "address": actor.address,
        "command": event.command,
        target_field: event.target.decode("utf-8", "replace"),
        "task": event.task_digest.hex(),
        "msg_ids": ids,
        "count": event.count or sum(last - first + 1 for first, last in ids),
        "bytes": event.size,
        "group": event.group,
        "result": event.result or "ok",
        "detail": event.detail,
        "trace_id": event.trace_id.decode(),
    }
    value = msgspec.json.encode({name: value for name, value in fields.items() if value})
    return AuditRecord(offset, event.time_ms, event.target, value)
