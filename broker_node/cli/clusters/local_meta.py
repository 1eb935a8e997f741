"""Changes the number of meta nodes for `mq9 cluster up --meta N`.

cluster.json lists a node before it is added, and until it has been removed. So after an
interruption, the next start runs every node that can be a member, and can finish the change.
"""

import asyncio
import shutil

import anyio

from broker_node.cli.clusters import local_cluster
from broker_node.cli.clusters.cluster_meta import POLL_S, complete_change
from broker_node.maintenance import cluster_files
from broker_node.maintenance.cluster_files import HOST, ClusterFiles
from meta_service.api.client import MetaClient
from meta_service.api.v1 import meta_pb2 as meta
from mq9.cli.common import output
from mq9.errors import error


async def add_missing(files: ClusterFiles) -> None:
    """Add the running meta nodes that are not members yet, or finish an interrupted addition."""
    async with local_cluster.meta_client(files) as client:
        present = await client.change_members(meta.MembersRequest())
        missing = [
            f"{name}={HOST}:{ports['raft']}:{ports['api']}"
            for name, ports in files.meta.items()
            if name not in present.members
        ]
        is_growing = not present.is_complete and set(present.members) == files.meta.keys()
        if missing or is_growing:
            await _change(client, meta.MembersRequest(add=missing))


async def shrink(files: ClusterFiles, count: int, flags: list[str]) -> None:
    """Run the meta nodes alone for a moment, remove all but the first `count`, and delete them."""
    leaving = list(files.meta)[count:]
    plans = local_cluster.meta_plans(files, flags)
    processes = [local_cluster.SupervisedProcess(plan, restart=False) for plan in plans]
    try:
        await local_cluster.start(processes)
        async with local_cluster.meta_client(files) as client:
            await _remove(client, list(files.meta)[:count], leaving)
    finally:
        with anyio.CancelScope(shield=True):
            await asyncio.gather(*(each.stop() for each in processes))

    # `files` lacks the brokers that are about to be forgotten, and the file must keep them.
    stored = cluster_files.load(files.root)
    for name in leaving:
        del stored.meta[name], files.meta[name]
    stored.save()
    for name in leaving:
        shutil.rmtree(files.root / name)
    output.note(f"removed the meta nodes {', '.join(leaving)}")


async def _remove(client: MetaClient, kept: list[str], leaving: list[str]) -> None:
    """Remove the `leaving` meta nodes, after waiting for the `kept` ones.

    Right after their start, the kept nodes do not count yet, so the removal would be refused.
    """
    with anyio.move_on_after(local_cluster.META_TIMEOUT_S):
        while True:
            present = await client.change_members(meta.MembersRequest(awaited=kept))
            if present.is_complete:
                break
            await asyncio.sleep(POLL_S)
    members = (await client.change_members(meta.MembersRequest())).members
    await _change(client, meta.MembersRequest(remove=[each for each in leaving if each in members]))


async def _change(client: MetaClient, request: meta.MembersRequest) -> None:
    """Complete a change of the members, or raise UNAVAILABLE with what it last waited for."""
    waits = ["the leader has not replied"]
    with anyio.move_on_after(local_cluster.META_TIMEOUT_S):
        await complete_change(client, request, waits.append)
        return
    raise error("UNAVAILABLE", reason=f"the meta nodes have not changed: {waits[-1]}")
