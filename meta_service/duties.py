"""What the leading meta node does by itself: it ends sessions, demotes suspected brokers, moves slots, and distributes their
leaders."""

from __future__ import annotations

import asyncio
import logging
from typing import Final

import anyio

from meta_service import controller
from meta_service.engine import Engine
from meta_service.placement import Targets
from meta_service.sessions import Sessions
from meta_service.watch_cache import WatchCache
from mq9.clock import Clock
from mq9.v1 import raft_pb2 as pb

log = logging.getLogger(__name__)

INTERVAL_S_MAX: Final = 0.2
PROPOSALS_PER_TURN_MAX: Final = 64


class Duties:
    """Runs on the event loop of the API. It does nothing while another node leads."""

    def __init__(self, engine: Engine, cache: WatchCache, sessions: Sessions, clock: Clock) -> None:
        self._engine = engine
        self._cache = cache
        self._sessions = sessions
        self._clock = clock
        self._in_flight: set[asyncio.Future[pb.CommandResult]] = set()
        self._targets = Targets()
        self._settled_rev = -1  # the revision of a view for which the controller has planned nothing

    async def run(self) -> None:
        """Do the duties until cancelled."""
        while True:
            await anyio.sleep(min(INTERVAL_S_MAX, self._sessions.leases.pause_s / 4))
            if self._sessions.is_leader:
                self._check_sessions()
                await self._move_slots()

    def _check_sessions(self) -> None:
        now_s, brokers = self._clock.monotonic_s(), self._cache.view.brokers.values()
        for broker in self._sessions.expired(brokers, now_s):
            log.warning("fencing %s: no heartbeat for %.1f s", broker.id, self._sessions.leases.session_s)
            self._propose(pb.MetaCommand(fence=pb.Fence(node=broker.id, incarnation=broker.incarnation)))
        for broker, hold_ms in self._sessions.suspected(brokers, now_s):
            log.warning("demoting %s: other brokers lost the connection to it; deliveries wait %d ms", broker.id, hold_ms)
            self._propose(pb.MetaCommand(depose=pb.Depose(node=broker.id, incarnation=broker.incarnation, hold_ms=hold_ms)))

    async def _move_slots(self) -> None:
        placement = controller.placement(self._cache.view)
        if not self._targets.is_current(*placement):
            # For a thousand brokers, the first computation takes seconds. The API must answer heartbeats
            # meanwhile.
            await asyncio.to_thread(self._targets.get, *placement)
        if not self._in_flight:  # the view does not show the results of commands in flight yet
            view, balancer, now_s = self._cache.view, self._sessions.balancer, self._clock.monotonic_s()
            commands = [
                command
                for command in self._plan()
                if not command.HasField("transfer")
                or not balancer.hand_over(view.slots[command.transfer.slot], command.transfer.to, now_s)
            ]
            commands += [pb.MetaCommand(transfer=change) for change in balancer.update(view, now_s)]
            for command in commands[:PROPOSALS_PER_TURN_MAX]:
                self._propose(command)

    def _plan(self) -> list[pb.MetaCommand]:
        """The commands of the controller. It reads every slot, so it runs again only if the view has changed or had work."""
        if self._cache.changed_rev == self._settled_rev:
            return []
        commands = controller.plan(self._cache.view, self._targets)
        self._settled_rev = -1 if commands else self._cache.changed_rev
        return commands

    def _propose(self, command: pb.MetaCommand) -> None:
        """Propose a command. The view shows its effect; if it was too late, a later turn plans it again."""
        command.now_ms = self._clock.real_ms()
        future = asyncio.wrap_future(self._engine.propose(command))
        self._in_flight.add(future)

        def done(_: object) -> None:
            self._in_flight.discard(future)
            if future.exception() is None:
                log.debug("%s: %s", command.WhichOneof("op"), future.result().text or "done")

        future.add_done_callback(done)
