"""Removes messages of a stream: for its limits, because they are old, and for a purge.

One request can remove millions of messages, so the work is divided. A *job* is a generator that
stages a few removals and yields. `Trimmer.run` commits them, and continues the job when they are
durable. Meanwhile, other requests can change the stream and its configuration.

If many of the first messages must go, a job hides them with *cuts* (purged_ranges.py). It removes
the rest row by row.
"""

from bisect import bisect_right
from collections import deque
from collections.abc import Generator, Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Final

from broker_node.core import Done, Timer, holds, ignore_result
from broker_node.core.streams import HIDDEN_STREAM
from broker_node.protocols.jetstream.streams.config import MILLISECOND_NS, SECOND_NS
from broker_node.protocols.jetstream.streams.purged_ranges import NO_LIMIT, Goal, PurgedRanges
from broker_node.protocols.jetstream.streams.stream_headers import (
    is_kept_forever,
    is_marker,
    marker_header,
)
from broker_node.protocols.jetstream.streams.stream_writer import Entry, Step
from broker_node.protocols.jetstream.streams.subjects import ALL, Filter
from mq9.common.config.limits import STREAM_REMOVED_ROWS, STREAM_STEP_BYTES, STREAM_STEP_ROWS
from mq9.errors import Mq9Error

if TYPE_CHECKING:
    from broker_node.protocols.jetstream.streams.stream import Stream

Job = Generator[int]

_AGE_PAUSE_S: Final = 0.05  # messages that become too old in this time share a commit
_RETRY_S: Final = 1.0  # after a failed commit


@dataclass(slots=True)
class Purge:
    """Removes the matching messages up to a sequence, except the last `keep` ones."""

    wanted: Filter
    until: int
    keep: int = 0
    purged: int = 0  # how many it has removed so far


