"""Push receipts: a file that records which pushed messages were sent, until a commit covers that.

Data that a process has written to a file survives the end of the process, even without fsync; only
a crash of the machine loses it. A receipt therefore costs one write to the page cache. After a
`kill -9`, the receipts tell which of the last messages were delivered.

A receipt never becomes wrong, and reading it twice does no harm. Therefore no receipt is deleted.
Once commits cover all receipts, the next receipt overwrites the file from its beginning.
"""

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
    """Copy a single broker's receipts to a cluster member's directory, in one file per slot."""
    path = directory / (RECEIPTS_FILE % "")
    data = path.read_bytes() if path.exists() else b""
    by_slot: dict[int, list[bytes]] = {}
    for start in range(0, len(data) - len(data) % _RECORD_BYTES, _RECORD_BYTES):
        record = data[start : start + _RECORD_BYTES]
        slot = int.from_bytes(record[:2])  # A record begins with the mailbox id.
        by_slot.setdefault(slot, []).append(record)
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
    """The receipts of one store or slot.

    If the file cannot be written, the broker only delivers more messages again after a kill.
    """

    __slots__ = ("_fd", "_offset", "_path", "_uncommitted")

    def __init__(self, store: Store, slot: int | None) -> None:
        """Use a file in the directory of `store`. A store in memory needs no receipts."""
        directory: Path | None = getattr(store, "directory", None)
        name = RECEIPTS_FILE % ("" if slot is None else f"-{slot}")
        self._path = None if directory is None else directory / name  # None: write no receipts
        self._fd = -1  # while the file is not open
        self._offset = 0  # of the next receipt
        self._uncommitted = 0  # changes whose commit will replace receipts

    def _open(self, flags: int) -> bool:
        """Open the file if necessary, and return whether it is open.

        Only the first receipt creates it, because most slots of a cluster never have one.
        """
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
        """Return the receipts of an earlier process. New ones follow until a commit covers all."""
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
        """Note that the caller has staged a change that will replace receipts."""
        self._uncommitted += 1

    @staticmethod
    def prepare(mailbox: int, group_id: int, ranges: list[Range]) -> bytes:
        """Return the bytes of the receipts for these ranges."""
        receipts = [_RECEIPT.pack(mailbox, group_id, *each) for each in ranges]
        return b"".join([receipt + _CHECKSUM.pack(crc32(receipt)) for receipt in receipts])

    def write(self, prepared: bytes) -> None:
        """Write prepared receipts. The caller also calls `on_staged`, and later `on_durable`."""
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
        """Note that the change of one call of `on_staged` is durable."""
        self._uncommitted -= 1
        if not self._uncommitted:
            self._offset = 0

    def close(self) -> None:
        """Close the file. Its content stays for the next process."""
        self._path = None
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1
