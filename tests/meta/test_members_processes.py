"""Real meta nodes with wrong flags harm only themselves, and planned changes of --members work."""

import asyncio
import os
import shutil
import subprocess
import sys

import pytest

from meta_service.members_file import MEMBERS_FILE, read_members
from tests.meta.cluster import STORE, Load, MetaCluster, Place, bootstrapped, command, until
from tests.meta.faults import copy_of
from tests.support.ports import free_ports
from tests.support.process import Process, StartError

pytestmark = [pytest.mark.anyio, pytest.mark.slow]


def listing(cluster, names):
    places = {name: cluster.places[name] for name in names}
    return ",".join(f"{n}={p.host}:{p.raft_port}:{p.api_port}" for n, p in places.items())


def add_machines(cluster, *names):
    for name in names:
        cluster.places[name] = Place("127.0.0.1", *free_ports(2))


def restart(cluster, name, members, *flags):
    """Start a node with these names in --members. Raises StartError if it refuses."""
    if name in cluster.processes:
        cluster.processes[name].stop()
    words = [*cluster.arguments(name), "--members", listing(cluster, members), *flags]
    log_path = cluster.directory / f"{name}.log"
    cluster.processes[name] = Process(command(*words), log_path, cluster.environment)
    cluster.start(name)


def refusal(cluster, name, members):
    """The last line of a node that does not start with these members."""
    with pytest.raises(StartError) as refused:
        restart(cluster, name, members)
    assert refused.value.code == 1
    return refused.value.log.splitlines()[-1]


async def until_stored(cluster, names):
    """Wait until these nodes count, and have stored each other as the members."""

    async def probe():
        for name in names:
            status = await cluster.status(name)
            if status is None or status.role == "joining" or not status.leader:
                return False
        return all(read_members(cluster.data(name)) == (frozenset(names),) for name in names)

    await until(f"the members {names}", probe)


async def bootstrapped_on(cluster, name):
    """Like `bootstrapped`, but this node has all entries too. A majority need not include it."""
    view = await bootstrapped(cluster)

    async def probe():
        status = await cluster.status(name)
        return status is not None and status.applied_index >= view.rev

    await until(f"entry {view.rev} on {name}", probe)


async def until_logged(cluster, name, text):
    async def probe():
        return text in cluster.processes[name].log

    await until(f"{text!r} in the log of {name}", probe)


async def assert_serves(cluster):
    async with Load(cluster, writers=2) as load:
        await load.acknowledged(5)


async def test_a_node_that_lost_its_members_leads_no_second_cluster(tmp_path):
    async with MetaCluster(tmp_path, **STORE) as cluster:
        await bootstrapped(cluster)
        members = cluster.names
        await until_stored(cluster, members)
        name = await cluster.leader()
        cluster.processes[name].stop()
        files = copy_of(cluster.data(name))

        reason = refusal(cluster, name, [])
        assert f"nodes n0,n1,n2, but this node was started with {name}," in reason
        assert copy_of(cluster.data(name)) == files

        # A directory of an older release, and then an empty one: only the others know.
        (cluster.data(name) / MEMBERS_FILE).unlink()
        assert "expects a member of its cluster (n0,n1,n2)" in refusal(cluster, name, [])
        shutil.rmtree(cluster.data(name))
        assert "expects a member of its cluster (n0,n1,n2)" in refusal(cluster, name, [name])

        restart(cluster, name, members)
        await until_stored(cluster, members)
        await assert_serves(cluster)
        assert all(process.running for process in cluster.processes.values())


async def test_a_node_with_a_second_history_stops_and_the_others_serve(tmp_path):
    async with MetaCluster(tmp_path, **STORE) as cluster:
        await bootstrapped_on(cluster, "n0")
        members = cluster.names
        cluster.kill("n0")
        # It leads alone like an older release, on a port where the others do not find it.
        (cluster.data("n0") / MEMBERS_FILE).unlink()
        for _ in range(2):  # each start adds a term
            restart(cluster, "n0", [], "--raft-port", "0")
            await until_stored(cluster, ["n0"])
        cluster.processes["n0"].stop()
        await assert_serves(cluster)

        returned = cluster.processes["n0"]
        returned.command = command(*cluster.arguments("n0"))
        returned.spawn()
        assert await asyncio.to_thread(returned.wait) == 1
        assert "n1,n2 have committed another entry" in returned.log
        await assert_serves(cluster)
        assert all(cluster.processes[name].running for name in members[1:])


async def test_a_node_with_the_name_of_another_does_not_displace_it(tmp_path):
    async with MetaCluster(tmp_path, **STORE) as cluster:
        await bootstrapped(cluster)
        restart(cluster, "n0", cluster.names, "--node", "n1")
        await until_logged(cluster, "n0", "has reached itself at the address of n0")
        await until_logged(cluster, "n2", "another process runs at the address of n1")
        await assert_serves(cluster)


async def test_an_established_sole_node_ignores_nodes_that_list_it(tmp_path):
    async with MetaCluster(tmp_path, **STORE) as cluster:
        await bootstrapped_on(cluster, "n0")
        members = cluster.names
        cluster.kill()
        (cluster.data("n0") / MEMBERS_FILE).unlink()  # the way out after a lost majority
        restart(cluster, "n0", [])
        await assert_serves(cluster)

        restart(cluster, "n1", members)
        restart(cluster, "n0", [])
        await until_logged(cluster, "n0", "'n1' is not a member")
        await assert_serves(cluster)


async def test_rolling_restarts_add_remove_and_replace_nodes(tmp_path):
    async with MetaCluster(tmp_path, peer_wait_s=1, **STORE) as cluster:
        await bootstrapped(cluster)
        add_machines(cluster, "n3", "n4", "n5")
        async with Load(cluster, writers=1) as load:
            # The removed nodes keep running.
            for members in ("n4 n3 n2 n1 n0", "n2 n3 n4", "n5 n2 n3"):
                for name in members.split():
                    await asyncio.to_thread(restart, cluster, name, members.split())
                await until_stored(cluster, members.split())
                await load.acknowledged(5)
        assert (await load.check()).lost == 0


async def test_a_backup_is_restored_to_other_meta_nodes(tmp_path):
    def mq9(*words):
        subprocess.run([sys.executable, "-m", "mq9.cli", *map(os.fspath, words)], check=True)

    async with MetaCluster(tmp_path / "old", **STORE) as old:
        view = await bootstrapped(old)
        name = await old.leader()
    mq9("backup", old.data(name), tmp_path / "backup")

    new = MetaCluster(tmp_path / "new", places={"x": Place("127.0.0.1", *free_ports(2))}, **STORE)
    mq9("restore", tmp_path / "backup", new.data("x"))
    async with new, new.client() as client:
        assert (await client.view()).config.cluster_id == view.config.cluster_id
