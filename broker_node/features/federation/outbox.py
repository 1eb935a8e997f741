"""The outbox of a partition: messages for mailboxes of other clusters, from their commit until the peer has them.

    this cluster                                          the peer (inbox.py)
    commit: the change, and the message as a row
    STORE: the oldest committed rows of a queue  ----->   ignore numbers up to the mark of the stream
                                                          commit: the messages, and the mark
    commit: delete the rows, move refused ones   <-----   receipt
    STORE: the next rows

Each mailbox has a queue, with at most one batch on its way. The next batch waits for the commit, because the peer remembers
only the refusals of one batch.

A message leaves only while its sender has the grant. Otherwise its queue stops. A queue cannot skip a number, so if it has
messages of other users, this one is refused instead.

After `mq9 restore --merge`, a mailbox can have a queue from each slot of the former cluster. They keep their numbers, so that the
peer recognizes what it has. The queue for new messages waits until these *former* queues have ended.
"""

from __future__ import annotations

import logging
import re
import secrets
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, NamedTuple

import msgspec

from broker_node.core import (
    Activity,
    Definition,
    Mailbox,
    Need,
    Offer,
    Partition,
    StorageBackend,
    Table,
    Timer,
    Transfer,
    admit,
    holds,
    ignore_result,
    pack_u64,
    stored_options,
    unpack_u64,
    unseal,
)
from broker_node.features.federation.addresses import check_name, leaving_header
from broker_node.features.federation.origins import REFUSED
from broker_node.features.federation.peer import Peer
from broker_node.features.federation.rows import (
    Kind,
    QueueRow,
    Waiting,
    queue_key,
    ranges,
    stage_row,
    stand_in,
    waiting_prefix,
)
from broker_node.features.federation.wire import (
    STORE,
    Call,
    Letter,
    MessageBatch,
    Receipt,
    describe,
    one_line,
    read,
)
from mq9.access.policy import ANONYMOUS
from mq9.backoff import pause_after
from mq9.bounds import internal_bound
from mq9.errors import Mq9Error, StorageError, error
from mq9.features import FEDERATION
from mq9.limits import PARCEL_BYTES, PARCEL_MESSAGES_MAX, PEER_QUEUE_BYTES, PEER_RETRY_S_MAX
from mq9.peers import ClusterNames
from mq9.protocol.headers import dead_letter_header, has, with_lines
from mq9.protocol.options import SendOptions

log = logging.getLogger("mq9.peers")

BATCHES: Final = Activity("messages for a peer")
_FEW: Final = 16  # messages in a batch after the peer has taken none
_FORMER_S: Final = 0.2  # between two looks whether the former queues of a mailbox have ended
_ROWS: Final = internal_bound("federation.outbox.rows", 1000)  # in one read of many
_EXPIRED: Final = "TIMEOUT: the peer has not confirmed the message within --peer-keep-s"
# in one commit
_REFUSED_TOGETHER: Final = internal_bound("federation.outbox.refused_together", 100)
_ADDRESS: Final = re.compile(r"\$peers\.\S+")  # the status of a peer names no mailbox
_queues: Final = msgspec.msgpack.Decoder(QueueRow)
_messages: Final = msgspec.msgpack.Decoder(Waiting)
_receipts: Final = msgspec.msgpack.Decoder(Receipt)


def random_stream() -> tuple[int, int]:
    """Return a new stream id, and a number below the numbers of its messages.

    The id is random, so that no earlier life of this cluster, and no copy of it, has used it.
    """
    return secrets.randbits(63), 0


class _Row(NamedTuple):
    """A row of a queue."""

    number: int
    size: int
    message: Waiting | None  # None: it is damaged


