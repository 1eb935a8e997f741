"""The rows of the table PEER.

Their values are msgpack arrays: append fields with defaults, never reorder or remove.

    slot u16 | QUEUE   | digest of the address                                  QueueRow
    slot u16 | WAITING | digest of the address | number u64                     Waiting
    slot u16 | MARK    | digest of the peer | stream u64 | digest of the address  Mark
    slot u16 | PROXY   | slot among SLOTS u16 | digest of the address and task    Proxy

The slot is that of the address, also on a single broker, so that the rows are in their place after
a conversion to workers. In a cluster, a queue is in the slot of the mailbox that causes its
messages. Critical messages have a queue of their own, whose digest differs in its last bit.
"""

import struct
from collections.abc import Callable, Iterable, Iterator
from enum import IntEnum
from functools import cached_property
from hashlib import blake2b
from typing import Final

import msgspec

from broker_node.core import (
    EMPTY_STATE,
    SEQUENCE_BITS,
    Author,
    Definition,
    Mailbox,
    StorageBackend,
    Table,
    mailbox_id,
    pack_u64,
    slot_of,
    with_checksum,
)
from mq9.common.config.limits import SLOTS

_START: Final = struct.Struct(">HB")  # the slot and the kind
_SLOT_BYTES: Final = 2
_DIGEST_BYTES: Final = 16
# This is the first sequence that neither durable mailboxes nor those in memory reach.
_STAND_IN: Final = 1 << (SEQUENCE_BITS - 2)


class Kind(IntEnum):
    """The kind in a PEER key. The numbers are on disk: append, never renumber."""

    QUEUE = 0
    WAITING = 1
    MARK = 2
    PROXY = 3


class QueueRow(msgspec.Struct, array_like=True):
    """The messages for one mailbox of a peer.

    Only the WAITING rows decide whether there are any.
    """

    address: bytes  # with the name of the peer
    last: int = 0  # the number of the newest message
    messages: int = 0
    sizes: dict[str, int] = {}  # bytes by account
    last_with_key: int = 0  # the number of the newest message with a message key
    # No critical message may overtake this number. None: an earlier release has written the row.
    last_unsorted: int | None = None


class Waiting(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A message in the outbox."""

    stream: int
    created_ms: int
    expires_ms: int  # because of mq9-ttl; 0: never
    account: str
    sender: str
    address: bytes  # for the repair of a corrupt QUEUE row
    header: bytes
    payload: bytes
    author: Author | None = None  # None: no access control, or an earlier release
    after: int = 0  # The sibling queue must deliver its messages up to this number first.


class Mark(msgspec.Struct, array_like=True):
    """How far a mailbox has received a stream."""

    last: int = 0  # The messages up to this number are stored or refused.
    used_ms: int = 0  # when it has last advanced
    refusals: dict[int, str] = {}  # of the last batch, whose receipt may be lost
    has_stored: bool = False  # Otherwise no message can be doubled without this row.
    started: list[int] = []  # the numbers above `last` that have started a subtask


def digest(name: bytes) -> bytes:
    """Return the digest that stands for a name in a key, whose parts have fixed sizes."""
    return blake2b(name, digest_size=_DIGEST_BYTES).digest()


class NewKeys:
    """The keys of rows that a restore takes from a cluster with another number of slots."""

    def __init__(self, addresses: Callable[[], Iterable[bytes]]) -> None:
        self._addresses = addresses

    @cached_property
    def _slots(self) -> dict[bytes, int]:
        """The slot of each address, by its digest. Only a backup with marks needs this table."""
        return {digest(address): slot_of(address) for address in self._addresses()}

    def of(self, key: bytes) -> list[bytes]:
        """Return the new keys of a row.

        A mark follows its mailbox. A queue works in any slot, and needs only a key that no other
        queue has.
        """
        slot, kind = _START.unpack_from(key)
        if kind == Kind.MARK:
            new_slot = self._slots.get(key[-_DIGEST_BYTES:], slot % SLOTS)
            return [_START.pack(new_slot, kind) + key[_START.size :]]
        if kind == Kind.PROXY:  # It follows its address, whose new slot is in its key.
            packed_slot = key[_START.size : _START.size + _SLOT_BYTES]
            return [packed_slot + key[_SLOT_BYTES:]]
        if slot < SLOTS:
            return [key]
        end = _START.size + _DIGEST_BYTES
        old_digest = key[_START.size : end]
        # The old slot makes the digest unique. The last byte stays, so siblings remain siblings.
        new_digest = digest(key[:_SLOT_BYTES] + old_digest[:-1])[:-1] + old_digest[-1:]
        return [_START.pack(slot % SLOTS, kind) + new_digest + key[end:]]


def queue_key(source: int | None, address: bytes) -> bytes:
    """Return the key of the ordinary queue for new messages from the slot `source`.

    `source` is None on a single broker. `address` contains the name of the peer.
    """
    slot = slot_of(address) if source is None else source
    return _START.pack(slot, Kind.QUEUE) + digest(address)


def sibling_key(key_of_queue: bytes) -> bytes:
    """Return the key of the critical queue for that of the ordinary one, and the reverse."""
    return key_of_queue[:-1] + bytes((key_of_queue[-1] ^ 1,))


def waiting_prefix(key_of_queue: bytes) -> bytes:
    """What precedes the number in the keys of the messages of a queue."""
    return key_of_queue[:_SLOT_BYTES] + bytes((Kind.WAITING,)) + key_of_queue[_START.size :]


def mark_key(backend: StorageBackend, peer: str, stream: int, address: bytes) -> bytes:
    """Return the key of a `Mark`. `address` is the address of the mailbox in this cluster."""
    return (
        _START.pack(slot_of(address, backend.slots), Kind.MARK)
        + digest(peer.encode())
        + pack_u64(stream)
        + digest(address)
    )


def proxy_key(backend: StorageBackend, address: bytes, task: bytes) -> bytes:
    """Return the key of a `Proxy`. `address` contains the name of the peer."""
    start = _START.pack(slot_of(address, backend.slots), Kind.PROXY)
    return start + slot_of(address).to_bytes(_SLOT_BYTES) + digest(b"%b %b" % (address, task))


def peer_in(key_of_mark: bytes) -> bytes:
    """The digest of the peer."""
    return key_of_mark[_START.size : _START.size + _DIGEST_BYTES]


def ranges(slots: Iterable[int] | None, kind: Kind) -> Iterator[tuple[bytes, bytes]]:
    """Yield the key range (start, stop) of the rows of one kind in each slot.

    `slots` is None on a single broker.
    """
    for slot in slots or range(SLOTS):
        yield _START.pack(slot, kind), _START.pack(slot, kind + 1)


def stage_row(backend: StorageBackend, key: bytes, value: QueueRow | Waiting | Mark) -> int:
    """Put a row into the open batch. Returns its size."""
    record = with_checksum(key, msgspec.msgpack.encode(value))
    backend.commit.batch.put(Table.PEER, key, record)
    return len(key) + len(record)


def stand_in(backend: StorageBackend, address: bytes, slot: int | None = None) -> Mailbox:
    """Return an object in place of a mailbox that is in another cluster.

    It is the source of transfers, and the owner of idempotency ids. Its id follows from the address
    and the slot.
    """
    sequence = _STAND_IN + int.from_bytes(digest(address)[:8]) % _STAND_IN
    number = mailbox_id(address, sequence, backend.slot_of(address) if slot is None else slot)
    return Mailbox(address, Definition(number, 0), EMPTY_STATE, backend)
