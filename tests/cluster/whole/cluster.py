"""A simulated cluster, as a test controls and observes it. All times are simulated ones.

    @simulated
    async def test_hung_disk(cluster: Cluster) -> None:
        await cluster.start(fsync_s=0.004)
        box = await cluster.mailbox_at("b1")
        cluster["b1"].disk.fsync_s = math.inf
        assert await cluster.time_until_served(box, through="b2") < 6

The brokers are b1, b2, ..., and the meta nodes m1, m2, ...; servers.py has the methods of their
hosts. Unless a test says otherwise, they have the settings of production, but fewer slots.
"""

import json
import logging
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import cached_property
from itertools import count
from pathlib import Path
from typing import Any, Final

from broker_node.storage.layout import slot_of
from meta_service.api.client import Access, MetaClient
from meta_service.api.v1 import meta_pb2 as meta
from meta_service.settings import API_PORT, MetaSettings
from mq9.common.config.settings import Settings
from tests.cluster.consistency.recorder import OPERATOR, REPLY_S, Call
from tests.cluster.whole.clients import PORT, Clients, pause
from tests.cluster.whole.disks import FAST_FSYNC_S
from tests.cluster.whole.network import NETWORK
from tests.cluster.whole.servers import BrokerHost, Host, MetaHost
from tests.cluster.whole.world import WORLD

log = logging.getLogger("simulation")

Cuts = set[tuple[str, str]]  # the names of sender and receiver

SLOTS: Final = 6
_TOKEN: Final = "the-token-of-the-cluster"
_POLL_S: Final = 0.05
_BROKER_SETTINGS: Final[dict[str, Any]] = {
    "port": PORT,
    "token": OPERATOR,
    "cluster_token": _TOKEN,
    "monitor_port": -1,
    "embedding": "none",
    "max_memory": 1 << 32,
    "max_connections": 500,
    "webhook_networks": "192.0.2.0/24",
}
_META_SETTINGS: Final[dict[str, Any]] = {
    "token": _TOKEN,
    "secret": "the-secret-of-the-meta-nodes",
    "monitor_port": -1,
    "disk_reserve": 0,
    "slots": SLOTS,
}


