"""Shares `--audit-max-bytes` among the audit logs of all slots (docs/design/access.md#audit-log).

No log loses an event early while all of them fit together. Otherwise the largest ones are cut to a
common size (max-min fairness), so a busy mailbox cannot erase the events of quiet slots.

A slot whose size is unknown counts as empty. A missing report thus never causes a deletion.

Each leader reports the sizes of its logs in its status, at most once a second, so all leaders
compute the same size.
"""

import math
from collections.abc import Iterable
from typing import Final

SlotSizes = dict[int, int]  # the bytes of each slot's audit log

_REPORT_INTERVAL_S: Final = 1.0  # Sizes change all the time, and a report goes to every broker.


class AuditBudget:
    """What one broker knows of the sizes of all logs."""

    def __init__(self) -> None:
        self.report: SlotSizes = {}  # for the other brokers
        self._ascending_sizes: list[int] = []
        self._total_bytes = 0
        self._next_report_s = -math.inf

    def update(self, own: SlotSizes, of_peers: Iterable[SlotSizes]) -> None:
        """Take the present sizes. A moving slot can be in two reports, and counts once."""
        sizes: SlotSizes = {}
        for report in (*of_peers, own):
            sizes.update(report)
        self._ascending_sizes = sorted(sizes.values())
        self._total_bytes = sum(self._ascending_sizes)

    def publish(self, own: SlotSizes, now_s: float) -> None:
        """Make these sizes the next report, unless the last one is too recent."""
        if now_s >= self._next_report_s:
            self._next_report_s = now_s + _REPORT_INTERVAL_S
            self.report = {slot: size for slot, size in own.items() if size}

    def log_bytes_max(self, budget_bytes: int) -> int:
        """Return the size to which each log must be cut, so that all fit into the budget."""
        if self._total_bytes <= budget_bytes:
            return budget_bytes
        bytes_left, logs_left = budget_bytes, len(self._ascending_sizes)
        for size in self._ascending_sizes:
            if size * logs_left > bytes_left:
                break
            bytes_left -= size
            logs_left -= 1
        return bytes_left // logs_left
