"""One queue of the outbox: sends its messages in batches, and removes them.

    this cluster                                     the peer (inbox.py)
    commit: the change, and the message as a row
    STORE: the oldest committed rows         ----->  ignore numbers up to the mark of the stream
                                                     commit: the messages, and the mark
    commit: delete the rows, move refused    <-----  receipt
    STORE: the next rows

At most one batch is on its way. The next one waits for the commit, because the peer remembers only
the refusals of one batch.

A message leaves only while its sender has the grant. Otherwise its queue stops. A queue cannot
skip a number, so if other users have messages for the mailbox, this one is refused instead.
"""

import logging
import re
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from itertools import takewhile
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from broker_node.core import (
    Activity,
    Definition,
    Done,
    Mailbox,
    Need,
    Offer,
    Table,
    Timer,
    admit,
    holds,
    ignore_result,
    pack_u64,
    stored_options,
    unpack_u64,
)
from broker_node.features.federation.origins import REFUSED
from broker_node.features.federation.peer import Peer
from broker_node.features.federation.rows import (
    QueueRow,
    Waiting,
    queue_key,
    sibling_key,
    stage_row,
    stand_in,
    waiting_prefix,
)
from broker_node.features.federation.task_wire import lane_of
from broker_node.features.federation.wire import (
    NO_ID,
    STORE,
    Call,
    Letter,
    MessageBatch,
    Receipt,
    describe,
    one_line,
    read,
    without_cluster,
)
from mq9.common.base.backoff import pause_after
from mq9.common.config.bounds import internal_bound
from mq9.common.config.limits import (
    PARCEL_BYTES,
    PARCEL_MESSAGES_MAX,
    PEER_QUEUE_BYTES,
    PEER_RETRY_S_MAX,
)
from mq9.errors import Mq9Error, StorageError, error
from mq9.protocol.headers import dead_letter_header
from mq9.protocol.options import SendOptions

if TYPE_CHECKING:
    from broker_node.features.federation.outbox import Outbox

log = logging.getLogger("mq9.peers")

BATCHES: Final = Activity("messages for a peer")
_BATCH_GROWTH: Final = 8  # after each complete batch, when a mailbox takes messages again
_ROWS_WITHOUT_LINK: Final = 256  # Without a link, these first rows expire in time.
_FORMER_S: Final = 0.2  # between two looks whether the former queues of a mailbox have ended
_EXPIRED: Final = "TIMEOUT: the peer has not confirmed the message within --peer-keep-s"
# These two bound one commit.
_REFUSED_TOGETHER: Final = internal_bound("federation.outbox.refused_together", 100)
_PURGED_TOGETHER: Final = internal_bound("federation.outbox.purged_together", 1000)
_ADDRESS: Final = re.compile(r"\$peers\.\S+")  # The status of a peer names no mailbox.
_receipts: Final = msgspec.msgpack.Decoder(Receipt)

Purged = Callable[[int | Mq9Error], None]  # gets the number of messages, or an error


class Row(NamedTuple):
    """A row of a queue."""

    number: int
    size: int
    message: Waiting | None  # None: it is corrupt


@dataclass(slots=True)
class _Purge:
    """A request to delete the messages up to a number."""

    until: int
    done: Purged
    removed: int = 0


