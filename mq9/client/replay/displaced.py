"""Finds the record that a call fits better than an earlier call has. No IO.

A call with other arguments *displaces* a record if it takes it, or runs in its place. The owner of
the record can still come, for example after a release has inserted a call before it. If one of its
arguments is a token, it is not equal to its record either, and would run again.
"""

from collections import deque
from typing import NamedTuple

from mq9.client.replay.calls import Call, differing_arguments
from mq9.client.replay.index import Key
from mq9.client.replay.journal import SLEEP, Record


class Displacement(NamedTuple):
    """A call, and the record that it has displaced."""

    call: Call
    record: Record

    @property
    def has_found_owner(self) -> bool:
        """Whether another call has claimed the record since."""
        return self.record.is_claimed and self.call.record is not self.record


class DisplacedRecords:
    """The displaced records of one run."""

    def __init__(self) -> None:
        # By each recorded value that the call lacks. A lookup tries only the oldest one for a
        # value, so it takes constant time.
        self._by_value: dict[Key, deque[Displacement]] = {}

    def add(self, call: Call, record: Record) -> None:
        recorded = record.began.args or {}
        for name in differing_arguments(call, record):
            if name in recorded:
                queue = self._by_value.setdefault(_key(call, name, recorded[name]), deque())
                queue.append(Displacement(call, record))

    def closer_to(self, call: Call) -> Displacement | None:
        """Return a displacement whose call differs in the same arguments as this one, and more."""
        if not self._by_value or call.kind == SLEEP:
            return None
        for name, digest in sorted(call.args.items()):
            found = self._oldest_open(_key(call, name, digest))
            if found is None:
                continue
            if set(differing_arguments(call, found.record)) < set(differing_arguments(*found)):
                return found
        return None

    def _oldest_open(self, key: Key) -> Displacement | None:
        queue = self._by_value.get(key)
        while queue and queue[0].has_found_owner:
            queue.popleft()
        return queue[0] if queue else None


def _key(call: Call, name: str, digest: str) -> Key:
    return call.kind, call.name, call.scope, name, digest
