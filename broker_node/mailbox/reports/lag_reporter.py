"""Sums the backlog of this broker, and finds the consumer groups with the largest lag.

The metrics, /backlogz and `mq9 cluster status` show the result. It is computed from the store,
outside the path of a message, because counters would slow every SEND and ACK.

The reporter works in *rounds*. A round is a generator that yields its work in rows, and each tick
continues it for a limited number of rows. It counts keys, and reads only the oldest message of each
group. After a round, the reporter rests in proportion to its work, so that it never needs much of a
slow processor. The result is as old as one round: two seconds, or a minute for 10,000 groups with a
large lag.

Each round starts its sums from zero, but visits only the mailboxes on its watchlist (watchlist.py).
So every mailbox that adds something to a sum must put itself on the watchlist for the next round.
The others are read again when they change.

Mailboxes in memory are not in the store, so they are not reported. The address of a private mailbox
is a secret, so only its id is reported. Hidden mailboxes are no backlog, because their readers may
be offline for days.

An empty or missing dead-letter mailbox is also read only when it changes. A round reads all
mailboxes after a start or a change of the served slots, and if the watchlist would have more than
10,000, or more than half of the rows. The search for almost full mailboxes visits only those above
81% of a limit, unless a quota is almost used up. Unlike counters, rounds need no recount after a
failover.
"""

import heapq
import logging
from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Collection, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from operator import attrgetter, itemgetter
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from broker_node.mailbox.model import HIDDEN_PREFIX, STREAM_PREFIX, Definition, GroupRow
from broker_node.mailbox.reports.deadlocks import BlockedMailbox
from broker_node.mailbox.reports.fullness import ALERT_PERCENT, FullnessReporter, QuotaNeed
from broker_node.mailbox.reports.kept_errors import KEPT_ERROR, check_deferred
from broker_node.mailbox.reports.letter_counts import LetterCounts
from broker_node.mailbox.reports.paused_mailboxes import PausedMailboxes
from broker_node.mailbox.reports.stuck import Sample, examine
from broker_node.mailbox.reports.unread import REDRIVE_GROUP, UnreadMailboxes
from broker_node.mailbox.reports.waiting import AGENT_GONE
from broker_node.mailbox.reports.watchlist import SEEK_ROWS, ChangedRows, Watchlist
from broker_node.mailbox.state.delivery import StoredDelivery
from broker_node.mailbox.state.task_record import TaskRecord
from broker_node.mailbox.state.wait_terms import PAUSED
from broker_node.storage.archive import ArchiveReader
from broker_node.storage.interface import Row, Table
from broker_node.storage.layout import (
    SEQUENCE_BITS,
    TIERS,
    TaskRow,
    acked_range,
    delivery_key,
    mailbox_key,
    pack_u64,
    slot_of,
    task_key,
    tier_range,
    unpack_acked_key,
    unpack_message_key,
    unpack_task_order_key,
    unpack_u64,
)
from broker_node.storage.purged import read_purged
from broker_node.storage.records import MailboxState, unpack_state, verified_payload
from mq9.common.config.bounds import internal_bound
from mq9.common.config.limits import GROUP_LAG_COUNT_MAX, SLICE_S, SLOTS
from mq9.errors import StorageError
from mq9.protocol.address import OWN_LETTERS
from mq9.protocol.task_states import ASKING, ENDED, TaskState

if TYPE_CHECKING:
    from broker_node.mailbox.reports.waiting import Partition
    from broker_node.storage.interface import Store
    from mq9.common.base.clock import Clock

log = logging.getLogger("mq9.cluster")

