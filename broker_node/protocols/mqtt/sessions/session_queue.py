"""Stores copies of messages in the queues of persistent sessions, on the leader of their slot.

A queue is a hidden mailbox at the address of its session. session_copies.py sends the copies in
batches, and feeds.py reads them for the client. A batch takes three steps:

1. Find its queues, without those that have the batch from an earlier attempt.
2. Stage each copy whose subject the user of the session may subscribe to, all in one commit.
3. After the commit, show the messages to the readers, and trim the queues that are too full.

So a full queue never refuses a publisher. It drops its oldest messages of the lowest priority.

The header of a copy begins with one of these forms, and continues with the publisher's lines:

    mqtt-copy: QOS SUBJECT      for all matching filters of the session

    mqtt-copy: QOS+SUBJECT      for one filter: see `Copy.pattern`
    mqtt-filter: PATTERN        in hexadecimal
"""

from collections.abc import Callable
from functools import lru_cache
from typing import TYPE_CHECKING, Final
from zlib import crc32

from broker_node.core import (
    JS_ACK_PREFIX,
    LIVE_START,
    TIERS,
    Activity,
    Author,
    Evicted,
    Mailbox,
    MessageMetadata,
    Need,
    NewMessage,
    Offer,
    Origin,
    Row,
    Table,
    admit,
    message_key,
    stage_plain,
    stored_options,
    tier_range,
    unpack_metadata,
)
from broker_node.protocols.mqtt.sessions.session_host import SessionHost
from broker_node.protocols.mqtt.sessions.session_rows import (
    NO_RESULT,
    Copy,
    MqttSessionState,
    Replied,
    Store,
)
from broker_node.protocols.mqtt.wire.messages import BARE_FLAGS, queue_options
from mq9.common.config.bounds import internal_bound
from mq9.common.config.limits import (
    DEDUP_WINDOW_S_MIN,
    HEADERS_BYTES_MAX,
    MQTT_QUEUE_BYTES_MAX,
    MQTT_QUEUE_MESSAGES_MAX,
)
from mq9.errors import Forbidden, Mq9Error, StorageError
from mq9.nats.frames import Publish as Message
from mq9.protocol.broker_headers import other_own_lines
from mq9.protocol.headers import without_lines
from mq9.protocol.options import NO_OPTIONS, SendOptions
from mq9.protocol.priority import NORMAL

if TYPE_CHECKING:
    from broker_node.core import Partition

_HEADER_START: Final = b"NATS/1.0\r\nmqtt-copy: "
_FILTER_LINE: Final = b"mqtt-filter: "
# Matches all `mq9-` lines except these three.
_DROPPED_LINES: Final = other_own_lines("priority", "ttl", "sealed")
_MSG_ID_BYTES: Final = 8  # at the end of the key of a message
# So many messages and bytes are read together to trim a queue.
_TRIM_ROWS: Final = internal_bound("mqtt.session_queue.step", 250)
_TRIM_BYTES: Final = internal_bound("mqtt.session_queue.step_bytes", 1024 * 1024, least=64)

# The author is the user of the session, which is a subscriber. `copy_of` has cleaned the headers.
QUEUE: Final = Origin(
    name="the queue of a session", permits=None, grant="subscribe", policy=None, is_clean=True
)
COLLECTING: Final = Activity("MQTT session")


@lru_cache(maxsize=64)  # most topics have always the same header
def parts_of(header: bytes) -> tuple[int, bytes, str, bytes]:
    """Split the header of a message in a queue.

    Return its QoS, its subject, `Copy.pattern`, and the header of its publisher.
    """
    first, _, lines = header[len(_HEADER_START) :].partition(b"\r\n")
    qos = int(first[:1])
    separator = first[1:2]
    subject = first[2:]
    pattern = ""
    if separator == b"+":
        line, _, lines = lines.partition(b"\r\n")
        pattern = bytes.fromhex(line.removeprefix(_FILTER_LINE).decode()).decode()
    publisher_header = b"" if lines == b"\r\n" else b"NATS/1.0\r\n" + lines
    return qos, subject, pattern, publisher_header


def is_urgent(header: bytes) -> bool:
    """Whether a message with this header overtakes the normal ones of a queue."""
    may_have_options = b"9-" in header  # This finds `mq9-` in upper and in lower case.
    return may_have_options and copy_of(Message(b"", b"", header, b""), 0).tier < NORMAL


