"""The outbox of a partition: messages for other clusters, until the peer has them.

The outbox decides which queue takes a message, and queue.py sends it. A mailbox has an ordinary
queue, and a *sibling* for its critical messages (docs/design/federation.md#slow-links).

After `mq9 restore --merge`, a mailbox can have queues from each slot of the former cluster. They
keep their numbers, so that the peer recognizes what it has. The queues for new messages wait until
these *former* queues have ended.
"""

import secrets
from collections.abc import Callable, Sequence
from typing import Final

import msgspec

from broker_node.core import (
    ANONYMOUS,
    Mailbox,
    Partition,
    StorageBackend,
    Table,
    Transfer,
    pack_u64,
    unpack_u64,
    verified_payload,
)
from broker_node.features.federation.addresses import check_name, leaving_header
from broker_node.features.federation.peer import Peer
from broker_node.features.federation.queue import Queue, Row
from broker_node.features.federation.rows import (
    Kind,
    QueueRow,
    Waiting,
    queue_key,
    ranges,
    sibling_key,
    waiting_prefix,
)
from broker_node.features.federation.task_queue import TaskQueue
from broker_node.features.federation.task_wire import Lane, lane_of
from mq9.common.config.bounds import internal_bound
from mq9.common.config.limits import PARCEL_BYTES
from mq9.common.config.peers import ClusterNames
from mq9.errors import StorageError, error
from mq9.protocol.headers import has, with_lines
from mq9.protocol.priority import CRITICAL

_ROWS: Final = internal_bound("federation.outbox.rows", 1000)  # in one read of many
_AFTER_ALL: Final = 1 << 63  # above the number of any message
_queues: Final = msgspec.msgpack.Decoder(QueueRow)
_messages: Final = msgspec.msgpack.Decoder(Waiting)


def random_stream() -> tuple[int, int]:
    """Return a new stream id, and a number below the numbers of its messages.

    The id is random, so that no earlier life of this cluster, and no copy of it, has used it.

    A slot gets a new random stream whenever it opens. A restored or cloned sender thus repeats old
    rows in their old stream, and sends new ones in an unseen stream. Clock-based numbers would lose
    messages in both cases.
    """
    return secrets.randbits(63), 0


