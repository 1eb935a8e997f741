"""The periodic work of the meta leader, which no request triggers.

Several times a second, the leader ends expired sessions, demotes suspected brokers, relieves slow
ones, ends an upgrade, and brings the shards closer to their planned places. The decisions are pure
logic in sessions.py, health.py, standby.py, upgrades.py, controller.py and balancer.py. This module
calls them, and proposes their commands. It never waits for a result: a command that was lost or
came too late is planned again from the next view.
"""

import asyncio
import logging
from collections.abc import Mapping
from typing import Final

import anyio
from anyio.abc import TaskGroup

from meta_service import controller
from meta_service.api.shard_plan import ShardPlan
from meta_service.api.v1 import meta_pb2 as meta
from meta_service.api.v1 import raft_pb2 as pb
from meta_service.balancer import Balancer
from meta_service.change import View
from meta_service.engine import Engine
from meta_service.jobs import Situation
from meta_service.late_splits import LateSplits
from meta_service.sessions import Sessions
from meta_service.standby import Standby
from meta_service.targets import PlanCache
from meta_service.upgrades import plan_raise
from meta_service.watch_cache import WatchCache
from mq9.common.base.clock import Clock
from mq9.common.config.features import REPLICA_REBUILDS

log = logging.getLogger(__name__)

INTERVAL_S_MAX: Final = 0.2
_UNREACHABLE: Final = "other brokers lost the connection to it"
PROPOSALS_PER_ROUND_MAX: Final = 64


class Planner:
    """Combines the controller and the balancer, for one term of the meta leader.

    Reading all slots is costly, so the planner does it only after a change or at a deadline.
    """

    def __init__(self, balancer: Balancer) -> None:
        self.balancer = balancer
        self.targets = PlanCache()
        self.hung_leaders: list[meta.Broker] = []  # The caller demotes them.
        self._plan = ShardPlan()
        self._late_splits = LateSplits(self._plan)
        # The revision and `kept_changes` for which the controller has found nothing to do.
        self._settled: tuple[int, int] | None = None

    def check_links(self, view: View) -> None:
        """Find the brokers that get no copies. Call it before `has_work` and `plan_round`."""
        unlinked = self.balancer.cuts.unlinked(view)
        if unlinked != self.targets.unlinked:
            self.targets.unlinked = unlinked
            self._settled = None

    def has_work(self, rev: int) -> bool:
        """Whether the controller must read the view, whose last change has this revision."""
        return self._settled != (rev, self.balancer.kept_changes)

    def plan_round(self, view: View, rev: int, now_s: float) -> list[pb.MetaCommand]:
        """Return the commands to propose now. `rev` is the revision of the view's last change."""
        balancer = self.balancer
        is_due = now_s >= self._late_splits.due_s or balancer.rebuilds.is_due(now_s)
        must_plan = self.has_work(rev) or is_due
        planned = self._run_controller(view, rev, now_s) if must_plan else []
        commands = self._delegate_transfers(planned, view, now_s)

        have_cuts_changed = balancer.cuts.update(view, now_s)
        commands += self._leave_cuts(view, now_s)
        slow_before = [each.node for each in balancer.slow_brokers]
        commands += self._relieve_slow_brokers(view, now_s)
        has_changed = have_cuts_changed or must_plan or slow_before != list(balancer.health.slow)
        transfers = balancer.update(view, self._plan, now_s, has_changed=has_changed)
        commands += [pb.MetaCommand(transfer=transfer) for transfer in transfers]

        if balancer.jobs.is_due(now_s, has_changed=has_changed):
            situation = Situation(
                view=view,
                plan=self._plan,
                kept=balancer.kept(view),
                full=balancer.full_brokers(),
                unlinked=self.targets.unlinked,
                replacements=balancer.rebuilds.replacements,
                slow_brokers=balancer.slow_brokers,
            )
            balancer.jobs.update(situation, now_s)
        return commands[:PROPOSALS_PER_ROUND_MAX]

    def _run_controller(self, view: View, rev: int, now_s: float) -> list[pb.MetaCommand]:
        """Return the commands of the replica rebuilds and of the controller."""
        balancer, rebuilds = self.balancer, self.balancer.rebuilds
        self._plan = self.targets.get(view)
        if self._late_splits.plan is not self._plan:
            self._late_splits = LateSplits(self._plan)
        kept, full = balancer.may_be_kept(view), balancer.full_brokers()
        late = self._late_splits.targets(view, now_s, kept=kept, full=full)
        commands = rebuilds.update(view, self._plan, self.targets.unlinked, now_s)
        commands += controller.plan(
            view, self.targets, kept, full=full, late=late, replacements=rebuilds.replacements
        )
        self._settled = None if commands else (rev, balancer.kept_changes)
        return commands

    def _delegate_transfers(
        self, commands: list[pb.MetaCommand], view: View, now_s: float
    ) -> list[pb.MetaCommand]:
        """Turn transfers into hand-overs where the shard's leader helps. Return the rest."""
        remaining = []
        for command in commands:
            if command.HasField("transfer"):
                shard = view.slots[command.transfer.slot]
                if self.balancer.hand_over(shard, command.transfer.to, now_s):
                    continue
            remaining.append(command)
        return remaining

    def _leave_cuts(self, view: View, now_s: float) -> list[pb.MetaCommand]:
        """Plan hand-overs to leaders that more brokers reach.

        Returns the transfers to impose, where the old leader does not help and the cut has lasted.
        """
        cuts = self.balancer.cuts
        imposed = []
        for shard, to in cuts.hand_overs(view):
            is_planned = self.balancer.hand_over(shard, to, now_s)
            if not is_planned and cuts.is_lasting(now_s):
                imposed.append(_transfer(shard, to))
        return imposed

    def _relieve_slow_brokers(self, view: View, now_s: float) -> list[pb.MetaCommand]:
        """Publish the verdicts on slow brokers, and plan hand-overs of their shards.

        Returns the transfers to impose, where the old leader does not help and is very slow. A
        short delay is not worth the memory mailboxes and leases that such a transfer costs.
        """
        balancer, slow = self.balancer, self.balancer.health.slow
        if not slow:
            balancer.slow_brokers, self.hung_leaders = [], []
            return []
        unfit = balancer.full_brokers().union(filter(balancer.cuts.of, view.brokers))
        standby = Standby(view, balancer.health, unfit)
        balancer.slow_brokers = standby.verdicts(self._plan)
        self.hung_leaders = standby.hung_leaders(balancer.kept(view))
        imposed = []
        for shard, to in standby.hand_overs():
            condition = slow[shard.primary]
            if condition.is_hung:
                continue  # It is demoted.
            is_planned = condition.can_hand_over and balancer.hand_over(shard, to, now_s)
            if not is_planned and condition.is_severe:
                imposed.append(_transfer(shard, to))
        return imposed


