"""The webhooks of a partition: stores them, and decides when a mailbox calls. docs/design/mailboxes.md#webhooks has the reasons.

Each webhook is in one of four states:

    idle      no work waits, and no worker has messages. The next commit of the mailbox starts the timer
    timed     a timer examines the mailbox (waiting_work.py): after a commit, after a pause, or regularly while workers are busy
    calling   the call waits for its turn, or runs (broker_node/features/webhooks). Its end starts the timer
    stopped   its author lacks a right, whose return starts the timer
"""

from __future__ import annotations

import logging
import secrets
from collections import Counter
from dataclasses import dataclass
from datetime import UTC, datetime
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
    seal,
    shard_range,
    unpack_u64,
    unseal,
)
from broker_node.features.webhooks.calls import WebhookCall, WebhookCalls
from broker_node.features.webhooks.signature import new_key, secret_of, signed_headers
from mq9.access.principal import Author
from mq9.backoff import next_pause
from mq9.bounds import internal_bound
from mq9.clock import shown_ms
from mq9.errors import Mq9Error, StorageError, error
from mq9.limits import WEBHOOK_GAP_S, WEBHOOK_PAUSE_S, WEBHOOK_PAUSE_S_MAX, WEBHOOKS_MAX

if TYPE_CHECKING:
    from mq9.http_post import Outcome

log = logging.getLogger("mq9.webhooks")

CALLS: Final = Activity("webhook")
EVENT_TYPE: Final = "mailbox.work_waiting"
# from a commit to the examination: the messages of this time cause one call, or a worker takes them
SETTLE_S: Final = 0.1
OBSERVE_S: Final = 1.0  # between the examinations of a mailbox whose workers are busy
# the pauses are at least so long for each group or observed mailbox, which limits the work
_EXAMINE_S: Final = 0.001
_EXAMINE_WORK: Final = 10  # an examination takes as long as a timer for this many messages
# when the partition opens
_LOADED_TOGETHER: Final = internal_bound("webhooks.loaded_together", 100)
_GROUPS_NAMED: Final = 20  # in one call
# a pause is up to this share longer, so that the calls of many mailboxes spread
_JITTER: Final = 0.1


class Webhook(msgspec.Struct, array_like=True):
    """A WEBHOOK row. Stored as a msgpack array: append fields with defaults."""

    url: str
    key: bytes  # of the signature
    account: str  # the user or network that has set the webhook
    author: Author | None  # the same client, whose grant each call needs; None: no access control
    is_by_owner: bool  # it had the owner token
    calls: int = 0
    failures: int = 0
    last_ms: int = 0  # when the last call ended
    problem: str = ""  # why it failed
    is_gone: bool = False  # the receiver wants no more calls


_webhooks: Final = msgspec.msgpack.Decoder(Webhook)


@dataclass(slots=True, eq=False)
class _Watch:
    """The state of a webhook in memory."""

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
    event: tuple[str, bytes] | None = None  # the id and the body of a call that has not succeeded

    def is_new(self, work: WaitingWork) -> bool:
        """Whether a waiting group has made progress since the last call, or has not waited then."""
        return any(
            (self.called_for or {}).get(name) != progress for name, progress in work.waiting.items()
        )

    def due_s(self, work: WaitingWork) -> float:
        """When the next call for this work may begin."""
        return self.earliest_s if self.is_new(work) else max(self.earliest_s, self.repeat_s)


