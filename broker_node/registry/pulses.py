"""The heartbeats of one agent, and the leases that agents share. liveness.py changes them."""

from dataclasses import dataclass, field
from math import inf
from typing import TYPE_CHECKING, Final

import msgspec

from broker_node.access.rules.principal import Author
from broker_node.registry.records import PulseRow

if TYPE_CHECKING:
    from broker_node.registry.agents import Agent

HELD_MS: Final = 1 << 61  # deadlines that count from this time never come
NEVER_MS: Final = 1 << 62
# so that a few quick reports do not look like a fast heartbeat that has stopped
GAP_MS_MIN: Final = 20_000
_STEADY_GAPS: Final = 3  # then the reports of an agent count as its heartbeats
_STEADY_GAP_MS_MIN: Final = 500  # quicker reports are a burst


class Renewal(msgspec.Struct, array_like=True, frozen=True):
    """One KEEPALIVE, or the end of a connection. Brokers send it: append fields with defaults."""

    key: bytes  # of the lease
    author: Author | None = None
    connection: str = ""  # unique in the cluster
    is_closed: bool = False


@dataclass(slots=True, eq=False)
class Lease:
    """The instances of one client that this broker leads.

    While the lease is held, they have no deadlines of their own.
    """

    key: bytes
    # each with the number of its instances in this lease
    members: dict[Agent, int] = field(default_factory=dict)
    count: int = 0  # of all these instances
    is_held: bool = False
    seen_ms: int = 0  # the last KEEPALIVE
    previous_ms: int = 0  # the one before it
    resumed_ms: int = 0  # see `Pauses.resumed_ms`; it is set when the lease seems to lapse
    span_ms: int = 0  # no member lapses sooner after a KEEPALIVE
    author: Author | None = None  # of the last KEEPALIVE
    policy: object = None  # the access document of that time
    rights_until_ms: float = inf  # real time; then the same document can decide otherwise
    connection: str = ""  # of the last KEEPALIVE; empty if this leader has got none
    closed_ms: int = 0  # when this connection has ended; 0 after any later sign of life

    @property
    def gone(self) -> bool:
        """Whether the lease has ended, which it does with its last member."""
        return not self.members

    @property
    def alive_ms(self) -> int:
        """The time from which the deadlines of its members count."""
        return HELD_MS if self.is_held else self.seen_ms

    @property
    def lapses_ms(self) -> int:
        """The time at which the lease lapses without a further KEEPALIVE."""
        return max(self.seen_ms, self.resumed_ms) + self.span_ms if self.is_held else NEVER_MS


@dataclass(slots=True, eq=False)
class Pulse:
    """The heartbeat state of an agent that sends heartbeats."""

    row: PulseRow | None = None  # the newest one that is staged or stored
    leases: dict[str, Lease] = field(default_factory=dict)  # by instance
    beat_ms: int = 0  # its last REGISTER or REPORT on this broker
    gap_ms: int = GAP_MS_MIN  # between the last two
    loaded_ms: int = 0  # when a leader has loaded it as running
    # that time, or a later one after a pause of the broker; no deadline counts from an earlier time
    resumed_ms: int = 0
    due_ms: int = NEVER_MS  # when `row` is outdated
    # Of an agent that has not announced heartbeats: the time between its last two reports, and how
    # many gaps in a row were about as long.
    report_gap_ms: int = 0
    steady_gaps: int = 0

    @property
    def learned_interval_ms(self) -> int:
        """The interval of the heartbeats that its reports imply; 0 if they imply none."""
        return self.gap_ms if self.steady_gaps >= _STEADY_GAPS else 0

    def count_report(self, now_ms: int, *, has_same_status: bool) -> None:
        """Learn whether the agent reports on a timer, and not because something has happened."""
        gap_ms, previous_ms = now_ms - self.beat_ms, self.report_gap_ms
        self.report_gap_ms = gap_ms
        if not (self.beat_ms and has_same_status and gap_ms >= _STEADY_GAP_MS_MIN):
            self.steady_gaps = 0
        elif previous_ms / 2 <= gap_ms <= previous_ms * 2:
            self.steady_gaps += 1
        else:
            self.steady_gaps = 1

    def restore_interval(self, interval_ms: int) -> None:
        """Adopt the interval that an earlier leader has learned."""
        self.gap_ms, self.steady_gaps = interval_ms, _STEADY_GAPS

    @property
    def is_running(self) -> bool:
        """Whether the agent runs, according to its row. Only a silent one has a time there."""
        return self.row is None or not self.row.last_seen_ms
