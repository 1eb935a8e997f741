"""`mq9 cluster meta` changes real meta nodes under load, and a broker's session follows them."""

import asyncio
import json
import subprocess
import sys

import pytest

from broker_node.cluster.membership.broker_session import BrokerSession
from broker_node.mailbox.reports.lag_reporter import LagReporter
from broker_node.maintenance.cluster_files import load as load_files
from broker_node.storage.memory_store import MemoryStore
from meta_service.api.v1 import meta_pb2 as meta
from meta_service.members_file import read_members
from mq9.common.base.clock import SystemClock
from mq9.common.config.features import FEATURE_LEVEL
from mq9.common.config.settings import Settings
from mq9.common.net.certificates import Files, cluster_tls
from mq9.errors import Mq9Error
from tests.meta.cluster import STORE, Load, MetaCluster, Place, command, until
from tests.support.certificates import Authority
from tests.support.ports import free_ports
from tests.support.process import Process
from tests.support.server import environment

pytestmark = [pytest.mark.anyio, pytest.mark.slow]


def add_machine(cluster, name):
    """Reserve ports for a node, and return it as the argument of a command."""
    place = cluster.places[name] = Place("127.0.0.1", *free_ports(2))
    return f"{name}={place.host}:{place.raft_port}:{place.api_port}"


def start(cluster, name, *flags):
    words = command(*cluster.arguments(name), *flags)
    cluster.processes[name] = Process(words, cluster.directory / f"{name}.log", cluster.environment)
    cluster.start(name)


def join(cluster, name):
    start(cluster, name, "--members", "", "--join")


async def mq9(*words):
    program = [sys.executable, "-m", "mq9.cli", "cluster", *map(str, words)]
    options = {"env": environment({}), "capture_output": True, "text": True, "timeout": 120}
    return await asyncio.to_thread(subprocess.run, program, check=False, **options)


async def output_of(*words):
    done = await mq9(*words)
    assert done.returncode == 0, done.stderr
    return done.stdout


async def until_logged(cluster, name, text):
    async def probe():
        return text in cluster.processes[name].log

    await until(f"{text!r} in the log of {name}", probe)


async def register_broker(cluster):
    async with cluster.client() as client:
        await cluster.leader()

        async def is_founded():
            return bool((await client.view()).config.cluster_id)

        async def is_assigned():
            return all(slot.primary for slot in (await client.view()).slots)

        await until("a new cluster", is_founded)
        addresses = {"peer_address": "127.0.0.1:1", "client_address": "127.0.0.1:2"}
        await client.register(
            meta.RegisterRequest(node="b0", disk_id=b"b0", feature_level=FEATURE_LEVEL, **addresses)
        )
        await until("a leader of every slot", is_assigned)


class IgnoredEvents:
    def on_view_changed(self, delta):
        pass

    def on_lease_changed(self, is_valid):
        pass


async def test_a_cluster_with_tls_but_no_secret_refuses(tmp_path):
    files = Authority(tmp_path / "ca").issue("node")
    certificates = cluster_tls(Files(str(files.cert), str(files.key), str(files.ca)))
    cluster = MetaCluster(tmp_path, size=1, certificates=certificates, secret="", **STORE)
    async with cluster, cluster.client() as client:
        await cluster.leader()
        with pytest.raises(Mq9Error, match="same MQ9_META_SECRET"):
            await client.change_members(meta.MembersRequest(add=[add_machine(cluster, "n1")]))
        assert (await client.change_members(meta.MembersRequest())).members == ["n0"]


@pytest.mark.long
async def test_members_with_an_unusable_api_are_reported(tmp_path):
    async with MetaCluster(tmp_path, size=1, **STORE) as cluster:
        await register_broker(cluster)
        first = ("--meta", cluster.address("n0"))
        n1, n2 = (add_machine(cluster, name) for name in ("n1", "n2"))
        for name in ("n1", "n2"):
            await asyncio.to_thread(join, cluster, name)

        n2_with_api_of_n0 = f"{n2.rpartition(':')[0]}:{cluster.places['n0'].api_port}"
        added = await mq9("meta", "add", n1, n2_with_api_of_n0, *first)
        assert (added.returncode, added.stderr.count("warning:")) == (0, 1)
        assert f"use n2 at {cluster.address('n0')}: n0 answers there" in added.stderr
        status = json.loads((await mq9("status", "--json", *first)).stdout)
        assert [node["node"] for node in status["meta"]] == ["n0", "n1", ""]
        assert f"meta nodes do not answer: {cluster.address('n0')}" in status["problems"]

        cluster.kill("n1")
        repeated = await mq9("meta", "add", n2_with_api_of_n0, *first)
        assert f"use n1 at {cluster.address('n1')}: it does not answer" in repeated.stderr

        words = command(*cluster.arguments("n1"), "--members", "", "--join")
        variables = cluster.environment | {"MQ9_META_TOKEN": "another"}
        cluster.processes["n1"] = Process(words, tmp_path / "n1.log", variables)
        await asyncio.to_thread(cluster.start, "n1")
        repeated = await mq9("meta", "add", n2_with_api_of_n0, *first)
        assert f"use n1 at {cluster.address('n1')}: it rejects the token" in repeated.stderr
        refused = await mq9("status", *first)
        assert refused.returncode == 4
        assert f"The node at {cluster.address('n1')} has rejected it" in refused.stderr


