"""Decides which shards their leaders should hand over, split or merge.

The meta leader keeps this work in memory. Each broker asks for its part, and does it without
disturbing its clients (docs/design/cluster.md#hand-over). This module is pure logic; callers pass
the time.

A shard gets another leader in one of two ways:

- In a *hand-over*, the old leader prepares the change, and then requests it itself.
- An *imposed* transfer is a command of the meta leader, of which the old leader learns afterwards.

A change for balance alone is a hand-over, or waits. Some changes are *required*, because the leader
is drained, removed, slow, or cut from other brokers. If the leader cannot hand such a shard over,
or does not do so in time, the caller imposes the transfer.

A broker *keeps* a slot that it does not want to hand over, such as one with memory mailboxes.

Only brokers that have been in sync for some time get shards, so a broker that restarts again and
again attracts none. An operator can waive this wait. A split or a merge has no deadline: every
reply contains it while it is wanted.
"""

import math
from collections import Counter
from collections.abc import Container, Iterable
from dataclasses import dataclass, field
from typing import Final

from meta_service.api.jobs import stalled_text
from meta_service.api.shard_plan import ShardPlan, follows_plan
from meta_service.api.shards import shard_of
from meta_service.api.summary import balancing_transfers
from meta_service.api.v1 import meta_pb2 as meta
from meta_service.change import View
from meta_service.cuts import Cuts
from meta_service.health import Health
from meta_service.jobs import Jobs
from meta_service.replica_rebuilds import ReplicaRebuilds
from meta_service.shapes import reshapes
from meta_service.targets import can_take_replicas
from mq9.common.base.backoff import pause_after

SHARDS_PER_BROKER: Final = 8  # how many shards a broker is asked to hand over at a time
QUIET_S: Final = 10.0  # how long a broker must have been in sync before it gets slots
QUIET_S_MAX: Final = 600.0  # the longest such wait, after repeated restarts
STABLE_S: Final = 600.0  # a session that lasted this long proves that the broker is stable
SILENT_S: Final = 5.0  # a broker that has not asked for this time hands no slots over
HAND_OVER_S: Final = 5.0  # a broker that has not handed a slot over in this time does not do it
KEPT_S: Final = 60.0  # how long a shard is left alone after such a failure
CHOSEN_S: Final = 60.0  # how long a shard stays at a leader that an operator has chosen
REQUEST_S: Final = 120.0  # how long the request of an operator is valid
CHECK_S: Final = 1.0  # between two checks while a shard or a broker waits


@dataclass(slots=True)
class _Member:
    """What the balancer knows about one incarnation of a broker."""

    incarnation: int
    since_s: float  # when this incarnation registered, or this node began to lead
    in_sync_since_s: float  # infinite while the broker is not in sync
    restarts: int = 0  # since the last session that was stable
    asked_s: float = float("-inf")  # the last time that it asked for its plan
    kept: frozenset[int] | None = None  # the slots that it keeps; None until it has asked
    is_full: bool = False  # whether its disk was full when it last asked

    @property
    def quiet_s(self) -> float:
        """How long the broker must be in sync before it gets slots."""
        return pause_after(self.restarts, QUIET_S, QUIET_S_MAX)


@dataclass(slots=True)
class _HandOver:
    """A shard that its leader is to hand over."""

    shard: meta.Slot
    to: str
    is_required: bool  # not only for balance
    since_s: float | None = None  # when the leader learned of it
    # An operator has asked for it. The leader then tries also a shard that it would rather keep.
    is_by_operator: bool = False


