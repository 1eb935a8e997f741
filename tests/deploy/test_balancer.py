"""One address for three brokers: runs real load balancers with the configurations in deploy/.

The clients know only the address of the load balancer. scripts/system-packages installs HAProxy and nginx.
"""

import asyncio
import signal
from collections.abc import Iterator
from contextlib import closing, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

import pytest

import mq9
from broker_node.installed import FOLDERS
from mq9.client.client import Client
from tests.cluster.processes import Cluster
from tests.conftest import MakeServer
from tests.deploy.balancers import BALANCERS, balancing, name_server, program
from tests.deploy.composition import BROKERS, Composition
from tests.meta.cluster import until
from tests.support.ports import free_ports
from tests.support.process import Process
from tests.support.raw import Closed, RawClient
from tests.support.server import ServerProcess

if "protocols.mqtt" in FOLDERS:
    from tests.protocols.mqtt.raw import RawDevice

DEADLINE_S = 30.0
CLUSTER_S = 60.0  # for a request during a change of leader, on a busy machine


@dataclass
class Balancer:
    """A running load balancer in front of these brokers."""

    port: int
    mqtt_port: int
    process: Process
    brokers: list[ServerProcess]
    clients: list[RawClient] = field(default_factory=list)

    @property
    def url(self) -> str:
        return f"nats://127.0.0.1:{self.port}"

    def connect(self) -> tuple[RawClient, str]:
        """Connect a new client. Return it with the name of its broker."""
        client = RawClient("127.0.0.1", self.port)
        self.clients.append(client)
        client.connect()
        return client, str(client.info["server_name"])

    def connect_to_each(self) -> dict[str, RawClient]:
        """Return one client of each broker, by the name of the broker.

        One attempt for each may not suffice, because the connection of `_listens` counts as one.
        """
        clients: dict[str, RawClient] = {}
        while len(clients) < len(self.brokers):
            client, name = self.connect()
            if clients.setdefault(name, client) is not client:
                self.clients.pop().close()
        return clients


@pytest.fixture(params=BALANCERS)
def balancer(
    request: pytest.FixtureRequest, start_server: MakeServer, tmp_path: Path
) -> Iterator[Balancer]:
    """A load balancer for three separate brokers. They are not a cluster, so tests see which broker a client
    uses."""
    program(request.param)
    brokers = [
        start_server(server_name=f"broker{number}", embedding="none", monitor_port=0, mqtt_port=0)
        for number in (1, 2, 3)
    ]
    addresses = [("127.0.0.1", broker.port, broker.ready.monitor_port or 0) for broker in brokers]
    mqtt = (
        [*free_ports(1), *(broker.mqtt_port for broker in brokers)]
        if "protocols.mqtt" in FOLDERS
        else free_ports(4)
    )
    with balancing(request.param, addresses, tmp_path, {"mqtt": mqtt}) as (port, process):
        running = Balancer(port, mqtt[0], process, brokers)
        yield running
        for client in running.clients:
            client.close()


@pytest.mark.slow
def test_clients_are_distributed_over_the_brokers(balancer: Balancer) -> None:
    names = [balancer.connect()[1] for _ in range(9)]
    # Not 3 each: the load balancer may still count the connection of `_listens`.
    assert min(names.count(f"broker{number}") for number in (1, 2, 3)) >= 2, names


@pytest.mark.slow
def test_new_clients_do_not_get_a_killed_broker(balancer: Balancer) -> None:
    """Clients of the other brokers stay connected, and new clients connect to a live broker at the first
    attempt."""
    clients = balancer.connect_to_each()
    balancer.brokers[1].kill()
    clients["broker2"].expect_closed()
    for _ in range(6):
        client, name = balancer.connect()
        assert name != "broker2"
        client.close()
        if "protocols.mqtt" in FOLDERS:
            with RawDevice(balancer.mqtt_port) as device:
                assert device.connect().connack.reason == 0
    for name in ("broker1", "broker3"):
        clients[name].flush()
        clients[name].close()
    balancer.brokers[1].start()


async def _use(client: Client) -> None:
    inbox = await client.mailbox_create()
    msg_id = await client.send(inbox, b"hello")
    (message,) = await client.fetch(inbox, group_name="g")
    assert (message.payload, message.msg_id) == (b"hello", msg_id)
    await client.ack(inbox, "g", msg_id)


@pytest.mark.slow
@pytest.mark.anyio
async def test_client_moves_when_its_broker_stops(balancer: Balancer) -> None:
    async with mq9.connect(balancer.url) as client:
        await _use(client)
        # afterwards only one of the three brokers runs, so the client has moved
        for number in (0, 1):
            assert balancer.brokers[number].stop() == 0
            await _use(client)
        for number in (0, 1):
            balancer.brokers[number].start()


@pytest.mark.slow
@pytest.mark.parametrize("balancer", ["haproxy"], indirect=True)
def test_draining_broker_keeps_its_clients_but_gets_no_new_ones(balancer: Balancer) -> None:
    """A draining broker returns 503 on /healthz while it still serves its clients, until they move."""
    broker = balancer.brokers[0].restart(lame_duck_grace_s=DEADLINE_S)
    client = broker.raw()
    broker.process.signal(15)
    client.expect(b"INFO")
    names = []
    for _ in range(6):
        other, name = balancer.connect()
        names.append(name)
        other.close()
    assert "broker1" not in names
    client.flush()
    client.close()
    assert broker.process.wait() == 0


