"""Retained messages, as the broker of a client sees them. broker_node/protocols/jetstream/api/retained.py stores them."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final

from broker_node.port import Port
from broker_node.protocols.jetstream.api.retained import Page, Read, read_page
from broker_node.protocols.mqtt.wire.packets import Filter
from broker_node.protocols.mqtt.wire.topics import to_subjects
from mq9.errors import Mq9Error
from mq9.limits import MQTT_RETAINED_RETRY_S
from mq9.nats.frames import Publish as Message

if TYPE_CHECKING:
    from broker_node.broker import Broker

_NEWER_MAX: Final = 10_000  # subjects that change during the request for one page; with more, the page is read again


class RetainedReader:
    """Reads the retained messages for the new filters of one client: page after page, as fast as the client takes them.

    A page can arrive after a newer live message of one of its subjects. Then the older message is left out: otherwise the client
    would keep a state that is outdated.
    """

    __slots__ = ("_broker", "_client", "_deliver", "_due", "_has_room", "_is_busy", "_newer")

    def __init__(
        self, broker: Broker, client: Port, has_room: Callable[[], bool], deliver: Callable[[Filter, Message], None]
    ) -> None:
        self._broker, self._client = broker, client
        self._has_room, self._deliver = has_room, deliver
        self._due: dict[str, tuple[Filter, bytes]] = {}  # by pattern: the filter, and the position of its next page
        self._is_busy = False
        self._newer: set[bytes] | None = None  # while a page is on its way

    def add(self, wanted: Filter) -> None:
        """Begin with the first message, also if earlier messages for this pattern are still due."""
        self._due[wanted.pattern] = wanted, b""

    def remove(self, pattern: str) -> None:
        self._due.pop(pattern, None)

    def close(self) -> None:
        self._due.clear()

    def on_live(self, subject: bytes) -> None:
        """The client gets a live message that is also retained."""
        if self._newer is not None and len(self._newer) < _NEWER_MAX:
            self._newer.add(subject)

    def proceed(self) -> None:
        """Ask for the next page, if the client has room for it."""
        if self._is_busy or not self._due or not self._has_room():
            return
        due = next(iter(self._due.values()))
        self._is_busy, self._newer = True, set()
        read_page(self._client, Read(to_subjects(due[0].pattern), due[1]), partial(self._on_page, due))

    def _on_page(self, due: tuple[Filter, bytes], page: Page | Mq9Error) -> None:
        newer, self._newer = self._newer or set(), None
        if isinstance(page, Mq9Error) or len(newer) >= _NEWER_MAX:
            self._broker.hooks.call_later(MQTT_RETAINED_RETRY_S, self._on_next_turn)
            return
        wanted = due[0]
        if self._due.get(wanted.pattern) is due:
            del self._due[wanted.pattern]
            if page.position is not None:  # the other filters have their turn first
                self._due[wanted.pattern] = wanted, page.position
            for subject, header, payload in page.messages:
                if subject not in newer:
                    self._deliver(wanted, Message(subject, b"", header, payload))
        self._broker.hooks.call_soon(self._on_next_turn)

    def _on_next_turn(self) -> None:
        self._is_busy = False
        self.proceed()
