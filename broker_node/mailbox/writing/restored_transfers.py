"""Lets a single server store the messages that were between two slots in the backup of a cluster.

Only `mq9 restore --merge` gives a single server TRANSFER rows. Each row is deleted in the commit
that stores its message, so a crash neither loses nor doubles one.
See docs/design/storage.md#merged-restore.
"""

import logging
from collections.abc import Callable
from typing import Final

import msgspec

from broker_node.mailbox.mailboxes import Mailboxes
from broker_node.mailbox.model import StorageBackend, Transfer
from broker_node.storage.interface import Table
from broker_node.storage.layout import Direction, slot_range, unpack_transfer_key
from broker_node.storage.records import verified_payload
from mq9.common.config.limits import COPY_BYTES, COPY_ROWS
from mq9.errors import Mq9Error, StorageError

log = logging.getLogger("mq9.transfers")

_RETRY_S: Final = 1.0
_transfers: Final = msgspec.msgpack.Decoder(Transfer)


class RestoredTransfers:
    """Empties the TRANSFER table of a single server at its start."""

    def __init__(
        self, mailboxes: Mailboxes, store: Callable[[StorageBackend, Transfer], None]
    ) -> None:
        """`store` puts one message into the open batch."""
        self._mailboxes = mailboxes
        self._backend = mailboxes.durable
        self._store = store

    def start(self, failure: Mq9Error | None = None) -> None:
        """Schedule a pass if there are rows. After a commit with a `failure`, pause first."""
        if self._backend.store.keys(Table.TRANSFER, *slot_range(None), 1):
            pause_s = _RETRY_S if failure else 0
            due_s = self._mailboxes.clock.monotonic_s() + pause_s
            self._mailboxes.timers.at(due_s, self._store_all)

    def _store_all(self) -> None:
        """Stage all rows in one iteration of the loop, so that no new message overtakes them."""
        backend = self._backend
        start, stop = slot_range(None)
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
                self._store(self._backend, _transfers.decode(verified_payload(key, value)))
        except StorageError as failure:
            # The cause is corrupt data and not a bug, so a traceback would not help.
            log.error(  # noqa: TRY400
                "a message on its way to another mailbox is lost: %s", failure.text
            )
            self._mailboxes.counters.transfers_dropped += 1
