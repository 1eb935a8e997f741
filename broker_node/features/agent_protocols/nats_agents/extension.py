"""Attaches the agent protocol for NATS. Its messages stay ordinary publications: the broker only looks at some."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import Final

from broker_node.core import OBSERVED_BYTES, Broker, Client, Extension, Subscription, holds
from broker_node.features.agent_protocols.nats_agents import services, wire
from broker_node.features.agent_protocols.nats_agents.calls import ServiceCall, refuse
from broker_node.features.agent_protocols.nats_agents.instance import Instance
from broker_node.features.agent_protocols.proxy import queue_groups, subscription_of
from mq9.errors import Mq9Error
from mq9.nats.frames import Publish
from mq9.nats.subjects import has_wildcard

_PROMPT: Final = services.subject_of("prompt").encode()
_STATUS: Final = services.subject_of("status").encode()
_SERVICES: Final = (b"$SRV.PING", b"$SRV.INFO", b"$SRV.STATS")


@holds(for_clients="_instances")
class NatsAgents(Extension):
    """Observes the subjects of the agent protocol for NATS, as their `SubjectObserver`."""

    subjects: tuple[bytes, ...] = (wire.HEARTBEAT_PREFIX, _PROMPT, _STATUS, *_SERVICES)

    def __init__(self, broker: Broker) -> None:
        super().__init__(broker)
        self._instances: dict[Subscription, Instance] = {}
        self._heartbeats = services.Heartbeats(broker)
        if broker.settings.agent_protocols:
            broker.publisher.observers.update(
                {each[:OBSERVED_BYTES]: self for each in self.subjects}
            )
            broker.registry.table.watchers[services.TAG] = self._heartbeats.on_agent

    def close(self) -> None:
        self._heartbeats.close()

    def on_subscription(self, client: Client, sub: Subscription) -> None:
        if sub in self._instances:
            self._instances[sub].on_change()
        elif (
            sub.is_active
            and sub.subject.startswith(wire.INFO_PREFIX)
            and not has_wildcard(sub.subject)
        ):
            with suppress(Mq9Error):  # there is no place; each heartbeat tries again
                self._instances[sub] = Instance(
                    self.broker, client, sub, partial(self._instances.pop, sub)
                )

    def on_publication(self, client: Client, message: Publish) -> bool:
        subject = message.subject
        if subject.startswith(wire.HEARTBEAT_PREFIX):
            self._on_heartbeat(client, message)
        elif message.reply and subject.startswith(_SERVICES):
            self._on_discovery(client, message)
        elif message.reply and subject.startswith((_PROMPT, _STATUS)):
            return self._on_request(client, message)
        return False

    def _on_heartbeat(self, client: Client, message: Publish) -> None:
        """Handle the heartbeat of an instance. It counts only on the connection of its service."""
        beat = wire.decode(message.payload, wire.Heartbeat)
        if beat is not None and (
            sub := subscription_of(
                self.broker, client, wire.INFO_PREFIX + beat.instance_id.encode()
            )
        ):
            self.on_subscription(client, sub)
            if sub in self._instances:
                self._instances[sub].on_heartbeat(message.subject, beat.interval_s)

    def _on_discovery(self, client: Client, message: Publish) -> None:
        start, _, instance = message.subject.partition(b".agents")
        token = instance.removeprefix(f".{services.ID_PREFIX}".encode())
        is_ours = start in _SERVICES and (not instance or token not in (instance, b""))
        if is_ours and services.QUEUE in self.broker.core.queue_groups(message.subject):
            with suppress(Mq9Error):  # an error would look like the reply of a service
                call = ServiceCall(self.broker, client, message.reply)
                call.spawn(
                    call.list_services(start.partition(b".")[2].decode(), wire.name_of(token))
                )

    def _on_request(self, client: Client, message: Publish) -> bool:
        if wire.SERVICE in queue_groups(self.broker, client, message.subject):
            return False  # a service has this subject, and replies
        name = wire.name_of(message.subject.split(b".", 4)[4])
        try:
            call = ServiceCall(self.broker, client, message.reply)
        except Mq9Error as failure:
            refuse(self.broker, client, message.reply, failure)
            return True
        is_prompt = message.subject.startswith(_PROMPT)
        call.spawn(
            call.run(
                partial(call.prompt, name, message.payload)
                if is_prompt
                else partial(call.status, name)
            )
        )
        return True


EXTENSION: Final = NatsAgents