class Outbox:
    """The `RemoteMailboxes` of the transfers of one partition."""

    def __init__(
        self, partition: Partition, names: ClusterNames, find_peer: Callable[[bytes], Peer]
    ) -> None:
        self.partition = partition
        self.backend = partition.durable
        self.queues: dict[bytes, _Queue] = {}  # by key
        # by the key of a queue for new messages: those of its former queues
        self.former: dict[bytes, set[bytes]] = {}
        self.begin_stream = random_stream
        self._names = names
        self._find_peer = find_peer
        # by slot, because two slots can have a queue for the same address
        self._streams: dict[int | None, int] = {}
        self._last = 0  # number of the newest message in any queue
        self._loaded: set[int | None] = set()  # slots; None: all of a single broker
        self._load_slots(self.backend.shard or (None,))

    def _load_slots(self, slots: Sequence[int | None]) -> None:
        """Load the first slot now, and each other one in a later step."""
        slot = slots[0]
        if len(slots) > 1:
            self.partition.timers.at(
                self.partition.clock.monotonic_s(), self._load_slots, slots[1:]
            )
        if slot not in self._loaded:
            for start, stop in ranges(None if slot is None else (slot,), Kind.QUEUE):
                self._load(start, stop)
            self._loaded.add(slot)

    def _load(self, start: bytes, stop: bytes) -> None:
        """Open the queues in a range of rows.

        When a partition opens, all its rows are committed.
        """
        while rows := self.backend.store.scan(Table.PEER, start, stop, _ROWS):
            for key, value in rows:
                try:
                    row = _queues.decode(unseal(key, value))
                except StorageError as failure:
                    row = QueueRow(b"") if self.is_intact_elsewhere(failure) else self._rebuild(key)
                if row.address and key not in self.queues:
                    self._last = max(self._last, row.last)
                    self._open(key, row).wake()
            start = rows[-1][0] + b"\0"

    def _rebuild(self, key: bytes) -> QueueRow:
        """Compute a damaged QUEUE row from its messages."""
        row, prefix = QueueRow(b""), waiting_prefix(key)
        while found := self.read(prefix, row.last, 1 << 63, _ROWS):
            for number, size, message in found:
                row.last, row.messages = number, row.messages + 1
                if message is not None:
                    row.address = message.address
                    row.sizes[message.account] = row.sizes.get(message.account, 0) + size
        return row

    def _open(self, key: bytes, row: QueueRow) -> _Queue:
        queue = self.queues[key] = _Queue(
            self, self._find_peer(row.address.rpartition(b"@")[2]), key, row
        )
        if key != queue.new_key:
            self.former.setdefault(queue.new_key, set()).add(key)
        return queue

    def on_closed(self, key: bytes, new_key: bytes) -> None:
        """Forget a queue that has ended."""
        del self.queues[key]
        if new_key in self.former:
            self.former[new_key].discard(key)
            if not self.former[new_key]:
                del self.former[new_key]

    def read(self, prefix: bytes, after: int, until: int, limit: int) -> list[_Row]:
        """The first rows of a queue with after < number <= until. Raises DATA_DAMAGED if another broker will repair one."""
        rows = self.backend.store.scan(
            Table.PEER,
            prefix + pack_u64(after + 1),
            prefix + pack_u64(until + 1),
            limit,
            PARCEL_BYTES,
        )
        if len(rows) > 1 and len(rows[-1][1]) > PARCEL_BYTES:
            # a large message travels alone, so that no request between brokers is larger than that
            # of a client
            rows.pop()
        found = []
        for key, value in rows:
            try:
                message = _messages.decode(unseal(key, value))
            except StorageError as failure:
                if self.is_intact_elsewhere(failure):
                    raise
                message = None
            found.append(_Row(unpack_u64(key[-8:]), len(key) + len(value), message))
        return found

    def is_intact_elsewhere(self, failure: StorageError) -> bool:
        """Report a damaged record, and return whether another broker has an intact copy.

        That broker will then lead the slot.
        """
        self.partition.on_damaged(failure)
        return self.partition.has_intact_replica()

    def close(self) -> None:
        """Close all queues. The next leader of the slot continues them."""
        for queue in list(self.queues.values()):
            queue.close()

    # --- For the transfers ----------------------------------------------------------------------------------------

    def is_remote(self, address: bytes) -> bool:
        return bool(self._names.peer_of(address))

    def check(self, backend: StorageBackend, address: bytes, account: str) -> None:
        name, _, cluster = address.rpartition(b"@")
        check_name(name)
        peer = self._find_peer(cluster)
        if backend.is_memory:
            raise error(
                "INVALID_REQUEST",
                reason="a mailbox in memory and one in another cluster cannot be combined",
            )
        if self.partition.feature_level < FEDERATION:
            raise error(
                "UNAVAILABLE",
                reason="messages to other clusters need the newest release on all brokers",
            )
        if not backend.is_writable:
            raise backend.refuse()
        if not peer.outbox.has_room(account):
            raise error(
                "UNAVAILABLE",
                reason=f"the outbox for the cluster {peer.name} is full (--peer-max-bytes)",
            )

    def stage(self, source: Mailbox, transfer: Transfer) -> None:
        slot = source.slot
        self._load_slots((slot,))
        if slot not in self._streams:
            self._streams[slot], first = self.begin_stream()
            self._last = max(self._last, first)
        self._last += 1
        address, header = transfer.address, leaving_header(self._names, transfer.header)
        if transfer.tags and not has(header, "mq9-tags"):
            header = with_lines(header, b"mq9-tags: %b\r\n" % transfer.tags)
        # without them, an account is an IP address
        has_users = self.partition.mailboxes.access.has_grants()
        sender = transfer.account if has_users and transfer.account else ANONYMOUS.principal.name
        now_ms = self.partition.clock.wall_ms()
        expires_ms = now_ms + transfer.delay_ms + transfer.ttl_ms if transfer.ttl_ms else 0
        account = transfer.account or source.definition.account
        key = queue_key(slot, address)
        queue = self.queues.get(key) or self._open(key, QueueRow(address, sizes={account: 0}))
        message = Waiting(
            stream=self._streams[slot],
            created_ms=now_ms,
            expires_ms=expires_ms,
            account=account,
            sender=sender,
            address=address,
            header=header,
            payload=transfer.payload,
            author=transfer.author,
        )
        queue.add(self._last, message)


