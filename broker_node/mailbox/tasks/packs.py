"""The compressed form of the rows of a completed task.

A *pack* is a zlib stream. No other value of a step, a result or an output begins with its first
byte. packer.py writes packs, and docs/design/frameworks.md has the reasons.

Its dictionary is the result of the task, so each further copy of the answer takes a few bytes. This
is safe because the result outlives the steps and the output, and a completed task never runs again.
The result itself is compressed without a dictionary.
"""

import zlib
from typing import Final

import msgspec

from mq9.errors import error

_ZLIB: Final = b"\x78"

_steps: Final = msgspec.msgpack.Decoder(list[bytes])


def is_pack(value: bytes) -> bool:
    """Whether the value of a step, a result or an output is a pack."""
    return value.startswith(_ZLIB)


def pack(value: bytes, dictionary: bytes = b"") -> bytes:
    """Compress a value. What it has in common with the dictionary takes almost no space."""
    compressor = zlib.compressobj(zdict=dictionary)
    return compressor.compress(value) + compressor.flush()


def unpack(packed: bytes, dictionary: bytes = b"") -> bytes:
    """Decompress a pack. Raises DATA_DAMAGED, also for another dictionary."""
    try:
        return zlib.decompressobj(zdict=dictionary).decompress(packed)
    except zlib.error:
        raise error(
            "DATA_DAMAGED", reason="a packed row of a task does not match its result"
        ) from None


def pack_steps(steps: list[bytes], dictionary: bytes) -> bytes:
    """Compress consecutive steps into one pack."""
    return pack(msgspec.msgpack.encode(steps), dictionary)


def unpack_steps(packed: bytes, dictionary: bytes) -> list[bytes]:
    """Return the steps in a pack from `pack_steps`."""
    return _steps.decode(unpack(packed, dictionary))
