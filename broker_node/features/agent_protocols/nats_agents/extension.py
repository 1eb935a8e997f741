"""Attaches the agent protocol for NATS.

Its messages stay ordinary publications. The broker only looks at some events of a client:

    a subscription to $SRV.INFO.agents.ID   its service becomes an `Instance` (instance.py)
    a heartbeat                             that instance stays online
    a request to $SRV                       the offered agents of mq9 reply too (calls.py)
    a prompt or a status request for one    that agent replies (calls.py)
"""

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
_TOKENS_BEFORE_NAME: Final = 4  # in agents.VERB.AGENT.OWNER.NAME


@holds(for_clients="_instances")
class NatsAgents(Extension):
    """Observes the subjects of the agent protocol for NATS, as their `SubjectObserver`."""

    subjects: tuple[bytes, ...] = (wire.HEARTBEAT_PREFIX, _PROMPT, _STATUS, *_SERVICES)

    def __init__(self, broker: Broker) -> None:
        super().__init__(broker)
        self._instances: dict[Subscription, Instance] = {}
        self._heartbeats = services.Heartbeats(broker)
        if broker.settings.agent_protocols:
            for subject in self.subjects:
                broker.publisher.observers[subject[:OBSERVED_BYTES]] = self
            broker.registry.table.watchers[services.TAG] = self._heartbeats.on_agent

    def close(self) -> None:
        self._heartbeats.close()

    def on_subscription(self, client: Client, sub: Subscription) -> None:
        if sub in self._instances:
            self._instances[sub].on_change()
            return
        is_new_service = (
            sub.is_active
            and sub.subject.startswith(wire.INFO_PREFIX)
            and not has_wildcard(sub.subject)
        )
        if is_new_service:
            on_closed = partial(self._instances.pop, sub)
            with suppress(Mq9Error):  # The user has too many proxies; each heartbeat tries again.
                self._instances[sub] = Instance(self.broker, client, sub, on_closed)

    def on_publication(self, client: Client, message: Publish) -> bool:
        """Observe a publication, and return whether the broker counts as one of its receivers.

        The subscribers get the message in either case.
        """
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
        if beat is None:
            return
        sub = subscription_of(self.broker, client, wire.INFO_PREFIX + beat.instance_id.encode())
        if sub is None:
            return
        self.on_subscription(client, sub)
        if sub in self._instances:
            self._instances[sub].on_heartbeat(message.subject, beat.interval_s)

    def _on_discovery(self, client: Client, message: Publish) -> None:
        """Answer $SRV.VERB, $SRV.VERB.agents and $SRV.VERB.agents.mq9-TOKEN for offered agents."""
        start, _, instance = message.subject.partition(b".agents")
        token = instance.removeprefix(f".{services.ID_PREFIX}".encode())
        # The id is not that of an offered agent if it lacks the prefix, or has nothing after it.
        is_for_other_instance = instance and token in (instance, b"")
        if start not in _SERVICES or is_for_other_instance:
            return
        if services.QUEUE not in self.broker.core.queue_groups(message.subject):
            return  # No broker has an offered agent.
        verb = start.removeprefix(b"$SRV.").decode()
        with suppress(Mq9Error):  # An error would look like the reply of a service.
            call = ServiceCall(self.broker, client, message.reply)
            call.spawn(call.list_services(verb, wire.name_of(token)))

    def _on_request(self, client: Client, message: Publish) -> bool:
        """Handle a prompt or a status request, and return whether the broker replies to it."""
        if wire.SERVICE in queue_groups(self.broker, client, message.subject):
            return False  # A service has this subject, and replies.
        token = message.subject.split(b".", _TOKENS_BEFORE_NAME)[_TOKENS_BEFORE_NAME]
        name = wire.name_of(token)
        try:
            call = ServiceCall(self.broker, client, message.reply)
        except Mq9Error as failure:
            refuse(self.broker, client, message.reply, failure)
            return True
        if message.subject.startswith(_PROMPT):
            call.spawn(call.run(partial(call.prompt, name, message.payload)))
        else:
            call.spawn(call.run(partial(call.status, name)))
        return True


EXTENSION: Final = NatsAgents
