"""Runs the schedules of one partition. docs/reference/scheduling.md has the rules.

A run stages the message and the next time of its schedule in one atomic block. So each time runs
once, whichever broker leads the slot. The partition has one timer, for the earliest entry of all
its queues (store.py). When it fires, a *round* runs some entries, interleaved with the scans of
clients. The next round begins when this one is durable.

    _on_timer -> _round -> _on_entry -> _run (which time?) -> _attempt -> _store -> _send

A run that cannot store its message stays due, and gets a `retry_ms`. A schedule with a timer of its
own (places.py) can *overtake* the rounds when they are late.
"""

import logging
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from broker_node.core import (
    ALL_USES,
    NEVER_MS,
    NO_ACTOR,
    Activity,
    Actor,
    AtomicSends,
    AuditEvent,
    Author,
    GuardTicket,
    Mailbox,
    Mailboxes,
    MessageWriter,
    NewMessage,
    Offer,
    Origin,
    PartitionPart,
    Scan,
    StorageBackend,
    Table,
    Task,
    Timer,
    admit,
    audited_name,
    ignore_result,
)
from broker_node.features.schedules.corrections import SET_BACK_MS_MAX, corrected, returned
from broker_node.features.schedules.places import OwnTimers, SchedulePlaces
from broker_node.features.schedules.requests import describe
from broker_node.features.schedules.store import (
    Schedule,
    ScheduledMessage,
    ScheduleQueue,
    ScheduleStore,
    entry_key,
    queue_of,
    stored_queues,
    unpack_entry,
)
from mq9.common.base.clock import shown_ms, stored_ms
from mq9.common.base.shares import share_of_one
from mq9.common.config.bounds import internal_bound
from mq9.common.config.limits import (
    SCAN_ROW_BYTES,
    SCHEDULE_CATCH_UP_MAX,
    SCHEDULE_LATE_S,
    SCHEDULE_RETRY_S_MAX,
    SCHEDULES_MAX,
    SCHEDULES_PER_MAILBOX_MAX,
)
from mq9.errors import Mq9Error, NotLoaded, StorageError, error
from mq9.protocol.headers import value, with_lines

log = logging.getLogger("mq9.schedules")

_LATE_MS: Final = SCHEDULE_LATE_S * 1000
_RETRY_MS: Final = 1000
_OVERTAKE_MS: Final = 250  # A schedule with a timer of its own waits so long for its round.
# The timer uses the monotonic clock, and somebody may correct the other clocks meanwhile.
_WAIT_MS_MAX: Final = 1000
_ENTRIES_PER_QUEUE: Final = internal_bound("schedules.entries_per_queue", 64)  # in one round
_ROUND_BYTES_MAX: Final = 4 * 1024 * 1024  # No further run is staged before the commit.
# A run counts as so many bytes more than its message, so a round has at most 1,024 runs.
_RUN_BYTES: Final = 4096
_ROWS_PER_RUN: Final = 25  # A scan reads this many rows in the time of one run.
# MAILBOX.LS shows so many for each mailbox. Its page then has as many as one of SCHEDULE.LIST.
_LISTED: Final = 10
# The owner ids of the scans begin here. Neither connections nor the reclaimer have these ids.
_FIRST_OWNER: Final = -(1 << 20)
_DAY_MS: Final = 86_400_000
_SKIPS_ALARMING: Final = 3  # Fewer skips in a row only show that one run was slow.
_SKIPPING_MAX: Final = 100  # A partition remembers so many such schedules, and a scrape reads them.

RUNS: Final = Activity("schedule")
# SCHEDULE.SET has decided about the options.
RUN: Final = Origin(
    name="a run of a schedule", permits=ALL_USES, grant="send", policy="again", is_clean=True
)


class _Outcome(NamedTuple):
    """What a run, a failed attempt or a skipped time leaves behind."""

    schedule: Schedule  # its new state
    size_bytes: int = 0  # of the message, which counts for the size of the round


