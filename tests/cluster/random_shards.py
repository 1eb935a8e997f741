"""An event for the models that run on an `InProcessCluster`."""

from itertools import pairwise
from random import Random

from tests.cluster.in_process_cluster import SLOTS, InProcessCluster


def reshape_at_random(cluster: InProcessCluster, rng: Random) -> None:
    """All slots get new partitions, in shards of any size and on any broker."""
    borders = sorted(rng.sample(range(1, SLOTS), rng.choice((0, 1, 2, SLOTS - 1))))
    cluster.reshape(
        {range(*ends): rng.choice(list(cluster.brokers)) for ends in pairwise((0, *borders, SLOTS))}
    )
