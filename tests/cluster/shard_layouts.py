"""Ways to divide the slots of an `InProcessCluster` into shards, with the leader of each."""

from typing import Final

from tests.cluster.in_process_cluster import SLOTS

THIRDS: Final = {range(2): "a", range(2, 6): "b", range(6, SLOTS): "c"}

ALL = range(SLOTS)
HALVES = {range(4): "a", range(4, SLOTS): "a"}
SINGLE = {range(slot, slot + 1): "ab"[slot % 2] for slot in ALL}