@holds(for_requests="_staged")
class _Queue:
    """The messages for one mailbox of a peer. It is busy with a batch, or waits for a commit, a timer or its turn."""

    def __init__(self, outbox: Outbox, peer: Peer, key: bytes, row: QueueRow) -> None:
        self.oldest_ms = outbox.partition.clock.wall_ms()
        self.obstacle = ""
        self._slot = None if outbox.backend.shard is None else int.from_bytes(key[:2])
        self.new_key = queue_key(self._slot, row.address)  # its own, unless it is a former queue
        self._outbox = outbox
        self._partition = outbox.partition
        self._backend = outbox.backend
        self._peer = peer
        self._key = key
        self._prefix = waiting_prefix(key)
        self._row = row
        self._account = next(iter(row.sizes), "")  # pays for the memory of this object
        self._committed = row.last  # a later message may not be sent, because it may be undone
        self._staged = 0  # messages whose commit has not returned
        self._sent = row.last  # the peer may have the messages up to this number
        self._limit = PARCEL_MESSAGES_MAX
        self._failures = 0
        self._timer: Timer | None = None
        self._is_busy = False
        self._is_stopped = False
        self._is_closed = False
        self._needs = (Need("send", row.address),)
        peer.backlogs.add(self)
        self._charge(1)

    @property
    def messages(self) -> int:
        return max(self._row.messages, 0)

    def _charge(self, sign: int) -> None:
        self._peer.outbox.add(self._account, sign * PEER_QUEUE_BYTES)
        for account, size in self._row.sizes.items():
            self._peer.outbox.add(account, sign * size)

    def _count(self, account: str, size: int, sign: int) -> None:
        row = self._row
        row.messages += sign
        row.sizes[account] = total = row.sizes.get(account, 0) + sign * size
        if not total:
            del row.sizes[account]
        self._peer.outbox.add(account, sign * size)

    def close(self) -> None:
        self._is_closed = True
        self._cancel_timer()
        self._end_stop()
        self._charge(-1)
        self._peer.backlogs.discard(self)
        self._outbox.on_closed(self._key, self.new_key)

    # --- Adding ---------------------------------------------------------------------------------------------------

    def add(self, number: int, message: Waiting) -> None:
        """Put a message into the open batch."""
        size = stage_row(self._backend, self._prefix + pack_u64(number), message)
        self._count(message.account, size, 1)
        self._row.last = number
        self._staged += 1
        stage_row(self._backend, self._key, self._row)
        self._backend.commit.then(self._on_added, number, message.account, size)

    def _on_added(self, failure: Mq9Error | None, number: int, account: str, size: int) -> None:
        if self._is_closed:
            return
        self._staged -= 1
        if failure is None:
            self._committed = number
        else:
            self._count(account, size, -1)
        if self._is_stopped or (not self._is_busy and self._timer is None):
            self.wake()

    # --- Waiting --------------------------------------------------------------------------------------------------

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
        """Remove what has expired, and wait for a turn."""
        self._timer, self._is_busy = None, False
        self._end_stop()
        rows = self._read(1 if self._peer.is_connected else _FEW * _FEW)
        if rows:
            ends_ms = min(self._ends_ms(each.message) for each in rows)
            self._set_timer((ends_ms - self._partition.clock.wall_ms()) / 1000)
            self._peer.wait_for_turn(self, self._account)

    def _ends_ms(self, message: Waiting | None) -> int:
        if message is None:
            return 0
        kept_ms = message.created_ms + self._partition.settings.peer_keep_s * 1000
        return min(message.expires_ms or kept_ms, kept_ms)

    def _read(self, limit: int) -> list[_Row]:
        """The oldest messages. If the result is empty, the queue has ended, or continues by itself."""
        try:
            rows = self._outbox.read(self._prefix, 0, self._committed, limit)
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
        if ended := [each for each in rows if self._ends_ms(each.message) <= now_ms]:
            self._expire(ended, now_ms)
            return []
        return rows

    def _expire(self, rows: list[_Row], now_ms: int) -> None:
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
            elif not 0 < message.expires_ms <= now_ms:
                reasons[number] = _EXPIRED + self._doubt(number)
        self._remove(rows, reasons, is_expired=True)

    def _doubt(self, number: int) -> str:
        return "; it may have arrived" if number <= self._sent else ""

    def _retry(self, obstacle: str) -> None:
        self._failures += 1
        # this text names the mailbox
        shown = obstacle.partition(":")[0] if obstacle.startswith("MAILBOX_") else obstacle
        self.obstacle = f"a mailbox waits: {shown}"
        self.wake(pause_after(self._failures, 1.0, PEER_RETRY_S_MAX))

    # --- Grants ---------------------------------------------------------------------------------------------------

    def _permitted(self, rows: list[_Row]) -> list[_Row]:
        """Return the rows if all their senders have the grant.

        Otherwise return no rows; the queue then continues by itself.
        """
        messages, mailboxes = (
            {each.number: each.message for each in rows if each.message},
            self._partition.mailboxes,
        )
        authors = {each.author for each in messages.values()}
        reasons = {
            each: refusal.reason
            for each in authors
            if (refusal := mailboxes.access.refusal(each, self._needs))
        }
        if not reasons:
            return rows
        refused = [each for each in rows if messages[each.number].author in reasons]
        first = messages[refused[0].number]
        if len(self._row.sizes) > 1:
            texts = {
                number: f"FORBIDDEN: {reasons[messages[number].author]}{self._doubt(number)}"
                for number, _, _ in refused
            }
            self._remove(refused, texts)
        elif mailboxes.stops.permits(
            BATCHES, self._row.address, "", first.author, self._needs, self.wake
        ):
            self.wake()  # a `never` line has just expired
        else:
            self._is_stopped = True
            self.obstacle = "a mailbox waits: " + _ADDRESS.sub("to it", reasons[first.author])
            self._set_timer((self._ends_ms(first) - self._partition.clock.wall_ms()) / 1000)
        return []

    def _end_stop(self) -> None:
        if self._is_stopped:
            self._is_stopped, self.obstacle = False, ""
            self._partition.mailboxes.stops.forget(BATCHES, self._row.address, "")

    # --- Sending --------------------------------------------------------------------------------------------------

    def on_turn(self) -> None:
        """Send the oldest messages that belong to one stream."""
        if self._is_closed or self._is_busy:
            return
        self._cancel_timer()
        if self._key not in self._outbox.former.get(self.new_key, (self._key,)):
            self.wake(_FORMER_S)
            return
        rows, letters, stream = self._permitted(self._read(self._limit)), [], None
        now_ms = self._partition.clock.wall_ms()
        for number, _, message in rows:
            if message is None or stream not in (None, message.stream):
                break
            stream = message.stream
            letters.append(
                Letter(
                    number,
                    message.sender,
                    message.header,
                    message.payload,
                    max(now_ms - message.created_ms, 0),
                )
            )
        if stream is not None:
            self._is_busy = True
            self._sent = max(self._sent, letters[-1].number)
            call = Call(
                0,
                STORE,
                self._row.address.rpartition(b"@")[0],
                msgspec.msgpack.encode(MessageBatch(stream, letters)),
            )
            self._peer.send_batch(call, partial(self._on_answer, rows[: len(letters)]))

    def _on_answer(self, rows: list[_Row], failure: Mq9Error | None, body: bytes) -> None:
        if self._is_closed:
            return
        try:
            if failure is not None:
                raise failure
            receipt = read(_receipts, body)
        except Mq9Error as problem:
            if self._peer.is_connected:
                self._retry(describe(problem))
            else:
                self.wake()  # the next link gives the turn
            return
        taken = [each for each in rows if each.number <= receipt.last]
        obstacle = (
            one_line(receipt.obstacle) or "the peer has not taken the messages"
            if len(taken) < len(rows)
            else ""
        )
        self._limit = (
            min(max(2 * len(taken), _FEW), PARCEL_MESSAGES_MAX) if obstacle else PARCEL_MESSAGES_MAX
        )
        if not taken:
            self._retry(obstacle)
            return
        self._failures, self.obstacle = 0, ""
        reasons = {
            each.number: one_line(receipt.refusals[each.number])
            for each in taken
            if each.number in receipt.refusals
        }
        self._remove(taken, reasons, obstacle=obstacle)

    # --- Removing -------------------------------------------------------------------------------------------------

    def _remove(
        self,
        rows: list[_Row],
        reasons: dict[int, str],
        *,
        obstacle: str = "",
        is_expired: bool = False,
    ) -> None:
        """Delete rows. Those with a reason move to the mailbox for refused messages, in the same commit."""
        self._is_busy = True
        source = stand_in(self._backend, self._row.address, self._slot)
        refused = (b"refused." + self._peer.name.encode(),)
        transfers, then = (
            self._partition.transfers,
            partial(self._retry, obstacle) if obstacle else partial(self.wake),
        )
        if len(reasons) > _REFUSED_TOGETHER:
            rows, later = rows[:_REFUSED_TOGETHER], rows[_REFUSED_TOGETHER:]
            of_later = {
                number: text for number, text in reasons.items() if number > rows[-1].number
            }
            reasons = {number: text for number, text in reasons.items() if number not in of_later}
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
                for number, size, message in rows:
                    if message is not None and number in reasons:
                        letter = _dead_letter(source, refused[0], message, reasons[number])
                        transfers.stage(source, admit(self._partition.mailboxes, letter).transfer())
                    self._backend.commit.batch.delete(Table.PEER, self._prefix + pack_u64(number))
                    self._count(message.account if message else "", size if message else 0, -1)
                stage_row(self._backend, self._key, self._row)
                self._backend.commit.then(self._on_removed, rows, len(reasons), then, is_expired)

        def on_created(failure: Mq9Error | None) -> None:
            if failure is None and not self._is_closed:
                # a full mailbox would accept dead letters without a limit
                transfers.check(source, refused, stage)
            else:
                stage(failure)

        if reasons:
            definition = Definition(
                0, self._partition.clock.wall_ms(), desc="refused by a peer", is_provisional=True
            )
            transfers.check(source, refused, on_created, missing=definition)
        else:
            stage(None)

    def _on_removed(
        self,
        failure: Mq9Error | None,
        rows: list[_Row],
        refused: int,
        then: Callable[[], None],
        is_expired: bool,
    ) -> None:
        if self._is_closed:
            return
        counts = self._peer.counts
        if failure is not None:
            for _, size, message in rows:
                self._count(message.account if message else "", size if message else 0, 1)
            then = partial(self._retry, describe(failure))
        elif is_expired:
            counts.refused, counts.expired = (
                counts.refused + refused,
                counts.expired + len(rows) - refused,
            )
        else:
            counts.refused, counts.sent = (
                counts.refused + refused,
                counts.sent + len(rows) - refused,
            )
        then()


def _dead_letter(source: Mailbox, address: bytes, message: Waiting, reason: str) -> Offer:
    """Return the dead letter for a refused message, which `mq9 dlq redrive` can send again."""
    sent = stored_options(message.header)
    lines = f"mq9-dead-letter-error: {one_line(reason)}\r\nmq9-dead-letter-sender: {message.sender}\r\n".encode()
    header = dead_letter_header(message.header, message.address, "refused", 0, 0, lines)
    options = SendOptions(sent.tier, tags=sent.tags)
    return Offer(
        REFUSED,
        source,
        address,
        header,
        b"",
        message.payload,
        options=options,
        account=message.account,
    )