class Cluster:
    """The hosts of one simulation, and its clients."""

    def __init__(self, directory: Path) -> None:
        self.brokers: dict[str, BrokerHost] = {}
        self.meta_nodes: dict[str, MetaHost] = {}
        self.clients = Clients()
        self.logs: list[tuple[str, logging.LogRecord]] = []  # from INFO on, each with its host
        self._directory = directory
        self._broker_settings = dict(_BROKER_SETTINGS)
        self._meta_settings = dict(_META_SETTINGS)
        self._fsync_s = FAST_FSYNC_S
        self._numbers = count(1)

    def __getitem__(self, name: str) -> Host:
        return self.brokers.get(name) or self.meta_nodes[name]

    @property
    def names(self) -> list[str]:
        """The names of all hosts."""
        return [*self.brokers, *self.meta_nodes]

    def running(self, names: Iterable[str]) -> list[Host]:
        return [self[name] for name in names if self[name].is_wanted]

    # --- Hosts ------------------------------------------------------------------------------------

    async def start(
        self,
        brokers: int = 3,
        *,
        fsync_s: float = FAST_FSYNC_S,
        zones: str = "",
        meta_settings: dict[str, Any] | None = None,
        **broker_settings: Any,
    ) -> None:
        """Start three meta nodes and the brokers, and wait until all replicas are in sync.

        `fsync_s` applies to the disks of all brokers. `zones` has a letter for each broker.
        """
        self._fsync_s = fsync_s
        self._broker_settings |= broker_settings
        self._meta_settings |= meta_settings or {}
        members = ",".join(f"m{number}=192.0.2.{100 + number}" for number in (1, 2, 3))
        for _ in range(3):
            self.add_meta_node(members=members)
        for position in range(brokers):
            self.add_broker(zone=zones[position : position + 1])
        await self.until(self.is_whole)

    def add_meta_node(self, **settings: Any) -> MetaHost:
        number = len(self.meta_nodes) + 1
        name, ip = f"m{number}", f"192.0.2.{100 + number}"
        host = self.meta_nodes[name] = MetaHost(name, ip, self._directory / name)
        own = {"node": name, "host": ip, "raft_host": ip, "data_dir": str(host.directory)}
        host.settings = MetaSettings(**self._meta_settings | own | settings)
        host.start()
        return host

    def add_broker(self, **settings: Any) -> BrokerHost:
        number = len(self.brokers) + 1
        name, ip = f"b{number}", f"192.0.2.{number}"
        host = self.brokers[name] = BrokerHost(name, ip, self._directory / name)
        own = {"node_id": name, "host": ip, "peer_host": ip, "data_dir": str(host.directory)}
        own["meta"] = ",".join(self._meta_addresses())
        host.settings = Settings(**self._broker_settings | own | settings)
        host.disk.fsync_s = self._fsync_s
        self.clients.ips[name] = ip
        self.clients.names.append(name)
        host.start()
        return host

    def _meta_addresses(self) -> list[str]:
        return [f"{host.machine.ip}:{API_PORT}" for host in self.meta_nodes.values()]

    # --- Time and the network ---------------------------------------------------------------------

    @property
    def now_s(self) -> float:
        return WORLD.now_s

    async def pause(self, seconds: float) -> None:
        await pause(seconds)

    async def until(self, condition: Callable[[], object], timeout_s: float = 60) -> float:
        """Wait for a condition, and return how long that took. Fails after the timeout."""
        began_s = self.now_s
        while not condition():
            assert self.now_s - began_s < timeout_s, f"{condition.__name__}: {self.describe()}"
            await pause(_POLL_S)
        return self.now_s - began_s

    async def freeze(self, name: str, seconds: float) -> None:
        """Stop a process for this time."""
        process = self[name].process
        process.freeze()
        await pause(seconds)
        process.thaw()

    def delay(self, name: str, seconds: float) -> None:
        """Delay each packet between this host and the other hosts, in each direction; 0 ends it."""
        for other in self.names:
            NETWORK.delays_s[name, other] = NETWORK.delays_s[other, name] = seconds

    def cut(self, senders: Iterable[str], receivers: Iterable[str], *, both: bool = True) -> Cuts:
        """Drop the packets between these hosts, until `heal`. Clients still reach all brokers."""
        pairs = {(one, other) for one in senders for other in receivers}
        cuts = pairs | {(other, one) for one, other in pairs if both}
        NETWORK.cuts |= cuts
        return cuts

    def heal(self, cuts: Cuts | None = None) -> None:
        """End these cuts, or all."""
        NETWORK.cuts = set() if cuts is None else NETWORK.cuts - cuts

    # --- The state of the cluster -----------------------------------------------------------------

    @cached_property
    def admin(self) -> MetaClient:
        """The operator's client of the meta service."""
        return MetaClient(self._meta_addresses(), Access(_TOKEN))

    def meta_leader(self) -> str:
        """Return the meta node that leads the latest term; empty if there is none."""
        rafts = {name: host.server.engine.raft for name, host in self._ready_meta_nodes().items()}
        leaders = [name for name, raft in rafts.items() if raft.is_leader]
        return max(leaders, key=lambda name: rafts[name].term, default="")

    def _ready_meta_nodes(self) -> dict[str, MetaHost]:
        return {name: host for name, host in self.meta_nodes.items() if host.is_ready}

    def slots(self) -> list[meta.Slot]:
        """Return the slots as the most advanced meta node knows them: `primary`, `isr`, and so on."""
        states = [host.server.engine.state for host in self._ready_meta_nodes().values()]
        newest = max(states, key=lambda state: state.applied, default=None)
        return [slot for _, slot in sorted(newest.view.slots.items())] if newest else []

    def slot(self, mailbox: str) -> meta.Slot:
        number = slot_of(mailbox.encode(), self._meta_settings["slots"])
        return next((slot for slot in self.slots() if slot.slot == number), meta.Slot(slot=number))

    def is_whole(self) -> bool:
        """Whether all running servers are ready, and each slot is served with all replicas in sync."""
        leader = self.meta_leader()
        for host in self.running(self.meta_nodes):
            raft = host.server.engine.raft if host.is_ready else None
            if raft is None or raft.role == "joining" or not leader or raft.leader != leader:
                return False
        running = [host for host in self.brokers.values() if host.is_wanted]
        if not all(host.is_ready and not self.readiness(host.name) for host in running):
            return False
        served = {
            (host.name, slot) for host in running for slot in host.node.router.partitions_here.slots
        }
        slots = self.slots()
        return bool(slots) and all(
            (slot.primary, slot.slot) in served and set(slot.isr) == {*slot.replicas, *slot.adding}
            for slot in slots
        )

    def health(self, name: str) -> str:
        """Return the problem that a broker's /healthz has from the cluster; empty if none."""
        return self.brokers[name].node.health()

    def readiness(self, name: str) -> str:
        """Return why a broker is not ready for the next step of a rollout; empty if it is."""
        node = self.brokers[name].node
        return node.health() or node.readiness.problem(node.peers.up())

    def log_of(self, name: str) -> list[str]:
        return [record.getMessage() for host, record in self.logs if host == name]

    def describe(self) -> str:
        """Return the leaders, the in-sync sets and the problems, for the text of a failure."""
        slots = [
            f"{slot.slot}: {slot.primary or '-'} of {'+'.join(slot.isr)}" for slot in self.slots()
        ]
        problems = {
            name: self.readiness(name) if host.is_ready else "not started"
            for name, host in self.brokers.items()
        }
        return f"at {self.now_s:.1f} s, {', '.join(slots)}; {problems}"

    # --- Mailboxes --------------------------------------------------------------------------------

    async def request(self, through: str, call: Call, timeout_s: float = REPLY_S) -> dict[str, Any]:
        """Return the reply of a broker. If there is none, it has an `error` too."""
        with suppress(ConnectionError):
            if payload := await self.clients.request(through, call, timeout_s):
                return dict(json.loads(payload))
        return {"error": "no reply"}

    async def mailbox_in(self, slot: int) -> str:
        """Create a mailbox in this slot, and return its address."""
        boxes = (f"box{number}" for number in self._numbers)
        box = next(box for box in boxes if self.slot(box).slot == slot)
        reply = await self.request(self.slot(box).primary, Call("MAILBOX.CREATE", {"name": box}))
        assert not reply.get("error"), reply
        return box

    async def mailbox_at(self, name: str) -> str:
        """Create a mailbox in a slot that this broker leads."""
        slot = next(slot for slot in self.slots() if slot.primary == name)
        return await self.mailbox_in(slot.slot)

    async def send(self, mailbox: str, through: str, timeout_s: float = REPLY_S) -> float | None:
        """Send one message, and return its latency; None if it was not confirmed."""
        began_s = self.now_s
        reply = await self.request(through, Call(f"MSG.SEND.{mailbox}", b"x"), timeout_s)
        return None if reply.get("error") else self.now_s - began_s

    async def time_until_served(self, mailbox: str, through: str, limit_s: float = 60) -> float:
        """Send until a message is confirmed, and return how long that took. Fails at the limit."""
        began_s = self.now_s
        while True:
            is_confirmed = await self.send(mailbox, through, timeout_s=2) is not None
            assert self.now_s - began_s < limit_s, (
                f"no send was confirmed for {limit_s:.1f} s: {mailbox} in slot "
                f"{self.slot(mailbox).slot}, through {through}, {self.describe()}"
            )
            if is_confirmed:
                return self.now_s - began_s
            await pause(_POLL_S)