def _transfer(shard: meta.Slot, to: str) -> pb.MetaCommand:
    transfer = meta.TransferPrimary(slot=shard.slot, epoch=shard.epoch, ver=shard.ver, to=to)
    return pb.MetaCommand(transfer=transfer)


class LeaderDuties:
    """Does the leader's work on the event loop of the API. It rests while another node leads."""

    def __init__(
        self,
        engine: Engine,
        cache: WatchCache,
        sessions: Sessions,
        heartbeats: Mapping[str, meta.HeartbeatRequest],
        clock: Clock,
    ) -> None:
        """Create the duties. The API keeps the latest heartbeat of each broker in `heartbeats`."""
        self._heartbeats = heartbeats
        self._engine = engine
        self._cache = cache
        self._sessions = sessions
        self._clock = clock
        self._in_flight: set[asyncio.Future[pb.CommandResult]] = set()
        self._planner = Planner(sessions.balancer)
        self._is_computing = False
        self._role_changed = asyncio.Event()

    def on_role_changed(self) -> None:
        """This node has become the leader, or no longer is. `Sessions` knows that already."""
        self._role_changed.set()

    async def run(self) -> None:
        """Do the duties until cancelled."""
        async with anyio.create_task_group() as group:
            while True:
                while not self._sessions.is_leader:
                    self._role_changed.clear()
                    await self._role_changed.wait()
                self._check_sessions()
                self._end_upgrade()
                self._apply_rebuild_time()
                self._place_shards(group)
                await anyio.sleep(min(INTERVAL_S_MAX, self._sessions.leases.pause_s / 4))

    def _check_sessions(self) -> None:
        now_s, brokers = self._clock.monotonic_s(), self._cache.view.brokers.values()
        if not self._sessions.can_commit(now_s):
            self._sessions.balancer.rebuilds.skip_time(now_s)
        for broker in self._sessions.expired(brokers, now_s):
            log.warning(
                "fencing %s: no heartbeat for %.1f s", broker.id, self._sessions.leases.session_s
            )
            self._propose(
                pb.MetaCommand(fence=pb.Fence(node=broker.id, incarnation=broker.incarnation))
            )
        if self._sessions.should_resign(brokers, now_s) and self._engine.raft.connected:
            log.warning("no broker reaches this node, so it asks another one to lead")
            self._engine.resign()
        counted = [broker for broker in brokers if broker.id in self._cache.data_brokers]
        for broker, hold_ms in self._sessions.suspected(counted, now_s):
            self._demote(broker, hold_ms, _UNREACHABLE)
        self._sessions.balancer.health.update(self._cache.view, now_s)

    def _demote(self, broker: meta.Broker, hold_ms: int, reason: str) -> None:
        log.warning("demoting %s: %s; deliveries wait %d ms", broker.id, reason, hold_ms)
        self._propose(
            pb.MetaCommand(
                depose=pb.Depose(node=broker.id, incarnation=broker.incarnation, hold_ms=hold_ms)
            )
        )

    def _end_upgrade(self) -> None:
        command = plan_raise(self._cache.view, self._heartbeats, self._engine.feature_level)
        if command is not None and not self._in_flight:
            log.info("all brokers and meta nodes support feature level %d", command.level)
            self._propose(pb.MetaCommand(raise_level=command))

    def _apply_rebuild_time(self) -> None:
        """Give the cluster the value of --rebuild-after-s, if this node has that flag."""
        fixed_s = self._engine.options.defaults.fixed_rebuild_after_s
        config = self._cache.view.config
        if fixed_s is None or fixed_s == config.rebuild_after_s:
            return
        if config.feature_level >= REPLICA_REBUILDS and not self._in_flight:
            log.info("setting rebuild_after_s of the cluster to %d", fixed_s)
            self._propose(pb.MetaCommand(configure=meta.Configure(rebuild_after_s=fixed_s)))

    def _place_shards(self, group: TaskGroup) -> None:
        # The view does not show the results of the commands in flight yet.
        if self._in_flight or self._is_computing:
            return
        # A new balancer means a new term: another node may have led meanwhile, with its own plan.
        if self._planner.balancer is not self._sessions.balancer:
            self._planner = Planner(self._sessions.balancer)
            # The brokers need time to find this leader, and to ask it for their plans.
            self._planner.balancer.expect(self._cache.view.brokers, self._clock.monotonic_s())
        view, rev = self._cache.view, self._cache.changed_rev
        self._planner.check_links(view)
        if self._planner.has_work(rev) and not self._planner.targets.is_current(view):
            self._is_computing = True
            # The other thread needs a view that does not change under it.
            frozen_view = View(view.config, dict(view.brokers), dict(view.slots))
            group.start_soon(self._compute, frozen_view, group)
            return
        now_s = self._clock.monotonic_s()
        for command in self._planner.plan_round(view, rev, now_s):
            self._propose(command)
        for broker in self._sessions.balancer.cuts.stranded(view):
            self._demote(broker, self._sessions.hold_ms(broker.id, now_s), _UNREACHABLE)
        for broker in self._planner.hung_leaders:
            self._demote(broker, self._sessions.hold_ms(broker.id, now_s), "its disk hangs")

    async def _compute(self, view: View, group: TaskGroup) -> None:
        """Compute the shard plan in another thread, and then act on it.

        For hundreds of new brokers this takes seconds, for which heartbeats and failovers must not
        wait.
        """
        await asyncio.to_thread(self._planner.targets.get, view)
        self._is_computing = False
        if self._sessions.is_leader:
            self._place_shards(group)

    def _propose(self, command: pb.MetaCommand) -> None:
        """Propose a command without waiting. If it has no effect, a later round plans it again."""
        command.now_ms = self._clock.real_ms()
        future = asyncio.wrap_future(self._engine.propose(command))
        self._in_flight.add(future)

        def done(_: object) -> None:
            self._in_flight.discard(future)
            if future.exception() is None:
                log.debug("%s: %s", command.WhichOneof("op"), future.result().text or "done")

        future.add_done_callback(done)
