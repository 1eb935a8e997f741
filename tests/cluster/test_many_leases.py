"""A leader stores the leases of prefetching workers without stalling its other clients."""

from contextlib import closing

import pytest

from broker_node.base.timers import RUN_MAX
from broker_node.mailbox.reading.leases import STORE_AFTER_S
from tests.cluster.in_process_cluster import SLOTS, InProcessCluster
from tests.cluster.in_process_steps import fetch


@pytest.mark.slow
def test_leases_of_the_same_age_are_stored_in_slices() -> None:
    with closing(InProcessCluster("a", shards={range(SLOTS): "a"})) as cluster:
        worker, count = cluster["a"].client(), RUN_MAX + 500
        worker.command("MAILBOX.CREATE", {"name": "box"})
        for _ in range(count):
            worker.publish("MSG.SEND.box", b"work")
        cluster.run()
        while fetch(worker, "box", 100, hold=True):
            pass
        [partition] = cluster["a"].router.partitions()
        [[(_, group)]] = partition.fetcher.leases.groups_of.values()
        cluster.clock.advance(STORE_AFTER_S)
        partition.timers.run_due(cluster.clock.monotonic_s())
        assert 0 < len(group.stored) < count
        cluster.advance(0.1)
        assert len(group.stored) == count
