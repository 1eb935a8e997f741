"""The schedules of a stream: messages that cause messages on another subject of the stream.

A message with the header `Nats-Schedule` is a *schedule*. At each of its times, a *run* stores a
copy under `Nats-Schedule-Target`, with the rights of the schedule's author. With
`Nats-Schedule-Source`, it copies the last message of that subject instead, if there is one. The
commit of a run also stores the next time. docs/design/jetstream.md#schedules describes this row.

A schedule ends with its message, or when its subject gets a later one. A publication can also
cancel it, with `Nats-Scheduler: SUBJECT` and `Nats-Schedule-Next: purge`.

Each run passes the content policy again. A schedule counts towards its author's share, or its
stream's without access control.
"""

import logging
import re
from collections import Counter
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec
from sortedcontainers import SortedList

from broker_node.core import (
    NO_ACTOR,
    Activity,
    Actor,
    AuditEvent,
    Author,
    ClientAccess,
    GuardTicket,
    Need,
    Offer,
    Origin,
    Table,
    Timer,
    admit,
    ignore_result,
    verified_payload,
    with_checksum,
)
from broker_node.protocols.jetstream.streams.config import RESTORING, timestamp
from broker_node.protocols.jetstream.streams.drafts import Publication
from broker_node.protocols.jetstream.streams.errors import JetStreamError
from broker_node.protocols.jetstream.streams.schedule_times import is_single, next_ms
from broker_node.protocols.jetstream.streams.storing import (
    Options,
    check_capacity,
    check_message,
    check_options,
    store,
)
from broker_node.protocols.jetstream.streams.stream_headers import options_in, ttl_in
from broker_node.protocols.jetstream.streams.stream_keys import stream_schedule_key
from broker_node.protocols.jetstream.streams.stream_writer import Entry
from broker_node.protocols.jetstream.streams.subjects import is_literal, is_valid
from mq9.common.base.backoff import next_pause
from mq9.common.config.bounds import internal_bound
from mq9.common.config.limits import (
    SCANS_S,
    SCHEDULE_LATE_S,
    SCHEDULE_RETRY_S_MAX,
    SCHEDULE_SET_BACK_S_MAX,
    STREAM_STEP_BYTES,
    STREAM_STEP_ROWS,
    STREAM_SUBJECT_BYTES_MAX,
)
from mq9.errors import Mq9Error, NotLoaded, error
from mq9.protocol.headers import with_lines, without_lines
from mq9.protocol.message import StoredMessage

if TYPE_CHECKING:
    from broker_node.protocols.jetstream.streams.stream import Stream

log = logging.getLogger("mq9.schedules")

# The headers that a run does not copy, because they are orders about the original.
_ORDER_LINES: Final = re.compile(
    rb"\r\nNats-(?:Schedule|Expected-|Batch-|Msg-Id:|TTL:|Rollup:)[^\r\n]*"
)
# Finds `Nats-Scheduler` and `Nats-Schedule-Next`, also in unusual spellings.
_RUN_LINES: Final = re.compile(rb"(?i)[\r\n][^!-~\r\n]*+Nats-Schedule(?:r|-Next)[^!-~\r\n]*+:")
_WAIT_S_MAX: Final = 10.0  # the real time can jump meanwhile
_WAIT_S_MIN: Final = 0.001  # between two steps
_RETRY_S: Final = 1.0  # while the store takes no changes
# After so many runs, it yields to other clients.
_STEP_RUNS: Final = internal_bound("jetstream.scheduler.step_runs", 50)
_RUN_WORK: Final = 40  # of a run, for the timers

SCHEDULE: Final = Activity("stream schedule")
RUN: Final = Origin(
    name="a schedule of a stream", permits=None, grant="publish", policy="again", is_clean=True
)


class _Schedule(NamedTuple):
    """The row of a schedule. It is a msgpack array: append fields with defaults."""

    due_ms: int
    author: Author | None


_decode: Final = msgspec.msgpack.Decoder(_Schedule).decode


