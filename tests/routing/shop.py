"""Two agents in the real registry, which scores by keywords, and the ways in which one leaves."""

import math
from typing import Any

from broker_node.cluster.discovery.coordinator import DiscoveryCoordinator
from mq9.common.config.limits import AGENT_GONE_S
from mq9.testing.broker import header_block
from tests.cluster.in_process_cluster import ClusterBroker
from tests.registry.brokers_with_registry import BrokersWithRegistry
from tests.routing.fleet import Reply, header_of

NEED = "cancel an order"
TTL_S = 1000
ABSENCES = ["stopped", "crashed", "silent", "offline", "excluded", "expired", "unregistered"]


def search_all_brokers(host: ClusterBroker) -> None:
    """Let the searches of a broker find the agents of the others, as in a real cluster."""
    broker, on_other_messages = host.broker, host.links.on_batch
    coordinator = DiscoveryCoordinator(broker.registry, host, host.clock, broker.hooks)

    def on_batch(link: Any, batch: Any) -> None:
        coordinator.on_requests(link, batch.discovers)
        coordinator.on_replies(link, batch.discovered)
        on_other_messages(link, batch)

    broker.agents, host.links.on_batch = coordinator, on_batch


class Shop:
    """The agent `old` cancels orders, and `ordering` places them."""

    def __init__(self, site: BrokersWithRegistry) -> None:
        self.site = site
        for host in site.cluster.brokers.values() if site.cluster else ():
            search_all_brokers(host)
        self.client, self.program = site.host.client(), site.host.client()
        self.add("ordering", "Places orders")
        self.call("MAILBOX.CREATE", name="old")
        card = {"name": "old", "description": "Cancels orders", "instance": "1"}
        times = {"heartbeat": 10, "ttl": TTL_S}
        site.call(self.program, "AGENT.REGISTER", card | times, header_block(lease="a" * 16))

    def call(self, command: str, header: bytes = b"", **body: Any) -> Reply:
        return self.site.call(self.client, command, body, header)

    def add(self, name: str, description: str) -> None:
        self.site.advance(0.01)
        self.call("MAILBOX.CREATE", name=name)
        self.site.register(name, description=description)

    def route(self, need: str = NEED, **headers: Any) -> Reply:
        return self.call("AGENT.ROUTE", header_of(need, **headers))

    def submit(self, need: str = NEED) -> Reply:
        sent = self.call("AGENT.SEND", header_of(need, task="new"))
        assert sent["agent"] == "old", sent
        return sent

    def status(self, sent: Reply) -> Reply:
        return self.call(f"TASK.GET.old.{sent['task']}", why=True)

    def name_successor(self, successor: object, name: str = "old") -> Reply:
        return self.call("AGENT.EXCLUDE", name=name, exclusion="replaced", successor=successor)

    def leave(self, how: str) -> None:
        if how == "stopped":
            self.call("AGENT.UNREGISTER", name="old", mailbox="old", instance="1")
        elif how == "unregistered":
            self.call("AGENT.UNREGISTER", name="old")
        elif how == "forgotten":
            self.call("AGENT.UNREGISTER", name="old", release=True)
        elif how == "crashed":
            self.program.close()
        elif how == "offline":
            self.call("AGENT.REPORT", name="old", instance="1", status="offline")
        elif how in ("excluded", "revoked"):
            self.call("AGENT.EXCLUDE", name="old", exclusion=how)
        elif how == "expired":
            self.skip(TTL_S + 1)
        self.check_tasks()

    def skip(self, seconds: float) -> None:
        self.site.host.clock.advance(seconds)
        for host in self.site.brokers:
            host.broker.registry.pauses.gap_ms_max = math.inf  # The jump is no pause of the broker.
            host.broker.registry.tick()
        # Searches run on a thread, in slices. A check and its evacuation need up to six of them.
        for _ in range(8):
            self.site.advance(0.01)
            self.route()

    def check_tasks(self) -> None:
        """Let the broker notice an absence, find the agent gone, and search for a successor."""
        for _ in range(3):
            self.skip(AGENT_GONE_S)
