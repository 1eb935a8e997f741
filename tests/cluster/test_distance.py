"""A cluster whose processes are far from each other, in a company that has an HTTP proxy."""

import asyncio
import subprocess
import sys
from pathlib import Path

import pytest

import mq9
from meta_service.api.channels import ConnectTimeout
from mq9.common.config.limits import META_CONNECT_S_MAX, META_CONNECT_S_MIN
from tests.cluster.processes import Cluster
from tests.cluster.relays import HOST, Relays
from tests.support.ports import free_ports
from tests.support.server import environment


class SecureCluster(Cluster):
    has_certificates = True


def distant_cluster(directory: Path, relays: Relays, round_trip_s: float, proxy) -> Cluster:
    """Each process announces the port of a long link, and listens behind it."""
    [meta_port] = free_ports(1)
    meta_settings = {"port": meta_port, "replication_factor": 2, "slots": 4}
    cluster = SecureCluster(
        directory, metas=1, brokers=0, meta_settings=meta_settings, environment=proxy
    )
    relays.long_link(cluster.metas.places["n0"].api_port, meta_port, round_trip_s)
    for name in ("b0", "b1"):
        link_port, peer_port = free_ports(2)
        cluster.add(name, peer_port=peer_port, peer_advertise=f"{HOST}:{link_port}")
        relays.long_link(link_port, peer_port, round_trip_s)
    return cluster


def run_tool(cluster: Cluster, proxy: dict[str, str], *words: str) -> str:
    secrets = {f"cluster_{name}": path for name, path in cluster.secret.settings().items()}
    variables = environment({"cluster_token": cluster.token, **secrets}) | proxy
    command = [sys.executable, "-m", "mq9.cli", *words]
    done = subprocess.run(command, env=variables, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.anyio
@pytest.mark.parametrize("round_trip_s", [0.1, pytest.param(0.3, marks=pytest.mark.long)])
async def test_distant_cluster_serves_behind_a_refusing_proxy(tmp_path: Path, round_trip_s: float):
    with Relays() as relays:
        proxy = relays.refusing_proxy()
        async with distant_cluster(tmp_path, relays, round_trip_s, proxy) as cluster:
            first, second = cluster.running
            async with (
                mq9.connect(first.url, timeout_s=30) as sender,
                mq9.connect(second.url, timeout_s=30) as reader,
            ):
                await sender.mailbox_create("box")
                await sender.send("box", "hello")
                assert [message.text for message in await reader.query("box")] == ["hello"]
            status = ("cluster", "status", "--meta", cluster.metas.addresses[0])
            assert "b1" in await asyncio.to_thread(run_tool, cluster, proxy, *status)
            top = ("top", "--json", "--monitor", first.monitor_url)
            assert "mailboxes" in await asyncio.to_thread(run_tool, cluster, proxy, *top)
        assert relays.proxy_requests == []


def test_connect_timeout_follows_the_distance_of_the_leader():
    timeout = ConnectTimeout()
    assert timeout.timeout_s == META_CONNECT_S_MAX
    timeout.on_connected(0.4)
    assert timeout.timeout_s == 0.8
    timeout.on_connected(0.002)
    assert timeout.timeout_s == META_CONNECT_S_MIN

    growing = []
    for _ in range(5):
        timeout.on_no_reply()
        growing.append(timeout.timeout_s)
    assert growing == [0.4, 0.8, 1.6, META_CONNECT_S_MAX, META_CONNECT_S_MAX]
