"""A single server stores the messages that were between two slots in the backup of a cluster.

Only `mq9 restore --merge` gives a single server TRANSFER rows. Each row is deleted in the commit that stores its message.
See docs/design/storage.md#merged-restore.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Final

import msgspec

from broker_node.mailbox.mailboxes import Mailboxes
from broker_node.mailbox.model import StorageBackend, Transfer
from broker_node.storage.interface import Table
from broker_node.storage.layout import Direction, slot_range, unpack_transfer_key
from broker_node.storage.records import unseal
from mq9.errors import Mq9Error, StorageError
from mq9.limits import COPY_BYTES, COPY_ROWS

log = logging.getLogger("mq9.transfers")

_RETRY_S: Final = 1.0
_transfers: Final = msgspec.msgpack.Decoder(Transfer)


class RestoredTransfers:
    """`store` puts one message into the open batch."""

    def __init__(
        self, mailboxes: Mailboxes, store: Callable[[StorageBackend, Transfer], None]
    ) -> None:
        self._mailboxes = mailboxes
        self._backend = mailboxes.durable
        self._store = store

    def start(self, failure: Mq9Error | None = None) -> None:
        """Continue while there are rows. `failure` is that of the last commit."""
        if self._backend.store.keys(Table.TRANSFER, *slot_range(None), 1):
            self._mailboxes.timers.at(
                self._mailboxes.clock.monotonic_s() + (_RETRY_S if failure else 0), self._store_all
            )

    def _store_all(self) -> None:
        """All rows are staged in one turn of the loop, so that no new message overtakes them."""
        backend, (start, stop) = self._backend, slot_range(None)
        while rows := backend.store.scan(Table.TRANSFER, start, stop, COPY_ROWS, COPY_BYTES):
            with backend.commit.atomic():
                for key, value in rows:
                    self._store_row(key, value)
                    backend.commit.batch.delete(Table.TRANSFER, key)
            start = rows[-1][0] + b"\0"
        backend.commit.then(self.start)

    def _store_row(self, key: bytes, value: bytes) -> None:
        try:
            if unpack_transfer_key(key)[1] == Direction.OUT:
                self._store(self._backend, _transfers.decode(unseal(key, value)))
        except StorageError as failure:
            log.error("a message on its way to another mailbox is lost: %s", failure.text)  # noqa: TRY400  # damaged data, not a bug
            self._mailboxes.counters.transfers_dropped += 1
