"""Finds the record that a call fits better than an earlier call has. No IO.

A call with other arguments *displaces* a record if it takes it, or runs in its place. The owner of
the record can still come, for example after a release has inserted a call before it. If one of its
arguments is a token, it is not equal to its record either, and would run again.
"""

from __future__ import annotations

from typing import NamedTuple

from mq9.client.replay.calls import Call, differing_arguments
from mq9.client.replay.index import Key
from mq9.client.replay.journal import Record


class Displacement(NamedTuple):
    """A call, and the record that it has displaced."""

    call: Call
    record: Record


class DisplacedRecords:
    """The displaced records of one run."""

    def __init__(self) -> None:
        # By each recorded value that the call lacks. Only the latest one for a value is kept, so a
        # lookup takes constant time.
        self._by_value: dict[Key, Displacement] = {}

    def add(self, call: Call, record: Record) -> None:
        recorded = record.began.args or {}
        for name in differing_arguments(call, record):
            if name in recorded:
                self._by_value[_key(call, name, recorded[name])] = Displacement(call, record)

    def closer_to(self, call: Call) -> Displacement | None:
        """Return a displacement whose call differs in the same arguments as this one, and more."""
        if not self._by_value:
            return None
        for name, digest in sorted(call.args.items()):
            found = self._by_value.get(_key(call, name, digest))
            if found is None:
                continue
            if set(differing_arguments(call, found.record)) < set(differing_arguments(*found)):
                return found
        return None


def _key(call: Call, name: str, digest: str) -> Key:
    return call.kind, call.name, call.scope, name, digest
