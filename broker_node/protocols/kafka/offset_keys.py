"""The keys in `Table.KAFKA_OFFSET`. As in all tables, numbers are big endian, and each key begins with its slot."""

from __future__ import annotations

import struct
from hashlib import blake2b
from typing import Final

from mq9.errors import error

_U16: Final = struct.Struct(">H")
_U32: Final = struct.Struct(">I")
_DIGEST_BYTES: Final = 16


def kafka_group_key(slot: int, group: bytes, user: bytes = b"") -> bytes:
    """The start of all KAFKA_OFFSET keys of a group. It holds digests, because the name may be longer than an LMDB key."""
    owner = _digest_of_user(user)
    return _U16.pack(slot) + owner + blake2b(group, digest_size=_DIGEST_BYTES - len(owner)).digest()


def _digest_of_user(user: bytes) -> bytes:
    return blake2b(user, digest_size=_U32.size).digest() if user else b""


def kafka_offset_key(
    slot: int, group: bytes, topic: bytes, partition: int, user: bytes = b""
) -> bytes:
    """KAFKA_OFFSET key."""
    return kafka_group_key(slot, group, user) + _U32.pack(partition) + topic


def kafka_group_range(slot: int, group: bytes, user: bytes = b"") -> tuple[bytes, bytes]:
    """(start, stop) of the KAFKA_OFFSET rows with the offsets of a group."""
    start = kafka_group_key(slot, group, user)
    return start, start + b"\xff" * 5


def unpack_kafka_offset_key(key: bytes) -> tuple[bytes, int]:
    """(topic, partition) of a KAFKA_OFFSET key. Raises DATA_DAMAGED."""
    start = _U16.size + _DIGEST_BYTES
    if len(key) < start + _U32.size:
        raise error("DATA_DAMAGED", reason=f"key {key.hex()} has the wrong length")
    return key[start + _U32.size :], _U32.unpack_from(key, start)[0]


def kafka_use_key(group_key: bytes) -> bytes:
    """KAFKA_OFFSET key of the row with the day on which a group was last used. `group_key`: see `kafka_group_key`."""
    return group_key[: _U16.size] + bytes(_DIGEST_BYTES) + group_key[_U16.size :]


def kafka_use_range(slot: int, user: bytes = b"") -> tuple[bytes, bytes]:
    """(start, stop) of these rows for all groups of a slot, or of one user in it."""
    start = _U16.pack(slot) + bytes(_DIGEST_BYTES) + _digest_of_user(user)
    return start, start + b"\xff" * (_DIGEST_BYTES + 1)