REPORTED_GROUPS_MAX: Final = 20  # How many groups one heartbeat reports.
MAILBOXES_MAX: Final = 1000  # How many mailboxes each count by mailbox can contain.
LISTED_MAILBOXES_MAX: Final = 100  # How many mailboxes each list of /backlogz shows.
# The fields of `Backlog` that the broker sets, and not the reporter.
ACTIVITY: Final = ("sent", "delivered", "acknowledged", "mailboxes", "clients")
# How the fields of several brokers combine.
_SUMS: Final = (
    "lag",
    "leased",
    "tasks",
    "questions",
    "paused",
    "agent_gone",
    "kept_error",
    "paused_mailboxes",
    *ACTIVITY,
)
_BY_MAILBOX: Final = (
    "asking",
    "dead_letters",
    "held",
    "unread",
    "failed",
    "stuck",
    "causes",
    "holdings",
    "almost_full",
    "public",
)
ROUND_S: Final = 2.0  # The minimum time from the beginning of one round to the next.
REREAD_S: Final = 60.0  # Without commits, rows are read again only at this interval.
REREAD_MAILBOXES: Final = 250  # So many idle mailboxes are then read too, to find corruption.
REST: Final = 50  # After a round, the reporter rests this many times as long as it has worked.
_ROWS_PER_TICK: Final = 1000  # In long mailboxes, they take less than a millisecond.
_CHUNK: Final = internal_bound("mailbox.lag_reporter.chunk", 250)
_RANGES_MAX: Final = 1000  # Messages in further ranges of a group count as unacknowledged.
# The dead letters of further failed tasks of a mailbox count as ordinary dead letters.
_FAILED_MAX: Final = 1000
_decode_record: Final = msgspec.msgpack.Decoder(TaskRecord).decode
_decode_group: Final = msgspec.msgpack.Decoder(GroupRow).decode
_decode_delivery: Final = msgspec.msgpack.Decoder(StoredDelivery).decode
_decode_definition: Final = msgspec.msgpack.Decoder(Definition).decode

Range = tuple[int, int]  # The acknowledged ids after `low`, up to and including `high`.


class GroupLag(NamedTuple):
    """One group, as `mq9 cluster status` shows it."""

    mailbox: int
    address: str  # The address of a public mailbox, or the id of a private one.
    group: str
    lag: int
    oldest_age_ms: int


class Backlog(msgspec.Struct):
    """The sums over all groups and tasks of one broker, or of a cluster.

    Brokers send it to each other as a msgpack map: fields may be added, and older brokers ignore
    them.
    """

    lag: int = 0  # Unacknowledged messages, counted up to GROUP_LAG_COUNT_MAX for each group.
    lag_max: int = 0  # The largest lag of one group.
    leased: int = 0  # Messages that clients are processing.
    oldest_ms: int = 0  # The create time of the oldest unacknowledged message; 0 without one.
    tasks: int = 0  # Tasks that have not ended.
    questions: int = 0  # Tasks that wait for an answer of their caller.
    paused: int = 0  # Tasks whose replay does not match their journal.
    agent_gone: int = 0  # An estimate of the routed tasks that wait for an agent that is gone.
    kept_error: int = 0  # Tasks that keep deferring with an error that never runs again.
    paused_mailboxes: int = 0  # Mailboxes whose delivery is paused.

    # All dicts with int keys are by mailbox id.
    asking: dict[int, int] = {}  # Tasks that wait for an answer.
    dead_letters: dict[int, int] = {}  # Messages in dead-letter mailboxes.
    held: dict[int, int] = {}  # Messages that wait for a review, as far as unread.py has found.
    unread: dict[int, int] = {}  # Messages in mailboxes that no group has read.
    failed: dict[int, int] = {}  # Failed tasks that are still kept.
    task_letters: dict[int, int] = {}  # The letters of these tasks, by dead-letter mailbox.
    stuck: dict[int, int] = {}  # Tasks that need a person; see stuck.py.
    causes: dict[int, str] = {}  # The code of the reason why they are stuck.
    holdings: dict[
        int, BlockedMailbox
    ] = {}  # What the mailbox's workers wait for; see deadlocks.py.
    almost_full: dict[int, int] = {}  # The used percentage of the limit; see fullness.py.
    quotas: dict[str, QuotaNeed] = {}  # By owner. Each broker knows only its own part.
    public: dict[int, str] = {}  # The addresses of the public mailboxes that /backlogz can list.

    # These three count messages since the start of the broker.
    sent: int = 0
    delivered: int = 0
    acknowledged: int = 0
    mailboxes: int = 0
    clients: int = 0
    # The groups with the largest lag. Only the result of `LagReporter.report` has them.
    groups: list[GroupLag] = []

    @property
    def ready(self) -> int:
        """The number of messages that wait for a client."""
        return max(0, self.lag - self.leased)

    @property
    def almost_full_quotas(self) -> dict[str, QuotaNeed]:
        """The quotas near their limit. Meaningful only in the result of `total_backlog`."""
        return {owner: need for owner, need in self.quotas.items() if need.percent >= ALERT_PERCENT}

    def add(self, lag: int, oldest_ms: int) -> None:
        """Add the lag of one group."""
        self.lag += lag
        self.lag_max = max(self.lag_max, lag)
        if oldest_ms:
            self.oldest_ms = min(self.oldest_ms or oldest_ms, oldest_ms)


