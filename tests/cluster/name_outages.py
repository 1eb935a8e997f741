"""The simulation with host names, a name server that fails, and hosts that get new IP addresses.

Real are the address books with their files, and how a broker learns and searches the meta nodes.
Three meta nodes dial each other, and have a leader while two are connected in both directions.
`--meta` names only the first of them. The invariant: while a majority of the meta nodes and of a
shard's replicas run and are connected, the shard confirms a write within `SERVE_S`.

A host moves only while the name server works and all other processes run. Otherwise they could
not know of it, and so would not be connected.

    python -m tests.cluster.name_outages --runs 200
"""

import socket
import sys
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path

from broker_node.cluster.membership.known_addresses import KnownAddresses
from meta_service.api.nodes import Attempt, LeaderSearch, MetaNodes
from meta_service.api.v1 import meta_pb2 as meta
from mq9.common.config.limits import LOOKUP_FRESH_S
from mq9.common.net.address_book import AddressBook, OnResult, Route, host_of
from tests.cluster import simulation
from tests.cluster.failovers import FailoverSimulation
from tests.cluster.simulated_broker import Broker, InvariantError
from tests.cluster.simulation import NODES, Simulation

METAS = ("m1", "m2", "m3")
MEMBERS = tuple(f"{name}:9323" for name in METAS)
CLUSTER_ID = b"sim"
SERVE_S = 20.0
ROUNDS = 3
ANSWER_S = 0.002  # of a name server that answers
SILENCE_S = 10.0  # until the resolver gives up
CONNECT_TIMEOUT_S = 1.0
PAUSE_S = 0.2  # between two attempts, and between two checks of a connection
NOBODY = "10.9.9.9"
FAULTS = ("silent", "no such name", "server failure", "wrong answers")


class Process:
    """The part of a broker or a meta node that dials its peers, as `Transport` does."""

    def __init__(self, world: NameOutageSimulation, name: str, peers: tuple[str, ...]) -> None:
        self.world = world
        self.name = name
        self.book = world.new_book(name)
        self.connections: dict[str, Process] = {}
        self._after(0, self._save)
        for peer in peers:
            if peer != name:
                self._after(0, partial(self._dial, peer))

    @property
    def is_running(self):
        return self.world.processes.get(self.name) is self

    def _after(self, delay_s: float, call: Callable[[], object]) -> None:
        self.world.at(self.world.now_s + delay_s, lambda: self.is_running and call())

    def _save(self):
        self.book.save()
        self._after(0.5, self._save)

    def _find(self, host: str, on_route: Callable[[Route | None], None]) -> None:
        """`AddressBook.find` in simulated time."""
        _, wait_s = self.book.ask(host)
        if self.world.fault != "silent":
            wait_s = min(wait_s, 2 * ANSWER_S)

        def on_waited():
            try:
                route = self.book.route(host)
            except OSError:
                route = None
            on_route(route)

        self._after(wait_s, on_waited)

    def _dial(self, peer: str) -> None:
        self._find(peer, partial(self._connect, peer))

    def _connect(self, peer: str, route: Route | None) -> None:
        other = self.world.process_at(route)
        if other is not None and other.name == peer:
            self.book.on_worked(route)
            self.connections[peer] = other
            self.world.on_connected(self.name)
            self._check_connection(peer, route)
            return
        if route is not None:
            self.book.on_failed(route)
        self._after(self.world.failure_s(route), partial(self._dial, peer))

    def _check_connection(self, peer: str, route: Route) -> None:
        if self.connections[peer].is_running:
            self._after(PAUSE_S, partial(self._check_connection, peer, route))
            return
        del self.connections[peer]
        self.book.on_failed(route)
        self._dial(peer)

    def reaches(self, peer: str) -> bool:
        return peer in self.connections and self.connections[peer].is_running


