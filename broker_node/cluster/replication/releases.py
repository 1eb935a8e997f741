"""Deletes the data of a shard that has moved away, once its leader confirms that others hold it.

A view alone is no proof, because it can be older than the disk. Without a reply, the data stays,
and the broker asks again.
See docs/design/replication.md#deleting-data.
"""

import logging
import math
from collections.abc import Callable
from typing import Final

from broker_node.cluster.replication.follower import Follower
from broker_node.cluster.replication.host import Host
from broker_node.cluster.replication.leader import Leader
from broker_node.cluster.replication.replica import State
from meta_service.api.jobs import DELETION, new_job
from meta_service.api.shards import describe_shard
from meta_service.api.v1 import meta_pb2 as meta
from meta_service.api.v1 import peer_pb2 as peer

log = logging.getLogger("mq9.cluster")

ASK_S: Final = 0.5  # between two questions about the same shard


class MovedShardDeletions:
    """The shards of which this broker has data, although it is no replica."""

    def __init__(self, host: Host, on_deleted: Callable[[Follower], None]) -> None:
        self._host = host
        self._on_deleted = on_deleted
        self.waiting: dict[int, Follower] = {}  # by first slot
        self._due_s = -math.inf

    def add(self, follower: Follower) -> None:
        """Begin to ask about a shard in which the view no longer names this broker."""
        self.waiting[follower.slot] = follower
        self._due_s = -math.inf

    def remove(self, slot: int) -> None:
        """Stop asking, because this broker is a replica again or the shard was split or merged."""
        self.waiting.pop(slot, None)

    def tick(self) -> None:
        """Ask the leaders of the waiting shards, every ASK_S."""
        if not self.waiting or self._host.now_s() < self._due_s:
            return
        self._due_s = self._host.now_s() + ASK_S
        for slot, follower in self.waiting.items():
            view = self._host.session.slots[slot]
            self._host.send(view.primary, "releases", _question(view, follower))

    def jobs(self) -> list[meta.Job]:
        """Return a job for each waiting shard, for the operator."""
        node = self._host.session.node
        reason = "its leader has not confirmed that the replicas hold the data"
        return [
            new_job(follower.log.shard, DELETION, node, reason)
            for follower in self.waiting.values()
        ]

    def on_confirmed(self, reply: peer.Release) -> None:
        """Delete the data of a shard, unless something has changed since the question."""
        follower = self.waiting.get(reply.slot)
        if follower is None or follower.is_wiping:
            return
        if reply.ver < follower.ver:
            return  # A leader has sent something in a newer version: this is a replica again.
        expected = _question(self._host.session.slots[reply.slot], follower)
        expected.is_confirmed = True
        if reply != expected:
            return
        del self.waiting[reply.slot]
        log.info(
            "deleting the data of %s, which other brokers hold",
            describe_shard(follower.log.shard),
        )
        follower.wipe(lambda: self._on_deleted(follower), forget=True)


def _question(view: meta.Slot, follower: Follower) -> peer.Release:
    return peer.Release(
        slot=view.slot, ver=view.ver, epoch=follower.log.last_epoch, offset=follower.log.last
    )


def may_release(leader: Leader, node: str, question: peer.Release) -> bool:
    """Whether enough running replicas have stored all that `node` has, or newer entries."""
    view = leader.view
    if view.ver < question.ver or node in leader.replicas:
        return False  # The leader's view is older, or still counts that broker.
    if leader.corruption is not None:
        return False
    if leader.committed < leader.epoch_start_offset:
        return False  # Only its first commit proves that the leader has all acknowledged data.
    if (leader.epoch, leader.committed) < (question.epoch, question.offset):
        return False
    running = (each for each in leader.replicas.values() if each.state is State.REPLICATE)
    holding = [each for each in running if each.match_offset >= leader.committed]
    copies = 1 + len(holding)  # The leader has one too.
    return copies >= min(leader.host.min_in_sync(), len(view.replicas))