@pytest.mark.long
async def test_one_node_grows_to_three_and_is_replaced_under_load(tmp_path):
    async with MetaCluster(tmp_path, size=1, **STORE) as cluster:
        await register_broker(cluster)
        first = ("--meta", cluster.address("n0"))
        n1, n2, n3 = (add_machine(cluster, name) for name in ("n1", "n2", "n3"))
        clock = SystemClock()
        (tmp_path / "broker").mkdir()
        settings = Settings(node_id="b1", meta=first[1], data_dir=str(tmp_path / "broker"))
        reporter = LagReporter(MemoryStore(), clock)
        session = BrokerSession(settings, clock, b"disk", reporter, IgnoredEvents())
        await session.start("127.0.0.1:3", "127.0.0.1:4")
        async with Load(cluster, writers=2) as load:
            await output_of("meta", "add", n1, n2, "--no-wait", *first)
            assert "n0 waits for n1 at 127.0.0.1" in (await mq9("status", *first)).stdout
            await until_logged(cluster, "n0", "--join")
            await load.acknowledged(5)

            # Nobody repeats the command, and n0 restarts with itself as its only --members.
            cluster.kill("n0")
            await asyncio.to_thread(cluster.start, "n0")
            for name in ("n1", "n2", "n3"):
                await asyncio.to_thread(join, cluster, name)
            assert "are n0, n1, n2" in await output_of("meta", "add", n1, n2, *first)
            await until_logged(cluster, "n3", "mq9 cluster meta add n3=HOST")

            assert "are n1, n2, n3" in await output_of("meta", "replace", "n0", n3, *first)
            await until_logged(cluster, "n0", "this node was removed")
            cluster.kill("n0")
            await load.acknowledged(5)

            async def knows_new_node():
                return cluster.address("n3") in session.addresses.meta_nodes.learned

            await until("the broker has learned the new node", knows_new_node)
            killed_s = clock.monotonic_s()

            async def is_renewed():
                return session._lease.until_s > killed_s + session.lease_s

            await until("a new lease from the new nodes", is_renewed)
            await session.close()

            await asyncio.to_thread(cluster.start, "n0")
            all_nodes = ("--meta", ",".join(cluster.addresses))
            status = json.loads((await mq9("status", "--json", *all_nodes)).stdout)
            assert [node["node"] for node in status["meta"]] == ["n1", "n2", "n3"]

            cluster.kill("n1")
            await load.acknowledged(5)
            refused = await mq9("meta", "remove", "n2", *all_nodes)
            assert (refused.returncode, "no majority" in refused.stderr) == (1, True)
            assert "are n3\n" in await output_of("meta", "remove", "n1", "n2", *all_nodes)
            cluster.kill("n2")
            await load.acknowledged(5)
        report = await load.check()
        assert (report.lost, report.wrong, report.acknowledged) == (0, 0, report.attempted)


@pytest.mark.long
async def test_cluster_up_grows_and_shrinks_its_meta_service(tmp_path):
    """The growth is that of a sole node which gets more --members."""
    directory = ("--data-dir", tmp_path / "cluster")
    for count in (1, 3, 1):
        flags = ("--nodes", 1, "--port", 0, "--slots", 4, "--meta", count)
        await output_of("up", "--detach", *flags, *directory)
        try:
            status = json.loads((await mq9("status", "--json", *directory)).stdout)
        finally:
            await output_of("down", *directory)
        names = [f"meta{number}" for number in range(1, count + 1)]
        assert [node["node"] for node in status["meta"]] == names
        assert list(load_files(directory[1]).meta) == names
        assert read_members(directory[1] / "meta1") == (frozenset(names),)
        assert (directory[1] / "meta2").exists() == (count > 1)
