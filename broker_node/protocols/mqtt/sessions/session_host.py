"""What the MQTT sessions of all partitions of a broker share, and their way to other brokers.

`Brokers` hides whether there is a cluster. directory.py implements it for a cluster, and
sessions.py for a single server.
"""

import secrets
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Protocol

import msgspec

from broker_node.core import Done, holds
from broker_node.protocols.mqtt.pacing import MqttSteps
from broker_node.protocols.mqtt.sessions.session_filters import Entry, FilterDirectory
from broker_node.protocols.mqtt.sessions.session_rows import Replied, SessionRequest, Version, Will
from mq9.common.base.clock import Clock
from mq9.common.base.shares import Shares
from mq9.common.config.limits import MQTT_FILTER_BYTES_MAX

if TYPE_CHECKING:
    from broker_node.protocols.mqtt.sessions.session_store import SlotSessions


class Update(msgspec.Struct, array_like=True):
    """What the leader of a slot tells all brokers."""

    slot: int
    previous: Version  # of the slot's filters before `changes`; it reveals a missed update
    version: Version  # after `changes`
    changes: list[Entry] = []
    # The address of a session, and a stamp. Its connections with a lower stamp must end.
    taken: tuple[bytes, Version] | None = None
    # Additions to `MqttSessions.interrupted`. Any broker sends them, without a version.
    interrupted: dict[bytes, bool] = {}


class Brokers(Protocol):
    """The brokers of a cluster, or the only one."""

    @property
    def node(self) -> str:
        """The name of this broker; empty outside a cluster."""

    @property
    def is_current(self) -> bool:
        """Whether this broker knows every filter and stream that was confirmed to a client."""

    def shortage(self, slot: int) -> str:
        """Return the cause and the remedy if too few brokers run for this slot; otherwise empty."""

    def when_current(self, done: Done) -> None:
        """Call `done` when `is_current` is true, or with an error if that takes too long."""

    def slot_of(self, address: bytes) -> int: ...

    def epoch(self, slot: int) -> int: ...

    def request(self, slot: int, request: SessionRequest, done: Replied) -> None:
        """Run a request on the leader of the slot. It is repeated if the leader changes."""

    def announce(self, update: Update, then: Callable[[], None] | None) -> None:
        """Send the update to the other brokers, and call `then` when they have it."""

    def on_opened(self, slot: int) -> None:
        """Note that this broker serves the slot from now on."""

    def watch_holders(self) -> None:
        """Note that a connection of another broker holds a session of this broker."""


@holds(for_partitions="filter_bytes")
@dataclass(slots=True, weakref_slot=True, eq=False)
class SessionHost:
    """The state and the callbacks that the sessions of all slots of one broker share."""

    clock: Clock
    steps: MqttSteps
    publish_will: Callable[[Will, bytes, Done], None]  # also gets the address of its session
    # Removes the consumer groups of an ended session from the mailboxes that its patterns name.
    remove_groups: Callable[[bytes, Iterable[str]], None]
    on_taken: Callable[[bytes, Version], None]  # see `Update.taken`
    brokers: Brokers = field(init=False)
    process: int = field(default_factory=lambda: secrets.randbits(63))
    directory: FilterDirectory = field(default_factory=FilterDirectory)
    served: dict[int, SlotSessions] = field(default_factory=dict)  # by slot; 0 outside a cluster
    # The size of the filters and wills in the served slots, by account.
    filter_bytes: Shares = field(default_factory=lambda: Shares(MQTT_FILTER_BYTES_MAX))
    # Counters since the start of the process.
    copies: int = 0  # stored in queues
    dropped: int = 0  # by full queues
    wills: int = 0  # published
    _last_version: int = 0

    def next_version(self, slot: int) -> Version:
        """Return a new version for the filters of a slot, or a new stamp for a connection.

        The time in it makes it higher than the versions of an earlier process in the same epoch.
        """
        self._last_version = max(self._last_version + 1, self.clock.wall_ms() * 1000)
        return self.brokers.epoch(slot), self._last_version
