"""Brokers that break a rule, so that a test can prove that it detects this.

python -m tests.cluster.faulty_brokers RULE     # with MQ9_ settings

lease       the broker serves its slots after its session has ended, and does not learn the new leaders
replicas    the leader commits an entry when it has stored it itself, without waiting for the replicas
numbers     a slot stores messages of other slots again when it receives them again
fences      a lease accepts every fencing token
patience    not faulty: a broker that stops waits longer for the reports of pushed messages, so that a test
can be slow
correct     not faulty, for the fault point

All these brokers have a fault point: if the directory of the cluster has the file CRASH_AT_ARRIVAL, the next broker that has
stored messages of another slot deletes the file, and is killed before it confirms them.
"""

import os
import signal
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final

from broker_node.__main__ import run
from broker_node.cluster import node
from broker_node.cluster.membership.broker_session import BrokerSession
from broker_node.cluster.replication import replicator
from broker_node.cluster.replication.follower import Follower
from broker_node.cluster.replication.leader import Leader
from broker_node.cluster.replication.position_reporter import PositionReporter
from broker_node.cluster.replication.replicator import Replicator
from broker_node.mailbox.state.delivery import Delivery
from broker_node.mailbox.state.group import Group
from broker_node.mailbox.writing.transfers import Transfers
from meta_service.api.v1 import meta_pb2 as meta
from mq9.common.config.settings import resolve

CRASH_AT_ARRIVAL: Final = "crash-at-arrival"


class EndlessSession(BrokerSession):
    """A session that ignores its end: the lease and the state of the cluster do not change."""

    _ignores_changes = False

    def lease_holds(self) -> bool:
        return self.incarnation > 0

    def _update_lease(self) -> None:
        self._lease.update()
        if not self._had_lease and self._lease.until_s > 0:
            self._had_lease = True
            self._first_lease.set()
            self._events.on_lease_changed(True)

    def _apply(self, delta: meta.Delta) -> None:
        mine = next((broker for broker in delta.brokers if broker.id == self.node), None)
        if mine is not None and self._had_lease:
            is_fenced = mine.incarnation == self.incarnation and mine.state == meta.FENCED
            self._ignores_changes |= is_fenced or mine.incarnation > self.incarnation
        if not self._ignores_changes:
            super()._apply(delta)


class OutdatedReplicator(Replicator):
    """It ignores leaders of newer epochs while it leads a slot."""

    def _follower_for(self, slot: int, epoch: int) -> Follower | None:
        return None if slot in self.leaders else super()._follower_for(slot, epoch)


class ImpatientLeader(Leader):
    """A leader that does not wait for its replicas."""

    def _advance(self) -> None:
        for replica in self.replicas.values():
            replica.match_offset = max(replica.match_offset, self.local_durable_offset)
        super()._advance()


def add_fault_point(trigger: Path) -> None:
    confirm = Transfers._on_stored

    def on_stored(transfers: Transfers, failure: object, *arguments: object) -> None:
        if failure is None:
            with suppress(FileNotFoundError):
                trigger.unlink()
                os.kill(os.getpid(), signal.SIGKILL)
        confirm(transfers, failure, *arguments)

    setattr(Transfers, "_on_stored", on_stored)  # noqa: B010  # only this process has the fault point


def main(rule: str) -> int:
    if rule == "lease":
        setattr(node, "BrokerSession", EndlessSession)  # noqa: B010  # this makes the broker faulty
        setattr(node, "Replicator", OutdatedReplicator)  # noqa: B010  # see above
    elif rule == "replicas":
        setattr(replicator, "Leader", ImpatientLeader)  # noqa: B010  # see above
        # With its marks, the meta service would notice the loss, and give the slot no leader.
        setattr(PositionReporter, "_committed", lambda _: [])  # noqa: B010  # see above
    elif rule == "numbers":
        setattr(Transfers, "_read_last_in", lambda *_: 0)  # noqa: B010  # see above
    elif rule == "fences":
        setattr(  # noqa: B010  # see above
            Group,
            "fenced",
            lambda group, _, msg_id: group.separate_by_id().get(msg_id) or Delivery(0, 0, msg_id),
        )
    elif rule == "patience":
        setattr(node, "SETTLE_S", 30.0)  # noqa: B010  # see above
    elif rule != "correct":
        raise SystemExit(f"no such rule: {rule}")
    settings = resolve({}, os.environ)
    add_fault_point(Path(settings.data_dir).parents[1] / CRASH_AT_ARRIVAL)
    return run(settings)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