class Schedules(PartitionPart):
    """The schedules of one partition.

    The methods for requests stage changes, and their caller waits for the commit. At most one round
    is under way. The timer is off meanwhile, and the end of the round starts it again.
    """

    def __init__(
        self,
        writer: MessageWriter,
        sends: AtomicSends,
        places: SchedulePlaces,
        find_task: Callable[[Mailbox, bytes], Task | None],
    ) -> None:
        self._find_task = find_task
        self._writer = writer
        self._sends = sends
        self._mailboxes: Mailboxes = writer.mailboxes
        self._clock = self._mailboxes.clock
        self._places = places.schedules
        self._own_timers = OwnTimers(places.timers, self._mailboxes.timers)
        self.store = ScheduleStore(self._mailboxes, self._places, self._on_changed)
        shard = self._mailboxes.durable.shard
        self._owner = _FIRST_OWNER - (shard.start if shard else 0)
        self._correction_owner = self._owner + _FIRST_OWNER  # rounds do not wait for its scans
        # For each queue with entries: a time before which it has none.
        self._earliest: dict[ScheduleQueue, int] = {}
        self._timer: Timer | None = None
        self._timer_s = 0.0  # when it fires
        self._is_running = False  # A round has begun, and is not durable yet.
        self._is_closed = False
        # For each schedule that keeps skipping, by address and name: the task that blocks it.
        self._skipping: dict[tuple[bytes, bytes], str] = {}
        self._last_failure = ""  # The log gets the same text only once in a row.
        # the latest real time since the last search for wrong times
        self._checked_ms = self._clock.real_ms()
        try:
            queues = [queue for backend in self._backends() for queue in stored_queues(backend)]
            for queue in queues:
                self._read_earliest(queue)
        except StorageError as failure:
            if shard is not None:
                raise  # Another replica leads the slot.
            self._report(failure)
        self._start_timer()

    def _backends(self) -> list[StorageBackend]:
        return [self._mailboxes.durable, self._mailboxes.memory]

    def start(self) -> None:
        """Count the stored schedules, and correct those that a wrong clock has left."""
        self._mailboxes.scans.run(self._owner, self.store.count_stored(), self._report)
        backends = [each for each in self._backends() if any(stored_queues(each))]
        if backends:
            self._start_correction(backends)

    def close(self) -> None:
        """Run nothing any more."""
        self._is_closed = True
        self._mailboxes.scans.drop(self._owner)
        self._mailboxes.scans.drop(self._correction_owner)
        self._own_timers.close()
        self.store.close()

    def count_skipping(self) -> int:
        """Return how many schedules keep skipping their runs, because one task stays open."""
        for key, task in list(self._skipping.items()):
            with suppress(Mq9Error):  # The next run reports a corrupt row.
                if not self._is_blocked_by(task, *key):
                    del self._skipping[key]
        return len(self._skipping)

    def _is_blocked_by(self, task: str, address: bytes, name: bytes) -> bool:
        mailbox = self._mailboxes.lookup(address)
        schedule = None if mailbox is None else self.store.find(mailbox, name)
        if mailbox is None or schedule is None or schedule.is_paused:
            return False
        return schedule.last_task == task and self._would_overlap(mailbox, schedule)

    # --- Requests ---------------------------------------------------------------------------------

    def page(self, mailbox: Mailbox, after: bytes, limit: int) -> dict[str, Any]:
        """The fields of a reply to SCHEDULE.LIST."""
        found = self.store.page(mailbox, after, limit + 1)
        schedules = [
            describe(name, each, self._clock) | self._last_outcome(mailbox, each)
            for name, each in found[:limit]
            if each is not None
        ]
        next_name = b""
        if len(found) > limit:
            next_name, _ = found[limit - 1]
        return {"schedules": schedules, "next": next_name.decode()}

    def _last_outcome(self, mailbox: Mailbox, schedule: Schedule) -> dict[str, object]:
        task = self._last_task(mailbox, schedule)
        if task is None:
            return {}
        return {"last_task": schedule.last_task, "last_state": task.record.state}

    def _last_task(self, mailbox: Mailbox, schedule: Schedule) -> Task | None:
        """Return the task of the latest run, if the mailbox still has it."""
        if not schedule.last_task:
            return None
        try:
            return self._find_task(mailbox, schedule.last_task.encode())
        except StorageError as failure:
            self._report(failure)
            if self._mailboxes.events.has_intact_replica():
                raise
            return None  # A corrupt task never ends, and must not stop its schedule.

    def listed(self, having: str, mailbox: Mailbox) -> object:
        return self.page(mailbox, b"", _LISTED) if having == "schedules" else None

    def set(
        self, mailbox: Mailbox, name: bytes, wanted: Schedule, message: ScheduledMessage
    ) -> tuple[Schedule, bool]:
        """Create or replace a schedule, and return it and whether it is new.

        With the same times, it keeps its position. Raises an Mq9Error before any change.

        The message does not count, because it differs between starts of an application, for example
        in trace headers. An interval that restarted each time might never fire.
        """
        old = self.store.find(mailbox, name)
        times = wanted.times
        if old is None or old.account != wanted.account:
            self._check_places(mailbox, wanted.account, is_new=old is None)
        new = replace(
            old or wanted,
            text=wanted.text,
            missed=wanted.missed,
            account=wanted.account,
            skips_overlap=wanted.skips_overlap,
        )
        was_stopped = self._mailboxes.stops.reason(RUNS, mailbox.address, name.decode())
        if was_stopped:  # The new author has the rights.
            new = replace(new, retry_ms=0, problem="")
        if old is None or old.times != times:
            new = replace(
                new, times=times, next_ms=0, retry_ms=0, late_runs=0, left_ms=0, problem=""
            )
            new = replace(new, next_ms=times.at_ms or self._from_now(mailbox, new))
            if not new.next_ms:
                raise error(
                    "INVALID_REQUEST",
                    reason=f"cron {wanted.text!r}: it never runs in the zone {times.zone}",
                )
        growth = self.store.message_growth(mailbox, name, message)
        if growth > 0:
            self._writer.check_capacity(mailbox, growth)
        self.store.change(mailbox, name, old, new, message)
        self._mailboxes.stops.forget(RUNS, mailbox.address, name.decode())
        return new, old is None

    def _check_places(self, mailbox: Mailbox, account: str, *, is_new: bool) -> None:
        """Raise LIMIT_EXCEEDED unless the user may have one more schedule."""
        count = self.store.count(mailbox)
        own = self.store.count(mailbox, account)
        own_max = (
            share_of_one(SCHEDULES_PER_MAILBOX_MAX, count - own)
            if account
            else SCHEDULES_PER_MAILBOX_MAX
        )
        if is_new and own >= own_max:
            raise error(
                "LIMIT_EXCEEDED",
                reason=f"{count} schedules of one mailbox, of which each user has a share",
            )
        if account and not self._places.has_capacity(account):
            raise error(
                "LIMIT_EXCEEDED",
                reason=f"{SCHEDULES_MAX} schedules on one broker, or the share of one user",
            )

    def pause(self, mailbox: Mailbox, name: bytes, *, is_paused: bool) -> Schedule:
        """Pause or resume a schedule.

        The times in a pause do not run. Raises SCHEDULE_NOT_FOUND.
        """
        old = self._find(mailbox, name)
        if old.is_paused == is_paused:
            return old
        new = replace(old, is_paused=is_paused, retry_ms=0, late_runs=0)
        has_missed_times = not is_paused and 0 < old.next_ms <= self._now_ms(mailbox, old)
        if has_missed_times:
            new = replace(new, next_ms=self._from_now(mailbox, old))
        new = corrected(new, self._clock.real_ms())
        self.store.change(mailbox, name, old, new)
        self._mailboxes.stops.forget(RUNS, mailbox.address, name.decode())
        return new

    def remove(self, mailbox: Mailbox, name: bytes) -> None:
        """Remove a schedule. Its messages stay. Raises SCHEDULE_NOT_FOUND."""
        self.store.change(mailbox, name, self._find(mailbox, name), None)
        self._mailboxes.stops.forget(RUNS, mailbox.address, name.decode())

    def message_for_now(
        self,
        mailbox: Mailbox,
        name: bytes,
        author: Author | None,
        *,
        is_owner: bool,
        ticket: GuardTicket,
    ) -> NewMessage:
        """Admit one more message, with the rights of the client that asks for it."""
        self._find(mailbox, name)
        message = replace(self.store.message(mailbox, name), author=author, is_owner=is_owner)
        return self._admit(mailbox, name, message, self._clock.real_ms(), ticket)

    def _find(self, mailbox: Mailbox, name: bytes) -> Schedule:
        schedule = self.store.find(mailbox, name)
        if schedule is None:
            raise error("SCHEDULE_NOT_FOUND", name=name.decode())
        return schedule

    def _now_ms(self, mailbox: Mailbox, schedule: Schedule) -> int:
        """Return the time on the clock that a schedule follows."""
        return queue_of(mailbox.backend, mailbox.id, schedule.times).now_ms(self._clock)

    def _from_now(self, mailbox: Mailbox, schedule: Schedule) -> int:
        """The first time in the future.

        If somebody has set the clock back a little, it is also after the latest run.
        """
        now_ms = self._now_ms(mailbox, schedule)
        times = schedule.times
        is_last_run_ahead = times.cron and now_ms < schedule.last_ms <= now_ms + SET_BACK_MS_MAX
        after_ms = schedule.last_ms if is_last_run_ahead else now_ms
        return times.after(after_ms, known_ms=schedule.next_ms or now_ms)

    # --- A clock that was set back ----------------------------------------------------------------

    def _watch_clock(self) -> None:
        """Start a correction if the real time has gone back."""
        now_ms = self._clock.real_ms()
        if now_ms < self._checked_ms - _LATE_MS:
            self._checked_ms = now_ms
            self._start_correction(self._backends())
        self._checked_ms = max(self._checked_ms, now_ms)

    def _start_correction(self, backends: list[StorageBackend]) -> None:
        self._mailboxes.scans.run(self._correction_owner, self._correct(backends), self._report)

    def _correct(self, backends: list[StorageBackend]) -> Scan:
        """Correct the schedules that have got their next time from a clock that was far ahead."""
        count = 0
        for backend in backends:
            for mailbox_id, name, stored in self.store.stored(backend):
                now_ms = self._clock.real_ms()
                is_wrong = stored is not None and corrected(stored, now_ms) != stored
                if is_wrong and self._stage_correction(backend, mailbox_id, name, now_ms):
                    count += 1
                # Only a distant time makes `corrected` search for the times of the schedule.
                is_near = stored is None or 0 < stored.next_ms <= now_ms + SET_BACK_MS_MAX
                yield 1 if is_near else _ROWS_PER_RUN
        if count:
            log.warning(
                "the clock was set back by more than %d days: "
                "%d schedules continue from the new time",
                SET_BACK_MS_MAX // _DAY_MS,
                count,
            )

    def _stage_correction(
        self, backend: StorageBackend, mailbox_id: int, name: bytes, now_ms: int
    ) -> bool:
        """Correct the latest state of a schedule, and return whether it still exists."""
        mailbox = self._mailboxes.by_mailbox_id(backend, mailbox_id)
        if mailbox is None:
            return False
        old = self.store.find(mailbox, name)
        if old is None:
            return False
        self.store.change(mailbox, name, old, corrected(old, now_ms))
        backend.commit.then(ignore_result)
        return True

    # --- The timer --------------------------------------------------------------------------------

    def _on_changed(
        self, backend: StorageBackend, mailbox_id: int, name: bytes, schedule: Schedule | None
    ) -> None:
        """Adjust the timers to a schedule whose change is durable. None stands for its removal."""
        self._own_timers.cancel(mailbox_id, name)
        if schedule is None or self._is_closed:
            return
        time_ms = schedule.wake_ms
        if not time_ms:
            return
        queue = queue_of(backend, mailbox_id, schedule.times)
        wait_ms = time_ms - queue.now_ms(self._clock)
        if time_ms < self._earliest.get(queue, NEVER_MS):
            self._earliest[queue] = time_ms
            self._wake_in(wait_ms)
        late_s = self._clock.monotonic_s() + (max(wait_ms, 0) + _OVERTAKE_MS) / 1000
        overtake = partial(self._overtake, queue, mailbox_id, name, schedule)
        self._own_timers.start(mailbox_id, name, schedule.account, late_s, overtake)

    def _overtake(
        self, queue: ScheduleQueue, mailbox_id: int, name: bytes, schedule: Schedule
    ) -> int:
        """Run a schedule that no round has reached in time, and return the amount of work.

        If only one user has schedules, nothing runs, so that they keep their order.
        """
        if self._places.has_others(schedule.account):
            self._on_entry(queue, entry_key(queue.backend, mailbox_id, name, schedule))
            queue.backend.commit.then(ignore_result)
        return _ROWS_PER_RUN

    def _read_earliest(self, queue: ScheduleQueue) -> None:
        if keys := queue.keys(NEVER_MS, 1):
            self._earliest[queue] = unpack_entry(keys[0]).time_ms
        else:
            self._earliest.pop(queue, None)

    def _waits_ms(self) -> dict[ScheduleQueue, int]:
        """The time until the first entry of each queue."""
        real_ms = self._clock.real_ms()
        broker_ms = self._clock.wall_ms()
        return {
            queue: time_ms - (real_ms if queue.is_real else broker_ms)
            for queue, time_ms in self._earliest.items()
        }

    def _start_timer(self) -> None:
        if self._earliest:
            self._wake_in(min(self._waits_ms().values()))

    def _wake_in(self, wait_ms: int) -> None:
        """Start the timer, unless it fires earlier, or the end of a round starts it."""
        deadline_s = self._clock.monotonic_s() + min(max(wait_ms, 0), _WAIT_MS_MAX) / 1000
        fires_earlier = self._timer is not None and self._timer_s <= deadline_s
        if self._is_running or fires_earlier:
            return
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._mailboxes.timers.at(deadline_s, self._on_timer)
        self._timer_s = deadline_s

    def _on_timer(self) -> None:
        """Begin a round for the due queues of one backend, or else wait again."""
        self._timer = None
        self._watch_clock()
        waits_ms = self._waits_ms()
        due = [queue for queue, wait_ms in waits_ms.items() if wait_ms <= 0]
        due.sort(key=waits_ms.__getitem__)
        if not due:
            self._start_timer()
        elif not self._is_closed:
            self._is_running = True
            backend = due[0].backend
            queues = [queue for queue in due if queue.backend is backend]
            on_failure = partial(self._end_round, queues=[])
            self._mailboxes.scans.run(self._owner, self._round(backend, queues), on_failure)

    # --- Rounds -----------------------------------------------------------------------------------

    def _round(self, backend: StorageBackend, queues: list[ScheduleQueue]) -> Scan:
        """Run the first entries of these queues. The one that has waited longest is first."""
        size_bytes = 0
        entries = (
            (queue, key)
            for queue in queues
            for key in queue.keys(queue.now_ms(self._clock), _ENTRIES_PER_QUEUE)
        )
        for queue, key in entries:
            stored_bytes = self._on_entry(queue, key)
            size_bytes += stored_bytes + _RUN_BYTES
            yield _ROWS_PER_RUN + stored_bytes // SCAN_ROW_BYTES
            if size_bytes > _ROUND_BYTES_MAX:
                break
        backend.commit.then(self._end_round, queues)

    def _end_round(self, failure: Mq9Error | None, queues: list[ScheduleQueue]) -> None:
        """Read what is due next in the queues of a round, and start the timer."""
        self._is_running = False
        if self._is_closed:
            return
        try:
            for queue in queues:
                self._read_earliest(queue)
        except StorageError as unreadable:
            failure = unreadable
        if failure is None:
            self._last_failure = ""
            self._start_timer()
        else:
            self._report(failure)
            self._wake_in(_RETRY_MS)

    def _report(self, failure: Mq9Error) -> None:
        if failure.text != self._last_failure and failure.code != "UNAVAILABLE":
            self._last_failure = failure.text
            log.warning("schedules cannot run: %s", failure.text)
        if isinstance(failure, StorageError) and failure.code == "DATA_DAMAGED":
            self._mailboxes.events.on_corruption(failure)

    def _on_entry(self, queue: ScheduleQueue, key: bytes, ticket: GuardTicket | None = None) -> int:
        """Run the schedule of an entry, or delete an entry that is outdated.

        Returns the size of the message. A run with a `ticket` has waited for its guard, and need
        not wait for its next attempt.
        """
        entry = unpack_entry(key)
        backend = queue.backend
        mailbox = self._live_mailbox(backend, entry.mailbox)
        schedule = None if mailbox is None else self.store.find(mailbox, entry.name)
        is_current = entry_key(backend, entry.mailbox, entry.name, schedule) == key
        if mailbox is None or schedule is None or not is_current:
            backend.commit.batch.delete(Table.SCHEDULE, key)
            return 0

        now_ms = queue.now_ms(self._clock)
        start_ms = schedule.wake_ms if ticket is None else schedule.next_ms
        if start_ms > now_ms:
            return 0  # Somebody has just set the clock back.
        with backend.commit.atomic():
            outcome = self._run(mailbox, entry.name, schedule, now_ms, ticket or GuardTicket())
            self.store.change(mailbox, entry.name, schedule, outcome.schedule)
        return outcome.size_bytes

    def _live_mailbox(self, backend: StorageBackend, mailbox_id: int) -> Mailbox | None:
        """Return a mailbox, or None if it is removed, expired or corrupt beyond repair."""
        try:
            mailbox = self._mailboxes.by_mailbox_id(backend, mailbox_id)
        except StorageError as failure:
            self._report(failure)
            if self._mailboxes.events.has_intact_replica():
                raise
            return None  # No client can use it either.
        if mailbox is None or mailbox.expires_ms <= self._clock.wall_ms():
            return None
        return mailbox

    # --- Runs -------------------------------------------------------------------------------------

    def _run(
        self, mailbox: Mailbox, name: bytes, schedule: Schedule, now_ms: int, ticket: GuardTicket
    ) -> _Outcome:
        """Run or skip one time.

        If the schedule is late, `missed` decides: `all` runs each time, up to a limit. `once`
        runs only the latest time, and `skip` leaves out even that one if it is late too.
        """
        if schedule.left_ms:
            continued = returned(schedule, now_ms)
            if continued is not None:
                return _Outcome(continued)
        times = schedule.times
        if later_ms := times.postponed(schedule.next_ms):
            return _Outcome(replace(schedule, next_ms=later_ms, retry_ms=0))
        due_ms = schedule.next_ms
        failed_ms = due_ms if schedule.retry_ms else NEVER_MS  # the time whose attempt has failed
        catches_up = schedule.missed == "all" and schedule.late_runs < SCHEDULE_CATCH_UP_MAX
        if now_ms - due_ms > _LATE_MS and not catches_up:
            due_ms = times.latest(due_ms, now_ms)
        is_skipped = schedule.missed == "skip" and now_ms - due_ms > _LATE_MS
        if not is_skipped and self._would_overlap(mailbox, schedule):
            is_skipped = True
            schedule = replace(schedule, skipped=schedule.skipped + 1, problem="")
            self._note_overlap(mailbox, name, schedule, due_ms)
        has_left_out_times = is_skipped or due_ms != schedule.next_ms
        self._mailboxes.counters.of_extensions["schedule_skips"] += has_left_out_times

        size_bytes = 0
        if not is_skipped:
            due = replace(schedule, next_ms=due_ms)
            schedule, size_bytes = self._attempt(mailbox, name, due, ticket)
            has_sent = schedule.runs != due.runs
            if not has_sent:
                # The time stays due. Each pause is as long as the delay so far, so they double.
                overdue_ms = now_ms - min(due_ms, failed_ms)
                pause_ms = min(max(overdue_ms, _RETRY_MS), SCHEDULE_RETRY_S_MAX * 1000)
                return _Outcome(replace(schedule, retry_ms=now_ms + pause_ms), size_bytes)

        next_ms = times.after(due_ms, due_ms)
        late_runs = schedule.late_runs + 1 if 0 < next_ms <= now_ms else 0
        advanced = replace(schedule, next_ms=next_ms, retry_ms=0, late_runs=late_runs)
        return _Outcome(advanced, size_bytes)

    def _note_overlap(self, mailbox: Mailbox, name: bytes, schedule: Schedule, due_ms: int) -> None:
        """Remember a schedule that skips `due_ms`, if it has skipped enough times before it.

        The stored time of its last run shows this, so a new leader knows it at the next skip.
        """
        times = schedule.times
        time_ms = schedule.last_ms if times.is_real else stored_ms(self._clock, schedule.last_ms)
        for _ in range(_SKIPS_ALARMING):
            time_ms = times.after(time_ms, due_ms)
        key = mailbox.address, name
        has_place = key in self._skipping or len(self._skipping) < _SKIPPING_MAX
        if 0 < time_ms <= due_ms and has_place:
            self._skipping[key] = schedule.last_task

    def _would_overlap(self, mailbox: Mailbox, schedule: Schedule) -> bool:
        """Return whether the schedule skips overlapping runs, and its latest task is open."""
        task = self._last_task(mailbox, schedule) if schedule.skips_overlap else None
        return task is not None and not task.record.has_ended

    def _attempt(
        self, mailbox: Mailbox, name: bytes, schedule: Schedule, ticket: GuardTicket
    ) -> _Outcome:
        """Stage the message for `next_ms` and count the run, ask its guard, or set `problem`."""
        counters = self._mailboxes.counters
        due_ms = (
            schedule.next_ms if schedule.times.is_real else shown_ms(self._clock, schedule.next_ms)
        )
        event = AuditEvent(NO_ACTOR, "SCHEDULE.RUN", audited_name(mailbox), detail=name.decode())
        try:
            message = self.store.message(mailbox, name)
            event.size = len(message.payload)
            if message.author is not None:
                event.actor = Actor(message.author.name, "schedule", message.author.address)
            task = self._store(mailbox, name, message, due_ms, ticket)
        except NotLoaded as verdict:
            resume = partial(self._on_verdict, mailbox.address, name, schedule.next_ms, ticket)
            verdict.__traceback__ = None  # It refers to this frame, which keeps the error.
            ask = partial(verdict.load, resume, "")
            mailbox.backend.commit.then(lambda _: ask())  # The question is no part of this block.
            return _Outcome(schedule, event.size)
        except Mq9Error as failure:
            if failure.code == "DATA_DAMAGED" and self._mailboxes.events.has_intact_replica():
                raise
            counters.of_extensions["schedule_failures"] += 1
            if failure.text != schedule.problem:
                event.result = failure.code
                self._add_event(mailbox, event)
            return _Outcome(replace(schedule, problem=failure.text), event.size)
        counters.of_extensions["schedule_runs"] += 1
        event.set_ids((mailbox.last_id,))
        self._add_event(mailbox, event)
        sent = replace(schedule, last_ms=due_ms, runs=schedule.runs + 1, problem="", last_task=task)
        return _Outcome(sent, event.size + len(message.header))

    def _on_verdict(
        self,
        address: bytes,
        name: bytes,
        due_ms: int,
        ticket: GuardTicket,
        failure: Mq9Error | None,
    ) -> None:
        """Continue a run that has waited for its guard. After a failure, its next attempt asks."""
        if failure is not None or self._is_closed:
            return
        try:
            mailbox = self._mailboxes.lookup(address)
            schedule = None if mailbox is None else self.store.find(mailbox, name)
            if mailbox is None or schedule is None:
                return
            is_still_due = schedule.retry_ms and schedule.next_ms == due_ms
            if is_still_due:
                queue = queue_of(mailbox.backend, mailbox.id, schedule.times)
                self._on_entry(queue, entry_key(queue.backend, mailbox.id, name, schedule), ticket)
                queue.backend.commit.then(ignore_result)
        except Mq9Error as unreadable:
            self._report(unreadable)

    def _store(
        self,
        mailbox: Mailbox,
        name: bytes,
        message: ScheduledMessage,
        due_ms: int,
        ticket: GuardTicket,
    ) -> str:
        """Stage the message as if its author had sent it now, and return its task's id, if any.

        Raises an Mq9Error before any change.
        """
        if message.author is not None:
            stops = self._mailboxes.stops
            resume = partial(self._resume, mailbox.address, name)
            needs = message.needs(mailbox)
            if not stops.permits(
                RUNS, mailbox.address, name.decode(), message.author, needs, resume
            ):
                raise error("FORBIDDEN", reason=stops.reason(RUNS, mailbox.address, name.decode()))
        results: list[Mq9Error | None] = []  # A rejection arrives at once.
        admitted = self._admit(mailbox, name, message, due_ms, ticket)
        staged: dict[str, object] = {}
        self._sends.send(
            mailbox, admitted, lambda failure, _: results.append(failure), on_staged=staged.update
        )
        if results and results[0] is not None:
            raise results[0]
        return str(staged.get("task", ""))

    def _admit(
        self,
        mailbox: Mailbox,
        name: bytes,
        message: ScheduledMessage,
        due_ms: int,
        ticket: GuardTicket,
    ) -> NewMessage:
        """Admit the message, and add the headers of its run."""
        header = message.header
        # Without a key, its runs would overlap.
        if mailbox.definition.hold_key and not value(header, "mq9-fair-key"):
            header = with_lines(header, b"mq9-fair-key: %b\r\n" % name)
        offer = Offer(
            RUN,
            mailbox,
            mailbox.address,
            header=header,
            reply=b"",
            payload=message.payload,
            author=message.author,
            guard_ticket=ticket,
            is_owner=message.is_owner,
        )
        new = admit(self._mailboxes, offer)
        header = with_lines(
            new.header,
            b"mq9-schedule: %b\r\nmq9-due: %d\r\nmq9-scheduled: true\r\n" % (name, due_ms),
        )
        return replace(new, header=header)

    def _resume(self, address: bytes, name: bytes) -> None:
        """End a schedule's pause before its next attempt, as its author has the rights again."""
        mailbox = self._mailboxes.lookup(address)
        if mailbox is None:
            return
        old = self.store.find(mailbox, name)
        if old is not None:
            self.store.change(mailbox, name, old, replace(old, retry_ms=0, problem=""))

    def _add_event(self, mailbox: Mailbox, event: AuditEvent) -> None:
        audit = self._mailboxes.audit
        if audit is None:
            return
        if mailbox.backend.is_memory:
            audit.add(event)
        else:
            audit.add_change(event)