def total_backlog(reports: Sequence[Backlog]) -> Backlog:
    """Combine the backlogs of all brokers of a cluster."""
    total = Backlog()
    task_letters: Counter[int] = Counter()
    for report in reports:
        for name in _SUMS:
            setattr(total, name, getattr(total, name) + getattr(report, name))
        # These are not summed, because several brokers can count the same dead-letter mailbox.
        for name in _BY_MAILBOX:
            getattr(total, name).update(getattr(report, name))
        # These are summed, because each broker knows only the letters of its own tasks.
        task_letters += Counter(report.task_letters)
        total.groups += report.groups
        for owner, need in report.quotas.items():
            of_others = total.quotas[owner].needed_bytes if owner in total.quotas else 0
            total.quotas[owner] = need._replace(needed_bytes=need.needed_bytes + of_others)
    total.lag_max = max(report.lag_max for report in reports)
    total.oldest_ms = min((report.oldest_ms for report in reports if report.oldest_ms), default=0)
    total.task_letters = dict(task_letters)
    total.groups = heapq.nlargest(REPORTED_GROUPS_MAX, total.groups, key=attrgetter("lag"))
    return total


def largest_counts(counts: Mapping[int, int]) -> list[tuple[int, int]]:
    """Return (mailbox id, count) for the mailboxes that a list shows, largest first."""
    nonzero = ((mailbox, count) for mailbox, count in counts.items() if count)
    return heapq.nlargest(LISTED_MAILBOXES_MAX, nonzero, key=itemgetter(1, 0))


class _Lag(NamedTuple):
    """The lag of one group. The order of the fields ranks the groups."""

    lag: int
    # The create time of the oldest unacknowledged message; 0 if it is unknown, or there is none.
    oldest_ms: int
    mailbox: int
    group: str
    address: bytes


