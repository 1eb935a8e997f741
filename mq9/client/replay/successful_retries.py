"""Finds the outcomes that are older than the successful retry of an earlier call. No IO.

Such an outcome can belong to a fallback that no run enters again. A newer one cannot, even if its
call has taken the record of a fallback that had failed.
"""

from __future__ import annotations

from mq9.client.replay.journal import Journal, Record


class SuccessfulRetries:
    """The calls that have succeeded after a void error. Each counts in its scope, and in scope 0."""

    def __init__(self, journal: Journal) -> None:
        self._last_recorded = journal.last
        self._outdated: set[Record] = set()  # By the retries of earlier runs.
        self._first_ids: dict[int, int] = {}  # For each scope, among the retries of this run.
        latest_ends: dict[int, int] = {}
        for record in journal.records.values():
            if record.ended is None:
                continue
            if record.ended.at < latest_ends.get(record.scope, 0):
                self._outdated.add(record)
            if record.was_voided and record.has_succeeded:
                # A canceled call can have an outcome from before its void.
                end = max(record.ended.at, record.voided_at)
                for scope in (record.scope, 0):
                    latest_ends[scope] = max(latest_ends.get(scope, 0), end)

    def on_succeeded(self, record: Record) -> None:
        """Note a success of this run. One of an earlier run changes nothing."""
        if not record.was_voided or record.ended is None or record.ended.at <= self._last_recorded:
            return
        for scope in (record.scope, 0):
            known_id = self._first_ids.get(scope, record.began.id)
            self._first_ids[scope] = min(known_id, record.began.id)

    def has_ended_before_retry(self, record: Record) -> bool:
        """Whether a retry of an earlier call has succeeded after this unclaimed record's outcome."""
        first_id = self._first_ids.get(record.scope, record.began.id)
        return record in self._outdated or (record.ended is not None and first_id < record.began.id)
