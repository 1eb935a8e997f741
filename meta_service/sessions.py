"""Broker sessions: the meta leader decides here which brokers are alive.

This module is pure logic. Callers pass the time, and propose the commands (duties.py).

A broker's lease ends `lease_s` after it sent the last heartbeat that was answered. The leader
fences the broker `session_s` after it received the last heartbeat. It receives a heartbeat after
the broker has sent it, so the lease ends before another broker can lead, as long as the rates of
the two clocks differ by less than `session_s` / `lease_s`. Wall clocks are never compared.

A new leader does not know which leases its predecessor renewed. It counts from its first committed
barrier, because all these renewals waited for barriers that a majority confirmed before its
election. It does the same after its process was paused: heartbeats may wait in its sockets, so the
time of the pause does not count.

If other brokers have lost the connection to a broker and its heartbeats stop, the leader demotes it
before its session ends: other brokers lead its slots, and hold deliveries until its lease must have
ended. The broker keeps its session, because it may be alive. Its next renewal is valid only for a
view that includes the demotion. A heartbeat can ask for a shorter lease; then the other brokers
wait less.
"""

import math
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from typing import Final

from meta_service.api.v1 import meta_pb2 as meta
from meta_service.balancer import Balancer
from mq9.common.config.limits import CLOCK_RATES

# So many brokers must report a suspect. In a smaller cluster, all other brokers must.
REPORTERS_MIN: Final = 2
SILENT_HEARTBEATS: Final = 2  # missing heartbeats before the leader believes the reports
# A new shard leader needs this long to prepare. If the suspect's lease ends sooner, the reports are
# believed half a heartbeat earlier.
PREPARE_MS: Final = 500


@dataclass(frozen=True, slots=True)
class Leases:
    """Times in seconds. Brokers send a heartbeat every `heartbeat_s`."""

    heartbeat_s: float = 0.5
    lease_s: float = 2.5
    session_s: float = 4.0

    @property
    def pause_s(self) -> float:
        """If two readings of the clock are further apart than this, the process was paused."""
        return (self.session_s - self.lease_s) / 2


