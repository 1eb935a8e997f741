"""Scripted faults in the simulation."""

from __future__ import annotations

import pytest

from tests.cluster.whole.cluster import Cluster
from tests.cluster.whole.runner import simulated

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("commit", ["inline", "thread"])
@simulated
async def test_power_cut_of_a_leader(cluster: Cluster, commit: str) -> None:
    await cluster.start(fsync_s=0.004, commit=commit)
    box = await cluster.mailbox_at("b1")
    assert 0.003 < await cluster.time_until_served(box, through="b2") < 0.02
    cluster["b1"].cut_power()
    assert 1 < await cluster.time_until_served(box, through="b2") < 6
    assert "b1" not in cluster.slot(box).isr
    cluster["b1"].start()
    await cluster.until(cluster.is_whole)