class LagReporter:
    """Reads some rows in each `step`. `backlog` and `worst` show the last complete round."""

    def __init__(
        self, store: Store, clock: Clock, partitions: Callable[[], Iterable[Partition]] = tuple
    ) -> None:
        """`partitions` gives the open partitions, which know leases and why tasks wait."""
        # The results.
        self.backlog = Backlog()
        self._worst: list[tuple[_Lag, str]] = []  # Each with the address to show.
        # Each step copies these three from the store, because heartbeats contain them, and continue
        # after the store has closed.
        self.is_disk_full = False
        self.used_bytes = 0
        self.spare_bytes = 0  # How much the store can take before history gives way.

        # The changes since the round began. The owner of the reporter adds each commit.
        self.changed = ChangedRows()
        self._partitions = partitions
        self._store = store
        self._clock = clock
        self._messages = ArchiveReader(store)
        self._watchlist = Watchlist(store)
        self._letters = LetterCounts(store, self._definition)
        self._unread = UnreadMailboxes(store, clock, self._has_archive)
        self._paused = PausedMailboxes(store, clock)
        self._fullness = FullnessReporter(partitions, clock)
        self._served: Collection[int] = ()  # The slots that this broker serves.
        self._new_corruption: list[tuple[int, StorageError]] = []

        # What `_read_stored` has found. It stays valid until a commit, or until `_row_sums_key`,
        # which consists of the served slots and the period of REREAD_S, changes.
        self._row_sums = Backlog()
        self._row_sums_key: tuple[tuple[int, ...], float] | None = None
        self._submitted: dict[int, Sample] = {}  # By mailbox id.
        self._asking: dict[int, Sample] = {}  # By mailbox id.
        self._lagging: set[int] = set()  # The mailboxes in which a group may have leases.
        self._lags: list[_Lag] = []  # A heap of the largest lags.

        # The current round.
        self._walk: Iterator[int] | None = None
        self._sums = Backlog()
        self._worked_s = 0.0
        self._next_round_s = 0.0
        self._period = -1.0  # The period of REREAD_S in which idle mailboxes were last read.

    def worst(self) -> list[GroupLag]:
        """Return the groups with the largest lag, largest first."""
        now_ms = self._clock.wall_ms()
        return [
            GroupLag(
                each.mailbox,
                shown,
                each.group,
                each.lag,
                max(0, now_ms - each.oldest_ms) if each.oldest_ms else 0,
            )
            for each, shown in self._worst
            if each.mailbox >> SEQUENCE_BITS in self._served
        ]

    def report(self) -> Backlog:
        """Return the backlog together with the groups that have the largest lag."""
        return msgspec.structs.replace(self.backlog, groups=self.worst())

    def step(self, served: Collection[int]) -> list[tuple[int, StorageError]]:
        """Read some rows of the served slots. Return newly found corruption, with its slot."""
        self._served = served
        stat = self._store.stat()
        self.is_disk_full = not stat.writable
        self.used_bytes = stat.used_bytes
        self.spare_bytes = max(stat.free_space_bytes - stat.watermark_bytes, 0)
        self.changed.limit()
        self._unread.step(served)
        self._fullness.step()
        now_s = self._clock.monotonic_s()
        if self._walk is None and now_s >= self._next_round_s:
            self._next_round_s, self._worked_s = now_s + ROUND_S, 0.0
            self._walk = self._round()
        if self._walk is not None:
            self._read_rows(now_s + SLICE_S)
            end_s = self._clock.monotonic_s()
            self._worked_s += end_s - now_s
            self._next_round_s = max(self._next_round_s, end_s + REST * self._worked_s)
        corruption, self._new_corruption = self._new_corruption, []
        return corruption

    def _read_rows(self, end_s: float) -> None:
        """Continue the round for the rows of one tick, or until the monotonic time `end_s`."""
        rows = 0
        try:
            while self._walk is not None and rows < _ROWS_PER_TICK:
                rows += next(self._walk)
                if self._clock.monotonic_s() >= end_s:  # The rows of small mailboxes are slow.
                    break
        except StopIteration:
            self._walk = None
        except StorageError as failure:
            log.debug("cannot read the lag of consumer groups: %s", failure)
            self._walk = None
            self._watchlist.add_all()

    def _round(self) -> Iterator[int]:
        """Make a new report, and yield how many rows each step has read."""
        key = tuple(self._served), self._clock.monotonic_s() // REREAD_S
        if self.changed.has_commit or key != self._row_sums_key:
            self._row_sums_key = None  # If reading fails, the next round must read again.
            yield from self._read_stored()
            self._row_sums_key, self._row_sums = key, self._sums

        # The rest can change without a commit, so each round adds it to a copy of the row sums.
        self._sums = msgspec.structs.replace(
            self._row_sums,
            dead_letters=dict(self._row_sums.dead_letters),
            held={},
            public={},
            stuck={},
            causes={},
            holdings={},
        )
        yield from self._count_found_letters()
        yield from self._find_stuck()
        yield from self._count_kept_errors()
        yield from self._count_leased()
        self._sums.paused_mailboxes = self._paused.count()
        self._sums.unread = self._unread.found
        self._sums.almost_full, self._sums.quotas = self._fullness.mailboxes, self._fullness.quotas
        yield from self._find_public()
        self.backlog = self._sums
        shown = [(each, self._address_to_show(each)) for each in sorted(self._lags, reverse=True)]
        self._worst = [(each, address) for each, address in shown if address]

    def _read_stored(self) -> Iterator[int]:
        """Sum the rows of the mailboxes on the watchlist."""
        self._select()
        self._lags, self._sums = [], Backlog()
        self._submitted, self._asking, self._lagging = {}, {}, set()
        yield from self._paused.read(self._served)
        yield from self._watchlist.read(Table.GROUP, self._visit_group)
        yield from self._watchlist.read(Table.TASK_ORDER, self._count_task)
        yield from self._letters.count(self._sums.dead_letters, MAILBOXES_MAX)
        # The list of the largest lags can contain groups without any lag. Keep them in it.
        self._watchlist.add(pack_u64(each.mailbox) for each in self._lags)

    def _select(self) -> None:
        """Choose the mailboxes of this round."""
        watchlist, changed = self._watchlist, self.changed
        watchlist.add_changed(changed)
        self._unread.watchlist.add_changed(changed)
        self._letters.on_changes(changed)
        self._paused.on_changes(changed)
        changed.clear()
        period = self._clock.monotonic_s() // REREAD_S
        if period != self._period:
            self._period = period
            watchlist.add_round_robin(REREAD_MAILBOXES)
        watchlist.begin(self._served)
        if watchlist.selected is None:
            self._letters = LetterCounts(self._store, self._definition)
        else:
            self._letters.forget(watchlist.selected)

    def _count_task(self, row: Row) -> Iterable[int]:
        """Count the task of one TASK_ORDER row. The result does any further reading."""
        try:
            state = verified_payload(*row).decode()
        except StorageError as failure:
            self._on_corruption(row[0], failure)
            return ()
        if state in ENDED and state != TaskState.FAILED:
            return ()
        self._watchlist.add((row[0][:8],))
        self._sums.tasks += state not in ENDED
        self._sums.questions += state in ASKING
        mailbox = unpack_u64(row[0][:8])
        if state in ASKING:
            _increment(self._sums.asking, mailbox)
            _add_to_sample(self._asking, mailbox, row[0])
        elif state == TaskState.SUBMITTED:
            _add_to_sample(self._submitted, mailbox, row[0])
        elif state == TaskState.FAILED:
            _increment(self._sums.failed, mailbox)
            if 0 < self._sums.failed.get(mailbox, 0) <= _FAILED_MAX:
                return self._count_letter(mailbox, unpack_task_order_key(row[0])[1])
        return ()

    def _count_letter(self, mailbox: int, task: bytes) -> Iterator[int]:
        """Count the dead letter of a failed task, so that both show as one problem."""
        yield 3 * SEEK_ROWS
        key, counts = task_key(mailbox, task, TaskRow.RECORD), self._sums.task_letters
        with suppress(StorageError):  # The next request for the corrupt task reports it.
            row = self._store.get(Table.TASK, key)
            letter = _decode_record(verified_payload(key, row)).letter if row is not None else None
            if letter is None:
                return
            dead = self._definition(letter.address)
            if dead is not None:
                counts[dead.mailbox] = counts.get(dead.mailbox, 0) + 1

    def _find_stuck(self) -> Iterator[int]:
        """Find the tasks that need a person, and the workers that may be in a deadlock.

        Workers come and go without a commit, so each round asks again. Submitted tasks come last,
        so that their cause replaces that of asking tasks.
        """
        for mailbox, sample in (*self._asking.items(), *self._submitted.items()):
            yield 4 * SEEK_ROWS * (1 + len(sample.keys))
            with suppress(StorageError):  # The next request for the corrupt mailbox reports it.
                found = examine(self._partitions(), mailbox, sample)
                if found is None:
                    continue
                stuck = found.stuck()
                if stuck is not None:
                    self._sums.stuck[mailbox] = stuck.tasks
                    self._sums.causes[mailbox] = stuck.code
                    if stuck.code == AGENT_GONE:
                        self._sums.agent_gone += stuck.tasks
                holding = found.holding()
                if holding is not None:
                    self._sums.holdings[mailbox] = holding
                    yield 4 * SEEK_ROWS * len(holding.parents)

    def _count_kept_errors(self) -> Iterator[int]:
        """Count the tasks of kept_errors.py. Another cause of their mailbox goes first."""
        counts: dict[int, int] = {}
        for partition in [each for each in self._partitions() if each.tasks.deferred]:
            checks = check_deferred(partition.mailboxes, partition.tasks.deferred)
            # The partition can close between two steps.
            while partition in self._partitions() and (check := next(checks, None)):
                mailbox, keeps_error = check
                if keeps_error:
                    self._sums.kept_error += 1
                    _increment(counts, mailbox)
                yield 4 * SEEK_ROWS
        for mailbox in counts.keys() - self._sums.stuck.keys():
            self._sums.stuck[mailbox], self._sums.causes[mailbox] = counts[mailbox], KEPT_ERROR

    def _count_leased(self) -> Iterator[int]:
        """Count leased messages and paused tasks, which only the groups in memory know."""
        if not self._lagging:
            return
        by_slot = {
            slot: each.mailboxes
            for each in self._partitions()
            for slot in each.mailboxes.durable.shard or range(SLOTS)
        }
        for number in self._lagging:
            mailboxes = by_slot.get(number >> SEQUENCE_BITS)
            mailbox = None if mailboxes is None else mailboxes.by_id.get(number)
            groups = () if mailbox is None else mailbox.groups.values()
            for group in groups:
                held = sum(lease.held for leases in group.leases.values() for lease in leases)
                self._sums.leased += held + group.claimed
                paused = group.reserved.paused if group.reserved else 0
                if paused:
                    self._sums.paused += paused
                    self._sums.stuck[number], self._sums.causes[number] = paused, PAUSED
            yield 1 + len(groups)

    def _visit_group(self, row: Row) -> Iterator[int]:
        """Count the group of one GROUP row."""
        key = row[0]
        try:
            state_row = self._store.get(Table.STATE, key[:8])
            yield SEEK_ROWS
            state = None if state_row is None else unpack_state(key[:8], state_row)
            if state is None or state.address.startswith(HIDDEN_PREFIX):
                return
            mailbox, name = unpack_u64(key[:8]), key[8:]
            if name != REDRIVE_GROUP:
                yield from self._count_lag(
                    mailbox, name.decode(), _decode_group(verified_payload(*row)), state
                )
                yield from self._find_dead_letter(key[:8], state.address)
            elif any(state.counts):  # The redrive group has no lag, but its leases count.
                self._watch_lagging(mailbox)
        except StorageError as failure:
            self._on_corruption(key, failure)

    def _watch_lagging(self, mailbox: int) -> None:
        self._lagging.add(mailbox)
        self._watchlist.add((pack_u64(mailbox),))

    def _find_dead_letter(self, source: bytes, address: bytes) -> Iterator[int]:
        """Note the dead-letter mailbox that a mailbox with a group names, or else its own place.

        Only groups cause dead letters. `source` is the STATE key of the mailbox.
        """
        yield 2 * SEEK_ROWS
        with suppress(StorageError):  # The next request for the corrupt mailbox reports it.
            definition = self._definition(address)
            if definition is not None and definition.dead_letter:
                self._letters.add(source, definition.dead_letter.encode())
            elif self._definition(address + OWN_LETTERS) is not None:
                self._letters.add(source, address + OWN_LETTERS)

    def _count_found_letters(self) -> Iterator[int]:
        """Count the messages in the dead-letter mailboxes and quarantines of unread.py."""
        for mailbox, is_held in self._unread.letters.items():
            yield SEEK_ROWS
            if mailbox >> SEQUENCE_BITS not in self._served:
                continue
            with suppress(StorageError):  # The next request for the corrupt mailbox reports it.
                row = self._store.get(Table.STATE, pack_u64(mailbox))
                if row is not None:
                    counts = self._sums.held if is_held else self._sums.dead_letters
                    counts[mailbox] = sum(unpack_state(pack_u64(mailbox), row).counts)

    def _find_public(self) -> Iterator[int]:
        """Read the addresses of the listed mailboxes, which the showing broker may not store."""
        sums = self._sums
        lists = (
            sums.asking,
            sums.dead_letters,
            sums.held,
            sums.unread,
            sums.failed,
            sums.stuck,
            sums.almost_full,
        )
        listed = {mailbox for counts in lists for mailbox, _ in largest_counts(counts)}
        for mailbox in sorted(listed.union(sums.holdings, (each.mailbox for each in self._lags))):
            yield 2 * SEEK_ROWS
            with suppress(StorageError):  # The next request for the corrupt mailbox reports it.
                row = self._store.get(Table.STATE, pack_u64(mailbox))
                if row is None:
                    continue
                address = unpack_state(pack_u64(mailbox), row).address
                definition = self._definition(address)
                if definition is not None and definition.public and definition.mailbox == mailbox:
                    sums.public[mailbox] = address.decode("utf-8", "replace")

    def _definition(self, address: bytes) -> Definition | None:
        """Return the definition of a mailbox, if this broker stores it."""
        slots = next((each.mailboxes.slots for each in self._partitions()), SLOTS)
        key = mailbox_key(address, slot_of(address, slots))
        row = self._store.get(Table.MAILBOX, key)
        return _decode_definition(verified_payload(key, row)) if row is not None else None

    def _has_archive(self, mailbox: int, address: bytes) -> bool:
        key = mailbox_key(address, mailbox >> SEQUENCE_BITS)
        row = self._store.get(Table.MAILBOX, key)
        return row is not None and _decode_definition(verified_payload(key, row)).archive

    def _on_corruption(self, key: bytes, failure: StorageError) -> None:
        """Note the corruption, and read its mailbox again in the next round.

        A key begins with the mailbox id, whose first two bytes are the slot.
        """
        log.debug("cannot read the lag of a consumer group: %s", failure)
        self._new_corruption.append((int.from_bytes(key[:2]), failure))
        self._watchlist.add((key[:8],))

    def _count_lag(
        self, mailbox: int, name: str, group: GroupRow, state: MailboxState
    ) -> Iterator[int]:
        """Count the unacknowledged messages of one group, and find the oldest that is due."""
        lag = 0
        oldest: list[bytes] = []  # For each tier, the key of the oldest message that is due.
        acked = self._acked(mailbox, group)
        yield SEEK_ROWS + sum(map(len, acked))
        purged_id = 0
        if state.address.startswith(STREAM_PREFIX):
            purged_id = read_purged(self._store, mailbox)[0]
        for tier, floor in enumerate(group.floors):
            start, stop = tier_range(mailbox, tier, max(floor, purged_id), state.last_id)
            first = b""
            while state.counts[tier] and lag < GROUP_LAG_COUNT_MAX:
                limit = min(_CHUNK, GROUP_LAG_COUNT_MAX - lag)
                keys = self._messages.keys(Table.MESSAGE, start, stop, limit)
                yield SEEK_ROWS + len(keys)
                if not keys:
                    break
                unacked = _outside(keys, acked[tier])
                lag += len(unacked)
                if not first:
                    first = yield from self._first_due(unacked, group.group_id)
                after_id = _end_of_range(unpack_message_key(keys[-1])[2], acked[tier])
                start, _ = tier_range(mailbox, tier, after_id, state.last_id)
            if first:
                oldest.append(first)
        oldest_ms = min(filter(None, map(self._messages.created_ms, oldest)), default=0)
        yield SEEK_ROWS * len(oldest)
        self._sums.add(lag, oldest_ms)
        if lag:
            self._watch_lagging(mailbox)
        if lag and group.tags:
            self._plan_tag_check(mailbox)
        heapq.heappush(self._lags, _Lag(lag, oldest_ms, mailbox, name, state.address))
        if len(self._lags) > REPORTED_GROUPS_MAX:
            heapq.heappop(self._lags)

    def _plan_tag_check(self, mailbox_id: int) -> None:
        """Let groups with fixed tags dismiss other messages, even if no client has loaded them."""
        for partition in self._partitions():
            durable = partition.mailboxes.durable
            if durable.shard and mailbox_id >> SEQUENCE_BITS not in durable.shard:
                continue
            mailbox = partition.mailboxes.by_mailbox_id(durable, mailbox_id)
            if mailbox is None:
                return
            if not mailbox.groups_loaded:
                partition.fetcher.groups.load(mailbox)
            partition.fetcher.groups.fixed_tags.plan(mailbox)

    def _first_due(self, keys: list[bytes], group_id: int) -> Generator[int, None, bytes]:
        """Return the first of these keys whose message no worker has postponed, or b"".

        A planned wait is no backlog, but the pause after a failed attempt is.
        """
        for key in keys:
            mailbox, _, msg_id = unpack_message_key(key)
            row_key = delivery_key(mailbox, group_id, msg_id)
            row = self._store.get(Table.DELIVERY, row_key)
            stored = None if row is None else _decode_delivery(verified_payload(row_key, row))
            if stored is None or stored.attempts or stored.due_ms <= self._clock.wall_ms():
                return key
            yield SEEK_ROWS
        return b""

    def _address_to_show(self, lag: _Lag) -> str:
        """Return the address of a public mailbox, the id of a private one, or "" if corrupt."""
        key = mailbox_key(lag.address, lag.mailbox >> SEQUENCE_BITS)
        try:
            row = self._store.get(Table.MAILBOX, key)
            is_public = row is not None and _decode_definition(verified_payload(key, row)).public
        except StorageError as failure:
            self._on_corruption(key, failure)
            return ""
        return lag.address.decode("utf-8", "replace") if is_public else f"id {lag.mailbox}"

    def _acked(self, mailbox: int, group: GroupRow) -> list[list[Range]]:
        """Return the ranges that a group has acknowledged in each tier, in ascending order."""
        ranges: list[list[Range]] = [[] for _ in range(TIERS)]
        # With fixed tags, a range of other messages can follow each message of the lag.
        limit = _RANGES_MAX + (GROUP_LAG_COUNT_MAX if group.tags else 0)
        for key, row in self._store.scan(Table.ACKED, *acked_range(mailbox, group.group_id), limit):
            _, _, tier, low = unpack_acked_key(key)
            ranges[tier].append((low, unpack_u64(verified_payload(key, row))))
        return ranges


