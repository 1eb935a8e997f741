"""Tracks whether the order of calls follows from the recorded outcomes alone. No IO.

A replay delivers outcomes in their recorded order. While nothing else wakes a branch, both runs
make their calls in the same order too: they are in *lockstep*. Threads and I/O outside steps end
this, and so does a semaphore that admits other branches than in the first run.

Lockstep is judged for each *phase*, which lasts from one call of the function itself to the next.
So one fan-out in threads does not affect the fan-outs after it. But the function may remember which
branch came first. Whatever can depend on that needs an order that was *never* lost.
"""

from mq9.client.replay.calls import Call
from mq9.client.replay.journal import Journal, Record


class Lockstep:
    """What one run knows about its own order, and about that of the journal."""

    def __init__(self, journal: Journal) -> None:
        records = journal.records.values()
        timed = [each for each in records if each.began.timed]
        self.is_timed = False  # This run has left lockstep in the present phase.
        self.has_limiter = False  # The replay has stalled while a branch waited for a semaphore.
        self._timed_phases = {each.phase for each in timed if not each.began.main}
        self._first_timed_id = min((each.began.id for each in timed), default=journal.last + 1)
        self._has_lost_order = any(each.began.replaces for each in records)
        self._raced_scopes: set[int] = set()

    def on_call(self, call: Call) -> None:
        """Mark a call that is made out of lockstep. A call of the function begins a new phase."""
        call.timed = self.is_timed
        if call.main:
            self.is_timed = False
        if call.raced:
            self._raced_scopes.add(call.scope)

    def leave(self) -> None:
        """End lockstep, because timing has decided or can decide the order of the branches."""
        self.is_timed = self._has_lost_order = True

    def on_diverged(self) -> None:
        """Note that the run skips a record. Its branches can stay in lockstep with each other."""
        self._has_lost_order = True

    def holds_for(self, call: Call, record: Record) -> bool:
        """Whether both runs were in lockstep in the phase of this call and this record."""
        return not (call.timed or self.is_timed or record.phase in self._timed_phases)

    def has_kept_order(self, record: Record) -> bool:
        """Whether both runs have observed the same order from their start up to this record."""
        was_timed = record.began.id >= self._first_timed_id
        return not (self._has_lost_order or was_timed or record.is_after_void)

    def may_have_other_winner(self, call: Call, record: Record) -> bool:
        """Whether the sequence of this call has seen a race that the journal does not decide."""
        return call.scope in self._raced_scopes and not self.has_kept_order(record)
