"""Which slots should get another leader, so that each broker leads as many as its weight says. Pure logic; callers pass the time.

The leading meta node has this plan in memory. Each broker asks for its part of it, and hands these slots over without harm for
their clients (docs/decisions/0031). The next slots follow when these have another leader.

Only brokers that have been in sync for some time get slots, so that a broker that restarts again and again attracts none. An
operator can request the distribution at once.

Changes that must happen, because a leader is drained or removed, take the same way. If the broker cannot hand a slot over, or
does not do it in time, the caller proposes the change.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from typing import Final

from meta_service.change import View
from mq9.meta.summary import balancing_transfers
from mq9.v1 import meta_pb2 as meta

SLOTS_PER_BROKER: Final = 8  # that a broker is to hand over at a time
QUIET_S: Final = 10.0  # how long a broker must have been in sync before it gets slots
QUIET_S_MAX: Final = 600.0  # the same for a broker that has registered again and again
STABLE_S: Final = 600.0  # a session that lasted this long proves that the broker is stable
SILENT_S: Final = 5.0  # a broker that has not asked for this time hands no slots over
HAND_OVER_S: Final = 5.0  # a broker that has not handed a slot over in this time does not do it
KEPT_S: Final = 60.0  # before the next attempt with such a slot
REQUEST_S: Final = 120.0  # how long the request of an operator is valid
CHECK_S: Final = 1.0  # between two checks while everything is in its place


@dataclass(slots=True)
class _Member:
    """What this node knows of a broker."""

    incarnation: int
    since_s: float  # when this incarnation registered, or this node began to lead
    in_sync_since_s: float
    restarts: int = 0  # since the last session that was stable
    asked_s: float = float("-inf")  # the last time that it asked for its plan
    kept: frozenset[int] = frozenset()  # slots that it does not hand over now

    @property
    def quiet_s(self) -> float:
        """How long the broker must be in sync before it gets slots."""
        return min(QUIET_S_MAX, QUIET_S * 2.0 ** min(10, max(0, self.restarts - 1)))


@dataclass(slots=True)
class _HandOver:
    """A slot that its leader is to hand over."""

    epoch: int
    leader: str
    to: str
    is_required: bool  # not only for balance
    since_s: float | None = None  # when the leader learned of it


@dataclass(slots=True)
class Balancer:
    """The plan of the leading meta node. A new leader begins with an empty one."""

    _members: dict[str, _Member] = field(default_factory=dict)
    _planned: dict[int, _HandOver] = field(default_factory=dict)
    _failed_until_s: dict[int, float] = field(default_factory=dict)  # slots that were not handed over in time
    _requested_until_s: float = float("-inf")
    _next_check_s: float = float("-inf")

    # --- Requests -------------------------------------------------------------------------------------------------

    def on_request(self, request: meta.HandOverRequest, now_s: float) -> list[meta.HandOver]:
        """A broker asks which slots it is to hand over."""
        member = self._members.get(request.node)
        if member is None or member.incarnation != request.incarnation:
            return []
        member.asked_s, member.kept = now_s, frozenset(request.kept)
        mine = [number for number, each in self._planned.items() if each.leader == request.node and number not in member.kept]
        reply = []
        for number in mine[:SLOTS_PER_BROKER]:
            planned = self._planned[number]
            planned.since_s = now_s if planned.since_s is None else planned.since_s
            reply.append(meta.HandOver(slot=number, epoch=planned.epoch, to=planned.to))
        return reply

    def balance_now(self, now_s: float) -> None:
        """An operator wants the leaders to be distributed, whatever has happened to the brokers before."""
        self._requested_until_s = now_s + REQUEST_S
        self._next_check_s = now_s
        self._failed_until_s.clear()

    def hand_over(self, slot: meta.Slot, to: str, now_s: float) -> bool:
        """Another broker must lead the slot. False: the present leader does not help, so the caller proposes the change."""
        if not self._can_hand_over(slot.slot, slot.primary, now_s):
            return False
        planned = self._planned.get(slot.slot)
        if planned is None or planned.epoch != slot.epoch or not planned.is_required:
            self._planned[slot.slot] = _HandOver(slot.epoch, slot.primary, to, is_required=True)
        return True

    # --- Time -----------------------------------------------------------------------------------------------------

    def update(self, view: View, now_s: float) -> list[meta.TransferPrimary]:
        """Plan the next hand-overs. Returns changes that an operator has requested, and with which no broker helps: the caller
        proposes them. Call this a few times a second."""
        self._drop_finished(view, now_s)
        if now_s < self._next_check_s or any(not each.is_required for each in self._planned.values()):
            return []
        self._update_members(view, now_s)
        changes = self._balance(view, now_s)
        if not changes and not self._planned:
            self._next_check_s = now_s + CHECK_S
        return changes

    def _drop_finished(self, view: View, now_s: float) -> None:
        for number, planned in list(self._planned.items()):
            slot = view.slots.get(number)
            if slot is None or slot.epoch != planned.epoch or planned.to not in slot.isr or not view.is_serving(planned.to):
                del self._planned[number]
            elif planned.since_s is not None and now_s - planned.since_s > HAND_OVER_S:
                del self._planned[number]
                self._failed_until_s[number] = now_s + KEPT_S
            elif not self._can_hand_over(number, planned.leader, now_s):
                del self._planned[number]

    def _can_hand_over(self, slot: int, leader: str, now_s: float) -> bool:
        member = self._members.get(leader)
        is_asking = member is not None and now_s - member.asked_s < SILENT_S and slot not in member.kept
        return is_asking and now_s >= self._failed_until_s.get(slot, now_s)

    def _update_members(self, view: View, now_s: float) -> None:
        lagging = {name for slot in view.slots.values() for name in slot.replicas if name not in slot.isr}
        for name, broker in view.brokers.items():
            member = self._members.get(name)
            if member is None:
                member = self._members[name] = _Member(broker.incarnation, now_s, now_s)
            elif member.incarnation != broker.incarnation:
                restarts = member.restarts + 1 if now_s - member.since_s < STABLE_S else 1
                member = self._members[name] = _Member(broker.incarnation, now_s, now_s, restarts)
            if name in lagging or broker.state != meta.ALIVE:
                member.in_sync_since_s = now_s
        for name in self._members.keys() - view.brokers.keys():
            del self._members[name]

    def _balance(self, view: View, now_s: float) -> list[meta.TransferPrimary]:
        is_requested = now_s < self._requested_until_s
        if not (is_requested or view.config.rebalance):
            return []
        ready = {name for name, each in self._members.items() if is_requested or now_s - each.in_sync_since_s >= each.quiet_s}
        # A broker that has only just started gets its share soon. Nobody waits for one that restarts again and again.
        brokers = [each for name, each in view.brokers.items() if name in ready or self._members[name].quiet_s <= QUIET_S]
        self._failed_until_s = {slot: until_s for slot, until_s in self._failed_until_s.items() if now_s < until_s}
        fixed = {*self._planned, *self._failed_until_s, *(slot for member in self._members.values() for slot in member.kept)}
        counts: Counter[str] = Counter()
        changes = []
        for slot, to in balancing_transfers(brokers, view.slots.values(), fixed):
            if to not in ready or counts[slot.primary] == SLOTS_PER_BROKER:
                continue
            if self._can_hand_over(slot.slot, slot.primary, now_s):
                self._planned[slot.slot] = _HandOver(slot.epoch, slot.primary, to, is_required=False)
            elif is_requested and now_s - self._members[slot.primary].since_s >= SILENT_S:  # it has had time to ask
                changes.append(meta.TransferPrimary(slot=slot.slot, epoch=slot.epoch, ver=slot.ver, to=to))
            else:
                continue
            counts[slot.primary] += 1
        return changes
