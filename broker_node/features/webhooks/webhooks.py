"""The webhooks of a partition: stores them, and decides when a mailbox calls.

A mailbox calls while a group has messages and no waiting client. The pauses between calls grow
until a group makes progress. No call is stored: a new leader examines each mailbox again.
docs/design/mailboxes.md#webhooks has the reasons.

Each webhook is in one of four states:

    idle      no work waits, and no worker has messages. The mailbox's next commit starts the timer
    timed     a timer examines the mailbox (`find_work`): after a commit, after a pause, or
              regularly while workers are busy
    calling   the call is queued, or runs (calls.py). Its end starts the timer
    stopped   its author lacks a right, whose return starts the timer

Each examination also wakes the `Announcer` of a webhook for questions, which has its own calls.

Progress means that the group takes or finishes a message. So a function that handles one message
per call drains the mailbox, and one that always crashes is called rarely. The path of a message
does not know about webhooks: the partition examines changed mailboxes once per commit, and uses a
timer while leases are open, since those can end without a commit.
"""

import logging
import secrets
from collections import Counter
from dataclasses import dataclass
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING, Any, Final

import msgspec

from broker_node.core import (
    NO_GROUP,
    Activity,
    Done,
    Mailbox,
    Need,
    Obstacle,
    Partition,
    PartitionPart,
    Progress,
    StorageBackend,
    Table,
    Timer,
    WaitingWork,
    find_work,
    ignore_result,
    pack_u64,
    shard_range,
    unpack_u64,
    verified_payload,
    with_checksum,
)
from broker_node.features.webhooks.announcer import Announcer, Subscriber
from broker_node.features.webhooks.calls import WebhookCall, WebhookCalls
from broker_node.features.webhooks.model import (
    DEFAULT_EVENTS,
    QUESTION_ASKED,
    WORK_WAITING,
    Event,
    Webhook,
)
from broker_node.features.webhooks.signature import new_key, secret_of
from mq9.common.base.backoff import next_pause
from mq9.common.base.clock import shown_ms
from mq9.common.config.bounds import internal_bound
from mq9.common.config.limits import (
    WEBHOOK_GAP_S,
    WEBHOOK_PAUSE_S,
    WEBHOOK_PAUSE_S_MAX,
    WEBHOOKS_MAX,
)
from mq9.errors import Mq9Error, StorageError, error

if TYPE_CHECKING:
    from mq9.common.net.http_post import Outcome

log = logging.getLogger("mq9.webhooks")

CALLS: Final = Activity("webhook")
# The time from a commit to the examination. The messages of this time cause one call, or a worker
# takes them.
SETTLE_S: Final = 0.1
OBSERVE_S: Final = 1.0  # between the examinations of a mailbox whose workers are busy
# The pauses are at least so long for each group or observed mailbox, which limits the work.
_EXAMINE_S: Final = 0.001
_EXAMINE_WORK: Final = 10  # An examination takes as long as a timer for this many messages.
# When the partition opens, one step loads so many webhooks.
_LOADED_TOGETHER: Final = internal_bound("webhooks.loaded_together", 100)
_GROUPS_NAMED: Final = 20  # in one call
# A pause is up to this share longer, so that the calls of many mailboxes spread.
_JITTER: Final = 0.1
_NO_WORK: Final = WaitingWork({}, has_workers=False)


_webhooks: Final = msgspec.msgpack.Decoder(Webhook)


@dataclass(slots=True, eq=False)
class _Watch:
    """The state of a webhook in memory. It has at most one timer or one call at a time."""

    mailbox_id: int
    backend: StorageBackend
    webhook: Webhook
    timer: Timer | None = None
    timer_due_s: float = 0.0
    is_calling: bool = False
    called_for: dict[str, Progress] | None = None  # the waiting groups at the last call
    pause_s: float = 0.0  # after the last call, if nothing changes
    repeat_s: float = 0.0  # when this pause ends
    earliest_s: float = 0.0  # no call begins before this time
    event: Event | None = None  # of a call that has not succeeded
    announcer: Announcer | None = None

    def is_new(self, work: WaitingWork) -> bool:
        """Whether a waiting group has made progress since the last call, or has not waited then."""
        called_for = self.called_for or {}
        return any(called_for.get(name) != progress for name, progress in work.waiting.items())

    def due_s(self, work: WaitingWork) -> float:
        """When the next call for this work may begin."""
        return self.earliest_s if self.is_new(work) else max(self.earliest_s, self.repeat_s)


