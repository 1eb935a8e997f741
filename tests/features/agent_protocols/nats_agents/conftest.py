from collections.abc import Iterator
from contextlib import closing

import pytest

from tests.cluster.in_process_cluster import InProcessCluster
from tests.features.agent_protocols.nats_agents.agent_brokers import AgentBrokers


class _Cluster(InProcessCluster):
    has_interest = True


@pytest.fixture(params=["one broker", pytest.param("cluster", marks=pytest.mark.slow)])
def site(request: pytest.FixtureRequest) -> Iterator[AgentBrokers]:
    with closing(AgentBrokers(_Cluster() if request.param == "cluster" else None)) as running:
        yield running
