"""The live output of all tasks that a broker leads, within one limit of memory.

An output leaves the memory when a new attempt sends parts, shortly after its task has ended or
begun to wait, or with its slot. Nothing here writes to the store.

If the memory is full, the account that uses most of it loses the output that was unchanged for the
longest time. It first loses only the content, so that readers learn how many parts are omitted.
"""

from collections import OrderedDict
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from broker_node.base.counters import Counters
from broker_node.base.loop_hooks import Cancellable, LoopHooks
from broker_node.mailbox.eviction_log import Evicted, EvictionLog
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.shared.output import Hold, Output, Part
from mq9.common.base.shares import Shares
from mq9.common.config.limits import OUTPUT_KEEP_S, OUTPUT_MEMORY_BYTES

_AUDITED_MAX: Final = 8  # Each request of any further client has its own event in the audit log.

_MailboxKey = tuple[int | None, int]  # The slot, and the id of the mailbox.


@dataclass(slots=True, eq=False)
class _Entry:
    """The output of one task."""

    mailbox: _MailboxKey
    task: bytes
    account: str  # The account of the worker.
    output: Output
    counted_bytes: int = 0
    timer: Cancellable | None = None  # Drops the output once its task has ended or waits.
    audited: set[object] = field(default_factory=set)


class LiveOutputs:
    """Keeps the outputs in memory. All partitions of a broker share one instance."""

    def __init__(self, hooks: LoopHooks, counters: Counters, evictions: EvictionLog) -> None:
        self.memory = Shares(OUTPUT_MEMORY_BYTES)
        self._hooks = hooks
        self._counters = counters
        self._evictions = evictions
        self._entries: dict[_MailboxKey, dict[bytes, _Entry]] = {}  # By mailbox and task.
        # The entries of each account, the least recently changed first.
        self._order: dict[str, OrderedDict[_Entry, None]] = {}

    def _find(self, mailbox: Mailbox, task: bytes) -> _Entry | None:
        entries = self._entries.get(_key(mailbox))
        return entries.get(task) if entries is not None else None

    def find(self, mailbox: Mailbox, task: bytes, attempt: int) -> Output | None:
        """Return the output of this attempt, if it is in memory."""
        entry = self._find(mailbox, task)
        return entry.output if entry is not None and entry.output.attempt == attempt else None

    def add(
        self,
        mailbox: Mailbox,
        task: bytes,
        attempt: int,
        account: str,
        parts: Sequence[Part],
        *,
        first: int,
    ) -> None:
        """Append new parts of the current attempt. Those before `first` are void."""
        entry = self._find(mailbox, task)
        if entry is None or entry.output.attempt != attempt:
            self.drop(mailbox, task)
            entry = _Entry(_key(mailbox), task, account, Output(attempt))
            self._entries.setdefault(entry.mailbox, {})[task] = entry
            self._order.setdefault(account, OrderedDict())[entry] = None
        if first > entry.output.first:
            entry.output.withdraw(first)
        entry.output.add(parts)
        self._counters.output_parts += len(parts)
        self._count(entry)
        while not self.memory.has_capacity(entry.account, 0):
            largest_account = max(self._order, key=self.memory.of)
            self._evict(next(iter(self._order[largest_account])))

    def hold(self, mailbox: Mailbox, task: bytes, hold: Hold) -> None:
        """Replace what the content policy keeps from the readers of an output."""
        entry = self._find(mailbox, task)
        if entry is not None:
            entry.output.hold = hold
            self._count(entry)

    def release(self, mailbox: Mailbox, task: bytes) -> None:
        """Show the held parts of an output: see `Output.release`."""
        entry = self._find(mailbox, task)
        if entry is not None:
            entry.output.release()
            self._count(entry)

    def _count(self, entry: _Entry) -> None:
        """Charge the new size of a changed output to its account."""
        size_bytes = entry.output.size_bytes
        self.memory.add(entry.account, size_bytes - entry.counted_bytes)
        entry.counted_bytes = size_bytes
        self._order[entry.account].move_to_end(entry)

    def _evict(self, entry: _Entry) -> None:
        """Empty the output of a running task. Drop one that is empty, or whose run is over."""
        if entry.timer is not None or not entry.output.has_content:
            self._drop(entry)
            return
        self._counters.outputs_dropped += 1
        self._evictions.add(Evicted.LIVE_OUTPUT)
        entry.output = Output(entry.output.attempt, entry.output.last, entry.output.first)
        self._count(entry)

    def is_first_use(self, mailbox: Mailbox, task: bytes, client: object) -> bool:
        """Whether the audit log needs an event, as it has none for this client and output."""
        entry = self._find(mailbox, task)
        if entry is not None and client in entry.audited:
            return False
        if entry is not None and len(entry.audited) < _AUDITED_MAX:
            entry.audited.add(client)
        return True

    def end(self, mailbox: Mailbox, task: bytes, attempt: int) -> bytes:
        """Return the OUTPUT row of a task that ends or waits; empty if this attempt has none.

        The output stays in memory for a while, so that readers still get its last parts singly.
        """
        # Each task ends here, and most brokers have no output at all. This saves them two calls.
        entry = self._find(mailbox, task) if self._entries else None
        if entry is None:
            return b""
        if entry.output.hold.parts:
            self.release(mailbox, task)
        if entry.timer is None:
            entry.timer = self._hooks.call_later(OUTPUT_KEEP_S, partial(self._drop, entry))
        return entry.output.to_row() if entry.output.attempt == attempt else b""

    def drop(self, mailbox: Mailbox, task: bytes) -> None:
        """Forget the output of a task."""
        entry = self._find(mailbox, task)
        if entry is not None:
            self._drop(entry)

    def drop_mailbox(self, mailbox: Mailbox) -> None:
        """Forget the outputs of a mailbox that was removed with its tasks."""
        for entry in list(self._entries.get(_key(mailbox), {}).values()):
            self._drop(entry)

    def drop_shard(self, shard: range | None) -> None:
        """Forget the outputs of these slots, because another broker may get their next parts."""
        keys = [key for key in self._entries if shard is None or key[0] in shard]
        for entry in [entry for key in keys for entry in self._entries[key].values()]:
            self._drop(entry)

    def _drop(self, entry: _Entry) -> None:
        if entry.timer is not None:
            entry.timer.cancel()
        self.memory.add(entry.account, -entry.counted_bytes)
        del self._entries[entry.mailbox][entry.task], self._order[entry.account][entry]
        if not self._entries[entry.mailbox]:
            del self._entries[entry.mailbox]
        if not self._order[entry.account]:
            del self._order[entry.account]


def _key(mailbox: Mailbox) -> _MailboxKey:
    return mailbox.slot, mailbox.id
