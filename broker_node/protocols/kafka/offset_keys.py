"""The keys in `Table.KAFKA_OFFSET`, which has three kinds of rows.

    an offset                 slot (2 bytes), group (16), partition (4), topic
    the last use of a group   slot (2 bytes), zeros (16), group (16)
    the members of a group    slot (2 bytes), 0xff (16), circle and group (16)

As in all tables, numbers are big endian. The group is a digest, because its name may be longer than
an LMDB key. If the group has a user, the first four bytes are a digest of the user, so that the
groups of a user are one range.
"""

import struct
from hashlib import blake2b
from typing import Final

from mq9.errors import error

_U16: Final = struct.Struct(">H")
_U32: Final = struct.Struct(">I")
_DIGEST_BYTES: Final = 16


def kafka_group_key(slot: int, group: bytes, user: bytes = b"") -> bytes:
    """Return the start of the keys of all offsets of a group."""
    owner = _digest_of_user(user)
    return _U16.pack(slot) + owner + blake2b(group, digest_size=_DIGEST_BYTES - len(owner)).digest()


def _digest_of_user(user: bytes) -> bytes:
    return blake2b(user, digest_size=_U32.size).digest() if user else b""


def kafka_offset_key(
    slot: int, group: bytes, topic: bytes, partition: int, user: bytes = b""
) -> bytes:
    """Return the key of a group's offset in one partition of a topic."""
    return kafka_group_key(slot, group, user) + _U32.pack(partition) + topic


def kafka_group_range(slot: int, group: bytes, user: bytes = b"") -> tuple[bytes, bytes]:
    """Return the start and the stop of the rows with the offsets of a group."""
    return _offsets_range(kafka_group_key(slot, group, user))


def kafka_range_of_use(use_key: bytes) -> tuple[bytes, bytes]:
    """Return the `kafka_group_range` of the group that has this `kafka_use_key`."""
    return _offsets_range(use_key[: _U16.size] + use_key[-_DIGEST_BYTES:])


def _offsets_range(group_key: bytes) -> tuple[bytes, bytes]:
    return group_key, group_key + b"\xff" * (_U32.size + 1)


def unpack_kafka_offset_key(key: bytes) -> tuple[bytes, int]:
    """Return the topic and the partition in the key of an offset. Raises DATA_DAMAGED."""
    start = _U16.size + _DIGEST_BYTES
    if len(key) < start + _U32.size:
        raise error("DATA_DAMAGED", reason=f"key {key.hex()} has the wrong length")
    return key[start + _U32.size :], _U32.unpack_from(key, start)[0]


def kafka_use_key(group_key: bytes) -> bytes:
    """Return the key of the row with the last use of the group that has this `kafka_group_key`."""
    return group_key[: _U16.size] + bytes(_DIGEST_BYTES) + group_key[_U16.size :]


def kafka_use_range(slot: int, user: bytes = b"") -> tuple[bytes, bytes]:
    """Return the start and the stop of the last uses in a slot: of all groups, or of a user's."""
    start = _U16.pack(slot) + bytes(_DIGEST_BYTES) + _digest_of_user(user)
    return start, start + b"\xff" * (_DIGEST_BYTES + 1)


def kafka_members_key(slot: int, circle: str, group: str) -> bytes:
    """Return the key of the row that passes the members of a group to its next coordinator."""
    name = f"{len(circle)} {circle}{group}".encode()
    start, _ = kafka_members_range(slot)
    return start + blake2b(name, digest_size=_DIGEST_BYTES).digest()


def kafka_members_range(slot: int) -> tuple[bytes, bytes]:
    """Return the start and the stop of these rows in a slot."""
    start = _U16.pack(slot) + b"\xff" * _DIGEST_BYTES
    return start, start + b"\xff" * (_DIGEST_BYTES + 1)