@dataclass(slots=True)
class Balancer:
    """The work that the meta leader has planned. A new leader begins with an empty balancer."""

    # Counts how often a broker has reported other kept slots, or another state of its disk.
    kept_changes: int = 0
    jobs: Jobs = field(default_factory=Jobs)
    cuts: Cuts = field(default_factory=Cuts)
    health: Health = field(default_factory=Health)
    slow_brokers: list[meta.SlowBroker] = field(default_factory=list)  # for brokers and operators
    rebuilds: ReplicaRebuilds = field(default_factory=ReplicaRebuilds)
    _members: dict[str, _Member] = field(default_factory=dict)
    # The brokers that are about to ask for their work, and until when this is assumed.
    _expected_until_s: dict[str, float] = field(default_factory=dict)
    _planned: dict[int, _HandOver] = field(default_factory=dict)  # by the shard's first slot
    # The shards that were not handed over in time, and until when they are left alone.
    _failed_until_s: dict[int, float] = field(default_factory=dict)
    # The shards whose leader an operator has chosen, by first slot and the epoch of that leader.
    _chosen_until_s: dict[tuple[int, int], float] = field(default_factory=dict)
    _reshapes: dict[str, list[meta.Reshape]] = field(default_factory=dict)  # by leader
    _requested_until_s: float = float("-inf")  # the end of an operator's `balance_now`
    _next_check_s: float = float("-inf")

    # --- Requests ---------------------------------------------------------------------------------

    def on_request(self, request: meta.HandOverRequest, now_s: float) -> meta.HandOverReply:
        """Record what a broker reports, and return its hand-overs, splits and merges."""
        member = self._members.get(request.node)
        if member is None or member.incarnation != request.incarnation:
            # The first request of a new broker can come before the update that adds it.
            self.expect([request.node], now_s)
            return meta.HandOverReply()
        self.jobs.on_report(request.node, list(request.jobs), now_s)
        kept = frozenset(request.kept)
        if (kept, request.is_full) != (member.kept, member.is_full):
            self.kept_changes += 1
        member.asked_s, member.kept, member.is_full = now_s, kept, request.is_full
        hand_overs = [
            each
            for each in self._planned.values()
            if each.shard.primary == request.node
            and (each.is_by_operator or not self._kept_of(each.shard))
        ]
        # The transfers of an operator come first, because the command waits only for seconds.
        hand_overs.sort(key=lambda each: not each.is_by_operator)
        reply = meta.HandOverReply(
            reshapes=self._reshapes.get(request.node, ()), stalled=stalled_text(self.jobs.current)
        )
        for planned in hand_overs[:SHARDS_PER_BROKER]:
            if planned.since_s is None:
                planned.since_s = now_s
            reply.slots.add(
                slot=planned.shard.slot,
                epoch=planned.shard.epoch,
                to=planned.to,
                is_required=planned.is_required,
            )
        return reply

    def expect(self, names: Iterable[str], now_s: float) -> None:
        """Let the transfers of an operator wait for these brokers, which will ask soon."""
        self._expected_until_s = {
            name: until_s for name, until_s in self._expected_until_s.items() if now_s < until_s
        }
        self._expected_until_s.update(dict.fromkeys(names, now_s + SILENT_S))

    def on_heartbeat(self, request: meta.HeartbeatRequest, now_s: float) -> bool:
        """Let a heartbeat stand for an empty request with an empty reply. Return whether it does.

        If it does not, the broker asks for its plan.
        """
        member = self._members.get(request.node)
        if not request.awaits_plan or member is None or member.incarnation != request.incarnation:
            return False
        is_report_known = member.kept == frozenset() and not member.is_full
        is_anything_planned = bool(self._planned or self._reshapes or self.jobs.current)
        if not is_report_known or is_anything_planned:
            return False
        member.asked_s = now_s
        return True

    def on_transfer(self, slot: meta.Slot, now_s: float) -> None:
        """Note a requested transfer. If it was not planned, balancing will not undo it at once."""
        first = shard_of(slot).start
        if first not in self._planned:
            self._chosen_until_s[first, slot.epoch + 1] = now_s + CHOSEN_S

    def plan_transfer(self, view: View, transfer: meta.TransferPrimary, now_s: float) -> bool:
        """Plan the transfer of an operator as a hand-over.

        If this returns False, the caller proposes the transfer. The state machine then imposes it,
        or rejects it with the reason.
        """
        slot = view.slots[transfer.slot]
        is_current = (slot.epoch, slot.ver) == (transfer.epoch, transfer.ver)
        is_follower = transfer.to in slot.isr and transfer.to != slot.primary
        if not (is_current and is_follower and view.is_serving(transfer.to)):
            return False
        if not self._will_ask(slot.primary, now_s):
            return False
        shard = view.slots[shard_of(slot).start]
        self._planned[shard.slot] = _HandOver(
            shard, transfer.to, is_required=True, is_by_operator=True
        )
        self._chosen_until_s[shard.slot, shard.epoch + 1] = now_s + CHOSEN_S
        return True

    def may_be_kept(self, view: View) -> set[int]:
        """Return the kept slots, and all slots of the leaders that have not named theirs yet."""
        asked = {each.incarnation for each in self._members.values() if each.kept is not None}
        known = {name for name, broker in view.brokers.items() if broker.incarnation in asked}
        slots: set[int] = set()
        for shard in view.shards():
            slots.update(self._kept_of(shard) if shard.primary in known else shard_of(shard))
        return slots

    def kept(self, view: View) -> set[int]:
        """Return the slots that their leaders keep."""
        return {slot for shard in view.shards() for slot in self._kept_of(shard)}

    def full_brokers(self) -> set[str]:
        """Return the brokers that have no space for new messages."""
        return {name for name, member in self._members.items() if member.is_full}

    def _kept_of(self, shard: meta.Slot) -> frozenset[int]:
        member = self._members.get(shard.primary)
        if member is None or not member.kept:
            return frozenset()
        return member.kept.intersection(shard_of(shard))

    def balance_now(self, now_s: float) -> None:
        """Balance the leaders at an operator's request, despite recent restarts and failures."""
        self._requested_until_s = now_s + REQUEST_S
        self._next_check_s = now_s
        self._failed_until_s.clear()
        self._chosen_until_s.clear()

    def hand_over(self, slot: meta.Slot, to: str, now_s: float) -> bool:
        """Plan a required hand-over. Return False if the caller must impose the transfer."""
        if not self._can_hand_over(slot, now_s):
            return False
        planned = self._planned.get(slot.slot)
        if planned is None or planned.shard.epoch != slot.epoch or not planned.is_required:
            self._planned[slot.slot] = _HandOver(slot, to, is_required=True)
        return True

    # --- Time -------------------------------------------------------------------------------------

    def update(
        self, view: View, plan: ShardPlan, now_s: float, *, has_changed: bool = True
    ) -> list[meta.TransferPrimary]:
        """Plan the next work. Call this a few times a second.

        `has_changed` says whether the view or `kept_changes` differs from the last call. Returns
        the transfers to impose: an operator has asked for balance, and their leaders do not help.
        """
        self._drop_finished(view, now_s)
        if not has_changed and now_s < self._next_check_s:
            return []
        self._update_members(view, now_s)
        self._failed_until_s = {
            slot: until_s for slot, until_s in self._failed_until_s.items() if now_s < until_s
        }
        self._chosen_until_s = {
            key: until_s for key, until_s in self._chosen_until_s.items() if now_s < until_s
        }
        wanted = self._wanted_leaders(view, plan, now_s)
        changes = self._balance(wanted, now_s)
        self._plan_reshapes(view, plan)
        deadlines = [*self._failed_until_s.values(), *self._chosen_until_s.values()]
        deadlines += [member.in_sync_since_s + member.quiet_s for member in self._members.values()]
        if wanted or self._planned:
            deadlines.append(now_s + CHECK_S)
        self._next_check_s = min((each for each in deadlines if each > now_s), default=math.inf)
        return changes

    def _plan_reshapes(self, view: View, plan: ShardPlan) -> None:
        """List the splits and merges for each leader, except for shards that it is to hand over."""
        self._reshapes = {}
        if not follows_plan(view.config):
            return
        for reshape in reshapes(view, plan, self.kept(view)):
            if not any(each.slot in self._planned for each in reshape.shards):
                leader = view.slots[reshape.shards[0].slot].primary
                self._reshapes.setdefault(leader, []).append(reshape)

    def _drop_finished(self, view: View, now_s: float) -> None:
        """Forget the hand-overs that are done, overdue or no longer possible."""
        for number, planned in list(self._planned.items()):
            slot = view.slots.get(number)
            if slot is None or slot.epoch != planned.shard.epoch:
                del self._planned[number]
                continue
            can_successor_lead = planned.to in slot.isr and view.is_serving(planned.to)
            if not can_successor_lead:
                del self._planned[number]
            elif planned.since_s is not None and now_s - planned.since_s > HAND_OVER_S:
                del self._planned[number]
                # The transfer of an operator is imposed next, and the new leader has not failed.
                if not planned.is_by_operator:
                    self._failed_until_s[number] = now_s + KEPT_S
            elif not self._is_possible(planned, slot, now_s):
                del self._planned[number]

    def _is_possible(self, planned: _HandOver, shard: meta.Slot, now_s: float) -> bool:
        if planned.is_by_operator:
            return self._will_ask(shard.primary, now_s)
        return self._can_hand_over(shard, now_s)

    def _can_hand_over(self, shard: meta.Slot, now_s: float) -> bool:
        has_failed = now_s < self._failed_until_s.get(shard.slot, now_s)
        return self._is_asking(shard.primary, now_s) and not (has_failed or self._kept_of(shard))

    def _is_asking(self, name: str, now_s: float) -> bool:
        """Whether a broker has recently asked for its work, and so can be expected to do it."""
        member = self._members.get(name)
        return member is not None and now_s - member.asked_s < SILENT_S

    def _will_ask(self, name: str, now_s: float) -> bool:
        """Whether a broker asks for its work, or is about to begin."""
        is_expected = now_s < self._expected_until_s.get(name, now_s)
        return is_expected or self._is_asking(name, now_s)

    def _update_members(self, view: View, now_s: float) -> None:
        """Count the restarts of each broker, and how long it has been in sync."""
        lagging = {name for slot in view.shards() for name in slot.replicas if name not in slot.isr}
        for name, broker in view.brokers.items():
            member = self._members.get(name)
            if member is None:
                member = self._members[name] = _Member(broker.incarnation, now_s, now_s)
            elif member.incarnation != broker.incarnation:
                was_stable = now_s - member.since_s >= STABLE_S
                restarts = 1 if was_stable else member.restarts + 1
                member = self._members[name] = _Member(broker.incarnation, now_s, now_s, restarts)
            is_in_sync = (
                name not in lagging and broker.state == meta.ALIVE and not self.cuts.of(name)
            )
            member.in_sync_since_s = min(member.in_sync_since_s, now_s) if is_in_sync else math.inf
        for name in self._members.keys() - view.brokers.keys():
            del self._members[name]

    def _is_ready(self, name: str, now_s: float) -> bool:
        """Whether a broker may get shards."""
        if self.cuts.of(name):
            return False
        if now_s < self._requested_until_s:
            return True
        member = self._members[name]
        return now_s >= member.in_sync_since_s + member.quiet_s

    def _wanted_leaders(
        self, view: View, plan: ShardPlan, now_s: float
    ) -> list[tuple[meta.Slot, str]]:
        """Return the shards that should get another leader, each with that leader.

        The result is empty until the previous batch of hand-overs for balance has ended.
        """
        is_on = view.config.rebalance or now_s < self._requested_until_s
        if not is_on or any(not each.is_required for each in self._planned.values()):
            return []
        shards, full = view.shards(), self.full_brokers()
        fixed = self._fixed(shards)
        movable = [each for each in shards if each.slot not in fixed]
        # Full leaders reject messages, so relieving them comes before balance.
        relieved = [
            (each, to)
            for each in movable
            if (to := _leader_with_space(view, each, full, slow=self.health.slow))
        ]
        if relieved:
            return relieved
        if follows_plan(view.config):
            unfit = full.union(self.health.slow)
            return [
                (each, to) for each in movable if (to := _planned_leader(view, plan, each, unfit))
            ]
        # A broker that has just started is ready soon, so it gets a share. No share is reserved
        # for a broker that restarts again and again.
        names = [
            name
            for name, each in self._members.items()
            if name not in self.health.slow
            and (self._is_ready(name, now_s) or each.quiet_s <= QUIET_S)
        ]
        return balancing_transfers(
            (view.brokers[name] for name in names), view.slots.values(), fixed
        )

    def _fixed(self, shards: list[meta.Slot]) -> set[int]:
        """Return the first slots of the shards that balancing must leave alone for now."""
        fixed = {*self._planned, *self._failed_until_s}
        for shard in shards:
            is_chosen = (shard.slot, shard.epoch) in self._chosen_until_s
            if is_chosen or self._kept_of(shard):
                fixed.add(shard.slot)
        return fixed

    def _balance(
        self, wanted: list[tuple[meta.Slot, str]], now_s: float
    ) -> list[meta.TransferPrimary]:
        """Plan hand-overs for the wanted leaders, and return the transfers to impose instead."""
        is_requested = now_s < self._requested_until_s
        counts: Counter[str] = Counter()
        changes = []
        for slot, to in wanted:
            if not self._is_ready(to, now_s) or counts[slot.primary] == SHARDS_PER_BROKER:
                continue
            if self._can_hand_over(slot, now_s):
                self._planned[slot.slot] = _HandOver(slot, to, is_required=False)
            elif is_requested and now_s - self._members[slot.primary].since_s >= SILENT_S:
                # The leader has had enough time to ask for its work.
                changes.append(
                    meta.TransferPrimary(slot=slot.slot, epoch=slot.epoch, ver=slot.ver, to=to)
                )
            else:
                continue
            counts[slot.primary] += 1
        return changes


def _planned_leader(view: View, plan: ShardPlan, shard: meta.Slot, unfit: Container[str]) -> str:
    """Return the shard's planned leader if it can take the shard now; otherwise empty."""
    needs_split = shard_of(shard)[-1] not in plan.targets[shard.slot].slots
    if needs_split:
        return ""
    to = plan.next_leader(shard)
    return to if to and can_take_replicas(view, [to], unfit) else ""


def _leader_with_space(view: View, shard: meta.Slot, full: set[str], slow: Container[str]) -> str:
    """If the leader is full, return a replica under which the shard would accept messages again."""
    if shard.primary not in full:
        return ""
    with_space = [
        name for name in (*shard.replicas, *shard.adding) if name in shard.isr and name not in full
    ]
    if len(with_space) < view.config.min_in_sync:
        return ""
    # A slow leader is better than a full one, but only as the last choice.
    for name in sorted(with_space, key=slow.__contains__):
        if view.is_serving(name) and not view.brokers[name].drain:
            return name
    return ""
