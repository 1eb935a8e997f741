"""Finds the brokers for which others wait much longer than for their peers.

This module is pure logic. Callers pass the time; standby.py draws the consequences.

Every commit waits for the slowest member of its in-sync set, so one sick broker delays all shards.
Its heartbeats do not show that: they continue while a disk hangs, and between two freezes. So
brokers measure how long they wait for each other (membership/peer_waits.py), and the meta leader
compares these waits. It does not matter whether a disk, a link or the scheduler causes them.

A broker is *late* while its wait is FACTOR times that of its peers. Being late adds to its *debt*,
the faster the longer the wait, and being on time slowly pays the debt off. A broker becomes *slow*
when its debt is full, and is well again when it has none. A broker whose disk *hangs* gets no
such patience.

Three properties keep this from doing harm:

- All limits compare brokers. If every disk or the whole machine is slow, nobody is.
- One stall of a process, however long, does not fill the debt. A busy broker keeps its shards.
- A pattern of stalls that fills the debt cannot also empty it, so the verdict does not flap.

See docs/design/replication.md#slow-brokers.
"""

import logging
import math
from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass
from statistics import median_high, median_low
from typing import Final

from meta_service.api.v1 import meta_pb2 as meta
from meta_service.change import View
from mq9.common.base.backoff import next_pause
from mq9.common.config.limits import REPLICA_LAG_S_MAX

log = logging.getLogger(__name__)

# When a broker is late. The *excess* is its wait minus that of its peers.
FACTOR: Final = 3.0
EXCESS_S_MIN: Final = 0.025  # Healthy disks and links differ by less.
_WELL_AGAIN: Final = 0.5  # A slow broker is on time only below this fraction of these limits.

# How the debt changes.
SEVERE_S: Final = 0.2  # From this excess on, each second of being late adds a second of debt.
DEBT_S_MAX: Final = 4.5
REPAID_PER_S: Final = 0.15  # So a slow broker needs 30 good seconds.
STALL_DEBT_S_MAX: Final = 3.0  # the most that one stall adds
_REPORT_AGE_S: Final = 1.5  # A wait can be so old when a ping and a heartbeat have brought it here.
SEVERE_DEBT_S: Final = 4.0  # See `Condition.is_severe`.
_HAND_OVER_WAIT_S_MAX: Final = 1.0  # See `Condition.can_hand_over`.

# A broker can be well only because it leads nothing. If it relapses within HOLD_S_MAX, it stays
# slow for at least the first time, and twice as long after each further relapse.
HOLD_S_MIN: Final = 60.0
HOLD_S_MAX: Final = 300.0
# So long must a commit be stuck alone. Heartbeats are not simultaneous, so after a stall of all
# disks, one broker seems to be stuck for a moment longer.
_STUCK_ALONE_S: Final = 1.0
_STEP_S_MAX: Final = 0.5  # A longer gap between two updates is a pause of this process.
_NO_REPORT: Final = meta.HealthReport()


@dataclass(slots=True)
class Condition:
    """What the meta leader has found out about one broker. It outlasts the broker's sessions."""

    debt_s: float = 0.0
    severe_debt_s: float = 0.0  # the part that is from an excess of at least SEVERE_S
    is_slow: bool = False
    is_hung: bool = False  # implies `is_slow`
    is_late: bool = False
    late_s: float = 0.0  # for how long, without a break
    wait_s: float = 0.0  # when it was last late
    peers_wait_s: float = 0.0  # at the same time
    stuck_since_s: float = math.inf
    changed_s: float = -math.inf  # when `is_slow` has last changed
    hold_s: float = 0.0

    @property
    def is_severe(self) -> bool:
        """Whether the broker delays its clients more than an imposed change of leader would."""
        return self.severe_debt_s >= SEVERE_DEBT_S

    @property
    def can_hand_over(self) -> bool:
        """Whether a hand-over, which needs several commits, could end before it times out."""
        return not self.is_severe or self.wait_s < _HAND_OVER_WAIT_S_MAX


class Health:
    """Judges all brokers by the latest heartbeats. A new meta leader begins with an empty one."""

    def __init__(self) -> None:
        self.reports: dict[str, meta.HealthReport] = {}  # of the present sessions
        self.slow: dict[str, Condition] = {}
        self.older_brokers: set[str] = set()  # Their release sends no reports.
        self._heartbeats: dict[str, meta.HeartbeatRequest] = {}
        self._conditions: defaultdict[str, Condition] = defaultdict(Condition)
        self._updated_s = math.inf
        self._has_inherited = False

    def on_heartbeat(self, request: meta.HeartbeatRequest) -> None:
        """Keep a broker's report. The first one also has the verdicts of the previous leader."""
        self._heartbeats[request.node] = request
        if self._has_inherited:
            return
        self._has_inherited = True
        for each in request.health.slow_brokers:
            self._conditions[each.node] = Condition(
                DEBT_S_MAX, is_slow=True, wait_s=each.wait_s, peers_wait_s=each.peers_wait_s
            )

    @property
    def wants_probes(self) -> bool:
        """Whether idle brokers must measure their disks, as a verdict may rest on old times."""
        return any(each.is_late for each in self._conditions.values())

    def update(self, view: View, now_s: float) -> None:
        """Judge all brokers. Call this a few times a second."""
        passed_s = min(max(now_s - self._updated_s, 0.0), _STEP_S_MAX)
        self._updated_s = now_s
        for name in (self._conditions.keys() | self._heartbeats.keys()) - view.brokers.keys():
            self._conditions.pop(name, None)
            self._heartbeats.pop(name, None)
        self.reports = {
            name: heartbeat.health
            for name, heartbeat in self._heartbeats.items()
            if view.has_session(name, heartbeat.incarnation)
        }
        self.older_brokers = {
            name for name in self.reports if not self._heartbeats[name].HasField("health")
        }
        waits_s = _waits_of(self.reports)
        for name in sorted({*waits_s, *self._conditions}):
            condition, report = self._conditions[name], self.reports.get(name, _NO_REPORT)
            wait_s = waits_s.get(name, 0.0)
            peers_waits_s = [waits_s[peer] for peer in report.waits_s if peer in waits_s]
            # A broker that cannot be compared is on time.
            _compare(condition, wait_s, median_high(peers_waits_s or [wait_s]), passed_s)
            _judge(name, condition, report, now_s)
        self.slow = {
            name: condition
            for name, condition in sorted(self._conditions.items())
            if condition.is_slow and view.is_serving(name)
        }


