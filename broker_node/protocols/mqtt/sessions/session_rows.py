"""The rows of MQTT sessions, and the requests to the leader of their slot.

A key in the table MQTT_SESSION is `slot u16 | kind u8 | digest of user and client id | end`:

    kind         end of the key               value
    STATE        none                         `MqttSessionState`
    FILTER       the digest of its pattern    `Filter`
    PACKET_IDS   none                         `PacketIds`
    WILL         its connection               `Will`
    DUE          the connection of a will     when the will is due, in milliseconds

All structs are msgpack arrays: append fields with defaults, never reorder or remove.
"""

import logging
import struct
from collections.abc import Callable, Iterator
from enum import IntEnum
from hashlib import blake2b
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from broker_node.core import (
    HIDDEN_PREFIX,
    Actor,
    Author,
    Principal,
    Row,
    Table,
    slot_of,
    slot_range,
    verified_payload,
    with_checksum,
)
from broker_node.protocols.mqtt.wire.packets import Filter, Publish
from mq9.common.config.bounds import internal_bound
from mq9.common.config.limits import SLOTS
from mq9.errors import Mq9Error, StorageError

if TYPE_CHECKING:
    from broker_node.core import Partition

log = logging.getLogger("mq9.mqtt")

Version = tuple[int, int]  # the epoch of the leader, and a counter
NO_VERSION: Final[Version] = (0, 0)
# An entry of `PacketIds.released` is `message id * ID_RANGE + packet id`. A live message has the
# message id 0.
ID_RANGE: Final = 1 << 16

_DIGEST_BYTES: Final = 16
_START: Final = struct.Struct(">HB")  # slot, kind
_DIGEST_END: Final = _START.size + _DIGEST_BYTES
_CONNECTION: Final = struct.Struct(">QQ")  # process, number
_AFTER_ALL_KEYS: Final = b"\xff" * (2 * _DIGEST_BYTES + 1)  # longer than any digest with its end
_PAGE_ROWS: Final = internal_bound("mqtt.session_rows.page_rows", 256)


def address_of(user: str, client_id: str) -> bytes:
    """Return the address of a session, which is also that of its queue."""
    digest = blake2b(msgspec.msgpack.encode((user, client_id)), digest_size=_DIGEST_BYTES)
    return HIDDEN_PREFIX + digest.hexdigest().encode()


def _address_in(key: bytes) -> bytes:
    return HIDDEN_PREFIX + key[_START.size : _DIGEST_END].hex().encode()


def key_in_usual_slot(key: bytes) -> bytes:
    """Return the key that a row has with SLOTS slots."""
    return slot_of(_address_in(key)).to_bytes(2) + key[2:]


def pattern_key(pattern: str) -> bytes:
    """Return the end of a filter's key: a digest, because a pattern can be longer than a key."""
    return blake2b(pattern.encode(), digest_size=_DIGEST_BYTES).digest()


class Kind(IntEnum):
    """The kind in a key. The numbers are on disk: append, never renumber."""

    STATE = 0
    FILTER = 1
    PACKET_IDS = 2
    WILL = 3
    DUE = 4  # the time of a will whose connection has ended


class Process(NamedTuple):
    """One run of a broker, from its start to its end."""

    node: str
    id: int  # see `Holder.process`


class Holder(NamedTuple):
    """The connection that has a session."""

    node: str
    process: int  # random for each start of a broker
    number: int  # of the connection in this process

    @property
    def broker_process(self) -> Process:
        return Process(self.node, self.process)

    @property
    def key(self) -> bytes:
        """The end of the keys of its will."""
        return _CONNECTION.pack(self.process, self.number)


class Will(msgspec.Struct, array_like=True, frozen=True):
    """A WILL row."""

    packet: Publish
    author: Author | None
    actor: Actor


class MqttSessionState(msgspec.Struct, array_like=True, frozen=True):
    """A STATE row: all that a session has except its filters, packet ids and wills."""

    holder: Holder | None  # None: the client is offline
    expiry_s: int
    has_queue: bool
    has_existed: bool  # before the latest connection; for a repeated request
    account: str
    author: Author | None  # whose grants decide about the copies
    will_delay_s: int | None = None  # None: the connection has no will
    left_ms: int = 0  # when the latest connection has ended
    # The user and the client id are only shown to operators.
    user: str = ""
    client_id: str = ""
    # The size of the will in the account's share. A delayed one counts until the next connection.
    will_bytes: int = 0