class Webhooks(PartitionPart):
    """The webhooks of one partition.

    All of them are in memory. A change applies there at once, and a failed commit loads the stored
    row again. The partition calls `_on_commit` only while it has a webhook.
    """

    def __init__(self, partition: Partition, calls: WebhookCalls) -> None:
        self.calls = calls
        self._partition = partition
        self._mailboxes = partition.mailboxes
        self._clock = self._mailboxes.clock
        self._watches: dict[int, _Watch] = {}  # by mailbox id
        self._is_closed = False
        self._loaded: set[int] | None = set()  # the mailboxes whose rows were read; None: all
        self._load_from(self._mailboxes.memory)  # It has rows after a split or a merge.

    def _load_from(self, backend: StorageBackend, after: bytes = b"") -> int:
        """Load some rows, and plan the next step.

        Return their number, as the work of a timer. The durable backend follows the one in memory.
        """
        start, stop = shard_range(backend.shard)
        try:
            keys = backend.store.keys(Table.WEBHOOK, after or start, stop, _LOADED_TOGETHER)
            for key in keys:
                self._watch_of(backend, unpack_u64(key))
        except StorageError as failure:
            self._report(failure)
            keys = []
        if len(keys) == _LOADED_TOGETHER:
            self._mailboxes.timers.at(
                self._clock.monotonic_s(), self._load_from, backend, keys[-1] + b"\0"
            )
        elif backend.is_memory:
            return len(keys) + self._load_from(self._mailboxes.durable)
        else:
            self._loaded = None
        return len(keys)

    def _watch_of(self, backend: StorageBackend, mailbox_id: int) -> _Watch | None:
        """Return the state of a webhook, and load it if `_load_from` has not reached it yet."""
        if self._loaded is not None and mailbox_id not in self._loaded:
            self._loaded.add(mailbox_id)
            self._load(backend, mailbox_id)
        return self._watches.get(mailbox_id)

    def _load(self, backend: StorageBackend, mailbox_id: int) -> None:
        """Use the webhook that the store has, or none."""
        self._forget(mailbox_id)
        key = pack_u64(mailbox_id)
        try:
            row = backend.store.get(Table.WEBHOOK, key)
            if row is not None and not self._is_closed:
                self._add(_Watch(mailbox_id, backend, _webhooks.decode(verified_payload(key, row))))
        except StorageError as failure:
            self._report(failure)

    def _report(self, failure: StorageError) -> None:
        self._mailboxes.counters.damaged_records += 1
        log.error("a webhook cannot be read: %s; run `mq9 verify`", failure.text)
        self._mailboxes.events.on_corruption(failure)

    def _add(self, watch: _Watch) -> None:
        self._watches[watch.mailbox_id] = watch
        self.calls.webhooks.add(watch.webhook.account)
        self._mailboxes.before_commit = self._on_commit
        self._examine_in(watch, SETTLE_S)

    def _forget(self, mailbox_id: int) -> None:
        watch = self._watches.pop(mailbox_id, None)
        if watch is not None:
            self.calls.webhooks.add(watch.webhook.account, -1)
            self.calls.observed.discard(watch)
            if watch.timer is not None:
                watch.timer.cancel()
        if not self._watches:
            self._mailboxes.before_commit = None

    def close(self) -> None:
        """Make no more calls. The timers end with the partition."""
        self._is_closed = True
        counts = Counter([watch.webhook.account for watch in self._watches.values()])
        for account, count in counts.items():
            self.calls.webhooks.add(account, -count)
        self.calls.observed.difference_update(self._watches.values())
        self._watches.clear()

    # --- Requests ---------------------------------------------------------------------------------

    def describe(self, mailbox: Mailbox) -> dict[str, Any]:
        """The webhook for clients that manage the mailbox, with its secret.

        Raises WEBHOOK_NOT_FOUND.
        """
        watch = self._watch_of(mailbox.backend, mailbox.id)
        if watch is None:
            raise error("WEBHOOK_NOT_FOUND")
        webhook = watch.webhook
        events = {"events": webhook.events, "console_url": webhook.console_url}
        return {
            "url": webhook.url,
            "secret": secret_of(webhook.key),
            "calls": webhook.calls,
            "failures": webhook.failures,
            "last_ms": shown_ms(self._clock, webhook.last_ms),
            "problem": self._mailboxes.stops.reason(CALLS, mailbox.address, "") or webhook.problem,
            **(events if webhook.events != DEFAULT_EVENTS else {}),
        }

    def listed(self, having: str, mailbox: Mailbox) -> object:
        if having != "webhook" or self._watch_of(mailbox.backend, mailbox.id) is None:
            return None
        return {name: value for name, value in self.describe(mailbox).items() if name != "secret"}

    def wakes_worker(self, mailbox: Mailbox) -> bool:
        watch = self._watch_of(mailbox.backend, mailbox.id)
        return watch is not None and WORK_WAITING in watch.webhook.events

    def obstacle_of(self, mailbox: Mailbox) -> Obstacle | None:
        """Return why the webhook does not wake the agent of a mailbox, if that is so."""
        if not self.wakes_worker(mailbox):
            return None
        if refusal := self._mailboxes.stops.reason(CALLS, mailbox.address, ""):
            return Obstacle(
                "missing_grant", "the webhook that wakes the agent lacks a grant", refusal
            )
        watch = self._watch_of(mailbox.backend, mailbox.id)
        if watch is None or not watch.webhook.problem:
            return None
        return Obstacle(
            "webhook_failing", "the webhook that wakes the agent fails", watch.webhook.problem
        )

    def set(self, mailbox: Mailbox, webhook: Webhook) -> None:
        """Stage a webhook.

        Without a key, it gets the present one or a new one. Raises STORAGE_FULL or LIMIT_EXCEEDED.
        """
        watch = self._watch_of(mailbox.backend, mailbox.id)
        backend = mailbox.backend
        can_store = backend.is_writable and backend.has_capacity(
            mailbox.definition.account, len(webhook.url)
        )
        if not can_store:
            raise backend.refuse()
        needs_place = watch is None or watch.webhook.account != webhook.account
        if needs_place and not self.calls.webhooks.has_capacity(webhook.account):
            raise error(
                "LIMIT_EXCEEDED",
                reason=f"{WEBHOOKS_MAX} webhooks on one broker, or the share of one user",
            )
        webhook.questions_since_ms = self._clock.wall_ms()
        if watch is None:
            webhook.key = webhook.key or new_key()
            watch = _Watch(mailbox.id, backend, webhook)
        else:
            self._replace(watch, webhook)
        self._mailboxes.stops.forget(CALLS, mailbox.address, "")
        self._add(watch)
        self._stage(watch)
        backend.commit.then(self._on_changed, mailbox)

    def _replace(self, watch: _Watch, webhook: Webhook) -> None:
        """Give a watch a new webhook with the old counts. The caller must `_add` it again."""
        old = watch.webhook
        webhook.key = webhook.key or old.key
        webhook.calls = old.calls
        webhook.failures = old.failures
        webhook.last_ms = old.last_ms
        if QUESTION_ASKED in old.events:
            webhook.questions_since_ms = old.questions_since_ms
        # A program can set the same webhook at each start, which must not end the pause.
        if old.problem or not old.has_same_receiver(webhook):
            watch.called_for = watch.event = None
            if watch.announcer is not None:
                watch.announcer.end_pause()
            watch.earliest_s = min(watch.earliest_s, self._clock.monotonic_s() + WEBHOOK_GAP_S)
        self._forget(watch.mailbox_id)
        watch.webhook = webhook
        watch.timer = None

    def remove(self, mailbox: Mailbox, done: Done) -> None:
        """Remove the webhook, and call `done` when that is durable. Raises WEBHOOK_NOT_FOUND."""
        if self._watch_of(mailbox.backend, mailbox.id) is None:
            raise error("WEBHOOK_NOT_FOUND")
        self._forget(mailbox.id)
        self._mailboxes.stops.forget(CALLS, mailbox.address, "")
        mailbox.backend.commit.batch.delete(Table.WEBHOOK, pack_u64(mailbox.id))
        mailbox.backend.commit.then(self._on_changed, mailbox)
        mailbox.backend.commit.then(done)

    @staticmethod
    def _stage(watch: _Watch) -> None:
        key = pack_u64(watch.mailbox_id)
        row = with_checksum(key, msgspec.msgpack.encode(watch.webhook))
        watch.backend.commit.batch.put(Table.WEBHOOK, key, row)

    def _on_changed(self, failure: Mq9Error | None, mailbox: Mailbox) -> None:
        if failure is not None:
            self._load(mailbox.backend, mailbox.id)

    # --- Events of the mailboxes ------------------------------------------------------------------

    def on_removed(self, mailbox: Mailbox) -> None:
        """Forget the webhook of a mailbox whose removal is staged.

        The reclaimer deletes the row.
        """
        if mailbox.id in self._watches:
            self._forget(mailbox.id)
            mailbox.backend.commit.then(self._on_changed, mailbox)

    def on_moved(self, mailbox: Mailbox) -> None:
        self._load(mailbox.backend, mailbox.id)

    def _on_commit(self, backend: StorageBackend) -> None:
        """A commit begins: examine the mailboxes whose messages or groups it changes."""
        for mailbox in chain(backend.dirty_mailboxes, backend.changed_groups.values()):
            watch = self._watches.get(mailbox.id)
            if watch is not None:
                self._examine_in(watch, max(SETTLE_S, len(mailbox.groups) * _EXAMINE_S))

    # --- Examining --------------------------------------------------------------------------------

    def _examine_in(self, watch: _Watch, wait_s: float) -> None:
        """Start the timer, unless it runs earlier anyway."""
        due_s = self._clock.monotonic_s() + wait_s
        fires_earlier = watch.timer is not None and watch.timer_due_s <= due_s
        if watch.is_calling or fires_earlier:
            return
        if watch.timer is not None:
            watch.timer.cancel()
        watch.timer = self._mailboxes.timers.at(due_s, self._examine, watch)
        watch.timer_due_s = due_s

    def _examine(self, watch: _Watch) -> int:
        """Begin a call or plan the next examination, and return the amount of work.

        Of several reasons for an examination, the earliest wins. Without one, the webhook is idle.
        """
        watch.timer = None
        self.calls.observed.discard(watch)
        found = self._find(watch)
        if found is None:
            return _EXAMINE_WORK
        mailbox, work = found
        if QUESTION_ASKED in watch.webhook.events:
            self._wake_announcer(watch, mailbox)
        now_s = self._clock.monotonic_s()
        if work.waiting and watch.due_s(work) <= now_s:
            watch.is_calling = True
            self.calls.add(watch.webhook.account, partial(self._make_call, watch))
        elif work.waiting:
            self._examine_in(watch, max(watch.due_s(work) - now_s, _EXAMINE_S))
        if work.due_s < now_s + OBSERVE_S:
            self._examine_in(watch, max(work.due_s - now_s, SETTLE_S))
        if mailbox.staged_ops:  # Its messages are not visible yet.
            self._examine_in(watch, SETTLE_S)
        elif work.has_workers:  # A lease can end without a commit.
            self.calls.observed.add(watch)
            self._examine_in(watch, max(OBSERVE_S, len(self.calls.observed) * _EXAMINE_S))
        return _EXAMINE_WORK + len(mailbox.groups)

    def _wake_announcer(self, watch: _Watch, mailbox: Mailbox) -> None:
        if watch.announcer is None:
            subscriber = Subscriber(
                partial(self._find_permitted, watch), partial(self._on_announced, watch)
            )
            watch.announcer = Announcer(self._mailboxes, self.calls, subscriber)
        watch.announcer.wake()
        if mailbox.staged.tasks:  # Their questions are not durable yet.
            self._examine_in(watch, SETTLE_S)

    def _find(self, watch: _Watch) -> tuple[Mailbox, WaitingWork] | None:
        """The mailbox and the work to call for; None if the webhook must not be called."""
        found = self._find_permitted(watch)
        if found is None:
            return None
        mailbox, webhook = found
        if WORK_WAITING not in webhook.events:
            return mailbox, _NO_WORK
        try:
            return mailbox, find_work(self._partition, mailbox)
        except StorageError as failure:
            self._report(failure)
        return None

    def _find_permitted(self, watch: _Watch) -> tuple[Mailbox, Webhook] | None:
        """The mailbox and its webhook; None if that must not be called.

        A loaded mailbox has its timer for delays.
        """
        if self._watches.get(watch.mailbox_id) is not watch or watch.webhook.is_gone:
            return None
        try:
            mailbox = self._mailboxes.by_mailbox_id(watch.backend, watch.mailbox_id)
            if mailbox is None:  # It was removed before the partition opened.
                self._forget(watch.mailbox_id)
            elif mailbox.expires_ms > self._clock.wall_ms() and self._is_permitted(watch, mailbox):
                return mailbox, watch.webhook
        except StorageError as failure:
            self._report(failure)
        return None

    def _is_permitted(self, watch: _Watch, mailbox: Mailbox) -> bool:
        """Whether the author of a webhook may still manage its mailbox.

        A call contains no message. It tells what MAILBOX.INFO does, and needs the same right.
        """
        needs = [Need("manage", mailbox.address, watch.webhook.is_by_owner)]
        resume = partial(self._examine_in, watch, SETTLE_S)
        return self._mailboxes.stops.permits(
            CALLS, mailbox.address, "", watch.webhook.author, needs, resume
        )

    # --- Calling ----------------------------------------------------------------------------------

    def _make_call(self, watch: _Watch) -> WebhookCall | None:
        """Return the call that may begin now, or None if it is no longer needed or permitted.

        A worker may have come meanwhile.
        """
        found = self._find(watch)
        if found is None:
            watch.is_calling = False
            return None
        mailbox, work = found
        if not work.waiting:
            watch.is_calling = False
            self._examine_in(watch, SETTLE_S)
            return None

        webhook = watch.webhook
        if watch.is_new(work):
            watch.pause_s = 0.0
            watch.event = None
        watch.called_for = work.waiting
        if watch.event is None:
            watch.event = self._event(mailbox, work)
        done = partial(self._on_called, watch, webhook)
        return webhook.call(watch.event, self._clock.real_ms(), done)

    def _event(self, mailbox: Mailbox, work: WaitingWork) -> Event:
        groups = sorted(work.waiting.keys() - {NO_GROUP})[:_GROUPS_NAMED]
        data = {
            "mail_address": self._mailboxes.access.shown_address(mailbox.name),
            "groups": groups,
        }
        return Event.of(WORK_WAITING, secrets.token_hex(16), self._clock.real_ms(), data)

    def _on_called(self, watch: _Watch, called: Webhook, outcome: Outcome) -> None:
        """Handle the end of a call, unless its webhook was removed or replaced meanwhile."""
        if self._watches.get(watch.mailbox_id) is not watch:
            return
        webhook = watch.webhook
        # The outcome says nothing about the new webhook.
        if not called.has_same_receiver(webhook):
            watch.is_calling = False
            self._examine_in(watch, WEBHOOK_GAP_S)
            return
        self._record(watch, outcome)

        now_s = self._clock.monotonic_s()
        watch.is_calling = False
        watch.pause_s = next_pause(watch.pause_s, WEBHOOK_PAUSE_S, WEBHOOK_PAUSE_S_MAX)
        jitter = _JITTER * secrets.randbelow(1000) / 1000
        watch.repeat_s = now_s + watch.pause_s * (1 + jitter)
        if webhook.problem:
            watch.earliest_s = now_s + max(WEBHOOK_PAUSE_S, outcome.retry_after_s)
        else:
            watch.event = None
            watch.earliest_s = now_s + WEBHOOK_GAP_S
        self._examine_in(watch, WEBHOOK_GAP_S)

    def _on_announced(self, watch: _Watch, called: Webhook, outcome: Outcome) -> None:
        is_current = self._watches.get(watch.mailbox_id) is watch
        if is_current and called.has_same_receiver(watch.webhook):
            self._record(watch, outcome)

    def _record(self, watch: _Watch, outcome: Outcome) -> None:
        """Count a call, and store its outcome."""
        webhook, counters, problem = watch.webhook, self._mailboxes.counters, outcome.problem
        webhook.is_gone = outcome.is_gone
        if webhook.is_gone:
            problem += "; there are no more calls until the webhook is set again"
        if problem and not webhook.problem:
            log.info("the webhook of mailbox id %d fails: %s", watch.mailbox_id, problem)
        webhook.calls += 1
        webhook.failures += bool(problem)
        webhook.last_ms = self._clock.wall_ms()
        webhook.problem = problem
        counters.of_extensions["webhook_calls"] += 1
        counters.of_extensions["webhook_failures"] += bool(problem)
        # A failed commit would end leases.
        if watch.backend.is_writable and not self._mailboxes.storage_failure:
            self._stage(watch)
            watch.backend.commit.then(ignore_result)