class Sessions:
    """The sessions that this node counts while it leads."""

    def __init__(self, leases: Leases) -> None:
        self.leases = leases
        self.on_role_changed(False)

    def on_role_changed(self, is_leader: bool) -> None:
        """Begin to count again: a new leader does not know the heartbeats that others received."""
        self.is_leader = is_leader
        self._counting_since_s: float | None = None  # None: no barrier has committed yet
        self._heartbeats: dict[str, tuple[int, float]] = {}  # broker -> incarnation, time
        # By broker: when the longest lease ends that this node may have granted.
        self._lease_ends_s: dict[str, float] = {}
        self._checked_s: float | None = None  # the latest call of `expired`
        self._proven_s = float("-inf")  # when the latest successful barrier began
        self.balancer = Balancer()
        # suspect and its incarnation -> reporter -> time
        self._reports: dict[tuple[str, int], dict[str, float]] = {}

    def on_barrier(self, proposed_s: float, now_s: float) -> None:
        """Record that this node led at `proposed_s`.

        All renewals by earlier leaders have happened before `now_s`.
        """
        self._proven_s = max(self._proven_s, proposed_s)
        if self._counting_since_s is None:
            self._counting_since_s = now_s

    def on_heartbeat(
        self, broker: str, incarnation: int, now_s: float, lease_s: float = 0.0
    ) -> None:
        """Record a heartbeat or a registration. With `lease_s`, it asks for a shorter lease."""
        end_s = now_s + (lease_s or self.leases.lease_s) * CLOCK_RATES
        self._lease_ends_s[broker] = max(end_s, self._lease_ends_s.get(broker, end_s))
        known_incarnation, _ = self._heartbeats.get(broker, (0, 0.0))
        if known_incarnation <= incarnation:
            self._heartbeats[broker] = (incarnation, now_s)

    def on_report(self, reporter: str, suspect: str, incarnation: int, now_s: float) -> None:
        """A broker has lost the connection to another one."""
        if reporter != suspect:
            self._reports.setdefault((suspect, incarnation), {})[reporter] = now_s

    def keep_only(self, names: Collection[str]) -> None:
        """Forget all brokers except `names`, because the cluster has removed the others."""
        self._heartbeats = {name: each for name, each in self._heartbeats.items() if name in names}
        self._lease_ends_s = {
            name: each for name, each in self._lease_ends_s.items() if name in names
        }

    def expired(self, brokers: Iterable[meta.Broker], now_s: float) -> list[meta.Broker]:
        """Return the brokers that must be fenced now.

        Call this several times within `pause_s`. A longer gap counts as a pause of the process.
        """
        was_paused = self._checked_s is not None and now_s - self._checked_s > self.leases.pause_s
        if was_paused and self._counting_since_s is not None:
            self._counting_since_s = now_s
        self._checked_s = now_s
        return [
            broker
            for broker in brokers
            if broker.state != meta.FENCED
            and self._silence_s(broker, now_s) > self.leases.session_s
        ]

    def should_resign(self, brokers: Iterable[meta.Broker], now_s: float) -> bool:
        """Whether another meta node should lead, because all brokers have fallen silent together.

        The network may have cut only this node from them. Raft would keep it as the leader, and it
        would fence a healthy cluster. If the brokers are really gone, the next leader fences them:
        it has never heard them, so it does not resign. Call `expired` first.
        """
        running = [broker for broker in brokers if broker.state != meta.FENCED]
        has_heard_any = any(broker.id in self._heartbeats for broker in running)
        are_all_silent = all(self._silence_s(each, now_s) > self.leases.lease_s for each in running)
        return len(running) > 1 and has_heard_any and are_all_silent

    def suspected(
        self, brokers: Iterable[meta.Broker], now_s: float
    ) -> list[tuple[meta.Broker, int]]:
        """Return the brokers to demote now, each with its `hold_ms`. Call `expired` first.

        Enough other brokers have reported each of them recently, and its heartbeats have stopped.
        Pass only the data brokers: the others count on neither side.
        """
        alive = {
            broker.id: broker
            for broker in brokers
            if broker.state != meta.FENCED and not broker.without_storage
        }
        suspects = []
        for (name, incarnation), reports in list(self._reports.items()):
            recent = {
                reporter
                for reporter, time_s in reports.items()
                if now_s - time_s <= self.leases.session_s
            }
            suspect = alive.get(name)
            if not recent or suspect is None or suspect.incarnation != incarnation:
                del self._reports[name, incarnation]
                continue
            others = alive.keys() - {name}
            reporters_needed = max(1, min(REPORTERS_MIN, len(others)))
            if len(recent & others) < reporters_needed:
                continue
            hold_ms = self.hold_ms(name, now_s)
            missed = SILENT_HEARTBEATS - 0.5 if hold_ms <= PREPARE_MS else SILENT_HEARTBEATS
            if self._silence_s(suspect, now_s) >= missed * self.leases.heartbeat_s:
                # One attempt is enough. If it fails, the end of the session has the same effect.
                del self._reports[name, incarnation]
                suspects.append((suspect, hold_ms))
        return suspects

    def hold_ms(self, broker: str, now_s: float) -> int:
        """Return how long a broker may still serve without knowing of a command proposed now."""
        since_s = now_s if self._counting_since_s is None else self._counting_since_s
        # The previous meta leader may have granted a full lease just before this one began.
        inherited_end_s = since_s + self.leases.lease_s * CLOCK_RATES
        end_s = max(inherited_end_s, self._lease_ends_s.get(broker, since_s))
        return max(1, math.ceil((end_s - now_s) * 1000))

    def can_commit(self, now_s: float) -> bool:
        """Whether a majority has confirmed this leader recently."""
        return now_s - self._proven_s <= self.leases.pause_s

    def _silence_s(self, broker: meta.Broker, now_s: float) -> float:
        """Return how long the broker has been silent, or 0 if this node cannot know."""
        since_s = self._counting_since_s
        # A leader that cannot commit cannot fence either, and must not count the time in which it
        # received nothing.
        if since_s is None or not self.can_commit(now_s):
            return 0.0
        incarnation, heartbeat_s = self._heartbeats.get(broker.id, (0, since_s))
        if incarnation != broker.incarnation:
            return now_s - since_s
        return now_s - max(since_s, heartbeat_s)
