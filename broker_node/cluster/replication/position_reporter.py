"""Reports the positions of this broker's logs to the meta service.

They keep a replica that has lost committed entries from becoming the leader. There are two kinds,
and meta_service/elections.py uses both:

- For a shard that this broker leads, the position is the last committed entry, called its *mark*.
  Clients never wait for this kind.
- For a shard without a leader, the position is the end of the log on this broker.

The meta service collects reports for a while before it stores them and replies. So a report does
not wait for the reply to the previous one, and the positions of a failed one are sent again.
A report for an election is answered at once, and the next report waits for that reply: the meta
service keeps the one that arrives last, which must not be the retry of an older one.
"""

import math
from collections.abc import Callable, Mapping
from functools import partial
from typing import Final

from broker_node.cluster.replication.host import Host
from broker_node.cluster.replication.leader import Leader
from broker_node.cluster.replication.shard_log import ShardLog
from meta_service.api.v1 import meta_pb2 as meta
from mq9.common.config.features import VERIFIED_REPLICAS
from mq9.errors import Mq9Error

# The time between two reports. The meta service notices the loss of entries that are older.
POSITION_REPORT_S: Final = 0.5
# How long a position is withheld at most. An election waits longer than this if no other replica
# has all committed entries.
WITHHOLD_S_MAX: Final = 10.0


class PositionReporter:
    """Decides when one broker reports which positions."""

    def __init__(
        self, host: Host, leaders: Mapping[int, Leader], log_of: Callable[[int], ShardLog]
    ) -> None:
        self._host = host
        self._leaders = leaders
        self._log_of = log_of
        # The three tables are by the first slot of a shard.
        # For each shard without a leader: its epoch, and since when this broker has waited.
        self._leaderless: dict[int, tuple[int, float]] = {}
        # The committed epoch and offset that the meta service has, or is getting.
        self._marks: dict[int, tuple[int, int]] = {}
        # The epoch whose last entries this broker has given up.
        self._withheld: dict[int, int] = {}
        self._due_s = -math.inf
        self._waits_for_commit = False
        self._waits_for_election_reply = False

    def withhold(self, slot: int, epoch: int) -> None:
        """Report no position in the next election of a shard.

        A replica without the last entries of this epoch can then win the election.
        """
        self._withheld[slot] = epoch

    def on_slot_changed(self, slot: meta.Slot) -> None:
        """Note whether a shard needs a position from this broker for an election.

        The follower of the shard knows the new epoch already, so it stores nothing from an earlier
        leader any more.
        """
        has_leader = bool(slot.primary)
        if has_leader and slot.epoch > self._withheld.get(slot.slot, math.inf):
            del self._withheld[slot.slot]

        # Only the first slot of a shard stands for it.
        needs_election = not has_leader and not slot.slots_before
        if not needs_election or self._host.session.node not in (*slot.replicas, *slot.adding):
            self._leaderless.pop(slot.slot, None)
        elif slot.slot not in self._leaderless or self._leaderless[slot.slot][0] != slot.epoch:
            # A new election has begun, so the next report is due at once.
            self._leaderless[slot.slot] = slot.epoch, self._host.now_s()
            self._due_s = -math.inf

    def report(self) -> None:
        """Send the next report if it is due."""
        now_s, config = self._host.now_s(), self._host.session.config
        is_busy = self._waits_for_commit or self._waits_for_election_reply
        if is_busy or now_s < self._due_s:
            return
        if config is None or config.feature_level < VERIFIED_REPLICAS:
            return  # At this recorded level, the meta service elects without positions.
        self._due_s = now_s + POSITION_REPORT_S
        positions = [*self._committed(), *self._log_ends(now_s)]
        if positions:
            self._waits_for_commit = True
            # The positions can include staged entries, so send them when the logs are durable.
            self._host.commit.then(self._send, positions, self._host.session.incarnation)

    def _committed(self) -> list[meta.SlotPosition]:
        """Return the new marks of the shards that this broker leads."""
        positions = []
        for slot, leader in self._leaders.items():
            if not leader.replicas or leader.committed < leader.epoch_start_offset:
                continue  # The shard has no other replica, or no committed entry in this epoch.
            if self._marks.get(slot) == (leader.epoch, leader.committed):
                continue
            position = meta.LogPosition(epoch=leader.epoch, offset=leader.committed)
            positions.append(meta.SlotPosition(slot=slot, epoch=leader.epoch, position=position))
        return positions

    def _log_ends(self, now_s: float) -> list[meta.SlotPosition]:
        """Return the end of this broker's log for each shard without a leader.

        A log that is incomplete or withheld is reported without a position.
        """
        ends = []
        for slot, (epoch, since_s) in self._leaderless.items():
            log = self._log_of(slot)
            is_withheld = slot in self._withheld and now_s - since_s < WITHHOLD_S_MAX
            position = (
                None
                if log.needs_snapshot or is_withheld
                else meta.LogPosition(epoch=log.last_epoch, offset=log.last)
            )
            waited_ms = min(round((now_s - since_s) * 1000), 2**31)
            ends.append(
                meta.SlotPosition(slot=slot, epoch=epoch, position=position, waited_ms=waited_ms)
            )
        return ends

    def _send(
        self, failure: Mq9Error | None, positions: list[meta.SlotPosition], incarnation: int
    ) -> None:
        """Send positions after their commit, unless it has failed or the session has ended."""
        self._waits_for_commit = False
        if failure is not None or incarnation != self._host.session.incarnation:
            return
        self._marks.update((each.slot, _mark(each)) for each in positions)
        is_election = any(each.slot in self._leaderless for each in positions)
        self._waits_for_election_reply = is_election
        on_done = partial(self._on_done, positions, is_election)
        self._host.session.report_positions(positions, on_done)

    def _on_done(
        self, positions: list[meta.SlotPosition], is_election: bool, is_stored: bool
    ) -> None:
        """End a report. If it has failed, forget its marks, so that they are sent again."""
        if is_election:
            self._waits_for_election_reply = False
        if is_stored:
            return
        for each in positions:
            if self._marks.get(each.slot) == _mark(each):
                del self._marks[each.slot]


def _mark(report: meta.SlotPosition) -> tuple[int, int]:
    return report.position.epoch, report.position.offset
