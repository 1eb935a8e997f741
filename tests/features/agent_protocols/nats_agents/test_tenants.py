"""Agents and callers of the protocol need no change in a tenant, and meet only those of their tenant."""

import json

from tests.features.agent_protocols.nats_agents.agent_brokers import (
    NAME,
    AgentBrokers,
    Service,
    chunks,
)
from tests.support.nats_in_process import NatsClient
from tests.support.tenants import key_of, tenant_lines

TENANTS = ("demo", "beta")  # the first one is also the beginning of the name of the agent


def add_tenants(site: AgentBrokers, *more: str) -> None:
    for host in site.hosts:
        host.broker.access.load("\n".join([*tenant_lines(*TENANTS), *more]))
    for name in TENANTS if site.cluster else ():
        assert site.cluster is not None
        site.cluster.move(site.cluster.slot(f"{name}.{NAME}"), "b")


def command(site: AgentBrokers, client: NatsClient, name: str, body: object) -> dict[str, object]:
    client.publish(f"$mq9.AI.{name}", body, client.inbox)
    site.advance()
    return dict(json.loads(client.take()[-1].payload))


def test_each_tenant_has_its_own_agent(site: AgentBrokers) -> None:
    add_tenants(site)
    services = {name: Service(site, key=key_of(name)) for name in TENANTS}
    for name, other in (TENANTS, TENANTS[::-1]):
        caller = site.listener.connect(key_of(name))
        task = caller.request(
            f"$mq9.AI.MSG.SEND.{NAME}", name.encode(), b"NATS/1.0\r\nmq9-task: new\r\n\r\n"
        )["task"]
        site.advance()
        assert (services[name].take(), services[other].take()) == ([name], [])
        services[name].finish(f"for {name}")
        site.advance()
        assert command(site, caller, f"TASK.GET.{NAME}.{task}", {})["result"] == f"for {name}"
        caller.publish(f"agents.prompt.{NAME}", {"prompt": "direct"}, caller.inbox)
        assert (services[name].take(), services[other].take()) == (["direct"], [])
        services[name].finish()
        assert chunks(caller) == ["hello", None]
        assert services[name].nats.errors == caller.errors == []


def test_an_agent_of_mq9_is_a_service_only_in_its_tenant(site: AgentBrokers) -> None:
    add_tenants(site)
    own, other = (site.listener.connect(key_of(name)) for name in TENANTS)
    watchers = [site.listener.connect(key_of(name)) for name in TENANTS]
    for watcher in watchers:
        watcher.subscribe("agents.hb.>")
    command(site, own, "AGENT.REGISTER", {"name": NAME, "tags": ["offer:nats"]})
    site.advance(1)
    assert [[each.subject for each in watcher.take()] for watcher in watchers] == [
        [b"agents.hb.mq9.default.demo_acme_one"],
        [],
    ]
    assert own.request("$SRV.PING")["metadata"]["mq9_name"] == NAME
    for caller, expected in ((own, ["ack"]), (other, [404, None])):
        caller.publish("agents.prompt.mq9.default.demo_acme_one", b"bonjour", caller.inbox)
        assert chunks(caller) == expected


def test_a_grant_decides_instead(site: AgentBrokers) -> None:
    add_tenants(site)
    listener, sender = (site.listener.connect(key_of(name)) for name in TENANTS)
    listener.subscribe("agents.news")
    for lines, count in (
        ((), 0),
        ([f"{name} may publish, subscribe agents.news" for name in TENANTS], 1),
        ((), 0),
    ):
        add_tenants(site, *lines)
        sender.publish("agents.news")
        assert len(listener.take()) == count
    add_tenants(site, "anyone never publish agents.>")
    sender.publish("agents.news")
    sender.take()
    assert "Permissions Violation" in sender.errors[0]
