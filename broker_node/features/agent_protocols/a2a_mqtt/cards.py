"""Shows one client the cards of the offered agents of mq9, as if they were retained messages.

They come from a DISCOVER with its rights, and are never published. So no subscriber, queue or stream gets a hidden agent.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import msgspec

from broker_node.core import LIVE_START, UNAVAILABLE, Broker, Client, Sublist, Subscription
from broker_node.features.agent_protocols.a2a_mqtt import wire
from broker_node.features.agent_protocols.proxy import CoroutineQueue, Json, Proxy
from mq9.bounds import internal_bound
from mq9.errors import Mq9Error
from mq9.limits import A2A_MQTT_CARDS_MAX
from mq9.nats.frames import Publish

CHANGED: Final = b"$offers.a2a"  # its messages are empty

_PAGE: Final = internal_bound("agent_protocols.cards.page", 20)
_PAUSE_S: Final = 1
_REFRESH_S: Final = 60  # for new grants, and for changes during a broken link
_LINES: Final = b"mqtt-retain: 1\r\na2a-status: %b\r\na2a-status-source: broker\r\n\r\n"

Deliver = Callable[[Publish], None]


class CardFeed(Proxy):
    """Sends agent cards to one client, until its last subscription to a discovery topic ends."""

    def __init__(self, broker: Broker, client: Client, on_closed: Callable[[], object]) -> None:
        super().__init__(broker, client)
        self._on_closed = on_closed
        self._subs: dict[bytes, Subscription] = {}  # this and the next one: by their subject
        self._new: dict[bytes, Deliver] = {}
        # by subject: the hash of the card and its status
        self._known: dict[bytes, int] | None = None
        self._changes: CoroutineQueue[None] = CoroutineQueue(broker)
        self._pause: CoroutineQueue[None] = CoroutineQueue(broker)
        self.watch(CHANGED, lambda _: self._on_change())
        self.spawn(self._run())

    def add(self, sub: Subscription, deliver: Deliver | None) -> None:
        self._subs[sub.subject] = sub
        if deliver is not None:
            self._new[sub.subject] = deliver
        self._on_change()
        self._pause.wake()

    def close(self) -> None:
        if not self.is_closed:
            self._on_closed()
        super().close()

    def _on_change(self) -> None:
        if not self._changes.items:
            self._changes.put(None)

    async def _run(self) -> None:
        while self._subs:
            await self._changes.get(_REFRESH_S)
            await self._refresh()
            if not self._new:
                await self._pause.get(_PAUSE_S)  # many changes share one search
            self._subs = {subject: sub for subject, sub in self._subs.items() if sub.is_active}
        self.close()

    async def _refresh(self) -> None:
        new, self._new, tree = self._new, {}, Sublist(is_private=True)
        for subject in new.keys() & self._subs.keys():
            tree.add(self._subs[subject])
        found: dict[bytes, int] = {}
        is_complete = True
        for page in range(1, A2A_MQTT_CARDS_MAX // _PAGE + 1):
            try:
                reply = await self.call(
                    "AGENT.DISCOVER",
                    {"tags": [wire.OFFER], "status": "any", "limit": _PAGE, "page": page},
                )
            except Mq9Error as failure:
                reply = {"agents": [], "partial": failure.code != "FORBIDDEN"}
            is_complete &= not reply.get("partial")
            for agent in reply["agents"]:
                subject = wire.DISCOVERY + wire.place_of(agent["name"])
                if (
                    subject != wire.DISCOVERY
                    and subject not in found
                    and agent.get("protocol") != wire.PROTOCOL
                ):
                    first = [
                        new[sub.subject]
                        for sub in tree.select(subject, lambda sub: sub.is_active).plain
                    ]
                    found[subject] = self._show(subject, agent, first)
            if len(reply["agents"]) < _PAGE:
                break
        known = self._known or {}
        self._known = found if is_complete else known | found
        for subject in known.keys() - self._known.keys():
            wire.deliver(
                self.broker,
                self.client,
                Publish(subject, b"", LIVE_START + _LINES % b"offline", b""),
            )
        if not is_complete:
            self._on_change()

    def _show(self, subject: bytes, agent: Json, first: list[Deliver]) -> int:
        """Send the card to new filters, or to the others if it has changed. Returns its hash."""
        lines, card = (
            _LINES % (b"offline" if agent["status"] in UNAVAILABLE else b"online"),
            _card_of(agent),
        )
        for deliver in first:
            deliver(Publish(subject, b"", b"NATS/1.0\r\n" + lines, card))
        if (
            not first
            and self._known is not None
            and self._known.get(subject) != hash((lines, card))
        ):
            wire.deliver(self.broker, self.client, Publish(subject, b"", LIVE_START + lines, card))
        return hash((lines, card))


def _card_of(agent: Json) -> bytes:
    """Return an agent's card as JSON.

    A signed card is returned as it was registered. Any other card gets the fields that A2A
    requires.
    """
    name, card = agent["name"], agent.get("agent_card")
    card = card if isinstance(card, dict) else {}
    if agent.get("signatures"):
        return str(agent["agent_info"]).encode()
    if card.get("signatures"):
        body = msgspec.json.decode(agent["agent_info"], type=dict[str, msgspec.Raw])
        raw = bytes(body.get("agent_card") or body.get("payload") or msgspec.json.encode(card))
        return msgspec.json.decode(raw, type=str).encode() if raw.startswith(b'"') else raw
    texts, modes = (
        {"name": name, "description": agent["description"] or name},
        ["text/plain", "application/json"],
    )
    skills = agent.get("skills") or [{"id": name, **texts, "tags": agent.get("tags") or []}]
    defaults = {
        **texts,
        "version": "1",
        "defaultInputModes": modes,
        "defaultOutputModes": modes,
        "skills": skills,
    }
    url = f"mqtt://broker/{wire.topic_of(wire.REQUEST + wire.place_of(name))}"
    interface = {"url": url, "protocolBinding": "MQTTv5+JSONRPCv2", "protocolVersion": "1.0.0"}
    return msgspec.json.encode(
        {
            **defaults,
            **card,
            "supportedInterfaces": [interface],
            "capabilities": {"streaming": True},
        }
    )