class PacketIds(msgspec.Struct, array_like=True, frozen=True):
    """A PACKET_IDS row: the unfinished messages with QoS 2."""

    received: tuple[int, ...] = ()  # from the client: packet ids that wait for PUBREL
    released: tuple[int, ...] = ()  # to the client: entries that wait for PUBCOMP; see ID_RANGE
    # by the last bits of a packet id: how many messages with such an id were received
    rounds: dict[int, int] = {}

    def delivered(self) -> list[int]:
        """Return the ids of the queue's messages for which the client has sent a PUBREC."""
        return [entry // ID_RANGE for entry in self.released if entry >= ID_RANGE]


# --- Requests -------------------------------------------------------------------------------------


class Open(msgspec.Struct, array_like=True, tag=0):
    """The request to open the session of a client that has connected."""

    address: bytes
    holder: Holder
    is_clean: bool
    expiry_s: int
    account: Principal
    author: Author | None
    will: Will | None
    user: str = ""
    client_id: str = ""


class End(NamedTuple):
    """The end of a connection: whether its will stays, and when its session expires."""

    keeps_will: bool
    expiry_s: int


class Change(msgspec.Struct, array_like=True, tag=1):
    """The request to store what a connection has changed in its session, or that it has ended."""

    address: bytes
    holder: Holder
    filters: dict[str, Filter | None] = {}  # None: the subscription ends
    packet_ids: PacketIds | None = None
    end: End | None = None


class Check(msgspec.Struct, array_like=True, tag=2):
    """The request that asks which of these connections have lost their sessions."""

    connections: list[tuple[bytes, Holder]]


class Copy(msgspec.Struct, array_like=True):
    """A message for some queues of one slot."""

    subject: bytes
    reply: bytes
    lines: bytes  # of its header
    payload: bytes
    tier: int
    ttl_ms: int
    once_id: bytes  # identifies a message with QoS 2 that its client can repeat
    queues: list[tuple[bytes, int]]  # the address, and the QoS
    # Not empty if the copy is for one filter: a shared one, or one that gets a retained message.
    pattern: str = ""


class Store(msgspec.Struct, array_like=True, tag=3):
    """A batch of copies."""

    idempotency_id: bytes  # empty: the request is never repeated
    copies: list[Copy]


SessionRequest = Open | Change | Check | Store


class Result(msgspec.Struct, array_like=True, frozen=True):
    """The reply to any request."""

    # the numbers of those connections in the request that do not have their session
    lost: tuple[int, ...] = ()
    # The remaining fields answer an `Open`. A later connection has a higher stamp.
    stamp: Version = NO_VERSION
    queue_id: int = 0  # 0: the session has no queue
    has_existed: bool = False
    filters: tuple[Filter, ...] = ()
    packet_ids: PacketIds = msgspec.field(default_factory=PacketIds)
    stop_reason: str = ""
    last_id: int = 0  # of the queue; 0: it is empty


NO_RESULT: Final = Result()
Replied = Callable[[Mq9Error | None, Result], None]


class Rows:
    """Reads and stages the rows of one slot, or outside a cluster of all slots."""

    def __init__(self, partition: Partition, slot: int) -> None:
        self._slot = None if partition.shard is None else slot
        self._partition = partition
        self._backend = partition.durable

    def exist(self) -> bool:
        """Whether there is a row."""
        return bool(self._backend.store.keys(Table.MQTT_SESSION, *slot_range(self._slot), 1))

    def _key(self, kind: Kind, address: bytes, end: bytes = b"") -> bytes:
        slot = slot_of(address) if self._slot is None else self._slot
        digest = bytes.fromhex(address.removeprefix(HIDDEN_PREFIX).decode())
        return _START.pack(slot, kind) + digest + end

    def put(self, kind: Kind, address: bytes, value: object, end: bytes = b"") -> None:
        key = self._key(kind, address, end)
        self._backend.commit.batch.put(
            Table.MQTT_SESSION, key, with_checksum(key, msgspec.msgpack.encode(value))
        )

    def delete(self, kind: Kind, address: bytes, end: bytes = b"") -> None:
        self._backend.commit.batch.delete(Table.MQTT_SESSION, self._key(kind, address, end))

    def read[T](
        self, kind: Kind, form: type[T], address: bytes = b"", end: bytes = b""
    ) -> Iterator[tuple[bytes, bytes, T]]:
        """Yield the address, the end of the key and the value of each stored row of this kind.

        Without `address`, it reads all sessions. Corrupt rows are reported and skipped.
        """
        if address:
            prefixes = [self._key(kind, address, end)]
        else:
            slots = range(SLOTS) if self._slot is None else (self._slot,)
            prefixes = [_START.pack(slot, kind) for slot in slots]
        for prefix in prefixes:
            for key, row in self._scan(prefix, prefix + _AFTER_ALL_KEYS):
                try:
                    value = msgspec.msgpack.decode(verified_payload(key, row), type=form)
                except StorageError as failure:
                    log.error(  # noqa: TRY400  # not a bug
                        "damaged record of an MQTT session: %s; run `mq9 verify`", failure.text
                    )
                    self._partition.on_corruption(failure)
                    continue
                yield _address_in(key), key[_DIGEST_END:], value

    def _scan(self, start: bytes, stop: bytes) -> Iterator[Row]:
        while True:
            rows = self._backend.store.scan(Table.MQTT_SESSION, start, stop, _PAGE_ROWS)
            yield from rows
            if len(rows) < _PAGE_ROWS:
                return
            last_key, _ = rows[-1]
            start = last_key + b"\0"