class BrokerProcess(Process):
    """It also searches the leader of the meta service, as the heartbeat thread does."""

    def __init__(self, world: NameOutageSimulation, name: str) -> None:
        super().__init__(world, name, NODES)
        self.nodes = MetaNodes(MEMBERS[:1], self.book, world.directory_of(name))
        self.addresses = KnownAddresses(self.book, self.nodes)
        self.search = LeaderSearch(self.nodes)
        self.meta_node: Process | None = None  # which has renewed the lease last
        self._after(0, self._search_leader)

    def _save(self):
        self.addresses.update([meta.Broker(peer_address=f"{name}:9324") for name in NODES])
        self._after(0.5, self._save)

    def _search_leader(self) -> None:
        self._find(host_of(self.search.destination.address), self._send_heartbeat)

    def _send_heartbeat(self, route: Route | None) -> None:
        attempt = self.nodes.attempt(self.search.destination, route)
        node = self.world.process_at(route)
        self.meta_node = None
        if node is None or node.name not in METAS:
            self.nodes.on_no_reply(attempt)
            self.search.move_on(attempt.address)
            self._after(self.world.failure_s(route), self._search_leader)
            return
        self.world.teach_members(self.nodes)
        if node is self.world.meta_leader:
            self.nodes.on_reply(attempt)
            self.meta_node = node
            self._after(PAUSE_S, partial(self._send_heartbeat, route))
        else:
            self._follow_redirect(attempt)

    def _follow_redirect(self, attempt: Attempt) -> None:
        leader = self.world.meta_leader
        address = f"{leader.name}:9323" if leader is not None else ""
        self.nodes.on_reply(attempt, address)
        self.search.move_on(attempt.address, address)
        self._after(0.05, self._search_leader)