class Scheduler:
    """The schedules of one stream, in the staged state.

    A schedule is named by the sequence of its message. Each loaded one is in `_schedules`, and
    takes a place of its account. It is also in `_queue`, unless it lacks a right or waits for a
    guard of the content policy. No schedule runs before all are loaded.
    """

    def __init__(self, stream: Stream) -> None:
        self._stream = stream
        self._partition = stream.partition
        self._schedules: dict[int, _Schedule] = {}
        # Pairs of the next time and the sequence.
        self._queue: SortedList[tuple[int, int]] = SortedList()
        self._places: Counter[str] = Counter()  # by account
        self._unloaded = range(0)  # the rows of these sequences are only in the store
        # The last pause of each schedule whose last run has failed. The audit log has its problem.
        self._pauses_s: dict[int, int] = {}
        self._tickets: dict[int, GuardTicket] = {}  # of the runs that have asked a guard
        self._timer: Timer | None = None
        # The latest real time since the last search for wrong times.
        self._checked_ms: int | None = None
        # The schedules whose next time may come from a clock that was far ahead.
        self._suspects: list[int] = []
        self._has_warned = False
        self.load()

    def load(self) -> None:
        """Read the stored schedules.

        If they are many, the timer reads the rest before the first run.
        """
        self.close()
        if self._stream.config.allow_msg_schedules and not self._stream.is_closed:
            self._stream.writer.on_remove = self._delete
            self._unloaded = range(1, self._stream.mailbox.last_id + 1)
            self._load_step()

    def _load_step(self) -> None:
        writer = self._stream.writer
        left = self._unloaded
        rows = []
        if left:
            rows = writer.store.scan(
                Table.SUBJECT, self._key(left.start), self._key(left.stop), STREAM_STEP_ROWS
            )
        stored = {
            int.from_bytes(key[-8:]): _decode(verified_payload(key, row)) for key, row in rows
        }
        for seq in stored.keys() - writer.removed.keys():
            self._keep(seq, stored[seq])
        may_have_more = len(rows) == STREAM_STEP_ROWS
        self._unloaded = range(max(stored) + 1, left.stop) if may_have_more else range(0)
        self._watch()

    def close(self) -> None:
        """Forget all schedules. Their rows stay."""
        for account, count in self._places.items():
            self._stream.host.schedule_places.add(account, -count)
        for each in (self._places, self._schedules, self._queue, self._pauses_s, self._suspects):
            each.clear()
        self._tickets.clear()
        self._checked_ms = None
        self._unloaded = range(0)
        self._watch()

    def refer_weakly(self, stream: Stream) -> None:
        """See `Stream.end_cycles`."""
        self._stream = stream

    # --- Publications -----------------------------------------------------------------------------

    def check(self, publication: Publication) -> int:
        """Check the headers about schedules.

        Returns the first time if the message is a schedule, otherwise 0.
        """
        subject = publication.subject
        message = publication.message
        options = publication.options
        stream = self._stream
        author = message.author
        access = self._partition.mailboxes.access.access_of_requester(author)
        is_schedule = b"Nats-Schedule" in options
        is_cancel = b"Nats-Scheduler" in options or b"Nats-Schedule-Next" in options
        if (is_schedule or is_cancel) and not stream.config.allow_msg_schedules:
            raise JetStreamError(400, 10188, "message schedules is disabled")
        # With further lines, readers could take another one than the checked one.
        run_lines_max = 2 if is_cancel else 0
        if len(_RUN_LINES.findall(message.header)) > run_lines_max:
            raise _invalid_scheduler()
        if is_cancel:
            self._check_cancel(subject, options, access)
        if not is_schedule:
            return 0
        now_ms = self._partition.clock.real_ms()
        due_ms = publication.due_ms or next_ms(options, now_ms, now_ms)
        self._check_orders(subject, options)
        if access is not None:
            if refusal := access.refusal(self._needs(options)):
                raise error("FORBIDDEN", reason=refusal.reason)
            target = options[b"Nats-Schedule-Target"]
            access.check_publication(target, len(message.payload), is_counted=True)
        replaced = self._schedules.get(self._seq_of(subject))
        if replaced is None or self._account_of(replaced.author) != self._account_of(author):
            self.check_capacity(author, 1)
        return due_ms

    def _check_cancel(self, subject: bytes, options: Options, access: ClientAccess | None) -> None:
        """Check a publication that cancels the schedule of another subject."""
        other = options.get(b"Nats-Scheduler", b"")
        is_purge = options.get(b"Nats-Schedule-Next") == b"purge"
        if not is_purge or other == subject or not _is_subject(other):
            raise _invalid_scheduler()
        last, _ = self._stream.writer.summary(other)
        if last not in (0, self._seq_of(other)):  # Its last message is no schedule.
            raise _invalid_scheduler()
        if access is not None:
            access.check_publication(other, 0, is_counted=True)

    def _check_orders(self, subject: bytes, options: Options) -> None:
        """Check the time to live, the rollup, the target and the source of a new schedule."""
        stream = self._stream
        if (ttl := options.get(b"Nats-Schedule-TTL")) is not None:
            try:
                ttl_in(ttl)
            except JetStreamError:
                raise JetStreamError(
                    400, 10191, "message schedules invalid per-message TTL"
                ) from None
            if not stream.config.allow_msg_ttl:
                raise JetStreamError(400, 10166, "per-message TTL is disabled")
        for name in (b"Nats-Schedule-Rollup", b"Nats-Rollup"):
            if options.get(name, b"sub") != b"sub":
                raise JetStreamError(400, 10192, "message schedules invalid rollup")
        target = options.get(b"Nats-Schedule-Target", b"")
        source = options.get(b"Nats-Schedule-Source")
        if target == subject or not self._is_own_subject(target):
            raise JetStreamError(400, 10190, "message schedules target is invalid")
        if source is None:
            return
        if source in (subject, target) or not self._is_own_subject(source):
            raise JetStreamError(400, 10203, "message schedules source is invalid")

    def _is_own_subject(self, subject: bytes) -> bool:
        return _is_subject(subject) and self._stream.accepted.matches(subject)

    def _needs(self, options: Options) -> list[Need]:
        """Return the rights that the author of a schedule needs."""
        needs = [Need("publish", options[b"Nats-Schedule-Target"])]
        if b"Nats-Schedule-Source" in options:
            needs.append(Need("receive", self._stream.mailbox.address))
        return needs

    def _account_of(self, author: Author | None) -> str:
        return self._stream.account if author is None else author.name

    def check_capacity(self, author: Author | None, count: int) -> None:
        """Raise LIMIT_EXCEEDED unless the user can have so many more schedules."""
        places = self._stream.host.schedule_places
        if count and not places.has_capacity(self._account_of(author), count):
            raise error("LIMIT_EXCEEDED", reason="schedules in the streams of this broker")

    def on_staged(self, seq: int, options: Options, due_ms: int, author: Author | None) -> None:
        """Begin the schedule of a checked and staged message, and end the one that it cancels."""
        if due_ms:
            self._set(seq, _Schedule(due_ms, author))
            _, next_seq = self._queue[0]
            if next_seq == seq:
                self._watch()
        cancelled = options.get(b"Nats-Scheduler")
        if cancelled is None:
            return
        if (entry := self._stream.writer.find(self._seq_of(cancelled))) is not None:
            self._stream.writer.remove(entry)

    # --- Rows -------------------------------------------------------------------------------------

    def _key(self, seq: int) -> bytes:
        return stream_schedule_key(self._stream.mailbox.id, seq)

    def stored_due_ms(self, seq: int) -> int:
        """The next time of a schedule; 0 if the message is none."""
        row = self._stream.writer.store.get(Table.SUBJECT, self._key(seq))
        return 0 if row is None else _decode(verified_payload(self._key(seq), row)).due_ms

    def restore(self, seq: int, options: Options, due_ms: int, author: Author | None) -> None:
        """Stage a schedule from an archive.

        Each run checks its pattern, and the rights of the author.
        """
        target = options.get(b"Nats-Schedule-Target", b"")
        source = options.get(b"Nats-Schedule-Source", target)
        has_subjects = _is_subject(target) and _is_subject(source)
        is_rollup_valid = options.get(b"Nats-Schedule-Rollup", b"sub") == b"sub"
        if not (has_subjects and is_rollup_valid and b"Nats-Schedule" in options):
            raise JetStreamError(400, 10190, "message schedules target is invalid")
        self.check_capacity(author, 1)
        self._set(seq, _Schedule(due_ms, author))

    def _is_schedule(self, seq: int) -> bool:
        if seq in self._unloaded:
            return self._stream.writer.store.get(Table.SUBJECT, self._key(seq)) is not None
        return seq in self._schedules

    def _seq_of(self, subject: bytes) -> int:
        """Return the last sequence of a subject if that message is a schedule, otherwise 0."""
        last = self._stream.writer.summary(subject)[0]
        return last if self._is_schedule(last) else 0

    def _count(self, schedule: _Schedule, difference: int) -> None:
        account = self._account_of(schedule.author)
        self._places[account] += difference
        self._stream.host.schedule_places.add(account, difference)

    def _keep(self, seq: int, schedule: _Schedule) -> None:
        """Add or replace a schedule in memory, and queue it. Its row stays as it is."""
        if (previous := self._schedules.get(seq)) is not None:
            self._queue.discard((previous.due_ms, seq))
        else:
            self._count(schedule, 1)
        self._schedules[seq] = schedule
        self._queue.add((schedule.due_ms, seq))
        self._stream.writer.on_remove = self._delete

    def _set(self, seq: int, schedule: _Schedule) -> None:
        """Add or replace a schedule in memory, and stage its row."""
        self._keep(seq, schedule)
        key = self._key(seq)
        self._stream.mailbox.backend.commit.batch.put(
            Table.SUBJECT, key, with_checksum(key, msgspec.msgpack.encode(schedule))
        )

    def _delete(self, seq: int) -> None:
        """End the schedule of a message, if it has one. The writer calls this for each removal."""
        if self._is_schedule(seq):
            self._stream.mailbox.backend.commit.batch.delete(Table.SUBJECT, self._key(seq))
            self._partition.mailboxes.stops.forget(SCHEDULE, self._stream.mailbox.address, str(seq))
        if (schedule := self._schedules.pop(seq, None)) is not None:
            self._queue.discard((schedule.due_ms, seq))
            self._pauses_s.pop(seq, None)
            self._tickets.pop(seq, None)
            self._count(schedule, -1)

    # --- Runs -------------------------------------------------------------------------------------

    def _watch(self, wait_s_min: float = 0.0) -> None:
        """Set the timer for the next step of loading, or for the next run."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        clock = self._partition.clock
        if self._unloaded:
            self._timer = self._partition.timers.at(clock.monotonic_s(), self._load_step)
        elif self._queue and RESTORING not in self._stream.config.metadata:
            due_ms, _ = self._queue[0]
            left_s = (due_ms - clock.real_ms()) / 1000
            wait_s = min(max(left_s, wait_s_min), _WAIT_S_MAX)
            self._timer = self._partition.timers.at(clock.monotonic_s() + wait_s, self._on_timer)

    def _on_timer(self) -> int:
        """Run as many due schedules as one step permits, and return the amount of work."""
        now_ms = self._partition.clock.real_ms()
        backend = self._stream.mailbox.backend
        runs = 0
        if not backend.is_writable:
            self._watch(_RETRY_S)
            return 0
        if self._has_suspects(now_ms):
            return self._correct_step(now_ms)
        now_s = self._partition.clock.monotonic_s
        enough_bytes = backend.commit.staged_bytes + STREAM_STEP_BYTES
        end_s = now_s() + SCANS_S
        while self._queue and runs < _STEP_RUNS and backend.commit.staged_bytes < enough_bytes:
            due_ms, seq = self._queue[0]
            if due_ms > now_ms:
                break
            runs += 1
            with backend.commit.atomic():
                self._run(seq, now_ms)
                self._stream.writer.commit(ignore_result)
            if now_s() > end_s:
                break
        if runs:  # the next step waits for the disk
            self._stream.writer.commit(
                lambda failure: self._watch(_WAIT_S_MIN if failure is None else _RETRY_S)
            )
        else:
            self._watch(_WAIT_S_MIN)
        return runs * _RUN_WORK

    def _has_suspects(self, now_ms: int) -> bool:
        """Whether schedules with a time in the far future are left to check.

        They are collected at the start, and after the clock was set back. See
        docs/design/mailboxes.md#schedules.
        """
        if self._checked_ms is None or now_ms < self._checked_ms - 1000 * SCHEDULE_LATE_S:
            far_ms = now_ms + 1000 * SCHEDULE_SET_BACK_S_MAX
            self._suspects = [seq for _, seq in self._queue.irange((far_ms, 0))]
            self._checked_ms = now_ms
            self._has_warned = False
        self._checked_ms = max(self._checked_ms, now_ms)
        return bool(self._suspects)

    def _correct_step(self, now_ms: int) -> int:
        """Check the next suspects, and return the amount of work."""
        step = [self._suspects.pop() for _ in range(min(len(self._suspects), _STEP_RUNS))]
        corrected = sum(self._correct(seq, now_ms) for seq in step)
        if corrected:
            self._stream.writer.commit(ignore_result)
            if not self._has_warned:
                self._has_warned = True
                log.warning(
                    "the clock was set back far: the schedules of the stream %s continue from now",
                    self._stream.name,
                )
        self._timer = self._partition.timers.at(self._partition.clock.monotonic_s(), self._on_timer)
        return len(step) * _RUN_WORK

    def _correct(self, seq: int, now_ms: int) -> bool:
        """Let a schedule continue from now, if it would leave out a time in the far future.

        Returns whether it would.
        """
        schedule = self._schedules.get(seq)
        far_ms = now_ms + 1000 * SCHEDULE_SET_BACK_S_MAX
        with suppress(Mq9Error):  # its run reports a corrupt message, or a wrong pattern
            if schedule is not None and (entry := self._stream.writer.find(seq)) is not None:
                options = options_in(entry.message.header)
                if next_ms(options, far_ms, far_ms) < schedule.due_ms:
                    self._set(seq, _Schedule(next_ms(options, now_ms, now_ms), schedule.author))
                    return True
        return False

    def _resume(self, seq: int) -> None:
        """Queue a schedule again that has waited for a right or for a guard."""
        if seq in self._schedules:
            self._keep(seq, self._schedules[seq])
            self._watch()

    def _ask_guard(self, seq: int, ticket: GuardTicket, verdict: NotLoaded) -> None:
        """Take a schedule out of the queue until its ticket has the verdict."""

        def resume(failure: Mq9Error | None) -> None:
            if self._tickets.get(seq) is not ticket:
                return
            if failure is not None:
                retry_ms = self._partition.clock.real_ms() + 1000
                self._keep(seq, self._schedules[seq]._replace(due_ms=retry_ms))
            self._resume(seq)

        self._tickets[seq] = ticket
        self._queue.remove((self._schedules[seq].due_ms, seq))
        self._stream.writer.commit(lambda _: verdict.load(resume, ""))

    def _run(self, seq: int, now_ms: int) -> None:
        """Stage one run of a due schedule, and plan the next one.

        After a failure, a repeating schedule waits for its next time, and a single one is retried
        after a growing pause. Of consecutive failures, only the first is audited.
        """
        stream = self._stream
        schedule = self._schedules[seq]
        following_ms = 0
        author = schedule.author
        stops = self._partition.mailboxes.stops
        is_stopped = False
        actor = NO_ACTOR if author is None else Actor(author.name, "schedule", author.address)
        event = AuditEvent(actor, "SCHEDULE.RUN", stream.mailbox.address)
        ticket = self._tickets.pop(seq, None) or GuardTicket()
        try:
            entry = stream.writer.find(seq)
            if entry is None or self._seq_of(entry.message.reply) != seq:
                self._delete(seq)
                return
            options = options_in(entry.message.header)
            event.detail = entry.message.reply.decode(errors="replace")
            following_ms = 0 if is_single(options) else next_ms(options, schedule.due_ms, now_ms)
            key = SCHEDULE, stream.mailbox.address, str(seq)
            resume = partial(self._resume, seq)
            is_stopped = not stops.permits(*key, author, self._needs(options), resume)
            if is_stopped:
                raise error("FORBIDDEN", reason=stops.reason(*key))
            message, orders = self._message_of(entry, options, author, following_ms, ticket)
            if following_ms:
                self._set(seq, _Schedule(following_ms, author))
            else:
                stream.writer.remove(entry)
            store(stream, message, orders, ignore_result)
        except NotLoaded as verdict:
            self._ask_guard(seq, ticket, verdict)
            return
        except Mq9Error as failure:
            last_pause_s = self._pauses_s.get(seq, 0)
            if seq in self._schedules:
                pause_s = int(next_pause(last_pause_s, 1, SCHEDULE_RETRY_S_MAX))
                self._pauses_s[seq] = pause_s
                self._keep(seq, _Schedule(following_ms or now_ms + 1000 * pause_s, author))
                if is_stopped:
                    self._queue.remove((self._schedules[seq].due_ms, seq))
            stream.partition.mailboxes.counters.of_extensions["schedule_failures"] += 1
            if last_pause_s:
                return
            event.result = failure.code
        else:
            stream.partition.mailboxes.counters.of_extensions["schedule_runs"] += 1
            self._pauses_s.pop(seq, None)
            event.size = len(message.payload)
            event.set_ids((stream.mailbox.last_id,))
        if (audit := self._partition.audit) is not None:
            add = audit.add if stream.mailbox.backend.is_memory else audit.add_change
            add(event)

    def _message_of(
        self,
        entry: Entry,
        options: Options,
        author: Author | None,
        due_ms: int,
        ticket: GuardTicket,
    ) -> tuple[StoredMessage, Options]:
        """The message of a run, checked as if its author published it now.

        `due_ms` is the next run, or 0.
        """
        stream = self._stream
        target = options[b"Nats-Schedule-Target"]
        if not stream.may_store(target):
            raise error("FORBIDDEN", reason="the stream has stopped")
        content = entry.message
        if source := options.get(b"Nats-Schedule-Source"):
            last, _ = stream.writer.summary(source)
            if (source_entry := stream.writer.find(last)) is not None:
                content = source_entry.message
        header = without_lines(content.header, _ORDER_LINES)
        payload = content.payload
        offer = Offer(
            RUN,
            stream.mailbox,
            stream.mailbox.address,
            header=header,
            reply=b"",
            payload=payload,
            author=author,
            subject=target,
            # A source is already in the stream, and can change faster than a guard answers.
            guard_ticket=ticket if content is entry.message else None,
            search_ticket=ticket.searches,
        )
        new = admit(self._partition.mailboxes, offer)
        following = timestamp(due_ms).encode() if due_ms else b"purge"
        orders = {b"Nats-Scheduler": entry.message.reply, b"Nats-Schedule-Next": following}
        for name in (b"TTL", b"Rollup"):
            if value := options.get(b"Nats-Schedule-" + name):
                orders[b"Nats-" + name] = value
        header = with_lines(new.header, b"".join(b"%b: %b\r\n" % each for each in orders.items()))
        if stream.transform is not None:
            target = stream.transform.apply(target) or target
        check_message(stream, target, header, payload, orders)
        ttl_s = check_options(stream, target, orders)
        message = stream.record_of(target, msgspec.structs.replace(new, header=header), ttl_s)
        check_capacity(stream, message, orders.get(b"Nats-Rollup", b""))
        return message, orders


def _invalid_scheduler() -> JetStreamError:
    return JetStreamError(400, 10212, "message schedules invalid scheduler")


def _is_subject(subject: bytes) -> bool:
    """Whether this is a subject without wildcards that a stream can store."""
    return (
        0 < len(subject) <= STREAM_SUBJECT_BYTES_MAX
        and b"\0" not in subject
        and is_valid(subject)
        and is_literal(subject)
    )