def _increment(counts: dict[int, int], mailbox: int) -> None:
    """Count one task of a mailbox, unless `counts` is full of other mailboxes."""
    if len(counts) < MAILBOXES_MAX or mailbox in counts:
        counts[mailbox] = counts.get(mailbox, 0) + 1


def _add_to_sample(samples: dict[int, Sample], mailbox: int, key: bytes) -> None:
    """Add one task to the sample of its mailbox, unless `samples` is full of other mailboxes."""
    sample = samples.get(mailbox)
    if sample is None:
        if len(samples) >= MAILBOXES_MAX:
            return
        sample = samples[mailbox] = Sample()
    sample.add(key)


def _end_of_range(msg_id: int, ranges: list[Range]) -> int:
    """Return the end of the range that contains an id, or else the id. The ranges must ascend."""
    index = bisect_left(ranges, (msg_id, 0))
    return max(msg_id, ranges[index - 1][1]) if index else msg_id


def _outside(keys: list[bytes], ranges: list[Range]) -> list[bytes]:
    """Return the message keys whose ids are in none of the ranges. Both lists must ascend."""
    if not ranges:
        return keys
    outside = []
    at = 0
    for key in keys:
        msg_id = unpack_message_key(key)[2]
        while at < len(ranges) and ranges[at][1] < msg_id:
            at += 1
        if at == len(ranges) or msg_id <= ranges[at][0]:
            outside.append(key)
    return outside
