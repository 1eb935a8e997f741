"""Attaches A2A over MQTT: registers retained cards, and passes other events to requester.py, responder.py and cards.py."""

from __future__ import annotations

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
from mq9.errors import CapacityError, Mq9Error, error
from mq9.limits import TTL_S_MAX
from mq9.nats.frames import Publish
from mq9.protocol.agent_names import address_of


class A2aMqttExtension(Extension):
    """Handles the topics below `$a2a/`, as their `Profile`."""

    def __init__(self, broker: Broker) -> None:
        super().__init__(broker)
        self._workers: dict[tuple[int, bytes], MqttWorker] = {}  # by client and place
        self._feeds: dict[int, CardFeed] = {}  # by client
        # of the slots that this broker leads: revision and availability
        self._offers: dict[str, tuple[int, bool]] = {}
        if broker.settings.agent_protocols:
            broker.publisher.profiles[b"$a2a"] = self
            broker.registry.table.watchers[wire.OFFER] = self._on_offer

    def takes(self, client: Client, message: Publish) -> bool:
        worker = self._workers.get(
            (client.id, wire.place_in(message.subject.rpartition(b".")[0], wire.REPLY))
        )
        call = None if worker is None else worker.calls.get(message.subject)
        if call is not None:
            call.on_reply(message)
        return call is not None

    def on_published(self, client: Client, message: Publish, done: Done) -> None:
        try:
            if (
                place := wire.place_in(message.subject, wire.DISCOVERY)
            ) and b"mqtt-retain" in wire.properties_of(message):
                self._on_card(client, place, message, done)
            elif _may_be_for_offer(client, message):
                Responder(self.broker, client, message, done)
            else:
                done(None)
        except Mq9Error as failure:
            done(failure)

    def on_subscribed(
        self, client: Client, client_id: str, sub: Subscription, deliver: Deliver | None
    ) -> None:
        with suppress(CapacityError):  # the subscription itself works
            place = wire.place_in(sub.subject, wire.REQUEST)
            if place and (wire.topic_of(place) == client_id or (client.id, place) in self._workers):
                self._worker(client, place).find_card()
            elif _may_match_cards(sub):
                if client.id not in self._feeds:
                    self._feeds[client.id] = CardFeed(
                        self.broker, client, partial(self._feeds.pop, client.id)
                    )
                self._feeds[client.id].add(sub, deliver)

    def _worker(self, client: Client, place: bytes) -> MqttWorker:
        if (key := (client.id, place)) not in self._workers:
            self._workers[key] = MqttWorker(
                self.broker, client, place, partial(self._workers.pop, key)
            )
        return self._workers[key]

    def _on_card(self, client: Client, place: bytes, card: Publish, done: Done) -> None:
        name, has_worker = wire.name_of(place), bool(client.id) and not wire.is_offline(card)
        body: Json = {"name": name}
        if card.payload:
            body |= {"mailbox": address_of(name), **self._fields_of(card)}
        if has_worker:
            self._worker(client, place).use_card(body)
        if (
            client.access is not None
            and not client.access.decide("manage", f"$agents.{name}".encode()).is_permitted
        ):
            done(None)  # the user has only the grants for topics
            return
        harmless = "UNAVAILABLE" if has_worker else "AGENT_NOT_FOUND"  # a worker registers again
        ClientPort(self.broker, wire.PROTOCOL, client).call(
            b"AGENT.REGISTER" if card.payload else b"AGENT.UNREGISTER",
            body,
            Json,
            lambda reply: done(
                reply if isinstance(reply, Mq9Error) and reply.code != harmless else None
            ),
        )

    def _fields_of(self, card: Publish) -> Json:
        """Return the fields of AGENT.REGISTER for a card.

        The registration lasts as long as the retained message.
        """
        if wire.object_in(card) is None:
            raise error("INVALID_REQUEST", reason="a card must be a JSON object")
        expires_ms = wire.properties_of(card).get(b"mqtt-expires-at")
        ttl_s = (
            min(max(1, round((int(expires_ms) - self.broker.clock.wall_ms()) / 1000)), TTL_S_MAX)
            if expires_ms
            else 0
        )
        status, text = (
            "offline" if wire.is_offline(card) else "online",
            card.payload.decode("utf-8-sig", "replace"),
        )
        return {"ttl": ttl_s, "protocol": wire.PROTOCOL, "agent_card": text, "status": status}

    def _on_offer(self, agent: Agent) -> None:
        """Wake the card feeds if an offered agent has changed. A heartbeat alone is no change."""
        before = self._offers.pop(agent.name, None)
        if not (agent.gone or agent.is_stopped) and wire.OFFER in agent.tags:
            self._offers[agent.name] = (
                agent.revision,
                agent.is_available(self.broker.clock.wall_ms()),
            )
        if self._offers.get(agent.name) != before:
            self.broker.core.publish(CHANGED, b"", b"", b"", None)


def _may_be_for_offer(client: Client, message: Publish) -> bool:
    place = wire.place_in(message.subject, wire.REQUEST)
    return bool(place and message.reply and client.id) and any(
        may_find(client.access, name) for name in wire.names_at(place)
    )


def _may_match_cards(sub: Subscription) -> bool:
    pairs = zip(sub.subject.split(b"."), wire.DISCOVERY.split(b".")[:-1], strict=False)
    return not sub.queue and all(token in (wanted, b"*", b">") for token, wanted in pairs)


EXTENSION: Final = A2aMqttExtension
