"""Shows the agents of mq9 that have the tag `offer:nats` as services of the protocol.

calls.py replies with their descriptions. The broker that leads an agent publishes its heartbeats.
"""

from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from typing import Final

import msgspec

from broker_node.core import (
    Agent,
    Broker,
    Cancellable,
    Port,
    PublishOptions,
    Subscription,
    space_of,
)
from broker_node.features.agent_protocols.nats_agents import wire
from broker_node.features.agent_protocols.offers import port_of
from broker_node.features.agent_protocols.proxy import PROTOCOL, Json
from mq9.errors import Mq9Error
from mq9.nats.frames import Publish

TAG: Final = "offer:nats"
ID_PREFIX: Final = "mq9-"
# While a broker leads such an agent, it is in this queue group. So all brokers know whether a
# request to $SRV concerns them.
QUEUE: Final = b"mq9-offers"
_IDENTITY: Final = {"agent": "mq9", "owner": "default", "protocol_version": "0.3"}
_BEAT_GAP_S: Final = 0.001  # spreads the heartbeats of the agents of a slot that has just arrived


def subject_of(verb: str, name: str = "") -> str:
    """Return the subject of an agent's endpoint; without a name, the prefix for all agents."""
    return f"agents.{verb}.mq9.default.{wire.token_of(name)}"


def heartbeat(broker: Broker, name: str) -> bytes:
    """Return the payload of a heartbeat, which is also the reply of the endpoint `status`."""
    fields = {
        "instance_id": ID_PREFIX + wire.token_of(name),
        "ts": _iso(broker.clock.real_ms() // 1000),
    }
    return msgspec.json.encode({**_IDENTITY, **fields, "interval_s": wire.INTERVAL_S})


def describe(broker: Broker, verb: str, agent: Json) -> bytes:
    """The reply to PING, INFO or STATS for an item of DISCOVER."""
    name = agent["name"]
    reply: Json = {
        "type": f"io.nats.micro.v1.{verb.lower()}_response",
        "name": "agents",
        "id": ID_PREFIX + wire.token_of(name),
        "version": f"{agent['revision']}.0.0",  # the version in a card need not have this form
        "metadata": {**_IDENTITY, "mq9_name": name},
    }
    if verb == "INFO":
        prompt = {"max_payload": f"{broker.settings.max_payload}B", "attachments_ok": "false"}
        reply["description"] = agent["description"]
        reply["endpoints"] = [
            {
                "name": each,
                "subject": subject_of(each, name),
                "queue_group": "agents",
                "metadata": metadata,
            }
            for each, metadata in (("prompt", prompt), ("status", {}))
        ]
    elif verb == "STATS":
        reply |= {"started": _iso(agent["registered_at"]), "endpoints": []}
    return msgspec.json.encode(reply)


def _iso(seconds: int) -> str:
    return datetime.fromtimestamp(seconds, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


class Heartbeats:
    """Publishes the heartbeats of the available agents with the tag that this broker leads.

    The broker is in the queue group `QUEUE` exactly while at least one agent has a timer.
    """

    def __init__(self, broker: Broker) -> None:
        self._broker = broker
        self._timers: dict[Agent, Cancellable] = {}
        port = Port(broker, PROTOCOL)
        self._subs = [
            Subscription(port, each, QUEUE, b"")
            for each in (b"$SRV.*", b"$SRV.*.agents", b"$SRV.*.agents.*")
        ]

    def on_agent(self, agent: Agent) -> None:
        """Begin or end the heartbeats of an agent that has changed in the registry."""
        if agent.gone:
            self._forget(agent)
            return
        if agent in self._timers or self._broker.is_closed:
            return
        if not self._timers:
            for sub in self._subs:
                self._broker.core.subscribe(sub)
            self._broker.core.announce()  # before the reply to the REGISTER
        self._plan(agent, len(self._timers) * _BEAT_GAP_S % wire.INTERVAL_S)

    def close(self) -> None:
        for agent in list(self._timers):
            self._forget(agent)

    def _plan(self, agent: Agent, delay_s: float) -> None:
        self._timers[agent] = self._broker.hooks.call_later(delay_s, partial(self._beat, agent))

    def _beat(self, agent: Agent) -> None:
        """Publish a heartbeat and plan the next, while the agent is offered and available."""
        if TAG not in agent.tags or not agent.is_available(self._broker.clock.wall_ms()):
            self._forget(agent)
            return
        self._plan(agent, wire.INTERVAL_S)
        names = self._broker.access.names_of(self._broker.access.tenant_at(agent.name))
        if names.is_exact:  # The tenant has its own subjects, in which the agent has a short name.
            name = names.short(agent.name)
            subject = space_of(names.tenant) + subject_of("hb", name).encode()
            self._broker.core.publish(subject, b"", b"", heartbeat(self._broker, name), None)
        message = Publish(
            subject_of("hb", agent.name).encode(), b"", b"", heartbeat(self._broker, agent.name)
        )
        with suppress(Mq9Error):  # Without the grant, callers can still find and call the agent.
            port_of(self._broker, agent).publish(message, PublishOptions())

    def _forget(self, agent: Agent) -> None:
        if agent not in self._timers:
            return
        self._timers.pop(agent).cancel()
        if not self._timers:
            for sub in self._subs:
                self._broker.core.unsubscribe(sub)