class NameOutageSimulation(FailoverSimulation):
    """A simulation in which brokers find each other through a name server.

    `fault` is that of the name server, or empty. The host of each process has its name.
    """

    def __init__(self, seed: int, directory: Path) -> None:
        self.directory = directory
        self.fault = ""
        self.ips = {name: f"10.0.0.{number}" for number, name in enumerate((*NODES, *METAS), 1)}
        self.unused_ips = [f"10.0.1.{number}" for number in range(1, ROUNDS + 1)]
        self.processes: dict[str, Process] = {}
        self.meta_leader: Process | None = None
        super().__init__(seed, width=simulation.width_for(seed))
        for name in METAS:
            self.start(name)
        self._elect()

    # --- What the negative controls replace -------------------------------------------------------

    def directory_of(self, name: str) -> Path | None:
        (self.directory / name).mkdir(exist_ok=True)
        return self.directory / name

    def new_book(self, name: str) -> AddressBook:
        return AddressBook(self.directory_of(name), self.resolve, lambda: self.now_s)

    def teach_members(self, nodes: MetaNodes) -> None:
        nodes.learn(CLUSTER_ID, MEMBERS)

    # --- The network ------------------------------------------------------------------------------

    def resolve(self, host: str, on_result: OnResult) -> None:
        result = {
            "": (self.ips[host],),
            "wrong answers": (NOBODY,),
            "no such name": socket.gaierror(socket.EAI_NONAME, self.fault),
        }.get(self.fault, socket.gaierror(socket.EAI_AGAIN, self.fault))
        delay_s = SILENCE_S if self.fault == "silent" else ANSWER_S
        self.at(self.now_s + delay_s, partial(on_result, result))

    def process_at(self, route: Route | None) -> Process | None:
        if route is None:
            return None
        running = self.processes.values()
        return next((each for each in running if self.ips[each.name] in route.ips), None)

    def failure_s(self, route: Route | None) -> float:
        """How long a failed attempt takes. An address without a process drops the packets."""
        is_dropped = route is not None and self.process_at(route) is None
        return CONNECT_TIMEOUT_S if is_dropped else PAUSE_S

    def finds_broker(self, name: str, other: str) -> bool:
        return name in self.processes and self.processes[name].reaches(other)

    def on_connected(self, name: str) -> None:
        if (broker := self.brokers.get(name)) is not None:
            broker.run(partial(self._dial, broker))

    def may_register(self, broker: Broker) -> bool:
        """The world assigns the shards at its first moment, before any process has dialled."""
        return self.now_s == 0 or super().may_register(broker)

    def reaches_meta(self, name: str) -> bool:
        process = self.processes.get(name)
        if process is None or self.meta_leader is None:
            return False
        return process.meta_node is self.meta_leader and super().reaches_meta(name)

    # --- Processes --------------------------------------------------------------------------------

    def start(self, name: str, *, has_lost_data: bool = False) -> None:
        if name in self.processes:
            return
        if name in METAS:
            self.processes[name] = Process(self, name, METAS)
        else:
            self.processes[name] = BrokerProcess(self, name)
            super().start(name, has_lost_data=has_lost_data)

    def kill(self, name: str) -> None:
        self.processes.pop(name, None)
        super().kill(name)

    def _elect(self) -> None:
        self.at(self.now_s + 0.5, self._elect)
        running = [self.processes[name] for name in METAS if name in self.processes]
        with_majority = [
            node
            for node in running
            if any(node.reaches(other.name) and other.reaches(node.name) for other in running)
        ]
        if self.meta_leader not in with_majority:
            self.meta_leader = self.random.choice(with_majority) if with_majority else None
            # a new leader gives each session its whole time
            self.heartbeat_s = dict.fromkeys(self.heartbeat_s, self.now_s)
            self.sessions.on_role_changed(True)

    def _wipe_if_allowed(self, name: str) -> None:
        """A broker with an empty disk needs the name server."""

    def end_faults(self) -> None:
        """The name server stays as it is."""
        super().end_faults()
        for name in METAS:
            self.start(name)

    # --- Schedules --------------------------------------------------------------------------------

    def step(self) -> None:
        chance = self.random.random()
        if chance < 0.03:
            self.kill(self.random.choice(METAS))
        elif chance < 0.09:
            self.start(self.random.choice(METAS))
        else:
            super().step()

    def move_hosts(self) -> None:
        """Two processes restart. One gets a new address, and the other one gets its former one."""
        first, second = self.random.sample((*NODES, *METAS), 2)
        self.kill(first)
        self.kill(second)
        self.ips[first], self.ips[second] = self.unused_ips.pop(), self.ips[first]
        self.run(self.now_s + self.random.uniform(0, 3))
        self.calm_down()
        self.run(self.now_s + LOOKUP_FRESH_S)
        self.count("moved")

    def lose_machine(self) -> None:
        """A broker fails, together with the leading meta node or the one in `--meta`."""
        leader = self.meta_leader.name if self.meta_leader is not None else METAS[0]
        self.kill(self.random.choice((leader, METAS[0])))
        self.kill(self.random.choice(NODES))

    def check_shards_serve(self) -> None:
        """Each shard confirms a write within `SERVE_S`."""
        until_s, before = self.now_s + SERVE_S, set(self.written)
        waiting = {shard.slot for shard in self.view.shards()}
        while waiting:
            if self.now_s > until_s:
                fault = self.fault or "no fault"
                raise InvariantError(
                    f"slots {sorted(waiting)} are not served; name server: {fault}"
                )
            for broker in self.brokers.values():
                if broker.session.lease_holds() and self.now_s >= broker.busy_until_s:
                    for slot in sorted(waiting & broker.partitions.keys()):
                        broker.partitions[slot].write()
            self.run(self.now_s + 0.5)
            waiting -= {self.slot_of[key] for key in self.written - before}

    def play_round(self, steps: int) -> None:
        """The name server fails, and stays away during other faults and the loss of a machine."""
        # An address that a broker has never needed is unproven, so a wrong answer can replace it.
        self.fault = self.random.choice(FAULTS[:-1] if "moved" in self.counts else FAULTS)
        self.count(self.fault)
        for _ in range(steps):
            self.step()
            self.run(self.now_s + self.random.expovariate(8))
        self.end_faults()
        self.check_shards_serve()
        self.calm_down()
        self.lose_machine()
        self.check_shards_serve()
        self.fault = ""
        self.end_faults()
        self.run(self.now_s + SILENCE_S)
        self.move_hosts()
        self.lose_machine()
        self.check_shards_serve()
        self.calm_down()


def run(
    seed: int, steps: int = 150, kind: type[NameOutageSimulation] = NameOutageSimulation
) -> Simulation:
    """Run one schedule. Raises InvariantError."""
    with simulation.small_limits(seed), tempfile.TemporaryDirectory() as directory:
        world = kind(seed, Path(directory))
        world.calm_down()
        for _ in range(ROUNDS):
            world.play_round(steps // ROUNDS)
        world.settle()
        return world


if __name__ == "__main__":
    sys.exit(simulation.main(run, steps=150))
