"""Counts tasks by their outcome, and by who has given them to which mailbox.

The counts exist only in memory, and cover about the last FLOWS_SPAN_S. This span is divided into
intervals with counts of their own, so that old counts can be dropped as a whole.
"""

from collections import Counter
from collections.abc import Callable, Iterable
from heapq import nlargest
from typing import TYPE_CHECKING, Final

import msgspec

from broker_node.base.counters import Counters
from mq9.common.base.shares import share_of_one
from mq9.common.config.limits import FLOWS_MAX, FLOWS_SPAN_S
from mq9.protocol.task_states import ENDED, OUTCOMES, TaskState

if TYPE_CHECKING:
    from broker_node.mailbox.model import Mailbox
    from broker_node.mailbox.state.task_record import TaskRecord

READ_FLOWS: Final = b"$mq9.IN.TASK.FLOWS"
STATES: Final = tuple(state.value for state in (TaskState.SUBMITTED, *OUTCOMES))
_INTERVALS: Final = 6
_INTERVAL_MS: Final = FLOWS_SPAN_S * 1000 // _INTERVALS

_Key = tuple[bytes, str, int]  # The first three fields of a `Flow`.


class Flow(msgspec.Struct, array_like=True):
    """The tasks from one source to one mailbox.

    Brokers send it to each other: append fields with defaults.
    """

    parent: bytes  # The address of the parents' mailbox; empty for tasks without a parent.
    user: str  # The sender of tasks without a parent, if there is access control.
    mailbox: int
    address: bytes
    agent: str
    since_ms: int
    counts: dict[str, int]  # By the names in STATES. An earlier release may know fewer.


class FlowReport(msgspec.Struct, array_like=True):
    """The flows of one broker or of several, the busiest first."""

    flows: list[Flow] = []
    is_partial: bool = False


OnFlows = Callable[[FlowReport], None]


def total_flows(reports: Iterable[FlowReport]) -> FlowReport:
    """Return the sum of several reports, without changing them."""
    sums: dict[_Key, Flow] = {}
    is_partial = False
    for report in reports:
        is_partial |= report.is_partial
        for flow in report.flows:
            key = flow.parent, flow.user, flow.mailbox
            known = sums.setdefault(key, flow)
            if known is flow:
                continue
            counts = {
                state: known.counts.get(state, 0) + flow.counts.get(state, 0) for state in STATES
            }
            since_ms = min(known.since_ms, flow.since_ms)
            sums[key] = msgspec.structs.replace(flow, since_ms=since_ms, counts=counts)
    busiest = nlargest(FLOWS_MAX, sums.values(), key=lambda flow: sum(flow.counts.values()))
    return FlowReport(busiest, is_partial or len(sums) > FLOWS_MAX)


class Flows:
    """The flows of one broker. All partitions share them, so they stay when a slot moves."""

    def __init__(self, counters: Counters) -> None:
        self._counters = counters
        self._intervals: dict[int, FlowReport] = {}  # By the number of the interval.
        # The number of the latest interval, its flows, and how many of them each account has.
        self._number = -1
        self._flows: dict[_Key, Flow] = {}
        self._by_account: Counter[str] = Counter()

    def add(self, mailbox: Mailbox, record: TaskRecord, *, begins: bool) -> None:
        """Count a task if its new event begins or ends it."""
        counters, opening, state = self._counters, record.opening, record.state
        ends = state in ENDED
        if not (begins or ends):
            return
        if state == "completed":
            counters.tasks_completed += 1
        elif ends:
            counters.tasks_failed += state == "failed"
            counters.tasks_rejected += state == "rejected"
            counters.tasks_canceled += state == "canceled"
        if record.updated_ms // _INTERVAL_MS > self._number:
            self._begin(record.updated_ms // _INTERVAL_MS)
        parent = opening.ancestors[-1][0] if opening.ancestors else b""
        user = "" if parent or opening.author is None else opening.author.name
        key = parent, user, mailbox.id
        if key in self._flows or self._open(key, mailbox, record.updated_ms):
            counts = self._flows[key].counts
            counts["submitted"] += begins
            if ends:
                counts[state] += 1

    def _begin(self, number: int) -> None:
        """Begin a new interval, and drop those that have left the span."""
        self._intervals = {
            each: report for each, report in self._intervals.items() if each > number - _INTERVALS
        }
        self._intervals[number] = FlowReport()
        self._number, self._flows, self._by_account = number, {}, Counter()

    def _open(self, key: _Key, mailbox: Mailbox, now_ms: int) -> bool:
        """Add a flow, if the account of the mailbox has capacity for it."""
        report, account = self._intervals[self._number], mailbox.definition.account
        own = self._by_account[account]
        if own >= share_of_one(FLOWS_MAX, len(self._flows) - own):
            report.is_partial = True
            return False
        self._by_account[account] += 1
        self._flows[key] = Flow(
            *key, mailbox.address, mailbox.definition.agent, now_ms, dict.fromkeys(STATES, 0)
        )
        report.flows.append(self._flows[key])
        return True

    def report(self, now_ms: int) -> FlowReport:
        oldest = now_ms // _INTERVAL_MS - _INTERVALS + 1
        return total_flows(each for number, each in self._intervals.items() if number >= oldest)
