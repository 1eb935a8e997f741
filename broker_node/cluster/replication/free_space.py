"""How much free space a broker has on its disk, and what that means for a shard.

ENOUGH_ROOM   The broker stores everything.
IN_RESERVE    It accepts no new messages as a leader, but stays in sync as a follower, so that equal
              disks become full together.
NO_ROOM       If enough replicas of the shard have space, the broker leaves the in-sync set and gets
              no entries. Otherwise the shard accepts no new messages, and the broker stays in sync,
              because it must get the deletions.

See docs/design/replication.md#full-disks.
"""

from collections.abc import Iterable, Mapping

from broker_node.storage.interface import StoreStat
from meta_service.api.v1 import peer_pb2 as peer
from mq9.common.config.limits import FOLLOWER_RESERVE_FRACTION

SpaceLevels = Mapping[str, peer.Room]  # by broker; those with enough free space are missing


def space_level_of(stat: StoreStat) -> peer.Room:
    """Return the level of free space that a broker with this store announces."""
    if stat.writable or stat.failed:  # A failed store reports its own error.
        return peer.ENOUGH_ROOM
    # A store that is not writable although its whole reserve is left has rejected a commit.
    is_at_reserve = 1 - FOLLOWER_RESERVE_FRACTION <= stat.reserve_left < 1
    return peer.IN_RESERVE if is_at_reserve else peer.NO_ROOM


def count_with_space(space_levels: SpaceLevels, nodes: Iterable[str]) -> int:
    """Return how many of these brokers can store new messages."""
    return sum(node not in space_levels for node in nodes)
