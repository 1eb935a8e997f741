"""The queue of transfers from one slot to another: its keys, and its state at the source.

transfers.py sends the messages, and explains the protocol.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from broker_node.base.callbacks import Done
from broker_node.mailbox.model import StorageBackend
from broker_node.storage.interface import Table
from broker_node.storage.layout import Direction, transfer_key, unpack_transfer_key
from mq9.common.base.shares import Shares
from mq9.errors import Mq9Error


class SlotPair(NamedTuple):
    """A source slot in this partition, and the target slot of its transfers."""

    backend: StorageBackend
    source: int
    target: int

    def key(self, number: int, direction: Direction = Direction.OUT) -> bytes:
        """Return the key of a TRANSFER row of the source for this target."""
        return transfer_key(self.source, direction, self.target, number)


def waiting_pairs(backend: StorageBackend, source: int, targets: range) -> Iterator[SlotPair]:
    """Yield the pairs from `source` to any of `targets` that have OUT rows."""
    start, stop = (
        SlotPair(backend, source, target).key(0) for target in (targets.start, targets.stop)
    )
    while keys := backend.store.keys(Table.TRANSFER, start, stop, 1):
        target = unpack_transfer_key(keys[0])[2]
        yield SlotPair(backend, source, target)
        start = SlotPair(backend, source, target + 1).key(0)


@dataclass(slots=True, eq=False)
class TransferQueue:
    """The messages on their way from one slot to another.

    Invariant: `delivered <= committed <= last`. Only messages up to `committed` are sent, because
    the commit of a later one can still fail.
    """

    pair: SlotPair
    stream: int  # 0 for durable mailboxes; see transfers.py
    last: int  # the number of the newest staged message
    committed: int  # the messages up to this number are committed at the source
    waiting: Shares  # counts the messages that the target has not confirmed, by account
    # The account of each waiting number. Those of an earlier leader have no entry.
    accounts: dict[int, str] = field(default_factory=dict)
    delivered: int = 0  # the target has stored the messages up to this number
    is_active: bool = False  # a request is on its way, or a timer will send one
    failures: int = 0  # consecutive failed requests; after one, a request has only one message
    # Callbacks that wait until the message with a number is delivered, in ascending order.
    watches: list[tuple[int, Done]] = field(default_factory=list)

    def notify(self, failure: Mq9Error | None, number: int) -> None:
        """Call and remove the watches up to this number."""
        ended = [done for watched, done in self.watches if watched <= number]
        del self.watches[: len(ended)]
        for done in ended:
            done(failure)

    def end(self, number: int) -> None:
        """Stop counting a message as waiting, because it is delivered or its commit has failed."""
        self.waiting.add(self.accounts.pop(number, ""), -1)
