"""How much room a broker has on its disk, and what that means for a shard (docs/design/replication.md#full-disks).

ENOUGH_ROOM   the broker stores everything
IN_RESERVE    it accepts no new messages as a leader, but stays in sync as a follower. So equal disks become full together
NO_ROOM       it leaves the in-sync set and gets no entries, if the shard has enough replicas with room. Otherwise the shard
              accepts no new messages, and the broker stays in sync, because it must get the deletions
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from broker_node.storage.interface import StoreStat
from mq9.limits import FOLLOWER_RESERVE_FRACTION
from mq9.v1 import peer_pb2 as peer

Rooms = Mapping[str, peer.Room]  # by broker; those with enough room are missing


def room_in(stat: StoreStat) -> peer.Room:
    """A store that is not writable above its reserve has had no room for a commit. A failed store reports its own error."""
    if stat.writable or stat.failed:
        return peer.ENOUGH_ROOM
    is_at_reserve = 1 - FOLLOWER_RESERVE_FRACTION <= stat.reserve_left < 1
    return peer.IN_RESERVE if is_at_reserve else peer.NO_ROOM


def count_with_room(rooms: Rooms, nodes: Iterable[str]) -> int:
    """How many of these brokers can store new messages."""
    return sum(node not in rooms for node in nodes)
