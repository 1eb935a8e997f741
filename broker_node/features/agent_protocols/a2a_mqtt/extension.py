"""Attaches A2A over MQTT to a broker, and passes each event of a client to its proxy.

A retained card registers its agent. The other events go to these files:

    an agent subscribes to its requests, or replies    requester.py
    a client publishes a request for an agent of mq9   responder.py
    a client subscribes to cards                       cards.py

A *place* is the ORG/UNIT/AGENT at the end of a topic, which names one agent (wire.py).
"""

from contextlib import suppress
from functools import partial
from typing import Final

from broker_node.core import (
    Agent,
    Broker,
    Client,
    ClientPort,
    Done,
    Extension,
    Subscription,
    may_find,
)
from broker_node.features.agent_protocols.a2a_mqtt import wire
from broker_node.features.agent_protocols.a2a_mqtt.cards import CHANGED, CardFeed, Deliver
from broker_node.features.agent_protocols.a2a_mqtt.requester import MqttWorker
from broker_node.features.agent_protocols.a2a_mqtt.responder import Responder
from broker_node.features.agent_protocols.proxy import Json
from mq9.common.config.limits import TTL_S_MAX
from mq9.errors import CapacityError, Mq9Error, error
from mq9.nats.frames import Publish
from mq9.protocol.agent_names import address_of
from mq9.protocol.shown_questions import ShownQuestions


class A2aMqttExtension(Extension):
    """Handles the topics below `$a2a/`, as their `Profile`."""

    def __init__(self, broker: Broker) -> None:
        super().__init__(broker)
        self._workers: dict[tuple[int, bytes], MqttWorker] = {}  # by client and place
        self._feeds: dict[int, CardFeed] = {}  # by client
        # The revision and the availability of each offered agent that this broker leads.
        self._offers: dict[str, tuple[int, bool]] = {}
        self._shown = ShownQuestions()
        if broker.settings.agent_protocols:
            broker.publisher.profiles[b"$a2a"] = self
            broker.registry.table.watchers[wire.OFFER] = self._on_offer

    def takes(self, client: Client, message: Publish) -> bool:
        """Pass an agent's reply to the open call of its worker, if there is one."""
        without_call_id = message.subject.rpartition(b".")[0]
        place = wire.place_in(without_call_id, wire.REPLY)
        worker = self._workers.get((client.id, place))
        if worker is None or message.subject not in worker.calls:
            return False
        worker.calls[message.subject].on_reply(message)
        return True

    def on_published(self, client: Client, message: Publish, done: Done) -> None:
        try:
            place = wire.place_in(message.subject, wire.DISCOVERY)
            if place and b"mqtt-retain" in wire.properties_of(message):
                self._on_card(client, place, message, done)
            elif _may_be_for_offer(client, message):
                # It runs and closes by itself.
                Responder(self.broker, client, message, done, self._shown)
            else:
                done(None)
        except Mq9Error as failure:
            done(failure)

    def on_subscribed(
        self, client: Client, client_id: str, sub: Subscription, deliver: Deliver | None
    ) -> None:
        with suppress(CapacityError):  # The subscription itself works.
            place = wire.place_in(sub.subject, wire.REQUEST)
            # An agent has its place as its MQTT client id, or has published its card here.
            is_agent = place and (
                wire.topic_of(place) == client_id or (client.id, place) in self._workers
            )
            if is_agent:
                self._worker(client, place).find_card()
            elif _may_match_cards(sub):
                self._feed(client).add(sub, deliver)

    def _feed(self, client: Client) -> CardFeed:
        """Return the card feed of a client, and create it if it is missing."""
        if client.id not in self._feeds:
            on_closed = partial(self._feeds.pop, client.id)
            self._feeds[client.id] = CardFeed(self.broker, client, on_closed)
        return self._feeds[client.id]

    def _worker(self, client: Client, place: bytes) -> MqttWorker:
        """Return the worker for an agent of a client, and create it if it is missing."""
        key = (client.id, place)
        if key not in self._workers:
            on_closed = partial(self._workers.pop, key)
            self._workers[key] = MqttWorker(self.broker, client, place, on_closed)
        return self._workers[key]

    def _on_card(self, client: Client, place: bytes, card: Publish, done: Done) -> None:
        """Register the agent of a retained card, or unregister it if the card is empty."""
        name = wire.name_of(place)
        has_worker = bool(client.id) and not wire.is_offline(card)
        body: Json = {"name": name}
        if card.payload:
            body |= {"mailbox": address_of(name), **self._fields_of(card)}
        if has_worker:
            self._worker(client, place).use_card(body)
        access = client.access
        may_register = (
            access is None or access.decide("manage", f"$agents.{name}".encode()).is_permitted
        )
        if not may_register:
            done(None)  # The user has only the grants for topics.
            return

        def on_reply(reply: Json | Mq9Error) -> None:
            # A worker repeats a registration that has failed.
            harmless_code = "UNAVAILABLE" if has_worker else "AGENT_NOT_FOUND"
            if isinstance(reply, Mq9Error) and reply.code != harmless_code:
                done(reply)
            else:
                done(None)

        command = b"AGENT.REGISTER" if card.payload else b"AGENT.UNREGISTER"
        ClientPort(self.broker, wire.PROTOCOL, client).call(command, body, Json, on_reply)

    def _fields_of(self, card: Publish) -> Json:
        """Return the fields of AGENT.REGISTER for a card.

        The registration lasts as long as the retained message.
        """
        if wire.object_in(card) is None:
            raise error("INVALID_REQUEST", reason="a card must be a JSON object")
        expires_ms = wire.properties_of(card).get(b"mqtt-expires-at")
        ttl_s = 0
        if expires_ms:
            left_s = round((int(expires_ms) - self.broker.clock.wall_ms()) / 1000)
            ttl_s = min(max(1, left_s), TTL_S_MAX)
        status = "offline" if wire.is_offline(card) else "online"
        text = card.payload.decode("utf-8-sig", "replace")
        return {"ttl": ttl_s, "protocol": wire.PROTOCOL, "agent_card": text, "status": status}

    def _on_offer(self, agent: Agent) -> None:
        """Wake the card feeds if an offered agent has changed. A heartbeat alone is no change."""
        before = self._offers.pop(agent.name, None)
        is_offered = not (agent.gone or agent.is_stopped) and wire.OFFER in agent.tags
        if is_offered:
            is_available = agent.is_available(self.broker.clock.wall_ms())
            self._offers[agent.name] = (agent.revision, is_available)
        if self._offers.get(agent.name) != before:
            self.broker.core.publish(CHANGED, b"", b"", b"", None)


def _may_be_for_offer(client: Client, message: Publish) -> bool:
    """Whether a message is the request of a connected client, for a name that it may find."""
    place = wire.place_in(message.subject, wire.REQUEST)
    if not (place and message.reply and client.id):
        return False
    return any(may_find(client.access, name) for name in wire.names_at(place))


def _may_match_cards(sub: Subscription) -> bool:
    """Whether a subscription is not shared, and its filter begins like a discovery topic."""
    pairs = zip(sub.subject.split(b"."), wire.DISCOVERY.split(b".")[:-1], strict=False)
    return not sub.queue and all(token in (wanted, b"*", b">") for token, wanted in pairs)


EXTENSION: Final = A2aMqttExtension