@holds(for_requests="_staged _purges")
class Queue:
    """The messages for one mailbox of a peer.

    Its cycle is `wake`, `_continue`, `on_permit`, `_on_answer`, `_remove`, and `wake` again. In
    between, it waits for a timer, a permit, a receipt, a commit, its sibling or a grant. It closes
    when it has neither stored nor staged messages.

    `row` has the totals, including staged changes, and a failed commit takes its change back. The
    quota of the peer is charged with the same sizes until the queue closes.
    """

    def __init__(self, outbox: Outbox, peer: Peer, key: bytes, row: QueueRow) -> None:
        self.oldest_ms = outbox.partition.clock.wall_ms()
        self.obstacle = ""  # why the messages wait, although there is a link
        self._slot = None if outbox.backend.shard is None else int.from_bytes(key[:2])
        self.new_key = queue_key(self._slot, row.address)  # of the ordinary queue for new messages
        self.is_critical = key == sibling_key(self.new_key)
        self.is_former = key != self.new_key and not self.is_critical
        lane = lane_of(row.address)
        self.address = row.address.removeprefix(lane.prefix if lane else b"")  # of the mailbox
        self.row = row
        self._outbox = outbox
        self._partition = outbox.partition
        self._backend = outbox.backend
        self._peer = peer
        self._key = key
        self._call_kind: str = lane or STORE
        self._prefix = waiting_prefix(key)
        self._sibling_key = sibling_key(key)
        self._account = next(iter(row.sizes), "")  # pays for the memory of this object
        self._committed = row.last  # A later message may not be sent, because it may be undone.
        self._staged = 0  # messages whose commit has not returned
        self._sent = row.last  # The peer may have the messages up to this number.
        self._batch_messages_max = PARCEL_MESSAGES_MAX
        self._failures = 0  # in a row
        self._timer: Timer | None = None
        self._batch: list[Row] | None = None  # the rows whose receipt the queue waits for
        self._purges: list[_Purge] = []
        self._is_busy = False  # It ignores permits until its timer, receipt or commit has come.
        self._is_removing = False  # The removal wakes the queue when it has ended.
        self._waits_for_sibling = False
        self._is_stopped = False  # Its only sender lacks the grant.
        self._is_closed = False
        self._needs = (Need("send", self.address),)
        self._stop_name = ("critical" if self.is_critical else "") + (lane or "").lower()
        peer.add_backlog(self)
        self._charge(1)

    @property
    def messages(self) -> int:
        return max(self.row.messages, 0)

    @property
    def size_bytes(self) -> int:
        return sum(self.row.sizes.values())

    @property
    def sibling(self) -> Queue | None:
        """The queue with the other priorities for the same mailbox."""
        return self._outbox.queues.get(self._sibling_key)

    def _charge(self, sign: int) -> None:
        """Add the whole queue to the quota of its peer, or subtract it with the sign -1."""
        self._peer.outbox.add(self._account, sign * PEER_QUEUE_BYTES)
        for account, size in self.row.sizes.items():
            self._peer.outbox.add(account, sign * size)

    def _count(self, account: str, size: int, messages: int) -> None:
        """Add to the totals. Negative values subtract."""
        row = self.row
        row.messages += messages
        row.sizes[account] = row.sizes.get(account, 0) + size
        if not row.sizes[account]:
            del row.sizes[account]
        self._peer.outbox.add(account, size)

    def _count_rows(self, rows: list[Row], sign: int) -> None:
        """Add rows to the totals, or subtract them with the sign -1."""
        sizes: dict[str, int] = {}
        for _, size, message in rows:
            if message is not None:
                sizes[message.account] = sizes.get(message.account, 0) + size
        self.row.messages += sign * len(rows)
        for account, size in sizes.items():
            self._count(account, sign * size, 0)

    def close(self) -> None:
        """End the queue in memory. Its rows stay."""
        self._is_closed = True
        self._cancel_timer()
        self._end_stop()
        self._charge(-1)
        self._peer.remove_backlog(self)
        self._outbox.on_closed(self._key, self.new_key)
        if self._purges:
            self._fail_purges(error("UNAVAILABLE", reason="the queue is moving to another broker"))

    # --- Adding -----------------------------------------------------------------------------------

    def add(self, number: int, message: Waiting) -> None:
        """Stage a message. It can leave after its commit."""
        size = stage_row(self._backend, self._prefix + pack_u64(number), message)
        self._count(message.account, size, 1)
        self.row.last = number
        self._staged += 1
        stage_row(self._backend, self._key, self.row)
        self._backend.commit.then(self._on_added, number, message.account, size)

    def _on_added(self, failure: Mq9Error | None, number: int, account: str, size: int) -> None:
        if self._is_closed:
            return
        self._staged -= 1
        if failure is None:
            self._committed = number
        else:
            self._count(account, -size, -1)
        is_idle = not self._is_busy and self._timer is None
        if self._is_stopped or is_idle:
            self.wake()
        elif self._waits_for_sibling:
            self._wake_stopped_sibling()

    # --- Waiting ----------------------------------------------------------------------------------

    def wake(self, delay_s: float = 0.0) -> None:
        """Continue after the delay, and not before the whole commit has returned."""
        self._is_busy = True
        self._end_stop()
        self._set_timer(delay_s)

    def _set_timer(self, delay_s: float) -> None:
        self._cancel_timer()
        self._timer = self._partition.timers.at(
            self._partition.clock.monotonic_s() + delay_s, self._continue
        )

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _continue(self) -> None:
        """Remove what is purged or has expired, and wait for a permit."""
        self._timer = None
        self._is_busy = self._is_removing = self._waits_for_sibling = False
        self._end_stop()
        if self._purges:
            self._purge_next()
            return
        rows = self._read(1 if self._peer.is_connected else _ROWS_WITHOUT_LINK)
        if rows:
            self._continue_at_expiry(rows)
            self._peer.wait_for_permit(self, self._account)

    def _continue_at_expiry(self, rows: list[Row]) -> None:
        ends_ms = min(self._ends_ms(each.message) for each in rows)
        self._set_timer((ends_ms - self._partition.clock.wall_ms()) / 1000)

    def _ends_ms(self, message: Waiting | None) -> int:
        """Return when a message expires in the outbox. A corrupt one expires at once."""
        if message is None:
            return 0
        kept_ms = message.created_ms + self._partition.settings.peer_keep_s * 1000
        return min(message.expires_ms or kept_ms, kept_ms)

    def _read(self, limit: int, bytes_max: int = PARCEL_BYTES) -> list[Row]:
        """Return the oldest messages. With none, the queue has ended, or continues by itself."""
        try:
            rows = self._outbox.read(self._prefix, 0, self._committed, limit, bytes_max)
        except StorageError as failure:
            self._retry(describe(failure))
            return []
        if not rows:
            if not self._staged:
                self.close()
                self._backend.commit.batch.delete(Table.PEER, self._key)
                self._backend.commit.then(ignore_result)
            return []
        if rows[0].message is not None:
            self.oldest_ms = rows[0].message.created_ms
        now_ms = self._partition.clock.wall_ms()
        ended = [each for each in rows if self._ends_ms(each.message) <= now_ms]
        if ended:
            self._expire(ended, now_ms)
            return []
        return rows

    def _expire(self, rows: list[Row], now_ms: int) -> None:
        """Remove the messages that have waited too long.

        A message ends with its time to live, as in a mailbox. Without one, it becomes a dead
        letter.
        """
        reasons = {}
        for number, _, message in rows:
            if message is None:
                log.error(
                    "a message for the peer %s is damaged and lost; run `mq9 verify`",
                    self._peer.name,
                )
                self._partition.mailboxes.counters.transfers_dropped += 1
                continue
            has_outlived_ttl = 0 < message.expires_ms <= now_ms
            if not has_outlived_ttl:
                reasons[number] = _EXPIRED + self._doubt(number)
        self._remove(rows, reasons, is_expired=True)

    def _doubt(self, number: int) -> str:
        """Return the end of the reason for a message that the peer may have got."""
        return "; it may have arrived" if number <= self._sent else ""

    def _retry(self, obstacle: str) -> None:
        """Record an obstacle, and continue after a growing pause. A purge does not wait."""
        self._failures += 1
        self._is_removing = False
        # The text of these errors names the mailbox, which the monitoring must not show.
        self.obstacle = obstacle.partition(":")[0] if obstacle.startswith("MAILBOX_") else obstacle
        self.wake(0.0 if self._purges else pause_after(self._failures, 1.0, PEER_RETRY_S_MAX))

    # --- The sibling ------------------------------------------------------------------------------

    def _in_order(self, rows: list[Row]) -> list[Row]:
        """Return the first rows that need not wait for the sibling.

        If there are none, the sibling wakes this queue. A message waits only for older ones, so
        two siblings never wait for each other.
        """
        if not rows or self.sibling is None:
            return rows
        prefix = waiting_prefix(self._sibling_key)
        keys = self._backend.store.keys(Table.PEER, prefix, prefix + b"\xff", 1)
        if not keys:
            return rows
        oldest = unpack_u64(keys[0][-8:])
        ready = list(takewhile(lambda row: row.message and row.message.after < oldest, rows))
        if not ready:
            self._waits_for_sibling = True
            self._continue_at_expiry(rows)
            self._wake_stopped_sibling()
        return ready

    def _wake_stopped_sibling(self) -> None:
        if self.sibling is not None:
            self.sibling.on_sibling_waits()

    def on_sibling_waits(self) -> None:
        """Decide again about a stop, which must not delay the messages of another user."""
        if self._is_stopped:
            self.wake()

    def on_sibling_advanced(self) -> None:
        if self._waits_for_sibling:
            self.wake()

    # --- Grants -----------------------------------------------------------------------------------

    def _permitted(self, rows: list[Row]) -> list[Row]:
        """Return the rows if all their senders have the grant.

        Otherwise return no rows; the queue then continues by itself.
        """
        messages = {each.number: each.message for each in rows if each.message}
        mailboxes = self._partition.mailboxes
        authors = {each.author for each in messages.values()}
        reasons = {}  # by author
        for author in authors:
            if refusal := mailboxes.access.refusal(author, self._needs):
                reasons[author] = refusal.reason
        if not reasons:
            return rows
        refused = [each for each in rows if messages[each.number].author in reasons]
        first = messages[refused[0].number]
        if self._has_several_users():
            texts = {
                number: f"FORBIDDEN: {reasons[messages[number].author]}{self._doubt(number)}"
                for number, _, _ in refused
            }
            self._remove(refused, texts)
        elif mailboxes.stops.permits(
            BATCHES, self.address, self._stop_name, first.author, self._needs, self.wake
        ):
            self.wake()  # A `never` line has just expired.
        else:
            self._is_stopped = True
            self.obstacle = _ADDRESS.sub("to it", reasons[first.author])
            self._continue_at_expiry(refused[:1])
        return []

    def _has_several_users(self) -> bool:
        """Whether a stop would delay another user's messages, here or in the sibling."""
        accounts = set(self.row.sizes)
        if self.sibling is not None:
            accounts.update(self.sibling.row.sizes)
        return len(accounts) > 1

    def _end_stop(self) -> None:
        if self._is_stopped:
            self._is_stopped = False
            self.obstacle = ""
            self._partition.mailboxes.stops.forget(BATCHES, self.address, self._stop_name)

    # --- Sending ----------------------------------------------------------------------------------

    def on_permit(self, bytes_max: int) -> None:
        """Send the oldest messages that belong to one stream."""
        if self._is_closed or self._is_busy:
            return
        self._cancel_timer()
        waits_for_former = not self.is_former and self.new_key in self._outbox.former
        if waits_for_former:
            self.wake(_FORMER_S)
            return
        # A step that returns no rows has arranged how the queue continues.
        rows = self._read(self._batch_messages_max, bytes_max)
        rows = self._in_order(rows)
        rows = self._permitted(rows)

        letters: list[Letter] = []
        stream = None
        now_ms = self._partition.clock.wall_ms()
        for number, _, message in rows:
            if message is None or stream not in (None, message.stream):
                break
            stream = message.stream
            waited_ms = max(now_ms - message.created_ms, 0)
            letters.append(
                Letter(number, message.sender, message.header, message.payload, waited_ms)
            )
        if stream is None:
            return
        self._is_busy = True
        self._sent = max(self._sent, letters[-1].number)
        self._batch = rows[: len(letters)]
        body = msgspec.msgpack.encode(MessageBatch(stream, letters))
        call = Call(NO_ID, self._call_kind, without_cluster(self.address), body)
        self._send(call, self._batch)

    def _send(self, call: Call, rows: list[Row]) -> None:
        done = partial(self._on_answer, rows)
        self._peer.send_batch(call, done, is_critical=self.is_critical)

    def _on_answer(self, rows: list[Row], failure: Mq9Error | None, body: bytes) -> None:
        is_purged = rows is not self._batch
        if self._is_closed or is_purged:
            return
        self._batch = None
        if failure is not None:
            self._on_batch_failed(rows, failure)
            return
        try:
            receipt = read(_receipts, body)
        except Mq9Error as unreadable:
            self._on_batch_failed(rows, unreadable)
            return
        self._on_receipt(rows, receipt)

    def _on_batch_failed(self, rows: list[Row], failure: Mq9Error) -> None:
        """Send the rows of a batch without a receipt again."""
        if self._peer.is_connected:
            self._retry(describe(failure))
        else:
            self.wake()  # The next link gives the permit.

    def _on_receipt(self, rows: list[Row], receipt: Receipt) -> None:
        """Remove what the peer has stored or refused, and adapt the size of the next batch."""
        taken = [each for each in rows if each.number <= receipt.last]
        if len(taken) == len(rows):
            obstacle = ""
            next_count = _BATCH_GROWTH * self._batch_messages_max
        else:
            obstacle = one_line(receipt.obstacle) or "the peer has not taken the messages"
            # Each message that the mailbox does not take wastes the link.
            next_count = 2 * len(taken) + 1
        self._batch_messages_max = min(next_count, PARCEL_MESSAGES_MAX)
        if not taken:
            self._retry(obstacle)
            return
        self._failures = 0
        self.obstacle = ""
        reasons = {
            each.number: one_line(receipt.refusals[each.number])
            for each in taken
            if each.number in receipt.refusals
        }
        self._remove(taken, reasons, obstacle=obstacle)

    # --- Purging ----------------------------------------------------------------------------------

    def purge(self, done: Purged) -> None:
        """Delete all committed messages. A batch that is under way may still arrive."""
        self._purges.append(_Purge(self._committed, done))
        self._batch = None
        if not self._is_removing:
            self.wake()

    def _purge_next(self) -> None:
        """Delete the next rows of the oldest purge, or end it if none are left."""
        purge = self._purges[0]
        try:
            rows = self._outbox.read(self._prefix, 0, purge.until, _PURGED_TOGETHER)
        except StorageError as failure:
            self._on_purged([], failure)
            return
        if rows:
            self._is_busy = self._is_removing = True
            self._stage_purge(rows)
            return
        del self._purges[0]
        self.obstacle = ""
        self.wake()
        purge.done(purge.removed)

    def _stage_purge(self, rows: list[Row]) -> None:
        self._stage_deletion(rows, partial(self._on_purged, rows))

    def _on_purged(self, rows: list[Row], failure: Mq9Error | None) -> None:
        if failure is None:
            self._purges[0].removed += len(rows)
        else:
            self._fail_purges(failure)
        self.wake()

    def _fail_purges(self, failure: Mq9Error) -> None:
        while self._purges:
            self._purges.pop().done(failure)

    # --- Removing ---------------------------------------------------------------------------------

    def _remove(
        self,
        rows: list[Row],
        reasons: dict[int, str],
        *,
        obstacle: str = "",
        is_expired: bool = False,
    ) -> None:
        """Delete rows. Those with a reason move to `refused.PEER`, in the same commit.

        `reasons` has the numbers of the rows as its keys. The other rows count as sent, or as
        expired. Afterwards the queue continues: at once, or after a pause if it has an `obstacle`.
        """
        then = self._begin_removal(obstacle)
        source = stand_in(self._backend, self.address, self._slot)
        refused = b"refused." + self._peer.name.encode()
        transfers = self._partition.transfers
        if len(reasons) > _REFUSED_TOGETHER:  # The rest follows in a further commit.
            later = rows[_REFUSED_TOGETHER:]
            rows = rows[:_REFUSED_TOGETHER]
            last = rows[-1].number
            of_later = {number: text for number, text in reasons.items() if number > last}
            reasons = {number: text for number, text in reasons.items() if number <= last}
            then = partial(self._remove, later, of_later, obstacle=obstacle, is_expired=is_expired)

        def stage(failure: Mq9Error | None) -> None:
            if self._is_closed:
                return
            if failure is not None:
                self._retry(
                    f"refused.{self._peer.name} cannot take its refused messages: {failure.code}"
                )
                return
            with self._backend.commit.atomic():
                for number, _, message in rows:
                    if message is not None and number in reasons:
                        letter = _dead_letter(source, refused, message, reasons[number])
                        transfers.stage(source, admit(self._partition.mailboxes, letter).transfer())
                done = partial(self._on_removed, len(rows), len(reasons), then, is_expired)
                self._stage_deletion(rows, done)

        if reasons:
            self._prepare_mailbox(source, refused, stage)
        else:
            stage(None)

    def _begin_removal(self, obstacle: str) -> Callable[[], None]:
        """Ignore permits during a removal, and return the function that continues after it."""
        self._is_busy = self._is_removing = True
        return partial(self._retry, obstacle) if obstacle else self.wake

    def _prepare_mailbox(self, source: Mailbox, address: bytes, done: Done) -> None:
        """Create the mailbox for refused messages if it is missing, and check its capacity."""
        transfers = self._partition.transfers

        def on_created(failure: Mq9Error | None) -> None:
            if failure is None and not self._is_closed:
                # Without this second check, a full mailbox would accept dead letters without limit.
                transfers.check(source, (address,), done)
            else:
                done(failure)

        now_ms = self._partition.clock.wall_ms()
        definition = Definition(0, now_ms, desc="refused by a peer", is_provisional=True)
        transfers.check(source, (address,), on_created, missing=definition)

    def _on_removed(
        self,
        removed: int,
        refused: int,
        then: Callable[[], None],
        is_expired: bool,
        failure: Mq9Error | None,
    ) -> None:
        if failure is not None:
            self._retry(describe(failure))
            return
        counts = self._peer.counts
        counts.refused += refused
        if is_expired:
            counts.expired += removed - refused
        else:
            counts.sent += removed - refused
        then()

    def _stage_deletion(self, rows: list[Row], done: Done) -> None:
        """Delete rows. `done` gets the result of the commit, unless the queue has closed."""
        commit = self._backend.commit
        for row in rows:
            commit.batch.delete(Table.PEER, self._prefix + pack_u64(row.number))
        self._count_rows(rows, -1)
        stage_row(self._backend, self._key, self.row)
        commit.then(self._on_deleted, rows, done)

    def _on_deleted(self, failure: Mq9Error | None, rows: list[Row], done: Done) -> None:
        if self._is_closed:
            return
        if failure is not None:
            self._count_rows(rows, 1)
        elif self.sibling is not None:
            self.sibling.on_sibling_advanced()
        done(failure)


def _dead_letter(source: Mailbox, address: bytes, message: Waiting, reason: str) -> Offer:
    """Return the dead letter for a refused message, which `mq9 dlq redrive` can send again."""
    sent = stored_options(message.header)
    lines = (
        f"mq9-dead-letter-error: {one_line(reason)}\r\nmq9-dead-letter-sender: {message.sender}\r\n"
    ).encode()
    header = dead_letter_header(message.header, message.address, "refused", 0, 0, lines)
    options = SendOptions(sent.tier, tags=sent.tags)
    return Offer(
        REFUSED,
        source,
        address,
        header=header,
        reply=b"",
        payload=message.payload,
        options=options,
        account=message.account,
    )