@pytest.mark.slow
@pytest.mark.parametrize("balancer", ["haproxy"], indirect=True)
def test_frozen_broker_loses_clients_and_draining_one_not(balancer: Balancer) -> None:
    draining, frozen = balancer.brokers[0].restart(lame_duck_grace_s=CLUSTER_S), balancer.brokers[1]
    clients = balancer.connect_to_each()
    draining.process.signal(signal.SIGTERM)
    frozen.process.signal(signal.SIGSTOP)
    try:
        clients["broker2"].expect_closed()
        assert balancer.connect()[1] == "broker3"
    finally:
        frozen.process.signal(signal.SIGCONT)
    clients["broker1"].flush()
    clients["broker1"].close()
    assert draining.process.wait() == 0


@pytest.mark.slow
@pytest.mark.anyio
@pytest.mark.parametrize("kind", BALANCERS)
async def test_balancer_follows_a_name_to_its_new_address(
    kind: str, start_server: MakeServer, tmp_path: Path
) -> None:
    """No name exists at its start."""

    async def reaches(port: int, host: str) -> bool:
        with (
            suppress(Closed, ConnectionError),
            RawClient("127.0.0.1", port, read_info=False) as client,
        ):
            return bool(client.read_info()["host"] == host)
        return False

    client_port, monitor_port = free_ports(2)
    addresses = [(name, client_port, monitor_port) for name in BROKERS]
    with (
        name_server() as dns,
        balancing(kind, addresses, tmp_path, edit=dns.configure) as (port, _),
    ):
        for host in ("127.0.1.1", "127.0.1.2"):
            dns.names["broker1"] = host
            broker = start_server(
                host=host,
                port=client_port,
                monitor_host=host,
                monitor_port=monitor_port,
                embedding="none",
            )
            await until(f"{kind} to find {host}", partial(reaches, port, host), DEADLINE_S)
            assert broker.stop() == 0


@pytest.mark.slow
@pytest.mark.anyio
async def test_broker_without_a_lease_gets_no_clients(
    start_server: MakeServer, tmp_path: Path
) -> None:
    """The broker still runs, but it has lost the rest of its cluster. The two other servers are not
    in a cluster, so they remain healthy."""
    program("haproxy")
    one_replica = {"replication_factor": 1, "min_in_sync": 1}
    async with Cluster(
        tmp_path, metas=1, brokers=2, meta_settings=one_replica, server_name="leased"
    ) as cluster:
        others = [
            await asyncio.to_thread(
                start_server, server_name=name, embedding="none", monitor_port=0
            )
            for name in ("second", "third")
        ]
        addresses = [
            ("127.0.0.1", each.ready.port, each.ready.monitor_port or 0)
            for each in (cluster.brokers["b0"], *others)
        ]
        with balancing("haproxy", addresses, tmp_path) as (port, _):

            def broker_names() -> set[str]:
                """Connect six clients, one after another, and return the names of their brokers."""
                names = set()
                for _ in range(6):
                    with closing(RawClient("127.0.0.1", port)) as client:
                        client.connect()
                        names.add(str(client.info["server_name"]))
                return names

            async def all_used() -> bool:
                return len(await asyncio.to_thread(broker_names)) == 3

            async def only_healthy_used() -> bool:
                return await asyncio.to_thread(broker_names) == {"second", "third"}

            await until("clients connect to all three brokers", all_used, DEADLINE_S)
            cluster.pause("b1")
            cluster.pause("n0")
            await until(
                "no client connects to the broker without a lease", only_healthy_used, DEADLINE_S
            )
            assert await cluster.varz("b0")  # the broker itself still runs
            assert await only_healthy_used()
            cluster.resume("b1")
            cluster.resume("n0")
            await until("clients connect to all three brokers again", all_used, DEADLINE_S)


@pytest.mark.slow
@pytest.mark.timeout(400)
@pytest.mark.anyio
async def test_cluster_behind_one_address_survives_a_killed_broker(
    composition: Composition, tmp_path: Path
) -> None:
    """Runs the three meta nodes and three brokers of docker-compose.yml. No acknowledged message is lost."""
    program("haproxy")
    await asyncio.to_thread(composition.up)
    addresses = [(composition.addresses[name], 4222, 8222) for name in BROKERS]
    with balancing("haproxy", addresses, tmp_path) as (port, _):
        url = f"nats://127.0.0.1:{port}"
        async with mq9.connect(url) as first, mq9.connect(url) as second, mq9.connect(url) as third:
            # their slots belong to all brokers, or nearly all
            inboxes = [await first.mailbox_create() for _ in range(6)]
            for inbox in inboxes:
                await second.send(inbox, b"before")
            await asyncio.to_thread(composition.processes["broker2"].kill)
            for inbox in inboxes:
                await second.send(inbox, b"after", timeout_s=CLUSTER_S)
            for inbox in inboxes:
                messages = await third.fetch(
                    inbox, group_name="g", num_msgs=10, timeout_s=CLUSTER_S
                )
                assert [message.payload for message in messages] == [b"before", b"after"]
                await third.ack(inbox, "g", messages[-1].msg_id, timeout_s=CLUSTER_S)
