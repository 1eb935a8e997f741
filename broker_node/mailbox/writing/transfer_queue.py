"""The messages that wait between two slots: their keys, and what their source knows of them. transfers.py sends them."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from broker_node.base.callbacks import Done
from broker_node.mailbox.model import StorageBackend
from broker_node.storage.interface import Table
from broker_node.storage.layout import Direction, transfer_key, unpack_transfer_key
from mq9.errors import Mq9Error
from mq9.shares import Shares


class SlotPair(NamedTuple):
    """A slot of this partition, and another one."""

    backend: StorageBackend
    source: int
    target: int

    def key(self, number: int, direction: Direction = Direction.OUT) -> bytes:
        return transfer_key(self.source, direction, self.target, number)


def waiting_pairs(backend: StorageBackend, source: int, targets: range) -> Iterator[SlotPair]:
    """Those that have OUT rows."""
    start, stop = (
        SlotPair(backend, source, target).key(0) for target in (targets.start, targets.stop)
    )
    while keys := backend.store.keys(Table.TRANSFER, start, stop, 1):
        target = unpack_transfer_key(keys[0])[2]
        yield SlotPair(backend, source, target)
        start = SlotPair(backend, source, target + 1).key(0)


@dataclass(slots=True, eq=False)
class TransferQueue:
    """The messages on their way from one slot to another."""

    pair: SlotPair
    stream: int
    last: int  # the number of the newest message
    # messages up to this number are committed; a later one may not be sent, because it may be
    # undone
    committed: int
    waiting: Shares  # messages that the other slot has not stored, as far as is known
    # the payer of each number; none for those of an earlier leader
    accounts: dict[int, str] = field(default_factory=dict)
    delivered: int = 0  # the other slot has stored the messages up to this number
    is_active: bool = False  # a request is on its way, or a timer will send one
    failures: int = 0  # of the last requests; then the next one contains only one message
    # each waits until the message with this number is delivered
    watches: list[tuple[int, Done]] = field(default_factory=list)

    def notify(self, failure: Mq9Error | None, number: int) -> None:
        """End the watches up to this number."""
        ended = [done for each, done in self.watches if each <= number]
        del self.watches[: len(ended)]
        for done in ended:
            done(failure)

    def end(self, number: int) -> None:
        """The message with this number does not wait any more."""
        self.waiting.add(self.accounts.pop(number, ""), -1)