class Outbox:
    """The `RemoteMailboxes` of the transfers of one partition.

    All its queues take their numbers from one counter, so the numbers in a queue rise, with gaps.
    A slot is loaded before it gets a new message, so that the counter is above its stored numbers.
    """

    def __init__(
        self, partition: Partition, names: ClusterNames, find_peer: Callable[[bytes], Peer]
    ) -> None:
        self.partition = partition
        self.backend = partition.durable
        self.queues: dict[bytes, Queue] = {}  # by key
        # by the key of a queue for new messages: those of its former queues
        self.former: dict[bytes, set[bytes]] = {}
        self.begin_stream = random_stream
        self._names = names
        self._find_peer = find_peer
        # Each slot has its own stream, because two slots can have a queue for the same address.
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
                    row = _queues.decode(verified_payload(key, value))
                except StorageError as failure:
                    if self.is_intact_elsewhere(failure):
                        continue
                    row = self._rebuild(key)
                if row.address and key not in self.queues:
                    self._last = max(self._last, row.last)
                    self._open(key, row).wake()
            start = rows[-1][0] + b"\0"

    def _rebuild(self, key: bytes) -> QueueRow:
        """Compute a corrupt QUEUE row from its messages."""
        row = QueueRow(b"")
        prefix = waiting_prefix(key)
        while found := self.read(prefix, row.last, _AFTER_ALL, _ROWS):
            for number, size, message in found:
                row.last = number
                row.messages += 1
                if message is not None:
                    row.address = message.address
                    row.sizes[message.account] = row.sizes.get(message.account, 0) + size
        return row

    def _open(self, key: bytes, row: QueueRow) -> Queue:
        """Create the queue for a QUEUE row."""
        if row.last_unsorted is None:
            row.last_unsorted = row.last  # Any of its messages may be critical, or have a key.
        _, _, cluster = row.address.rpartition(b"@")
        queue_type = Queue if lane_of(row.address) is None else TaskQueue
        queue = queue_type(self, self._find_peer(cluster), key, row)
        self.queues[key] = queue
        if queue.is_former:
            self.former.setdefault(queue.new_key, set()).add(key)
        return queue

    def on_closed(self, key: bytes, new_key: bytes) -> None:
        """Forget a queue that has ended."""
        del self.queues[key]
        if new_key in self.former:
            self.former[new_key].discard(key)
            if not self.former[new_key]:
                del self.former[new_key]

    def read(
        self, prefix: bytes, after: int, until: int, limit: int, bytes_max: int = PARCEL_BYTES
    ) -> list[Row]:
        """Return the first rows of a queue with after < number <= until.

        Raises DATA_DAMAGED if another broker will repair one of them.
        """
        start = prefix + pack_u64(after + 1)
        stop = prefix + pack_u64(until + 1)
        rows = self.backend.store.scan(Table.PEER, start, stop, limit, bytes_max)
        if len(rows) > 1 and len(rows[-1][1]) > bytes_max:
            # A large message travels alone. So the others need not wait for it, and no request
            # between brokers is larger than that of a client.
            rows.pop()
        found = []
        for key, value in rows:
            try:
                message = _messages.decode(verified_payload(key, value))
            except StorageError as failure:
                if self.is_intact_elsewhere(failure):
                    raise
                message = None
            found.append(Row(unpack_u64(key[-8:]), len(key) + len(value), message))
        return found

    def is_intact_elsewhere(self, failure: StorageError) -> bool:
        """Report a corrupt record, and return whether another broker has an intact copy.

        That broker will then lead the slot.
        """
        self.partition.on_corruption(failure)
        return self.partition.has_intact_replica()

    def queues_to(self, address: bytes, slot: int | None) -> list[Queue]:
        """Return the queues of a slot for one mailbox. `slot` is None on a single broker."""
        self._load_slots((slot,))
        keys: list[bytes] = []
        for queue_address in (address, Lane.SUBTASKS.prefix + address):
            key = queue_key(slot, queue_address)
            keys += (key, sibling_key(key), *self.former.get(key, ()))
        return [self.queues[each] for each in keys if each in self.queues]

    def close(self) -> None:
        """Close all queues. The next leader of the slot continues them."""
        for queue in list(self.queues.values()):
            queue.close()

    # --- For the transfers ------------------------------------------------------------------------

    def is_remote(self, address: bytes) -> bool:
        return bool(self._names.peer_of(address))

    def check(self, backend: StorageBackend, address: bytes, account: str) -> None:
        """Raise an Mq9Error if the account cannot send a message to this address at present."""
        name, _, cluster = address.rpartition(b"@")
        check_name(name)
        peer = self._find_peer(cluster)
        if backend.is_memory:
            raise error(
                "INVALID_REQUEST",
                reason="a mailbox in memory and one in another cluster cannot be combined",
            )
        if not backend.is_writable:
            raise backend.refuse()
        if not peer.outbox.has_capacity(account):
            raise error(
                "UNAVAILABLE",
                reason=f"the outbox for the cluster {peer.name} is full (--peer-max-bytes)",
            )
        if not peer.has_capacity_for(address, account):
            raise error(
                "UNAVAILABLE",
                reason=f"this mailbox has used up its share of the outbox for the cluster "
                f"{peer.name} (--peer-max-bytes)",
            )

    def stage(self, source: Mailbox, transfer: Transfer) -> None:
        """Give a message its stream and its number, and add it to its queue."""
        slot = source.slot
        self._load_slots((slot,))
        if slot not in self._streams:
            self._streams[slot], first = self.begin_stream()
            self._last = max(self._last, first)
        self._last += 1
        address = transfer.address
        header = leaving_header(self._names, transfer.header)
        if transfer.tags and not has(header, "mq9-tags"):
            header = with_lines(header, b"mq9-tags: %b\r\n" % transfer.tags)
        # Without users, an account is an IP address.
        has_users = self.partition.mailboxes.access.has_grants()
        sender = transfer.account if has_users and transfer.account else ANONYMOUS.principal.name
        now_ms = self.partition.clock.wall_ms()
        expires_ms = now_ms + transfer.delay_ms + transfer.ttl_ms if transfer.ttl_ms else 0
        account = transfer.account or source.definition.account
        queue = self._queue_for(slot, transfer, account)
        message = Waiting(
            # The peer expects rising numbers in a stream, so each sibling needs its own.
            stream=self._streams[slot] ^ queue.is_critical,
            created_ms=now_ms,
            expires_ms=expires_ms,
            account=account,
            sender=sender,
            address=address,
            header=header,
            payload=transfer.payload,
            author=transfer.author,
            after=_predecessor(queue, transfer),
        )
        if transfer.key:
            queue.row.last_with_key = self._last
        if transfer.tier == CRITICAL and not queue.is_critical:
            queue.row.last_unsorted = self._last
        queue.add(self._last, message)

    def _queue_for(self, slot: int | None, transfer: Transfer, account: str) -> Queue:
        """Return the ordinary or the critical queue for a message, and open it if it is missing."""
        key = queue_key(slot, transfer.address)
        # The entries of a conversation keep their order, whatever their priorities are.
        may_overtake = transfer.tier == CRITICAL and not has(transfer.header, "mq9-to")
        if may_overtake:
            key = sibling_key(key)
        if key in self.queues:
            return self.queues[key]
        return self._open(key, QueueRow(transfer.address, sizes={account: 0}))


def _predecessor(queue: Queue, transfer: Transfer) -> int:
    """Return the newest number in the sibling queue that a new message must not overtake.

    An ordinary message waits for all earlier critical ones, because only critical messages
    overtake. A critical one with a message key waits for the last earlier one with any key, so that
    an older value never replaces a newer one. The ordinary queue can have critical messages too:
    entries of conversations, and those that an earlier release has stored. A critical message also
    waits for all that may be critical there.
    """
    sibling = queue.sibling
    if sibling is None:
        return 0
    if not queue.is_critical:
        return sibling.row.last
    # An older message with the same key would replace the new one, if it arrived later.
    last_with_key = sibling.row.last_with_key if transfer.key else 0
    return max(sibling.row.last_unsorted or 0, last_with_key)
