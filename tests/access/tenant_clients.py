"""The keys of two tenants, and their clients on brokers in this process."""

from typing import Any

from broker_node.access.rules.identities import new_api_key
from mq9.access.tenants import grants_of, inbox_prefix
from tests.support.later import BrokersWithUsers
from tests.support.nats_in_process import NatsClient

KEYS = {name: new_api_key(name) for name in ("acme", "acme2")}
FOR_OTHERS = (
    "anyone may send, receive, publish, subscribe >",
    "anyone may receive $agents",
    "anyone may receive $js.>",
)


def connect(scene: BrokersWithUsers, user: str, setting: str = "") -> NatsClient:
    """Load the access document of the tenants, and connect as `user`.

    `setting` is the name from which the client derives its inbox prefix, if any.
    """
    lines = [*FOR_OTHERS]
    for name, (_, line) in KEYS.items():
        lines += (
            f"tenant {name}",
            f"user {name} groups=tenant:{name} {line.split()[-1]}",
            *grants_of(name),
        )
    scene.grant(*lines)
    client = scene.connect(KEYS[user][0])
    if setting:
        client.inbox = f"{inbox_prefix(setting)}.{id(client)}"
        client.subscribe(client.inbox)
    return client


def call(client: NatsClient, command: str, **fields: object) -> Any:
    return client.request(f"$mq9.AI.{command}", fields)


def register(scene: BrokersWithUsers, client: NatsClient, **fields: object) -> object:
    """Register an agent. Returns whether a quota has refused it."""
    client.take()
    client.publish("$mq9.AI.AGENT.REGISTER", fields, client.inbox)
    scene.host.loop.run_until(lambda: bool(client.wire.flushed))
    scene.host.loop.run()
    return b"LIMIT_EXCEEDED" in client.take()[0].payload