class Webhooks(PartitionPart):
    """The webhooks of one partition. All of them are in memory."""

    def __init__(self, partition: Partition, calls: WebhookCalls) -> None:
        self.calls = calls
        self._partition = partition
        self._mailboxes = partition.mailboxes
        self._clock = self._mailboxes.clock
        self._watches: dict[int, _Watch] = {}  # by mailbox id
        self._is_closed = False
        self._loaded: set[int] | None = set()  # the mailboxes whose rows were read; None: all
        self._load_from(self._mailboxes.memory)  # it has rows after a split or a merge

    def _load_from(self, backend: StorageBackend, after: bytes = b"") -> int:
        """Read the next rows, and the others in later turns."""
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
                self._add(_Watch(mailbox_id, backend, _webhooks.decode(unseal(key, row))))
        except StorageError as failure:
            self._report(failure)

    def _report(self, failure: StorageError) -> None:
        self._mailboxes.counters.damaged_records += 1
        log.error("a webhook cannot be read: %s; run `mq9 verify`", failure.text)
        self._mailboxes.events.on_damaged(failure)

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
        for account, count in Counter(
            [watch.webhook.account for watch in self._watches.values()]
        ).items():
            self.calls.webhooks.add(account, -count)
        self.calls.observed.difference_update(self._watches.values())
        self._watches.clear()

    # --- Requests -------------------------------------------------------------------------------------------------

    def describe(self, mailbox: Mailbox) -> dict[str, Any]:
        """The webhook for clients that manage the mailbox, with its secret. Raises WEBHOOK_NOT_FOUND."""
        watch = self._watch_of(mailbox.backend, mailbox.id)
        if watch is None:
            raise error("WEBHOOK_NOT_FOUND")
        webhook = watch.webhook
        return {
            "url": webhook.url,
            "secret": secret_of(webhook.key),
            "calls": webhook.calls,
            "failures": webhook.failures,
            "last_ms": shown_ms(self._clock, webhook.last_ms),
            "problem": self._mailboxes.stops.reason(CALLS, mailbox.address, "") or webhook.problem,
        }

    def listed(self, having: str, mailbox: Mailbox) -> object:
        if having != "webhook" or self._watch_of(mailbox.backend, mailbox.id) is None:
            return None
        return {name: value for name, value in self.describe(mailbox).items() if name != "secret"}

    def obstacle_of(self, mailbox: Mailbox) -> Obstacle | None:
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
        """Stage a webhook. Without a key, it gets the present one or a new one. Raises STORAGE_FULL or LIMIT_EXCEEDED."""
        watch = self._watch_of(mailbox.backend, mailbox.id)
        backend = mailbox.backend
        if not (
            backend.is_writable and backend.has_room(mailbox.definition.account, len(webhook.url))
        ):
            raise backend.refuse()
        if (
            watch is None or watch.webhook.account != webhook.account
        ) and not self.calls.webhooks.has_room(webhook.account):
            raise error(
                "LIMIT_EXCEEDED",
                reason=f"{WEBHOOKS_MAX} webhooks on one broker, or the share of one user",
            )
        if watch is None:
            webhook.key = webhook.key or new_key()
            watch = _Watch(mailbox.id, backend, webhook)
        else:
            old = watch.webhook
            webhook.key = webhook.key or old.key
            webhook.calls, webhook.failures, webhook.last_ms = old.calls, old.failures, old.last_ms
            # otherwise a program repeats it at its start
            if old.problem or (old.url, old.key) != (webhook.url, webhook.key):
                watch.called_for = watch.event = None
                watch.earliest_s = min(watch.earliest_s, self._clock.monotonic_s() + WEBHOOK_GAP_S)
            self._forget(mailbox.id)
            watch.webhook, watch.timer = webhook, None
        self._mailboxes.stops.forget(CALLS, mailbox.address, "")
        self._add(watch)
        self._stage(watch)
        backend.commit.then(self._on_changed, mailbox)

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
        watch.backend.commit.batch.put(
            Table.WEBHOOK, key, seal(key, msgspec.msgpack.encode(watch.webhook))
        )

    def _on_changed(self, failure: Mq9Error | None, mailbox: Mailbox) -> None:
        if failure is not None:
            self._load(mailbox.backend, mailbox.id)

    # --- Events of the mailboxes ----------------------------------------------------------------------------------

    def on_removed(self, mailbox: Mailbox) -> None:
        """Forget the webhook of a mailbox whose removal is staged.

        The reclaimer deletes the row.
        """
        if mailbox.id in self._watches:
            self._forget(mailbox.id)
            mailbox.backend.commit.then(self._on_changed, mailbox)

    def _on_commit(self, backend: StorageBackend) -> None:
        """A commit begins: examine the mailboxes whose messages or groups it changes."""
        for mailbox in chain(backend.dirty_mailboxes, backend.changed_groups.values()):
            watch = self._watches.get(mailbox.id)
            if watch is not None:
                self._examine_in(watch, max(SETTLE_S, len(mailbox.groups) * _EXAMINE_S))

    # --- Examining ------------------------------------------------------------------------------------------------

    def _examine_in(self, watch: _Watch, wait_s: float) -> None:
        """Start the timer, unless it runs earlier anyway."""
        due_s = self._clock.monotonic_s() + wait_s
        if watch.is_calling or (watch.timer is not None and watch.timer_due_s <= due_s):
            return
        if watch.timer is not None:
            watch.timer.cancel()
        watch.timer, watch.timer_due_s = (
            self._mailboxes.timers.at(due_s, self._examine, watch),
            due_s,
        )

    def _examine(self, watch: _Watch) -> int:
        watch.timer = None
        self.calls.observed.discard(watch)
        found = self._find(watch)
        if found is None:
            return _EXAMINE_WORK
        mailbox, work = found
        now_s = self._clock.monotonic_s()
        if work.waiting and watch.due_s(work) <= now_s:
            watch.is_calling = True
            self.calls.add(watch.webhook.account, partial(self._make_call, watch))
        elif work.waiting:
            self._examine_in(watch, max(watch.due_s(work) - now_s, _EXAMINE_S))
        if work.due_s < now_s + OBSERVE_S:
            self._examine_in(watch, max(work.due_s - now_s, SETTLE_S))
        if mailbox.staged_ops:  # its messages are not visible yet
            self._examine_in(watch, SETTLE_S)
        elif work.has_workers:
            self.calls.observed.add(watch)
            self._examine_in(watch, max(OBSERVE_S, len(self.calls.observed) * _EXAMINE_S))
        return _EXAMINE_WORK + len(mailbox.groups)

    def _find(self, watch: _Watch) -> tuple[Mailbox, WaitingWork] | None:
        """The mailbox and its work; None if the webhook must not be called. A loaded mailbox has its timer for delays."""
        if self._watches.get(watch.mailbox_id) is not watch or watch.webhook.is_gone:
            return None
        try:
            mailbox = self._mailboxes.by_mailbox_id(watch.backend, watch.mailbox_id)
            if mailbox is None:  # it was removed before the partition opened
                self._forget(watch.mailbox_id)
            elif mailbox.expires_ms > self._clock.wall_ms() and self._is_permitted(watch, mailbox):
                return mailbox, find_work(self._partition, mailbox)
        except StorageError as failure:
            self._report(failure)
        return None

    def _is_permitted(self, watch: _Watch, mailbox: Mailbox) -> bool:
        """Whether the author of a webhook may still manage its mailbox.

        A call contains no message. It tells what MAILBOX.INFO does, and needs the same right.
        """
        needs, resume = (
            [Need("manage", mailbox.address, watch.webhook.is_by_owner)],
            partial(self._examine_in, watch, SETTLE_S),
        )
        return self._mailboxes.stops.permits(
            CALLS, mailbox.address, "", watch.webhook.author, needs, resume
        )

    # --- Calling --------------------------------------------------------------------------------------------------

    def _make_call(self, watch: _Watch) -> WebhookCall | None:
        """Return the call whose turn has come, or None if it is no longer needed or permitted.

        A worker may have come meanwhile.
        """
        found = self._find(watch)
        if found is None or not found[1].waiting:
            watch.is_calling = False
            if found is not None:
                self._examine_in(watch, SETTLE_S)
            return None
        mailbox, work = found
        webhook = watch.webhook
        if watch.is_new(work):
            watch.pause_s, watch.event = 0.0, None
        watch.called_for = work.waiting
        call_id, body = watch.event = watch.event or (
            "msg_" + secrets.token_hex(16),
            self._body(mailbox, work),
        )
        headers = signed_headers(webhook.key, call_id, self._clock.real_ms() // 1000, body)
        return WebhookCall(webhook.url, headers, body, partial(self._on_called, watch, webhook))

    def _body(self, mailbox: Mailbox, work: WaitingWork) -> bytes:
        timestamp = datetime.fromtimestamp(self._clock.real_ms() / 1000, UTC).isoformat(
            timespec="milliseconds"
        )
        groups = sorted(work.waiting.keys() - {NO_GROUP})[:_GROUPS_NAMED]
        data = {
            "mail_address": self._mailboxes.access.shown_address(mailbox.name),
            "groups": groups,
        }
        return msgspec.json.encode(
            {"type": EVENT_TYPE, "timestamp": timestamp.replace("+00:00", "Z"), "data": data}
        )

    def _on_called(self, watch: _Watch, called: Webhook, outcome: Outcome) -> None:
        if self._watches.get(watch.mailbox_id) is not watch:
            return
        webhook = watch.webhook
        # the outcome says nothing about the new webhook
        if (called.url, called.key) != (webhook.url, webhook.key):
            watch.is_calling = False
            self._examine_in(watch, WEBHOOK_GAP_S)
            return
        webhook.is_gone = outcome.is_gone
        advice = (
            "; there are no more calls until the webhook is set again" if webhook.is_gone else ""
        )
        self._end_call(watch, outcome.problem + advice, outcome.retry_after_s)

    def _end_call(self, watch: _Watch, problem: str, retry_after_s: float) -> None:
        """Record the outcome, and begin the pause."""
        webhook, counters, now_s = (
            watch.webhook,
            self._mailboxes.counters,
            self._clock.monotonic_s(),
        )
        if problem and not webhook.problem:
            log.info("the webhook of mailbox id %d fails: %s", watch.mailbox_id, problem)
        webhook.calls += 1
        webhook.failures += bool(problem)
        webhook.last_ms, webhook.problem = self._clock.wall_ms(), problem
        counters.of_extensions["webhook_calls"] += 1
        counters.of_extensions["webhook_failures"] += bool(problem)
        watch.is_calling = False
        watch.event = watch.event if problem else None
        watch.pause_s = next_pause(watch.pause_s, WEBHOOK_PAUSE_S, WEBHOOK_PAUSE_S_MAX)
        watch.repeat_s = now_s + watch.pause_s * (1 + _JITTER * secrets.randbelow(1000) / 1000)
        watch.earliest_s = now_s + (
            max(WEBHOOK_PAUSE_S, retry_after_s) if problem else WEBHOOK_GAP_S
        )
        self._examine_in(watch, WEBHOOK_GAP_S)
        # a failed commit would end leases
        if watch.backend.is_writable and not self._mailboxes.storage_failure:
            self._stage(watch)
            watch.backend.commit.then(ignore_result)
