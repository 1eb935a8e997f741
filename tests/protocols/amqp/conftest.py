"""Brokers in this process for AMQP clients."""

from collections.abc import Iterator

import pytest

from tests.cluster.in_process_cluster import SLOTS, ClusterBroker
from tests.protocols.amqp.simulated import Port
from tests.support.later import open_scene


@pytest.fixture(params=["server", pytest.param("a", id="cluster", marks=pytest.mark.slow)])
def amqp(request: pytest.FixtureRequest) -> Iterator[Port]:
    """Without access control until `scene.grant`. In the cluster, the broker of the clients leads no slot."""
    with open_scene(request.param, max_payload=65_536, max_subscriptions=5) as scene:
        if isinstance(scene.host, ClusterBroker):
            for slot in range(SLOTS):
                scene.host.cluster.move(slot, "b")
        port = Port(scene)
        yield port
    assert (port.manager.subscriptions.used, port.extension.connections) == (0, 0)
