"""Decides whether this broker has its data, so that another one may stop, and the other way round.

Kubernetes uses one answer for two purposes: it stops no further pod while one is not ready, and it
sends no clients to this pod. So the answer must not be "ready" too early, and it must not be "not
ready" on all brokers while the cluster serves. Therefore it depends on the slots of this broker,
and not on those of the others.
See docs/design/deployment.md#readiness.
"""

import asyncio
import logging
import math
from collections import Counter
from collections.abc import Callable, Collection, Iterable
from itertools import chain
from typing import Final, Protocol

from meta_service.api.data_brokers import planned_places
from meta_service.api.placement import Place
from meta_service.api.shard_plan import ShardPlan, plan_shards
from meta_service.api.shards import shard_of
from meta_service.api.summary import shortage
from meta_service.api.v1 import meta_pb2 as meta
from mq9.common.base.clock import Clock
from mq9.common.config.limits import OUT_OF_SYNC_READY_S

log = logging.getLogger("mq9.cluster")

POLL_S: Final = 0.1


class SessionView(Protocol):
    """What the session knows of the cluster (broker_session.py)."""

    node: str
    config: meta.ClusterConfig | None
    brokers: dict[str, meta.Broker]
    slots: dict[int, meta.Slot]


class Readiness:
    """Follows the replicas of one broker.

    Its answers are only as new as the view, so they count only while the lease is valid.
    """

    def __init__(self, view: SessionView, clock: Clock) -> None:
        self._view = view
        self._now_s = clock.monotonic_s
        self._incarnation = 0
        # For each slot that has been in sync here in this session: until when that lasted, or
        # infinity if it still lasts.
        self._in_sync_until_s: dict[int, float] = {}
        self._is_new = False  # the broker had no replica at its start
        self._has_reached_leaders = False  # at some time since its start
        # At some time since its start, the broker had all slots that the plan gives it.
        self._has_share = False
        self._plan = ShardPlan()  # for the present view; empty until it is needed
        self.unreachable: set[str] = set()  # brokers that have lacked a link for seconds

    def set_unreachable(self, names: set[str]) -> None:
        """Set the brokers without links. Empty ones get no share, so this broker waits for none."""
        if names != self.unreachable:
            self.unreachable, self._plan = names, ShardPlan()

    def _places(self) -> dict[str, Place]:
        view = self._view
        return planned_places(view.brokers.values(), view.slots.values(), self.unreachable)

    def on_slots_changed(self, slots: Iterable[meta.Slot]) -> None:
        """Note which of the changed slots are in sync here."""
        self._plan = ShardPlan()
        node = self._view.node
        mine = self._view.brokers.get(node)
        if mine is not None and mine.incarnation != self._incarnation:
            # A new session begins, in which every slot must be in sync anew.
            slots = self._view.slots.values()
            if not self._incarnation:
                self._is_new = not any(node in slot.replicas for slot in slots)
            self._incarnation = mine.incarnation
            self._in_sync_until_s.clear()
        for slot in slots:
            if self._is_in_sync(slot):
                self._in_sync_until_s[slot.slot] = math.inf
            elif node not in slot.replicas:
                self._in_sync_until_s.pop(slot.slot, None)
            elif self._in_sync_until_s.get(slot.slot) == math.inf:
                self._in_sync_until_s[slot.slot] = self._now_s()

    def on_standby(self, shards: Iterable[int]) -> None:
        """Note that this broker keeps up with these shards, whose leaders only do not wait for it.

        It can take the place of another replica at once, so it is as ready as if it were in sync.
        """
        now_s, slots = self._now_s(), self._view.slots
        for number in chain.from_iterable(shard_of(slots[first]) for first in shards):
            self._in_sync_until_s[number] = max(now_s, self._in_sync_until_s.get(number, now_s))

    def problem(self, linked: Collection[str] = ()) -> str:
        """Return why this broker is not ready; empty if it is. It has links to `linked`."""
        view = self._view
        unassigned = sum(not slot.replicas for slot in view.slots.values())
        if unassigned:
            problem = f"{unassigned} slots are not assigned to brokers yet"
            cause = shortage(self._config, view.brokers.values(), view.slots.values())
            return f"{problem}: {cause}" if cause else problem
        mine = view.brokers.get(view.node)
        if mine is not None and mine.without_storage:
            return self._missing_links(linked)
        counts = {
            "are not in sync on this broker": self._count_lagging(),
            "are not copied to this broker yet": self._count_incoming(),
        }
        return "; ".join(f"{count} slots {text}" for text, count in counts.items() if count)

    def _missing_links(self, linked: Collection[str]) -> str:
        """Return the problem of a broker without storage that has not reached all leaders yet.

        Once is enough. If a leader fails later, the other slots still need this broker.
        """
        if self._has_reached_leaders:
            return ""
        leaders = {
            slot.primary for slot in self._view.slots.values() if self._is_running(slot.primary)
        }
        missing = leaders.difference(linked)
        self._has_reached_leaders = not missing
        return f"this broker has no link to {', '.join(sorted(missing))} yet" if missing else ""

    def needed_slots(self) -> int:
        """Count the slots that would have too few in-sync replicas without this broker.

        A slot counts only if waiting helps, because a running broker is catching up or will.
        """
        config = self._config
        may_get_slots = set(filter(self._is_running, self._places()))

        def is_catching_up(slot: meta.Slot) -> bool:
            lacks_replicas = len(slot.replicas) < config.replication_factor
            if config.rebalance and lacks_replicas and may_get_slots - {*slot.replicas}:
                return True  # The meta service will add a replica.
            return any(
                name not in slot.isr and self._is_running(name)
                for name in (*slot.replicas, *slot.adding)
            )

        own = filter(self._is_in_sync, self._view.slots.values())
        return sum(len(slot.isr) <= config.min_in_sync and is_catching_up(slot) for slot in own)

    async def wait_until_spare(self, wait_s: float, must_end: Callable[[], bool]) -> None:
        """Return when there are no `needed_slots`, when `must_end` says so, or after `wait_s`."""
        if not wait_s or must_end():
            return
        needed = self.needed_slots()
        if not needed:
            return
        log.warning(
            "%d slots need this broker until other replicas have caught up: it stops within %g s",
            needed,
            wait_s,
        )
        until_s = self._now_s() + wait_s
        # This polls, because three kinds of events can end the wait.
        while self.needed_slots() and not must_end() and self._now_s() < until_s:  # noqa: ASYNC110
            await asyncio.sleep(POLL_S)
        if needed := self.needed_slots():
            log.warning(
                "the broker stops, although %d slots need it until other replicas have caught up",
                needed,
            )

    @property
    def _config(self) -> meta.ClusterConfig:
        assert self._view.config is not None, "a broker gets its first view before it serves"
        return self._view.config

    def _is_running(self, name: str) -> bool:
        return name in self._view.brokers and self._view.brokers[name].state != meta.FENCED

    def _is_in_sync(self, slot: meta.Slot) -> bool:
        """Return whether the slot has a leader, and this broker is in its in-sync set.

        Without a leader, the in-sync set says only who had the data.
        """
        return bool(slot.primary) and self._view.node in slot.isr

    # --- Slots of which this broker is a replica --------------------------------------------------

    def _count_lagging(self) -> int:
        """Count the replicas that were never in sync in this session, or not for a long time."""
        slots = self._view.slots.values()
        lagging = [
            slot
            for slot in slots
            if self._view.node in slot.replicas and not self._is_in_sync(slot)
        ]
        # If any slots are served, their clients need a ready broker, so it waits for no operator.
        if any(self._is_running(slot.primary) for slot in slots):
            lagging = [slot for slot in lagging if not self._waits_for_operator(slot)]
        never_in_sync = sum(slot.slot not in self._in_sync_until_s for slot in lagging)
        long_ago_s = self._now_s() - OUT_OF_SYNC_READY_S
        dropped = sum(
            self._in_sync_until_s.get(slot.slot, math.inf) <= long_ago_s for slot in lagging
        )
        if dropped and not self._lags_least():
            return never_in_sync + dropped
        return never_in_sync

    def _waits_for_operator(self, slot: meta.Slot) -> bool:
        """Return whether the slot has no leader because a disk or another broker is missing."""
        if slot.primary:
            return False
        return bool(slot.lost_disk) or not all(map(self._is_running, (*slot.isr, *slot.eligible)))

    def _lags_least(self) -> bool:
        """Return whether this broker is the best running replica, which stays ready if all lag."""
        lags: Counter[str] = Counter()
        for slot in self._view.slots.values():
            for name in filter(self._is_running, slot.replicas):
                lags[name] += name not in slot.isr
        return min(lags, key=lambda name: (lags[name], name), default="") == self._view.node

    # --- Slots that move to this broker -----------------------------------------------------------

    def _count_incoming(self) -> int:
        """Count the slots that a new broker still gets.

        After a restart, only those count that lack a spare replica. Otherwise no broker would be
        ready while all of them take over the slots of a drained one.
        """
        if self._has_share:
            return 0
        config, node, slots = self._config, self._view.node, self._view.slots.values()
        places = self._places()
        lacking = [slot for slot in slots if self._may_get(slot)] if node in places else []
        if lacking and not self._plan.targets:
            self._plan = plan_shards(config, places, slots)
        coming = [slot for slot in lacking if node in slot.adding or self._is_planned(slot)]
        self._has_share = not coming
        # The broker does not wait for a move that cannot start. These are the conditions of
        # meta_service/controller.py.
        may_move = config.rebalance and all(
            len(slot.isr) >= min(config.min_in_sync, len(slot.replicas)) for slot in slots
        )
        return sum(
            node in slot.adding or (may_move and self._has_brokers(slot))
            for slot in coming
            if slot.primary
        )

    def _may_get(self, slot: meta.Slot) -> bool:
        """Return whether this broker lacks the slot, and would wait for it."""
        if self._view.node in (*slot.replicas, *slot.isr):
            return False
        enough = min(self._config.min_in_sync + 1, self._config.replication_factor)
        return self._is_new or len(slot.replicas) < enough

    def _is_planned(self, slot: meta.Slot) -> bool:
        """Return whether the meta service must move a replica of the slot to this broker."""
        return (
            self._view.node in self._plan.targets[slot.slot].replicas and not self._plan.is_optional
        )

    def _has_brokers(self, slot: meta.Slot) -> bool:
        """Return whether all brokers run that the move of a slot needs.

        These are its new replicas and, for a split, also the present ones.
        """
        needed = {*self._plan.targets[slot.slot].replicas} - {*slot.replicas}
        if len(shard_of(slot)) > 1:
            needed.update(name for name in slot.replicas if not self._view.brokers[name].drain)
        return all(map(self._is_running, needed))
