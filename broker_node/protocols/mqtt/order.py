"""Keeps the live messages of a persistent session behind earlier messages of its queue.

A message with QoS 0 reaches the client directly, and would overtake those that take the way through
the queue. The subscriptions of the client see both kinds in the order of publication, and put them
into one *line*. A message for the queue leaves only a *place* there, and is recognised by its
content when the queue delivers it. A live message waits until no place is before it.

A place can stay empty, for example because its message has expired. It ends when the queue has
passed its time by MQTT_ORDER_WAIT_S, or when the line needs too much memory.

Waiting in memory, and not in the queue, keeps telemetry off the disk.
"""

from collections import OrderedDict
from typing import TYPE_CHECKING, Final

from broker_node.core import Cancellable
from broker_node.protocols.mqtt.interfaces import Session
from broker_node.protocols.mqtt.outbox import Outbox, size_of
from broker_node.protocols.mqtt.pacing import MqttSteps
from broker_node.protocols.mqtt.wire.packets import Publish
from mq9.common.base.shares import Shares
from mq9.common.config.bounds import internal_bound
from mq9.common.config.limits import MQTT_ORDER_WAIT_S, MQTT_WAITING_BYTES_MAX
from mq9.protocol.message import Fetched
from mq9.protocol.priority import NORMAL

if TYPE_CHECKING:
    from broker_node.core import Broker

_BYTES_MAX: Final = MQTT_WAITING_BYTES_MAX // 2
_PLACE_BYTES: Final = 400  # the memory of an entry without its message
# The line reserves its memory in blocks, and the timer returns what is unused.
_BLOCK_BYTES: Final = 2048
_STEP: Final = internal_bound("mqtt.order.step", 256)  # entries that leave together

_Key = int | str  # of a place: the hash of its message. Of a live message: its topic
# The key, the time of arrival, the size in bytes, and the live message or None for a place.
_Entry = tuple[_Key, float, int, Publish | None]