def _waits_of(reports: Mapping[str, meta.HealthReport]) -> dict[str, float]:
    """Return how long others wait for each broker that somebody has measured.

    The lower median ignores a sick observer, to whom all others seem slow. A broker's own report of
    a stuck commit counts too, because it is newer than what the others know.
    """
    observed: defaultdict[str, list[float]] = defaultdict(list)
    for report in reports.values():
        for name, wait_s in report.waits_s.items():
            observed[name].append(wait_s)
    return {
        name: max(median_low(observed[name]), reports[name].stuck_s)
        for name in sorted(observed.keys() & reports.keys())
    }


def _compare(condition: Condition, wait_s: float, peers_wait_s: float, passed_s: float) -> None:
    """Decide whether a broker is late now, and change its debt for the time that has passed."""
    excess_s = wait_s - peers_wait_s
    tolerated_s = max(EXCESS_S_MIN, (FACTOR - 1) * peers_wait_s)
    condition.is_late = excess_s > tolerated_s * (_WELL_AGAIN if condition.is_slow else 1.0)
    repaid_s = passed_s * REPAID_PER_S
    if excess_s < SEVERE_S or not condition.is_late:
        condition.severe_debt_s = max(0.0, condition.severe_debt_s - repaid_s)
    if not condition.is_late:
        condition.late_s, condition.debt_s = 0.0, max(0.0, condition.debt_s - repaid_s)
        return

    condition.late_s += passed_s
    condition.wait_s, condition.peers_wait_s = wait_s, peers_wait_s
    # A wait that is as long as the whole time of being late began with it, and is one stall.
    is_one_stall = wait_s + _REPORT_AGE_S >= condition.late_s
    if is_one_stall and condition.late_s > STALL_DEBT_S_MAX:
        return
    condition.debt_s += passed_s * min(1.0, excess_s / SEVERE_S)
    if excess_s >= SEVERE_S:
        condition.severe_debt_s = min(condition.severe_debt_s + passed_s, DEBT_S_MAX)


def _judge(name: str, condition: Condition, report: meta.HealthReport, now_s: float) -> None:
    """Decide whether a broker is slow or hung, after `_compare` has updated its debt."""
    # A takeover of many agents stops their shards for a while. A short illness is not worth that.
    full_debt_s = DEBT_S_MAX + report.takeover_s
    was_hung, condition.is_hung = condition.is_hung, _is_hung(condition, report, now_s)
    if condition.is_hung and not was_hung:
        log.warning("the disk of %s hangs: a commit has run for %.1f s", name, report.stuck_s)

    if not condition.is_slow and (condition.is_hung or condition.debt_s >= full_debt_s):
        is_relapse = now_s < condition.changed_s + HOLD_S_MAX
        next_hold_s = next_pause(condition.hold_s, HOLD_S_MIN, HOLD_S_MAX)
        condition.hold_s = next_hold_s if is_relapse else 0.0
        condition.is_slow, condition.changed_s = True, now_s
        log.warning(
            "%s is slow: others wait %.3f s for it, and %.3f s for its peers",
            name,
            condition.wait_s,
            condition.peers_wait_s,
        )
    if not condition.is_slow:
        return
    condition.debt_s = min(condition.debt_s, DEBT_S_MAX)
    if not condition.debt_s and now_s >= condition.changed_s + condition.hold_s:
        condition.is_slow, condition.changed_s = False, now_s
        log.info("%s is as fast as its peers again", name)


def _is_hung(condition: Condition, report: meta.HealthReport, now_s: float) -> bool:
    """Whether the broker's commits take longer than a leader would wait for a replica.

    Only an unfinished commit proves that. One that has ended may have spanned a freeze.
    """
    is_stuck_alone = condition.is_late and report.stuck_s > 0
    condition.stuck_since_s = min(condition.stuck_since_s, now_s) if is_stuck_alone else math.inf
    if condition.is_hung:
        return condition.is_late and condition.wait_s >= REPLICA_LAG_S_MAX
    has_lasted = now_s >= condition.stuck_since_s + _STUCK_ALONE_S
    return has_lasted and report.stuck_s >= REPLICA_LAG_S_MAX
