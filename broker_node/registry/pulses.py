"""The heartbeats of one agent, and the leases that agents share. No store and no clock; liveness.py changes them."""

from __future__ import annotations

from dataclasses import dataclass, field
from math import inf
from typing import TYPE_CHECKING, Final

import msgspec

from mq9.access.principal import Author

if TYPE_CHECKING:
    from broker_node.registry.agents import Agent

NEVER: Final = 1 << 62
_SPAN_MS_MAX: Final = 600_000  # so that an abandoned lease leaves the queue; rarer heartbeats only cost a visit of its agents


class PulseRow(msgspec.Struct, array_like=True, frozen=True):
    """What the next leader must know of the heartbeats of an agent."""

    leases: dict[str, bytes]  # their keys, by instance
    gap_ms: int = 0  # see Pulse
    last_seen_ms: int = 0  # 0: it is running, and only the memory of the leader has the time
    resumed_ms: int = 0  # see Pulse


pulse_decoder: Final = msgspec.msgpack.Decoder(PulseRow)


def pulse_key(agent: bytes) -> bytes:
    """The key of a `PulseRow`. `agent` is the key of the agent."""
    return agent + b"\0L"


@dataclass(slots=True, eq=False)
class AgentLease:
    """The instances of one client that this broker leads. While it is held, they have no deadlines of their own."""

    key: bytes
    members: set[tuple[Agent, str]] = field(default_factory=set)  # each with the id of its instance
    seen_ms: int = 0  # of the last KEEPALIVE
    span_ms: int = _SPAN_MS_MAX  # no member lapses sooner after a KEEPALIVE
    queued_ms: int = NEVER  # of its valid entry in the queue of leases
    is_held: bool = False
    author: Author | None = None  # of the last KEEPALIVE
    policy: object = None  # the access document of that time
    rights_until_ms: float = inf  # real time; then its members need a visit, although the document is the same


@dataclass(slots=True, eq=False)
class Pulse:
    """An agent that sends heartbeats."""

    row: PulseRow | None = None  # the last one that was staged; None if it was not stored
    leases: dict[str, AgentLease] = field(default_factory=dict)  # by instance
    gap_ms: int = 0  # between its last two requests
    resumed_ms: int = 0  # when a leader has loaded it as running; no deadline counts from an earlier time
    silent_ms: int = NEVER  # when its row must get its times

    @property
    def leased_ms(self) -> int:
        """The time of the last KEEPALIVE for any instance."""
        return max((lease.seen_ms for lease in self.leases.values()), default=0)

    @property
    def is_held(self) -> bool:
        """Whether a lease keeps any instance alive."""
        return any(lease.is_held for lease in self.leases.values())