class LiveMessageOrder:
    """The live messages of one connection that wait behind messages of its queue.

    Entries have ascending numbers. `_numbers` lists those of each key in this order, and entries
    with the same key leave in this order. No live message is dropped for lack of memory: it is sent
    early.
    """

    __slots__ = (
        "_account",
        "_all_waiting",
        "_backlog_id",
        "_broker",
        "_bytes",
        "_has_backlog",
        "_is_idle",
        "_last_number",
        "_line",
        "_numbers",
        "_outbox",
        "_reached_s",
        "_reserved_bytes",
        "_timer",
        "held",
        "is_busy",
    )

    def __init__(
        self, broker: Broker, session: Session, outbox: Outbox, all_waiting: Shares, account: str
    ) -> None:
        self.held = 0  # live messages in the line
        self.is_busy = False  # some of them wait only for a slice, so the queue must wait too
        self._broker = broker
        self._outbox = outbox
        self._all_waiting = all_waiting
        self._account = account
        self._line: OrderedDict[int, _Entry] = OrderedDict()  # by number
        self._numbers: dict[_Key, list[int]] = {}
        self._last_number = self._bytes = self._reserved_bytes = 0
        # The queue's messages up to this id are older than the connection, and precede the line.
        self._backlog_id = session.last_id
        self._has_backlog = session.last_id > 0
        self._is_idle = False  # see `on_round`
        self._reached_s = 0.0  # the queue has delivered what it had at this time
        self._timer: Cancellable | None = None

    def close(self) -> None:
        self._reserve(-self._reserved_bytes)
        self._line = OrderedDict()
        self._numbers = {}
        self._bytes = 0
        self.held = 0
        self._has_backlog = False
        if self._timer is not None:
            self._timer.cancel()

    def has_capacity(self) -> bool:
        """Whether more retained messages can follow, without displacing others in the queue.

        They may fill half of it. After False, `Outbox.on_capacity` follows.
        """
        settings = self._broker.settings
        is_short = 2 * len(self._line) < settings.max_mailbox_messages
        is_small = 2 * self._bytes < min(_BYTES_MAX, settings.max_mailbox_bytes)
        return is_short and is_small and not self._has_backlog

    # --- Arrivals ---------------------------------------------------------------------------------

    def expect(self, packet: Publish, size_bytes: int = 0) -> int:
        """Keep a place for a message that is on its way to the queue, and return its number."""
        return self._add(hash((packet.topic, packet.payload)), _PLACE_BYTES + size_bytes, None)

    def send(self, packet: Publish) -> None:
        """Send a live message when it is next."""
        if self._line or self._has_backlog:
            self.held += 1
            self._add(packet.topic, _PLACE_BYTES + size_of(packet), packet)
        else:
            self._outbox.send_live(packet)

    def _add(self, key: _Key, size_bytes: int, packet: Publish | None) -> int:
        """Append an entry, and return its number. Without memory, the oldest entries leave."""
        self._last_number += 1
        number = self._last_number
        self._line[number] = key, self._broker.clock.monotonic_s(), size_bytes, packet
        self._numbers.setdefault(key, []).append(number)
        self._bytes += size_bytes
        if self._timer is None:
            self._set_timer()
        while self._bytes > self._reserved_bytes:
            may_grow = self._reserved_bytes < _BYTES_MAX
            if may_grow and self._all_waiting.has_capacity(self._account, _BLOCK_BYTES):
                self._reserve(_BLOCK_BYTES)
            else:
                self._leave(next(iter(self._line)))
        return number

    def _reserve(self, size_bytes: int) -> None:
        self._reserved_bytes += size_bytes
        self._all_waiting.add(self._account, size_bytes)

    # --- The progress of the queue ----------------------------------------------------------------

    def on_stored(self, item: Fetched, packet: Publish) -> int:
        """Note the message of the queue that the client gets next.

        Returns the number of its place, or 0. `proceed` must follow.
        """
        # An urgent message overtakes others, so it does not show how far the queue has come.
        shows_progress = item.tier >= NORMAL
        if shows_progress and item.msg_id >= self._backlog_id:
            self._has_backlog = False
        numbers = self._numbers.get(hash((packet.topic, packet.payload)))
        if numbers is None or item.msg_id <= self._backlog_id:
            return 0
        number = numbers[0]
        arrived_s = self._leave(number)
        if shows_progress:
            self._reached_s = arrived_s
        if self.held:
            # Earlier live messages of this topic must precede this message. The places before
            # them belong to other publishers, or stay empty.
            for _ in range(_STEP):
                live_numbers = self._numbers.get(packet.topic)
                if live_numbers is None or live_numbers[0] >= number:
                    break
                self._leave(live_numbers[0])
        return number

    def on_round(self, *, is_idle: bool) -> None:
        """Continue after a round of the feeds.

        `is_idle` says that the queue has no more messages, or cannot be read.
        """
        self._is_idle = is_idle
        if is_idle:
            self._has_backlog = False
        self.proceed()

    def proceed(self) -> None:
        """Send the live messages at the head of the line, and drop the overdue places there."""
        for _ in range(_STEP):
            if not self._line or self._has_backlog or self.is_busy:
                return
            number = next(iter(self._line))
            _, arrived_s, _, packet = self._line[number]
            is_awaited_place = packet is None and arrived_s + MQTT_ORDER_WAIT_S > self._reached_s
            if is_awaited_place:
                return
            self._leave(number)
        self.is_busy = True
        self._broker.parts[MqttSteps].run_later(self._account, self._continue)

    def _continue(self) -> None:
        self.is_busy = False
        self.proceed()
        self._outbox.on_capacity()

    def _leave(self, number: int) -> float:
        """Remove an entry, send its live message if any, and return the time of its arrival.

        The entry must be the first one of its key.
        """
        key, arrived_s, size_bytes, packet = self._line.pop(number)
        numbers = self._numbers[key]
        del numbers[0]
        if not numbers:
            del self._numbers[key]
        self._bytes -= size_bytes
        if packet is not None:
            self.held -= 1
            self._outbox.send_live(packet, arrived_s)
        return arrived_s

    def _set_timer(self) -> None:
        self._timer = self._broker.hooks.call_later(MQTT_ORDER_WAIT_S / 2, self._on_timer)

    def _on_timer(self) -> None:
        """Return unused memory, and let places become overdue while the queue is idle."""
        self._timer = None
        self._reserve(self._bytes - self._reserved_bytes)
        if self._line:
            self._set_timer()
            if self._is_idle:
                self._reached_s = self._broker.clock.monotonic_s()
            self._outbox.on_capacity()  # the next round calls `proceed`
