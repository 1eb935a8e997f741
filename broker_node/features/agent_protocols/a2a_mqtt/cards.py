"""Shows one client the cards of the offered agents of mq9, as if they were retained messages.

They come from a DISCOVER with its rights, and are never published. So no subscriber, queue or
stream gets a hidden agent.

Each change of an offered agent causes a publication on `CHANGED`. The feed then repeats its search,
and sends the cards that differ from the previous result. A new subscription gets all its cards.
"""

from collections.abc import Callable
from typing import Final

import msgspec

from broker_node.core import LIVE_START, UNAVAILABLE, Broker, Client, Sublist, Subscription
from broker_node.features.agent_protocols.a2a_mqtt import wire
from broker_node.features.agent_protocols.proxy import CoroutineQueue, Json, Proxy
from mq9.common.config.bounds import internal_bound
from mq9.common.config.limits import A2A_MQTT_CARDS_MAX
from mq9.errors import Mq9Error
from mq9.nats.frames import Publish

CHANGED: Final = b"$offers.a2a"  # its messages are empty

_PAGE: Final = internal_bound("agent_protocols.cards.page", 20)
_PAUSE_S: Final = 1
_REFRESH_S: Final = 60  # for new grants, and for changes during a broken link
_STATUS_LINES: Final = b"mqtt-retain: 1\r\na2a-status: %b\r\na2a-status-source: broker\r\n\r\n"

Deliver = Callable[[Publish], None]  # sends a retained message to one new subscription


class CardFeed(Proxy):
    """Sends agent cards to one client, until its last subscription to a discovery topic ends."""

    def __init__(self, broker: Broker, client: Client, on_closed: Callable[[], object]) -> None:
        super().__init__(broker, client)
        self._on_closed = on_closed
        self._subs: dict[bytes, Subscription] = {}  # by their subject
        self._new: dict[bytes, Deliver] = {}  # for those of them that wait for their first cards
        # The hash of each card and its status, by subject. It is None before the first search.
        self._known: dict[bytes, int] | None = None
        self._changes: CoroutineQueue[None] = CoroutineQueue(broker)  # An item asks for a search.
        self._pause: CoroutineQueue[None] = CoroutineQueue(broker)  # a sleep that `add` can end
        self.watch(CHANGED, lambda _: self._on_change())
        self.spawn(self._run())

    def add(self, sub: Subscription, deliver: Deliver | None) -> None:
        """Serve a further subscription. `deliver` is None if it wants no retained messages."""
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
                await self._pause.get(_PAUSE_S)  # Many changes share one search.
            self._subs = {subject: sub for subject, sub in self._subs.items() if sub.is_active}
        self.close()

    async def _refresh(self) -> None:
        """Search for the offered agents, and send their new, changed and removed cards."""
        new = self._new
        self._new = {}
        new_subs = Sublist(is_private=True)
        for subject in new.keys() & self._subs.keys():
            new_subs.add(self._subs[subject])

        found: dict[bytes, int] = {}
        is_complete = True
        for page in range(1, A2A_MQTT_CARDS_MAX // _PAGE + 1):
            reply = await self._search(page)
            if reply.get("partial"):
                is_complete = False
            for agent in reply["agents"]:
                place = wire.place_of(agent["name"])
                subject = wire.DISCOVERY + place
                publishes_own_card = agent.get("protocol") == wire.PROTOCOL
                if not place or subject in found or publishes_own_card:
                    continue
                matching = new_subs.select(subject, lambda sub: sub.is_active).plain
                found[subject] = self._show(subject, agent, [new[sub.subject] for sub in matching])
            if len(reply["agents"]) < _PAGE:
                break

        known = self._known or {}
        if not is_complete:  # A missing agent may still exist, so its card stays.
            self._known = known | found
            self._on_change()
            return
        self._known = found
        for subject in known.keys() - found.keys():
            removal = Publish(subject, b"", LIVE_START + _STATUS_LINES % b"offline", b"")
            wire.deliver(self.broker, self.client, removal)

    async def _search(self, page: int) -> Json:
        """Return a page of offered agents. After any error but FORBIDDEN, it is partial."""
        query = {"tags": [wire.OFFER], "status": "any", "limit": _PAGE, "page": page}
        try:
            return await self.call("AGENT.DISCOVER", query)
        except Mq9Error as failure:
            return {"agents": [], "partial": failure.code != "FORBIDDEN"}

    def _show(self, subject: bytes, agent: Json, to_new_subs: list[Deliver]) -> int:
        """Send a card to new subscriptions, or else to all if it has changed. Return its hash."""
        lines = _STATUS_LINES % (b"offline" if agent["status"] in UNAVAILABLE else b"online")
        card = _card_of(agent)
        card_hash = hash((lines, card))
        for deliver in to_new_subs:
            deliver(Publish(subject, b"", b"NATS/1.0\r\n" + lines, card))
        has_changed = self._known is not None and self._known.get(subject) != card_hash
        if has_changed and not to_new_subs:
            wire.deliver(self.broker, self.client, Publish(subject, b"", LIVE_START + lines, card))
        return card_hash


def _card_of(agent: Json) -> bytes:
    """Return an agent's card as JSON.

    A signed card is returned as it was registered. Any other card gets the fields that A2A
    requires.
    """
    card = agent.get("agent_card")
    if not isinstance(card, dict):
        card = {}
    if agent.get("signatures"):  # The whole registration is the card.
        return str(agent["agent_info"]).encode()
    if card.get("signatures"):
        body = msgspec.json.decode(agent["agent_info"], type=dict[str, msgspec.Raw])
        raw = bytes(body.get("agent_card") or body.get("payload") or msgspec.json.encode(card))
        is_json_string = raw.startswith(b'"')
        return msgspec.json.decode(raw, type=str).encode() if is_json_string else raw
    return _completed_card(agent, card)


def _completed_card(agent: Json, card: Json) -> bytes:
    """Return a card with defaults for its missing fields, and with the broker as its interface."""
    name = agent["name"]
    texts = {"name": name, "description": agent["description"] or name}
    modes = ["text/plain", "application/json"]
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