def is_only_live(reply: bytes, header: bytes) -> bool:
    """Whether no queue gets this message.

    This is so if a JetStream consumer or a profile delivers it, or if its header is too large.
    """
    return (
        reply.startswith(JS_ACK_PREFIX)
        or len(header) > HEADERS_BYTES_MAX
        or header.startswith(LIVE_START)
    )


def copy_of(message: Message, now_ms: int, once_id: bytes = b"") -> Copy:
    """Return the copy of a message, without queues yet.

    Of the options of a SEND, only the priority and the time to live apply.
    """
    header = message.header
    options = NO_OPTIONS
    if header not in BARE_FLAGS:
        lowered = header.lower()
        if b"mq9-" in lowered or b"mqtt-expires-at" in lowered:
            options = stored_options(b"NATS/1.0\r\n%b\r\n" % queue_options(header, now_ms))
            header = without_lines(header, _DROPPED_LINES)
    lines = header.partition(b"\r\n")[2] or b"\r\n"
    return Copy(
        subject=message.subject,
        reply=message.reply,
        lines=lines,
        payload=message.payload,
        tier=options.tier,
        ttl_ms=options.ttl_ms,
        once_id=once_id,
        queues=[],
    )


class Queues:
    """The only writer of the queues of a slot.

    A batch counts as one staged change of each of its queues, from `store` until `_on_stored`.
    Meanwhile, a queue can exceed its limits.
    """

    def __init__(
        self,
        partition: Partition,
        host: SessionHost,
        state_of: Callable[[bytes], MqttSessionState | None],
    ) -> None:
        self._partition = partition
        self._host = host
        self._state_of = state_of
        self._messages_max = min(MQTT_QUEUE_MESSAGES_MAX, partition.settings.max_mailbox_messages)
        self._bytes_max = min(MQTT_QUEUE_BYTES_MAX, partition.settings.max_mailbox_bytes)

    def store(self, request: Store, done: Replied) -> None:
        """Store a batch of copies in one commit.

        Sessions that have ended get none. Raises an Mq9Error before any change.
        """
        partition = self._partition
        if not partition.durable.is_writable:
            raise partition.durable.refuse()
        ids = partition.mailboxes.ids
        now_ms = partition.clock.wall_ms()
        id_expires_ms = now_ms + 1000 * DEDUP_WINDOW_S_MIN
        queues = self._queues_of(request)
        limits = self._limits_of_full_accounts(queues)
        with partition.durable.commit.atomic():
            for copy in request.copies:
                self._stage(copy, queues, now_ms)
            for queue in queues.values():
                queue.begin_change()
                if request.idempotency_id:
                    ids.stage(queue, request.idempotency_id, queue.last_id, id_expires_ms)
            last_ids = {queue: queue.last_id for queue in queues.values()}
            partition.durable.commit.then(self._on_stored, last_ids, limits, done)

    def _queues_of(self, request: Store) -> dict[bytes, Mailbox]:
        """Return the queues that still need this batch, by address."""
        addresses = {address for copy in request.copies for address, _ in copy.queues}
        queues = {}
        for address in addresses:
            queue = self._find(address, request.idempotency_id)
            if queue is not None:
                queues[address] = queue
        return queues

    def _limits_of_full_accounts(self, queues: dict[bytes, Mailbox]) -> dict[Mailbox, int]:
        """Return a limit in bytes for each queue that must not grow beyond its present size."""
        accounts = {queue.definition.account for queue in queues.values()}
        full_accounts = set(filter(self._is_account_full, accounts))
        return {
            queue: min(queue.size_bytes, self._bytes_max)
            for queue in queues.values()
            if queue.definition.account in full_accounts
        }

    def _find(self, address: bytes, idempotency_id: bytes) -> Mailbox | None:
        """Return the queue at this address, or None if it is missing or already has this id."""
        mailboxes = self._partition.mailboxes
        try:
            queue = mailboxes.lookup_hidden(address)
            if queue is None:
                return None
            if idempotency_id and mailboxes.ids.find(queue, idempotency_id) is not None:
                return None
        except StorageError:
            if self._partition.has_intact_replica():
                raise
            return None  # one corrupt queue must not stop the publishers
        if not queue.is_state_dirty:
            queue.backend.mark_dirty(queue)  # so it stays in memory while other queues are loaded
        return queue

    def _is_account_full(self, account: str) -> bool:
        """Whether an account has no capacity left, so that its queues must not grow."""
        return (
            account in self._partition.mailboxes.full_accounts
            or not self._partition.durable.has_capacity(account, 0)
        )

    def _stage(self, copy: Copy, queues: dict[bytes, Mailbox], now_ms: int) -> None:
        """Stage the copy for each of its sessions that needs it and may receive it."""
        writer = self._partition.writer
        once_id = copy.once_id
        if once_id and copy.pattern:  # A queue can get the same message for several filters.
            once_id += b"%x" % crc32(copy.pattern.encode())
        # Admission depends only on the QoS and the user, so many queues share one result.
        admitted: dict[tuple[int, Author | None], NewMessage | None] = {}
        for address, qos in copy.queues:
            state = self._state_of(address)
            if state is None or address not in queues:
                continue  # The session has ended, or has this batch.
            if once_id and self._find(address, once_id) is None:
                continue  # The publisher has repeated a message with QoS 2.
            queue = queues[address]
            key = (qos, state.author)
            if key not in admitted:
                admitted[key] = self._admit(queue, copy, qos, state.author)
            message = admitted[key]
            if message is None:
                self._on_forbidden(address, state.author, copy.subject)
                continue
            if message.options is NO_OPTIONS:
                create_ms = max(queue.last_ms, now_ms)
                stage_plain(queue, create_ms, message.header, message.reply, message.payload)
                queue.end_change()  # `store` counts the whole batch as one change.
            else:
                writer.stage(queue, message, now_ms)
            if once_id:
                writer.ids.stage(queue, once_id, queue.last_id, now_ms + writer.dedup_window_ms)
            self._host.copies += 1

    def _admit(
        self, queue: Mailbox, copy: Copy, qos: int, author: Author | None
    ) -> NewMessage | None:
        """Return the message to store, or None if `author` may not subscribe to its subject."""
        if copy.pattern:
            header = b"%b%d+%b\r\n%b%b\r\n%b" % (
                _HEADER_START,
                qos,
                copy.subject,
                _FILTER_LINE,
                copy.pattern.encode().hex().encode(),
                copy.lines,
            )
        else:
            header = b"%b%d %b\r\n%b" % (_HEADER_START, qos, copy.subject, copy.lines)
        # The message expiry of MQTT must not end a delivery with QoS 2 that has begun. So for QoS
        # 2, only the broker of the client applies it.
        expires_in_queue = qos == 1 or b"mq9-ttl" in copy.lines.lower()
        ttl_ms = copy.ttl_ms if expires_in_queue else 0
        offer = Offer(
            QUEUE,
            queue,
            queue.address,
            header=header,
            reply=copy.reply,
            payload=copy.payload,
            author=author,
        )
        offer.subject = copy.subject
        has_options = ttl_ms or copy.tier != NORMAL
        offer.options = SendOptions(copy.tier, ttl_ms=ttl_ms) if has_options else NO_OPTIONS
        try:
            return admit(self._partition.mailboxes, offer)
        except Forbidden:
            return None

    def _on_forbidden(self, address: bytes, author: Author | None, subject: bytes) -> None:
        """Record a stop if the filter of the session has lost its grant.

        The session has not stopped if the subject is only an exception in this grant.
        """
        if self.stop_reason(address):
            return
        targets = self._host.directory.match(subject)
        if targets is None or address not in targets.routes:
            return
        filter_subject = targets.routes[address].subscriptions[0].subject
        needs = [Need("subscribe", filter_subject)]
        stops = self._partition.mailboxes.stops
        # Only the side effect matters here: `permits` records the stop if it refuses.
        stops.permits(COLLECTING, address, address.decode(), author, needs)

    def stop_reason(self, address: bytes) -> str:
        """Return why a queue has stopped collecting messages; empty if it has not."""
        return self._partition.mailboxes.stops.reason(COLLECTING, address, address.decode())

    def _on_stored(
        self,
        failure: Mq9Error | None,
        last_ids: dict[Mailbox, int],
        limits: dict[Mailbox, int],
        done: Replied,
    ) -> None:
        """Show the new messages after their commit, and trim the queues that are too full.

        `limits` has the sizes of the queues that must not grow.
        """
        on_committed = self._partition.writer.on_committed
        for queue, last_id in last_ids.items():
            queue.end_change()
            on_committed(failure, queue, b"", last_id, None)
            if failure is not None or queue.is_removed:
                continue
            bytes_max = limits.get(queue, self._bytes_max)
            if self._exceeds_limits(queue, bytes_max):
                try:
                    self._partition.check_open()
                    self._trim(queue, bytes_max)
                except StorageError as corruption:
                    self._partition.mailboxes.report_corruption(queue, corruption)
                except Mq9Error:
                    continue  # the next leader makes space with its next message
        done(failure, NO_RESULT)

    def remove(self, address: bytes, msg_ids: list[int]) -> None:
        """Remove messages with QoS 2 that the client has received.

        The ACK of the feed can get lost, but the client must never get these messages again.
        """
        queue = self._partition.mailboxes.lookup_hidden(address) if msg_ids else None
        if queue is None:
            return
        # An id does not tell the tier of its message.
        keys = [
            message_key(queue.id, tier, msg_id)
            for tier in range(TIERS)
            if queue.counts[tier]
            for msg_id in msg_ids
        ]
        records = queue.backend.store.get_many((Table.MESSAGE, key) for key in keys)
        found = [
            ((key, record), unpack_metadata(key, record))
            for key, record in zip(keys, records, strict=True)
            if record is not None
        ]
        if found:
            self._remove_rows(queue, found)

    def _remove_rows(self, queue: Mailbox, rows: list[tuple[Row, MessageMetadata]]) -> int:
        """Stage the deletion of these messages, and return how many it removes."""
        count = self._partition.deleter.stage_rows(queue, rows, has_expiry=True)
        queue.after_ack_commit(self._on_removed, queue, [key for (key, _), _ in rows])
        return count

    def _on_removed(self, failure: Mq9Error | None, queue: Mailbox, keys: list[bytes]) -> None:
        if failure is None:
            self._partition.deleter.on_rows_deleted(queue, keys)

    # --- Full queues ------------------------------------------------------------------------------

    def _exceeds_limits(self, queue: Mailbox, bytes_max: int) -> bool:
        """Whether a queue exceeds its limits. A single message never exceeds the limit on bytes."""
        if queue.messages > self._messages_max:
            return True
        return queue.size_bytes > bytes_max and queue.messages > 1

    def _trim(self, queue: Mailbox, bytes_max: int) -> None:
        """Bring a queue within its limits.

        Acknowledged messages go first, and then the oldest ones of the lowest priority.
        """
        partition = self._partition
        partition.retention.remove_acknowledged(
            queue, lambda: not self._exceeds_limits(queue, bytes_max)
        )
        for tier in reversed(range(TIERS)):
            after_id = 0
            while queue.counts[tier] and self._exceeds_limits(queue, bytes_max):
                excess = max(queue.messages - self._messages_max, 1)
                # The scan also returns messages whose deletion is only staged.
                limit = min(excess + len(queue.staged.deletions), _TRIM_ROWS)
                start, stop = tier_range(queue.id, tier, after_id, queue.visible_id)
                rows = queue.backend.store.scan(Table.MESSAGE, start, stop, limit, _TRIM_BYTES)
                if not rows:
                    break
                last_key, _ = rows[-1]
                after_id = int.from_bytes(last_key[-_MSG_ID_BYTES:])
                self._drop(queue, rows, bytes_max)

    def _drop(self, queue: Mailbox, rows: list[Row], bytes_max: int) -> None:
        """Drop messages from the start of `rows` until the queue is within its limits."""
        dropped: list[tuple[Row, MessageMetadata]] = []
        messages = queue.messages
        size_bytes = queue.size_bytes
        for row in rows:
            fits_bytes = size_bytes <= bytes_max or messages <= 1
            if messages <= self._messages_max and fits_bytes:
                break
            key, record = row
            msg_id = int.from_bytes(key[-_MSG_ID_BYTES:])
            if msg_id not in queue.staged.deletions:
                dropped.append((row, unpack_metadata(key, record)))
                messages -= 1
                size_bytes -= len(record)
        removed = self._remove_rows(queue, dropped)
        self._host.dropped += removed
        self._partition.mailboxes.disk.evictions.add(Evicted.QUEUED_MESSAGES, removed)
