"""The instances of one agent, and which of them is its primary. No store and no clock.

See docs/design/liveness.md#instances.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final

import msgspec

from broker_node.registry.clients import DISCONNECTED, Presence
from broker_node.registry.records import InstanceRow, Registration, Report
from mq9.common.config.limits import AGENT_INSTANCE_PLACE_S

HEARTBEATS_MISSED_MAX: Final = 3  # one lost or late report must not make an agent unavailable
# an agent without heartbeats that has disconnected is not `online` for longer after its last
# request
SILENT_MS: Final = 60_000
# An agent reports one of these statuses if nobody can use it at the moment.
UNAVAILABLE: Final = frozenset(("offline", "unavailable", "down", "stopped"))
UNNAMED: Final = "\0"  # the id of the instance that sends heartbeats without `instance`
FIRST_PLACE: Final = 1 << 62  # instances can join before and after it
_LABEL_CHARS_MAX: Final = 128


def label_in(fields: Mapping[str, Any], name: str) -> str:
    """Return the field `instance` or `program` of a body, or "" if it is no short string."""
    value = fields.get(name)
    return value if isinstance(value, str) and len(value) <= _LABEL_CHARS_MAX else ""


def stored_label(record: Registration | Report, name: str) -> str:
    """Return `label_in` of a stored body."""
    # Most bodies lack the field, and searching the bytes is much faster than decoding them.
    if f'"{name}"'.encode() not in record.body:
        return ""
    return label_in(msgspec.json.decode(record.body), name)


def instance_of(registration: Registration) -> str:
    """Return the id of the instance that has registered; empty if a client has only published a
    card.
    """
    return stored_label(registration, "instance") or (UNNAMED if registration.heartbeat_s else "")


@dataclass(slots=True, eq=False)
class Instance:
    """One process that runs an agent. Its card stays in the store."""

    id: str
    place: int  # a newer instance has a higher one
    seen_ms: int = 0  # its last request to this broker
    loaded_ms: int = 0  # no deadline counts from an earlier time
    has_card: bool = False  # False: it has lapsed, and must register again
    ttl_s: int = 0
    heartbeat_s: int = 0
    status: str = ""
    program: str = ""
    presence: Presence = DISCONNECTED
    size_bytes: int = 0  # of its row
    staged: InstanceRow | None = None  # its row, until the store has it

    def apply(self, card: Registration | None, size_bytes: int) -> None:
        """Copy the values of its row."""
        self.has_card, self.size_bytes = card is not None, size_bytes
        if card is not None:
            self.ttl_s, self.heartbeat_s, self.status = card.ttl_s, card.heartbeat_s, card.status
            self.program = stored_label(card, "program")

    @property
    def since_ms(self) -> int:
        """The time from which its deadlines count, apart from its lease and from pauses of the
        broker.
        """
        return max(self.seen_ms, self.loaded_ms)

    def runs_until_ms(self, default_heartbeat_s: int, now_ms: int, since_ms: int) -> int:
        """Return when it lapses without a sign of life after `since_ms`."""
        missed_s = HEARTBEATS_MISSED_MAX * (self.heartbeat_s or default_heartbeat_s)
        if missed_s or self.ttl_s:
            return since_ms + 1000 * min(filter(None, (missed_s, self.ttl_s)))
        return (now_ms if self.presence.is_connected else self.since_ms) + SILENT_MS

    @property
    def forgotten_ms(self) -> int:
        """When it loses its place, if it has lapsed."""
        return self.since_ms + 1000 * AGENT_INSTANCE_PLACE_S


@dataclass(slots=True, eq=False)
class Roster:
    """The instances of an agent that has several, after the newest accepted change."""

    by_id: dict[str, Instance] = field(default_factory=dict)
    shown: Instance | None = None  # its card is the registration of the agent
    due_ms: int = 0  # no instance lapses or loses its place earlier

    @property
    def registered(self) -> list[Instance]:
        """The instances that have not lapsed."""
        return [each for each in self.by_id.values() if each.has_card]

    @property
    def primary(self) -> Instance | None:
        """The instance whose card the agent must have: the newest, preferring available ones."""
        return max(
            self.registered,
            key=lambda each: (each.status not in UNAVAILABLE, each.place),
            default=None,
        )

    @property
    def size_bytes(self) -> int:
        """The size of the rows of all instances."""
        return sum(each.size_bytes for each in self.by_id.values())

    def add(self, instance_id: str, now_ms: int, *, is_newest: bool) -> Instance:
        """Give an instance the last place, or the first."""
        places = [each.place for each in self.by_id.values()] or [FIRST_PLACE]
        place = max(places) + 1 if is_newest else min(places) - 1
        instance = self.by_id[instance_id] = Instance(instance_id, place, now_ms)
        return instance

    def on_connection(self, presence: Presence) -> Instance | None:
        """Return the newest instance of this connection."""
        own = (
            each
            for each in self.registered
            if each.presence is presence and presence is not DISCONNECTED
        )
        return max(own, key=lambda each: each.place, default=None)
