"""Machines of a `ProductionDeployment` that never return, and what the manual says to do then."""

import asyncio
import json

from tests.cluster.processes import SETTLE_S
from tests.cluster.production import ProductionDeployment
from tests.meta.cluster import Place, until
from tests.support.ports import free_ports
from tests.support.server import HOST


async def lose_broker(site: ProductionDeployment) -> None:
    """Kill a leader that has clients. No command starts or helps the rebuild of its replicas."""
    cluster = site.cluster
    await site.meta_cli("cluster", "rebuild-after", "5s")
    lost = await cluster.owner(site.operator.mailbox)
    assert (await cluster.varz(lost))["connections"]
    cluster.kill(lost)
    await site.wait_for_progress()

    async def is_rebuilt() -> bool:
        slots = (await cluster.view()).slots
        return all(lost not in slot.replicas and len(slot.isr) == 3 for slot in slots)

    await until(f"the rebuild of the replicas of {lost}", is_rebuilt, 2 * SETTLE_S)
    await site.meta_cli("cluster", "forget", lost)
    # The brokers of a later rolling restart must not count as lost.
    await site.meta_cli("cluster", "rebuild-after", "15m")
    await site.check_replication()


async def replace_meta_leader(site: ProductionDeployment) -> None:
    """Kill the meta leader, and replace it. The other processes keep their --members and --meta."""
    metas = site.cluster.metas
    lost, new = await metas.leader(), f"n{len(metas.names)}"
    metas.kill(lost)
    await site.wait_for_progress()

    raft_port, api_port, monitor_port = free_ports(3)
    metas.places[new] = Place(HOST, raft_port, api_port)
    metas.own_settings[new] = {"members": "", "join": True, "monitor_port": monitor_port}
    await asyncio.to_thread(metas.start, new)
    await site.meta_cli("cluster", "meta", "replace", lost, metas.member(new))
    del metas.places[lost]

    await site.wait_until_ready()
    status = json.loads(await site.meta_cli("cluster", "status", "--json"))
    assert sorted(node["node"] for node in status["meta"]) == metas.names
    await site.wait_for_progress()
