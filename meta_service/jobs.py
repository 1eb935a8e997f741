"""Lists the work that the shards still need, and why it waits (docs/design/cluster.md#jobs).

The list is only for operators: nothing acts on it. This module is pure logic; callers pass the
time.

The list follows from the difference between the view and the plan, so it also has the jobs that
have not begun. The reports of the brokers add the progress of copies, and the reasons that only
they know.
"""

import math
from collections.abc import Container, Iterator, Sequence
from typing import Final, NamedTuple

from meta_service.api.jobs import COPY, DELETION, HAND_OVER, MERGE, MOVE, SPLIT, new_job
from meta_service.api.shard_plan import ShardPlan, follows_plan
from meta_service.api.shards import shard_of
from meta_service.api.slow_brokers import lagging_replicas
from meta_service.api.v1 import meta_pb2 as meta
from meta_service.change import View
from meta_service.replacements import Replacements, has_drained_replica
from meta_service.targets import move_to

UPDATE_S: Final = 1.0  # between two lists
REPORT_S: Final = 5.0  # a broker reports each second; older reports say nothing about the present

_Key = tuple[int, int, str, str]  # the first and the last slot, the kind and the broker


class Situation(NamedTuple):
    """Everything from which the jobs are derived."""

    view: View
    plan: ShardPlan
    kept: Container[int]  # the slots that must stay with their leader
    full: Container[str]  # the brokers with a full disk
    unlinked: Container[str] = ()  # the brokers that lack a link to a leader
    replacements: Replacements | None = None
    slow_brokers: Sequence[meta.SlowBroker] = ()


class Jobs:
    """Keeps the latest list of jobs in `current`. A new meta leader counts idle times from zero."""

    def __init__(self) -> None:
        self.current: list[meta.Job] = []
        self._reports: dict[str, tuple[float, list[meta.Job]]] = {}  # by broker, with their time
        self._progress: dict[_Key, tuple[int, float]] = {}  # the most bytes so far, and since when
        self._is_outdated = False
        self._updated_s = -math.inf

    def on_report(self, node: str, jobs: list[meta.Job], now_s: float) -> None:
        """Record the jobs that a broker has reported."""
        self._is_outdated |= bool(jobs)
        self._reports[node] = now_s, jobs

    def is_due(self, now_s: float, *, has_changed: bool) -> bool:
        """Whether the caller should `update`, which a cluster at rest never needs.

        `has_changed` says whether the view has changed since the last call.
        """
        self._is_outdated |= has_changed
        return (self._is_outdated or bool(self.current)) and now_s >= self._updated_s + UPDATE_S

    def update(self, situation: Situation, now_s: float) -> None:
        """Derive the jobs from the view and the plan, and add what the brokers have reported."""
        self._is_outdated, self._updated_s = False, now_s
        self._reports = {
            node: (reported_s, jobs)
            for node, (reported_s, jobs) in self._reports.items()
            if now_s - reported_s <= REPORT_S
        }
        reported = {_key(job): job for _, jobs in self._reports.values() for job in jobs}
        derived = [job for shard in situation.view.shards() for job in _jobs_of(shard, situation)]
        merged = [reported.get(_key(job), job) for job in derived]
        # A merge is listed only if something holds it up. Only the brokers know of deletions.
        self.current = [job for job in merged if job.kind != MERGE or job.reason]
        self.current += [job for job in reported.values() if job.kind == DELETION]
        self._count_idle_times(now_s)

    def _count_idle_times(self, now_s: float) -> None:
        """Set how long each job has made no progress.

        A copy that begins again makes none until it has passed its earlier position.
        """
        earlier, self._progress = self._progress, {}
        for job in self.current:
            done_bytes, since_s = earlier.get(_key(job), (0, now_s))
            if job.done_bytes > done_bytes or job.is_expected:
                since_s = now_s
            self._progress[_key(job)] = (max(done_bytes, job.done_bytes), since_s)
            job.idle_s = int(now_s - since_s)


def _key(job: meta.Job) -> _Key:
    return job.slot, job.last_slot, job.kind, job.node


def _jobs_of(slot: meta.Slot, situation: Situation) -> Iterator[meta.Job]:
    """Yield the copies that a shard needs, and its next other step.

    A missing leader or a stopped replica is no job, because the status shows those separately.
    """
    view, shard = situation.view, shard_of(slot)
    if not slot.primary:
        return
    missing = lagging_replicas(slot, situation.slow_brokers)
    missing += [name for name in slot.adding if name not in slot.isr]
    for name in missing:
        if name in slot.adding or view.is_serving(name):
            yield new_job(shard, COPY, name, _unfit(name, situation))
    if not (slot.adding or slot.removing):
        if job := _waiting_rebuild(slot, situation) or _next_step(slot, situation):
            yield job
    elif not any(name in missing for name in slot.adding):
        yield new_job(
            shard, MOVE, reason=_lagging(slot) or f"{slot.primary} must hand the shard over"
        )


