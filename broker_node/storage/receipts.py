"""Push receipts: a file that records which pushed messages the sockets have received, until a commit makes
that durable.

Data that a process has written to a file survives the end of the process, even without fsync; only a crash of
the machine loses it. A receipt therefore costs one write to the page cache. After a `kill -9` the receipts
tell which of the last messages were delivered.

A receipt never becomes wrong, and reading it twice does no harm. Therefore no receipt is deleted. Once
commits cover all receipts, the next receipt overwrites the file from its beginning.
"""

from __future__ import annotations

import logging
import os
import struct
from pathlib import Path
from typing import Final, NamedTuple
from zlib import crc32

from broker_node.storage.interface import Store

log = logging.getLogger("mq9.storage")

RECEIPTS_FILE: Final = "pushed%s.receipts"  # in a cluster with the number of the slot
RECEIPTS_BYTES_MAX: Final = 4 * 1024 * 1024

_RECEIPT: Final = struct.Struct(">QIBQQ")
_CHECKSUM: Final = struct.Struct(">I")
_RECORD_BYTES: Final = _RECEIPT.size + _CHECKSUM.size

Range = tuple[int, int, int]  # tier, low, high: the messages with low < id <= high


def split_receipts(directory: Path, target: Path) -> None:
    """Copy the receipts of a single broker to `target`, which is to be the directory of a member of a cluster."""
    path = directory / (RECEIPTS_FILE % "")
    data = path.read_bytes() if path.exists() else b""
    by_slot: dict[int, list[bytes]] = {}
    for start in range(0, len(data) - len(data) % _RECORD_BYTES, _RECORD_BYTES):
        by_slot.setdefault(int.from_bytes(data[start : start + 2]), []).append(
            data[start : start + _RECORD_BYTES]
        )
    for slot, receipts in by_slot.items():
        (target / (RECEIPTS_FILE % f"-{slot}")).write_bytes(b"".join(receipts))


class Receipt(NamedTuple):
    """A member of the group received the messages low < id <= high of the tier."""

    mailbox: int
    group_id: int
    tier: int
    low: int
    high: int


class PushReceipts:
    """The receipts of one store or slot. If the file cannot be written, the broker delivers more messages
    again after a kill."""

    __slots__ = ("_fd", "_offset", "_path", "_uncommitted")

    def __init__(self, store: Store, slot: int | None) -> None:
        """The file is in the directory of `store`. A store in memory needs no receipts."""
        directory: Path | None = getattr(store, "directory", None)
        self._path = (
            None
            if directory is None
            else directory / (RECEIPTS_FILE % ("" if slot is None else f"-{slot}"))
        )
        self._fd = -1
        self._offset = 0  # of the next receipt
        self._uncommitted = 0  # changes whose commit will replace receipts

    def _open(self, flags: int) -> bool:
        """Whether the file is open now. The first receipt creates it: most slots of a cluster never have
        one."""
        if self._fd < 0 and self._path is not None:
            try:
                self._fd = os.open(self._path, os.O_RDWR | os.O_CLOEXEC | flags, 0o600)
            except FileNotFoundError:
                return False
            except OSError as failure:
                log.warning("%s cannot be opened: %s", self._path, failure)
                self._path = None
        return self._fd >= 0

    def read(self) -> list[Receipt]:
        """The receipts of an earlier process. New receipts go behind them until a commit covers all."""
        if not self._open(0):
            return []
        try:
            data = os.pread(self._fd, 2 * RECEIPTS_BYTES_MAX, 0)
        except OSError as failure:
            log.warning("%s cannot be read: %s", self._path, failure)
            return []
        self._offset = len(data) - len(data) % _RECORD_BYTES
        records = (
            data[start : start + _RECORD_BYTES] for start in range(0, self._offset, _RECORD_BYTES)
        )
        return [
            Receipt._make(_RECEIPT.unpack_from(record))
            for record in records
            if _CHECKSUM.unpack_from(record, _RECEIPT.size)[0] == crc32(record[: _RECEIPT.size])
        ]

    def on_staged(self) -> None:
        """The caller has staged a change that will replace receipts."""
        self._uncommitted += 1

    @staticmethod
    def prepare(mailbox: int, group_id: int, ranges: list[Range]) -> bytes:
        """The bytes of the receipts for these ranges."""
        receipts = [_RECEIPT.pack(mailbox, group_id, *each) for each in ranges]
        return b"".join([receipt + _CHECKSUM.pack(crc32(receipt)) for receipt in receipts])

    def write(self, prepared: bytes) -> None:
        """Write prepared receipts. Also call `on_staged`, and `on_durable` when a commit covers them."""
        if self._offset > RECEIPTS_BYTES_MAX or not self._open(os.O_CREAT):
            return
        try:
            os.pwrite(self._fd, prepared, self._offset)
        except OSError as failure:
            log.warning("%s cannot be written: %s", self._path, failure)
            self.close()
            return
        self._offset += len(prepared)

    def on_durable(self) -> None:
        """The change of one call of `on_staged` is durable."""
        self._uncommitted -= 1
        if not self._uncommitted:
            self._offset = 0

    def close(self) -> None:
        """Close the file. Its content stays for the next process."""
        self._path = None
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1