@holds(for_requests="waiting")
class Trimmer:
    """The removals of one stream.

    Of the jobs in `waiting`, only the first one runs. For `max_age`, there is a timer or a running
    job (`_is_aging`), but never both.
    """

    def __init__(self, stream: Stream) -> None:
        self._stream = stream
        self._writer = stream.writer
        self._clock = stream.partition.clock
        self._timer: Timer | None = None
        self._is_aging = False
        self.ranges = PurgedRanges(stream)
        self.waiting: deque[tuple[Job, Done]] = deque()  # long jobs; the first one runs
        self._aged = 0  # the messages up to this sequence never become too old

    def refer_weakly(self, stream: Stream) -> None:
        """See `Stream.end_cycles`."""
        self._stream = stream
        self.ranges.refer_weakly(stream)

    def run(self, job: Job, done: Done) -> None:
        """Run a job, and call `done` when its last step is durable."""
        self._step(job, done, None)

    def _step(self, job: Job, done: Done, failure: Mq9Error | None) -> None:
        if failure is not None or self._stream.is_closed:
            job.close()
            done(failure or self._stream.closed_error())
            return
        try:
            next(job)
        except StopIteration:
            self._writer.commit(done)
        except Mq9Error as raised:
            self._writer.commit(lambda _, problem: done(problem), raised)
        else:
            self._writer.commit(
                lambda problem: self._stream.run_step(partial(self._step, job, done, problem))
            )

    def run_queued(self, job: Job, done: Done) -> None:
        """Run a job that may read the whole stream, after the earlier jobs of this kind.

        Many such jobs at once would delay all other clients.
        """
        self.waiting.append((job, done))
        if len(self.waiting) == 1:
            self._run_first()
        else:
            self._writer.commit(ignore_result)  # of what the caller has staged

    def _run_first(self) -> None:
        self.run(self.waiting[0][0], self._on_first_done)

    def _on_first_done(self, failure: Mq9Error | None) -> None:
        # A failure also ends the waiting jobs, because they need what has failed.
        count = 1 if failure is None else len(self.waiting)
        ended = [self.waiting.popleft() for _ in range(count)]
        if self.waiting:
            self._stream.run_step(self._run_first)
        for _, done in ended:
            done(failure)

    def remove_some(self, entries: Iterable[Entry]) -> bool:
        """Stage as many removals as one step may have. Returns False if there may be more."""
        size = 0
        for count, entry in enumerate(entries, 1):
            self._writer.remove(entry)
            size += len(entry.message.payload)
            if count >= STREAM_REMOVED_ROWS or size >= STREAM_STEP_BYTES:
                return False
        return True

    # --- Limits -----------------------------------------------------------------------------------

    def excess(self, messages: int = 0, size: int = 0) -> Iterator[Entry]:
        """Yield the first message, while the stream has no capacity for more `messages` and bytes.

        The caller must remove each message before it takes the next one.
        """
        config = self._stream.config
        writer = self._writer
        while (
            0 < config.max_msgs < writer.mailbox.messages + messages
            or 0 < config.max_bytes < writer.size_bytes + size
        ):
            if (entry := writer.after(0)) is None:
                return
            yield entry

    def excess_of(self, subject: bytes, kept: int) -> Iterator[Entry]:
        """The messages of a subject before its last `kept` ones, for one call of `remove_some`."""
        _, total = self._writer.summary(subject)
        if total <= kept:
            return iter(())
        return self._writer.oldest(subject, min(total - kept, STREAM_REMOVED_ROWS))

    def everything(self) -> Iterator[Entry]:
        """Yield the first message, as long as there is one. The caller must remove each."""
        while (entry := self._writer.after(0)) is not None:
            yield entry

    def apply_limits(self, *, of_subjects: bool) -> Job:
        """A job that applies `max_msgs` and `max_bytes`, and optionally the limit of subjects."""
        if of_subjects:
            yield from self._limit_all_subjects()
        while not self.remove_some(self.excess()):
            yield 0
            config = self._stream.config
            messages = config.max_msgs if config.max_msgs > 0 else NO_LIMIT
            size_bytes = config.max_bytes if config.max_bytes > 0 else NO_LIMIT
            yield from self._cut_for_limit(Goal(NO_LIMIT, messages, size_bytes))

    def _limit_all_subjects(self) -> Job:
        stream = self._stream
        yield 0  # The index shows only durable subjects.
        if stream.messages <= stream.subjects:  # Each subject has one message.
            return
        for summaries in stream.summaries(ALL):
            kept = stream.config.max_msgs_per_subject
            subjects = [summary.subject for summary in reversed(summaries) if summary.total > kept]
            while not self.limit_subjects(subjects):
                yield 0
            yield 0

    def _cut_for_limit(self, goal: Goal) -> Job:
        """Cut towards a goal, until the configuration from which it comes is replaced."""
        config = self._stream.config
        for _ in self.ranges.cut(goal, is_trimmed=True):
            yield 0
            if self._stream.config is not config:
                break

    def limit_subjects(self, subjects: list[bytes]) -> bool:
        """Stage one step for `max_msgs_per_subject`. Returns False if there may be more.

        It removes the finished subjects from the end of the list.
        """
        kept = self._stream.config.max_msgs_per_subject
        if kept <= 0:
            return True
        self._shorten(subjects, kept, NO_LIMIT)
        return not subjects

    def _shorten(self, subjects: list[bytes], kept: int, until: int) -> int:
        """Stage one step of removals from these subjects, and return how many.

        A subject keeps its last `kept` messages, and those after the sequence `until`. Finished
        subjects are removed from the end of the list.
        """
        writer = self._writer
        before = self._writer.mailbox.messages
        rows_left = STREAM_REMOVED_ROWS
        states = writer.states_of(subjects[-rows_left:])
        seqs: list[int] = []
        finished: list[bytes] = []
        while rows_left and subjects and (state := states.get(subjects[-1])) is not None:
            excess = max(state.total - kept, 0)
            if state.total <= 1:  # The summary names the only message, so no read is needed.
                found = [state.last] * excess
            else:
                limit = min(excess, rows_left)
                found = writer.oldest_seqs(subjects[-1], limit)
            count = bisect_right(found, until)
            seqs += found[:count]
            is_finished = excess <= rows_left or count < rows_left
            if is_finished:
                finished.append(subjects.pop())
            rows_left -= count
        messages = dict(zip(seqs, self._stream.read_many(seqs, STREAM_STEP_BYTES), strict=False))
        writer.remove_all(messages)
        # `read_many` ends early at large, new or corrupt messages.
        rest = filter(None, map(writer.find, seqs[len(messages) :]))
        if not self.remove_some(rest):
            subjects += finished  # The next step checks them again.
        elif writer.mailbox.messages == before and not finished:
            del subjects[-1:]  # all its first messages are corrupt
        return before - writer.mailbox.messages

    # --- Purges -----------------------------------------------------------------------------------

    def purge(self, purge: Purge) -> Job:
        """A job that counts its removals in `purge`."""
        stream = self._stream
        if stream.last_seq < purge.until:
            yield 0  # Reads show the staged messages only after their commit.
        is_all = stream.includes_all(purge.wanted)
        # `RetainedSpace` must see each removal, and a cut reports none.
        if is_all and stream.mailbox.address != HIDDEN_STREAM:
            yield from self._cut_for_purge(purge)
        is_short = purge.until - stream.first_seq() < max(stream.subjects // 2, STREAM_REMOVED_ROWS)
        if is_all or is_short or purge.keep:
            yield from self._purge_in_order(purge)
        else:
            yield from self._purge_subjects(purge)
        self.end_purge(b"" if purge.wanted.is_all else purge.wanted.patterns[0])

    def end_purge(self, pattern: bytes) -> None:
        """End a purge or a rollup whose removals are all staged.

        Consumers move their positions when the removals are durable.
        """
        self._writer.commit(self._on_purge_ended, pattern)

    def _on_purge_ended(self, failure: Mq9Error | None, pattern: bytes) -> None:
        if failure is None and not self._stream.is_closed:
            self._stream.consumers.after_purge(pattern)

    def _purge_subjects(self, purge: Purge) -> Job:
        """Purge the matching subjects through the index, without reading other messages."""
        for summaries in self._stream.summaries(purge.wanted):
            subjects = [summary.subject for summary in reversed(summaries)]
            while True:
                purge.purged += self._shorten(subjects, 0, purge.until)
                yield 0
                if not subjects:
                    break

    def _purge_in_order(self, purge: Purge) -> Job:
        """Purge by reading the messages from the first one on.

        With `keep`, the job counts the matching messages, and a watcher keeps this total current.
        """
        stream = self._stream
        writer = self._writer
        wanted = purge.wanted
        total = 0
        counted_at = -1  # the `purged_id` for which the total is right

        def on_step(step: Step) -> None:
            nonlocal total
            if wanted.matches(step.message.reply):
                total += step.difference

        if purge.keep:
            stream.watchers.append(on_step)
        try:
            position = 0
            while position < min(purge.until, stream.last_seq):
                limit = STREAM_REMOVED_ROWS
                # Count in the first step, and after a limit has caused a cut, which no watcher
                # sees.
                if purge.keep and counted_at != writer.purged_id:
                    total = yield from stream.count(wanted)
                    counted_at = stream.mailbox.purged_id
                    if counted_at != writer.purged_id:  # A cut waits for its commit.
                        yield 0
                    continue
                if purge.keep:
                    staged = sum(wanted.matches(each.reply) for each in writer.removed.values())
                    limit = total - purge.keep - staged
                if limit <= 0:
                    return
                entries, position = stream.read_after(position, wanted, limit)
                gone = {
                    seq: each
                    for seq, each in entries
                    if writer.purged_id < seq <= purge.until and seq not in writer.removed
                }
                writer.remove_all(gone)
                purge.purged += len(gone)
                if position < purge.until:
                    yield 0
        finally:
            if purge.keep:
                stream.watchers.remove(on_step)

    def _cut_for_purge(self, purge: Purge) -> Job:
        """Purge with cuts, which requires that all durable messages match.

        Later messages may not match, and then must not count for `keep`.
        """
        cuts = self.ranges.cut(Goal(purge.until, purge.keep))
        last = self._stream.last_seq
        while purge.wanted.is_all or not purge.keep or self._stream.mailbox.last_id == last:
            if (count := next(cuts, None)) is None:
                break
            purge.purged += count
            yield 0

    # --- Time -------------------------------------------------------------------------------------

    def expire(self, entry: Entry) -> None:
        """Stage the removal of a message that is too old.

        If it is the last one of its subject, a marker can replace it.
        """
        stream = self._stream
        subject = entry.message.reply
        self._writer.remove(entry)
        ttl_s = stream.config.subject_delete_marker_ttl // SECOND_NS
        if not ttl_s or stream.config.sealed or is_marker(entry.message.header):
            return
        _, total = self._writer.summary(subject)
        if not total:
            self._writer.add(stream.new_message(subject, marker_header(ttl_s), b"", ttl_s))

    def watch_age(self, wait_s: float = 0.0) -> None:
        """Remove messages that exceed `max_age`, from now on, until the stream is empty."""
        is_watching = self._timer is not None or self._is_aging
        if not is_watching and self._stream.config.max_age and not self._stream.is_closed:
            self._timer = self._stream.partition.timers.at(
                self._clock.monotonic_s() + wait_s, self._on_timer
            )

    def stop(self) -> None:
        """Cancel the timer, because the stream or its configuration has ended."""
        self._aged = 0
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _on_timer(self) -> None:
        self._timer = None
        self._is_aging = True
        self._stream.run_step(partial(self.run, self._remove_old(), self._on_aged))

    def _remove_old(self) -> Job:
        """A job that removes the first messages, as long as they exceed `max_age`."""
        size = count = 0
        while (entry := self._writer.after(self._aged)) is not None:
            is_too_old = self._left_s(entry) <= 0 and self._stream.config.max_age > 0
            if not is_too_old:
                return
            if is_kept_forever(entry.message.header):
                self._aged = entry.seq
            else:
                self.expire(entry)
                if self._aged:
                    self._aged = entry.seq
            size += len(entry.message.payload)
            count += 1
            if count >= STREAM_STEP_ROWS or size >= STREAM_STEP_BYTES:
                size = count = 0
                yield 0
                yield from self._cut_old()

    def _cut_old(self) -> Job:
        """Remove the messages that exceed `max_age` with cuts, unless rows are still hidden.

        Cuts without end could hide rows faster than they are deleted, and would restart each count.
        """
        stream = self._stream
        config = self._stream.config
        # A cut can neither spare a message nor leave a marker.
        needs_each_message = config.allow_msg_ttl or config.subject_delete_marker_ttl or self._aged
        is_busy = self._writer.hidden or stream.watchers
        if config.max_age and not needs_each_message and not is_busy:
            first = stream.seq_at(self._clock.wall_ms() - config.max_age // MILLISECOND_NS + 1)
            yield from self._cut_for_limit(Goal(first - 1))

    def _left_s(self, entry: Entry) -> float:
        """Return the seconds until a message exceeds `max_age`."""
        end_ms = entry.message.create_ms + self._stream.config.max_age // MILLISECOND_NS
        return (end_ms - self._clock.wall_ms()) / 1000

    def _on_aged(self, failure: Mq9Error | None) -> None:
        self._is_aging = False
        if failure is not None:
            self.watch_age(_RETRY_S)
        elif not self._stream.is_closed and (entry := self._writer.after(self._aged)) is not None:
            self.watch_age(max(self._left_s(entry), _AGE_PAUSE_S))

    def start(self) -> None:
        """Continue the removals that a crash may have interrupted. The stream is loaded now."""
        self.watch_age()
        self.ranges.delete_later()
        if next(self.excess(), None) is not None:
            self.run(self.apply_limits(of_subjects=False), ignore_result)
