"""Decides when a missing broker counts as lost, and reports what happens to its replicas.

A broker is *missing* while it has replicas but no session, or while its full disk keeps it out of
an in-sync set. After `rebuild_after_s`, the meta leader declares it *lost*. The plan then omits it,
and the controller replaces its replicas (replacements.py). Pure logic; callers pass the time. See
docs/design/cluster.md#replica-rebuilds.
"""

import logging
import math
from collections.abc import Container
from typing import Final

from meta_service.api.data_brokers import data_brokers
from meta_service.api.missing_brokers import BLOCKED, DONE, OFF, RUNNING, WAITING
from meta_service.api.shard_plan import ShardPlan
from meta_service.api.v1 import meta_pb2 as meta
from meta_service.api.v1 import raft_pb2 as pb
from meta_service.change import View
from meta_service.replacements import UNCOUNTED, Replacements, lost_brokers
from mq9.common.config.features import FULL_BROKERS, HISTORY_CENSUS, REPLICA_REBUILDS
from mq9.common.config.limits import REBUILD_MISSING_FRACTION

log = logging.getLogger(__name__)

UPDATE_S: Final = 1.0  # between two updates while a broker is missing
PAUSE_S: Final = 5.0  # a longer time between two updates means that this process was paused


class ReplicaRebuilds:
    """What one meta leader knows of the missing brokers. A new leader counts from zero."""

    def __init__(self) -> None:
        self.reports: list[meta.MissingBroker] = []
        # None while no broker is missing or lost
        self.replacements: Replacements | None = None
        self.wants_census = False  # The leaders should report the history of their slots.
        self._heartbeats: dict[str, meta.HeartbeatRequest] = {}
        # by incarnation, so that the time begins again after each return of a broker
        self._missing_s: dict[int, float] = {}
        self._counted_until_s = -math.inf
        self._due_s = math.inf

    def on_heartbeat(self, request: meta.HeartbeatRequest) -> None:
        previous = self._heartbeats.get(request.node)
        if request.disk_full and not (previous and previous.disk_full):
            self._due_s = -math.inf
        self._heartbeats[request.node] = request

    def skip_time(self, now_s: float) -> None:
        """Do not count the time until now, because no broker could have registered."""
        self._counted_until_s = now_s

    def is_due(self, now_s: float) -> bool:
        """Whether the caller must `update` although the view is the same."""
        return now_s >= self._due_s

    def update(
        self, view: View, plan: ShardPlan, unlinked: Container[str], now_s: float
    ) -> list[pb.MetaCommand]:
        """Count the time, renew `reports` and `replacements`, and return what to propose."""
        self._heartbeats = {
            name: each for name, each in self._heartbeats.items() if view.is_serving(name)
        }
        counted = data_brokers(view.brokers.values(), view.slots.values())
        stopped = [view.brokers[name] for name in sorted(counted) if not view.is_serving(name)]
        # The absence of a drained broker is intended, so it is no sign of a wider fault.
        missing = [broker for broker in stopped if not broker.drain]
        are_many = _are_many(len(missing), len(counted))
        # Many full disks mean that the cluster has too much data, which no move can change.
        full = self._left_out_brokers(view)
        if _are_many(len(missing) + len(full), len(counted)):
            full = []
        # During a restart of the whole cluster, the time must not run out for the last broker.
        self._count_time([] if are_many else [*missing, *full], now_s)

        absent = _brokers_to_report(view, full)
        self._plan_census(view, has_full_brokers=bool(full))
        if not absent:
            has_full_disks = any(each.disk_full for each in self._heartbeats.values())
            self.reports, self.replacements = [], None
            self._due_s = now_s + UPDATE_S if has_full_disks else math.inf
            return []

        obstacle = _obstacle_in_config(view.config)
        if not obstacle and are_many:
            obstacle = f"{len(missing)} of {len(counted)} brokers are missing at once; start them"
        self.replacements = Replacements(view, plan, self._heartbeats, unlinked, obstacle)
        self._due_s = now_s + UPDATE_S

        reports: list[meta.MissingBroker] = []
        commands: list[pb.MetaCommand] = []
        for broker in absent:
            report, can_start = self._assess(view, broker, self.replacements, are_many=are_many)
            reports.append(report)
            # A drain needs no mark, so that cancelling it ends the rebuild.
            if can_start and not (broker.is_lost or broker.drain):
                lost = pb.DeclareLost(node=broker.id, incarnation=broker.incarnation)
                lost.is_full = view.is_serving(broker.id)
                commands.append(pb.MetaCommand(declare_lost=lost))
        self._log_changes(reports)
        self.reports = reports
        return commands

    def _left_out_brokers(self, view: View) -> list[meta.Broker]:
        """Return the running brokers that have a full disk, and a replica that is not in sync."""
        if view.config.feature_level < FULL_BROKERS:
            return []
        return [
            view.brokers[name]
            for name, heartbeat in self._heartbeats.items()
            if heartbeat.disk_full
            and any(name in shard.replicas and name not in shard.isr for shard in view.shards())
        ]

    def _plan_census(self, view: View, *, has_full_brokers: bool) -> None:
        """Decide whether the leaders count. That reads all history, so a restart must not cause it.

        A census also lets history give way on a full disk, which can save its broker.
        """
        after_s = view.config.rebuild_after_s
        is_near = bool(lost_brokers(view)) or any(
            0 < after_s <= 2 * missing_s for missing_s in self._missing_s.values()
        )
        lacks_space = self.replacements is not None and self.replacements.needs_census
        has_work = any(report.rebuild != DONE for report in self.reports) or any(
            shard.adding for shard in view.shards()
        )
        is_needed = lacks_space or has_full_brokers or (self.wants_census and has_work)
        self.wants_census = is_near and is_needed and view.config.feature_level >= HISTORY_CENSUS

    def _count_time(self, missing: list[meta.Broker], now_s: float) -> None:
        """Add the time since the last call for these brokers, and reset it for all others."""
        elapsed_s = now_s - self._counted_until_s
        if elapsed_s > PAUSE_S:
            elapsed_s = 0.0
        self._counted_until_s = now_s
        earlier, self._missing_s = self._missing_s, {}
        for broker in missing:
            number = broker.incarnation
            self._missing_s[number] = earlier[number] + elapsed_s if number in earlier else 0.0

    def _assess(
        self, view: View, broker: meta.Broker, replacements: Replacements, *, are_many: bool
    ) -> tuple[meta.MissingBroker, bool]:
        """Return the report about a broker, and whether one of its shards can be rebuilt now."""
        name, after_s = broker.id, view.config.rebuild_after_s
        missing_s = self._missing_s.get(broker.incarnation, 0.0)
        is_overdue = name in lost_brokers(view) or missing_s >= after_s
        shards = [shard for shard in view.shards() if name in shard.replicas]
        unmoved = [shard for shard in shards if name not in shard.removing]
        obstacles = [replacements.obstacle_if_lost(shard, name) for shard in unmoved]
        obstacle = _first_known(obstacles)
        is_running = view.is_serving(name)

        if not shards and is_running:
            state, text = DONE, "are rebuilt, because its disk was full: add space, and restart it"
        elif not shards:
            state, text = DONE, f"are rebuilt: start it, or run `mq9 cluster forget {name}`"
        elif not after_s:
            state, text = OFF, f"are not rebuilt: {_obstacle_in_config(view.config)}"
        elif obstacle:
            state = BLOCKED if is_overdue or are_many else WAITING
            which = "" if all(obstacles) else "all "
            text = f"cannot {which}be rebuilt: {obstacle}"
        elif is_overdue:
            state, text = RUNNING, f"are being rebuilt (shards left: {len(shards)})"
        else:
            condition = "full" if is_running else "missing"
            state, text = WAITING, f"will be rebuilt once it has been {condition} for {after_s} s"

        report = meta.MissingBroker(
            node=name,
            rebuild=state,
            text=f"the replicas of {name} {text}",
            missing_s=int(missing_s),
        )
        return report, is_overdue and not all(obstacles)

    def _log_changes(self, reports: list[meta.MissingBroker]) -> None:
        known = {(each.rebuild, each.text) for each in self.reports}
        for report in reports:
            if (report.rebuild, report.text) not in known:
                level = logging.WARNING if report.rebuild in {RUNNING, BLOCKED} else logging.INFO
                log.log(level, "%s", report.text)


def _are_many(missing_count: int, broker_count: int) -> bool:
    return missing_count > 1 and missing_count >= REBUILD_MISSING_FRACTION * broker_count


def _brokers_to_report(view: View, full: list[meta.Broker]) -> list[meta.Broker]:
    """The stopped brokers that have replicas, the full ones, and those that were declared lost."""
    replicas = {name for shard in view.shards() for name in shard.replicas}
    return [
        broker
        for name, broker in sorted(view.brokers.items())
        if broker.is_lost or broker in full or (broker.state == meta.FENCED and name in replicas)
    ]


def _first_known(obstacles: list[str]) -> str:
    """Return the first obstacle other than a missing count, or an empty string."""
    return next((each for each in obstacles if each not in ("", UNCOUNTED)), "")


def _obstacle_in_config(config: meta.ClusterConfig) -> str:
    """Why the configuration permits no rebuild; empty if it does."""
    if not config.rebuild_after_s:
        return "automatic rebuilds are off; see `mq9 cluster rebuild-after --help`"
    if config.feature_level < REPLICA_REBUILDS:
        return "not all brokers and meta nodes have been upgraded"
    if not config.rebalance:
        return "automatic moves are off; run `mq9 cluster rebalance --auto`"
    return ""
