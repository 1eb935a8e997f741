"""What an operator does to a whole cluster, with the functions of the `mq9 cluster` commands."""

from random import Random
from typing import Final

from broker_node.cli.clusters.cluster_balance import distribute_leaders
from broker_node.cli.clusters.cluster_meta import complete_change
from broker_node.cli.clusters.cluster_session import change_cluster
from broker_node.cli.clusters.cluster_transfer import transfer_shard
from meta_service.api.v1 import meta_pb2 as meta
from tests.cluster.consistency.recorder import Call
from tests.cluster.whole.cluster import Cluster

_FETCH: Final = {
    "group_name": "g",
    "deliver": "earliest",
    "config": {"max_wait_ms": 0, "ack_wait_ms": 60_000},
}
_JOB_S_MAX: Final = 120.0  # for the splits, moves and merges of a change of the brokers


class Operations:
    """Each operation begins with a whole cluster, and fails if it does not end well."""

    def __init__(self, cluster: Cluster, random: Random) -> None:
        self._cluster, self._random = cluster, random
        self.all = [
            *(self.transfer, self.transfer_after_election) * 2,
            self.join,
            self.join_without_storage,
            self.leave,
            self.lose_broker,
            self.replace_meta_node,
            self.rebuild_meta_service,
        ]

    async def transfer(self) -> None:
        """A transfer is a hand-over, so a message that was just leased is not delivered again."""
        cluster = self._cluster
        box = await cluster.mailbox_in(self._random.choice(cluster.slots()).slot)
        slot = cluster.slot(box)
        heir = self._random.choice([name for name in slot.isr if name != slot.primary])
        fetch = Call(f"MSG.FETCH.{box}", _FETCH)
        assert await cluster.send(box, through=heir)
        first = await cluster.request(heir, fetch)
        assert len(first["messages"]) == 1, first
        await transfer_shard(cluster.admin, slot, heir)
        second = await cluster.request(slot.primary, fetch)  # The same connection would end it.
        assert second.get("messages") == [], f"a transfer has ended a lease: {second}"

    async def transfer_after_election(self) -> None:
        cluster = self._cluster
        leader = cluster[cluster.meta_leader()]
        leader.kill()
        await cluster.until(cluster.meta_leader)
        await cluster.pause(self._random.uniform(0, 0.5))
        await self.transfer()
        leader.start()

    async def join(self) -> None:
        cluster = self._cluster
        name = cluster.add_broker(zone=cluster.brokers["b1"].settings.zone).name

        def leads() -> bool:
            return any(slot.primary == name for slot in cluster.slots())

        await cluster.until(cluster.is_whole, _JOB_S_MAX)
        await distribute_leaders(cluster.admin)
        await cluster.until(leads, _JOB_S_MAX)

    async def join_without_storage(self) -> None:
        self._cluster.add_broker(weight=0)
        await self._cluster.until(self._cluster.is_whole)

    async def _spare_broker(self) -> str:
        """Return a broker with replicas, without which three brokers and all zones remain."""
        cluster = self._cluster
        name = self._random.choice(self._random.choice(cluster.slots()).isr)
        zone = cluster.brokers[name].settings.zone
        storing = [each for each in cluster.clients.names if cluster.brokers[each].settings.weight]
        if len(storing) <= 3 or zone:
            cluster.add_broker(zone=zone)
            await cluster.until(cluster.is_whole, _JOB_S_MAX)
        return name

    async def _forget_when_empty(self, name: str) -> None:
        cluster = self._cluster

        def is_empty() -> bool:
            return not any(name in (*slot.replicas, *slot.adding) for slot in cluster.slots())

        def has_stopped() -> bool:
            return not cluster[name].process.is_alive

        await cluster.until(is_empty, _JOB_S_MAX)
        cluster.clients.names.remove(name)
        cluster[name].stop()
        await cluster.until(has_stopped)
        await change_cluster(cluster.admin, forget={"node": name})

    async def leave(self) -> None:
        name = await self._spare_broker()
        await change_cluster(self._cluster.admin, drain={"node": name})
        await self._forget_when_empty(name)

    async def lose_broker(self) -> None:
        """A broker never returns, and the others rebuild its replicas."""
        name = await self._spare_broker()
        self._cluster[name].cut_power()
        await change_cluster(self._cluster.admin, configure={"rebuild_after_s": 2})
        await self._forget_when_empty(name)
        await change_cluster(self._cluster.admin, configure={"rebuild_after_s": 900})

    async def replace_meta_node(self) -> None:
        cluster = self._cluster
        old = self._random.choice(cluster.running(cluster.meta_nodes))
        new = cluster.add_meta_node(join=True)
        request = meta.MembersRequest(add=[f"{new.name}={new.machine.ip}"], remove=[old.name])
        await complete_change(cluster.admin, request, lambda _: None)
        old.stop()

    async def rebuild_meta_service(self) -> None:
        """All meta nodes lose their disks, and the brokers teach the new service what they know."""
        cluster = self._cluster
        hosts = cluster.running(cluster.meta_nodes)
        if hosts != list(cluster.meta_nodes.values()):
            return  # After a replacement, the --members of the nodes cannot found a service.
        cluster_id = (await cluster.admin.view()).config.cluster_id
        for host in hosts:
            host.kill()
            host.replace_disk()
            host.start()
        del cluster.admin  # This client belongs to the lost service.
        await cluster.until(cluster.slots)
        await change_cluster(cluster.admin, rebuild={})
        await cluster.until(cluster.is_whole)
        del cluster.admin
        assert (await cluster.admin.view()).config.cluster_id == cluster_id