def _waiting_rebuild(slot: meta.Slot, situation: Situation) -> meta.Job | None:
    """Return the move that will replace the lost replicas of a shard, if it has any."""
    if situation.replacements is None:
        return None
    replacement = situation.replacements.for_lost_replicas(slot)
    if replacement is None:
        return None
    if replacement.obstacle and has_drained_replica(situation.view, slot):
        return None  # the drain moves the shard instead
    if replacement.obstacle:
        return new_job(shard_of(slot), MOVE, reason=replacement.obstacle)
    nodes = ", ".join(replacement.add)
    return new_job(shard_of(slot), MOVE, nodes, "other moves come first", is_expected=True)


def _next_step(slot: meta.Slot, situation: Situation) -> meta.Job | None:
    """Return the split, move, hand-over or merge that a shard needs next, if any."""
    view, plan, shard = situation.view, situation.plan, shard_of(slot)
    if not plan.targets:
        return None
    target = plan.targets[slot.slot]
    drained = [name for name in slot.replicas if view.brokers[name].drain]
    add, remove = move_to(target, slot, view.config)
    if not view.config.rebalance:
        reason = (
            f"{', '.join(drained)} is drained, but automatic moves are off: run `mq9 cluster "
            "rebalance --auto`"
        )
        return new_job(shard, MOVE, reason=reason) if drained else None
    needs_split = follows_plan(view.config) and shard[-1] not in target.slots
    moves_without_split = drained and add
    if needs_split and not moves_without_split:
        return new_job(shard, SPLIT, reason=_lagging(slot))
    if add or remove:
        return _waiting_move(slot, add, situation)
    if not follows_plan(view.config):
        return None
    if to := plan.next_leader(slot):
        return _waiting_hand_over(slot, to, situation)
    # A merge only saves a little work, so it does not call a slow broker back from standby.
    waits_for_standby = bool(_lagging(slot)) and not lagging_replicas(slot, situation.slow_brokers)
    merge = new_job(shard, MERGE, reason=_lagging(slot), is_expected=waits_for_standby)
    return merge if shard != target.slots else None


def _waiting_move(slot: meta.Slot, add: list[str], situation: Situation) -> meta.Job:
    """Return the job of a move that has not begun, with the first reason why.

    The conditions are those of `_planned_moves` and `_start_moves` in controller.py.
    """
    view, shard, nodes = situation.view, shard_of(slot), ", ".join(add)
    reasons = [_unfit(name, situation) for name in add]
    if situation.replacements is not None:
        small = situation.replacements.lacking_space(slot, add)
        reasons += [f"too little disk space on {name}" for name in small]
    if any(
        len(each.isr) < min(view.config.min_in_sync, len(each.replicas)) for each in view.shards()
    ):
        reasons.append("a shard has too few replicas in sync")
    if reason := next(filter(None, reasons), ""):
        return new_job(shard, MOVE, nodes, reason)
    has_memory = situation.plan.is_optional and any(number in situation.kept for number in shard)
    reason = "it has memory mailboxes" if has_memory else "other moves come first"
    return new_job(shard, MOVE, nodes, reason, is_expected=True)


def _waiting_hand_over(slot: meta.Slot, to: str, situation: Situation) -> meta.Job:
    """Return the job of a hand-over. Its wait is expected, because clients are served meanwhile.

    If the leader cannot hand the shard over, its own report replaces this job.
    """
    if any(number in situation.kept for number in shard_of(slot)):
        reason = "it has memory mailboxes"
    else:
        reason = _unfit(to, situation) or f"{to} must be in sync for some time"
    return new_job(shard_of(slot), HAND_OVER, to, reason, is_expected=True)


def _unfit(name: str, situation: Situation) -> str:
    """Return why a broker can take no data; empty if it can."""
    if not situation.view.is_serving(name):
        return f"{name} does not run"
    if name in situation.unlinked:
        return f"{name} lacks a link to a leader"
    return f"the disk of {name} is full" if name in situation.full else ""


def _lagging(slot: meta.Slot) -> str:
    names = [name for name in slot.replicas if name not in slot.isr]
    return f"{', '.join(names)} must be in sync" if names else ""
