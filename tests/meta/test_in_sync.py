"""`/healthz?in-sync=true` of meta nodes, with real processes."""

import re
import shutil
import socket
from dataclasses import replace
from pathlib import Path

import pytest

from tests.cluster.monitor_pages import IN_SYNC, get, wait_for
from tests.meta.cluster import MetaCluster, bootstrapped, ending

pytestmark = [pytest.mark.anyio, pytest.mark.slow]


def start(cluster: MetaCluster, name: str) -> int:
    """Start a node, and return its monitoring port."""
    process = cluster.spawn(name)
    match = re.search(r" monitor=http://127\.0\.0\.1:(\d+) ", process.read_line())
    assert match
    process.drain_output()
    return int(match[1])


async def test_node_is_in_sync_when_it_can_replace_another(tmp_path: Path) -> None:
    cluster = MetaCluster(tmp_path, monitor_port=0, replication_factor=1, min_in_sync=1, slots=4)
    async with ending(cluster):
        ports = {name: start(cluster, name) for name in cluster.names}
        for port in ports.values():
            await wait_for(port, IN_SYNC, 200)
        rev = (await bootstrapped(cluster)).rev
        leader = await cluster.leader()
        lost, misled = (name for name in cluster.names if name != leader)

        cluster.kill(lost)
        shutil.rmtree(cluster.data(lost))
        ports[lost] = start(cluster, lost)
        await wait_for(ports[lost], IN_SYNC, 200)
        assert (await get(ports[lost], "/raftz"))[1]["applied_index"] >= rev

        cluster.kill(misled)
        del cluster.processes[misled]  # the next one has other arguments
        place = cluster.places[lost]
        with socket.socket() as closed:  # as an old address in DNS
            closed.bind(("127.0.0.1", 0))
            cluster.places[lost] = replace(place, raft_port=closed.getsockname()[1])
            start(cluster, misled)
            cluster.places[lost] = place
            await wait_for(ports[lost], IN_SYNC, 503, f"{misled} cannot connect to this node yet")
            await wait_for(ports[lost], "/healthz", 200)
