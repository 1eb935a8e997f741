"""The small entries of one commit share an `Append`, and their acknowledgements an `AppendAck` (decision 0011).

Both contain a list of msgpack rows. A newer release can send longer rows: append new fields, with a default.
"""

from __future__ import annotations

from typing import Final

import msgspec


class SharedEntry(msgspec.Struct, array_like=True, gc=False):
    """An element of `Append.entries`. The fields are those of an `Append` with one entry."""

    slot: int
    epoch: int
    ver: int
    offset: int
    rows: dict[int, dict[bytes, bytes | None]]
    size_bytes: int  # of the rows, approximately


class Stored(msgspec.Struct, array_like=True, gc=False):
    """An element of `AppendAck.stored`: the replica has accepted this entry, and it is durable."""

    slot: int
    epoch: int
    offset: int


read_entries: Final = msgspec.msgpack.Decoder(list[SharedEntry]).decode
read_stored: Final = msgspec.msgpack.Decoder(list[Stored]).decode
