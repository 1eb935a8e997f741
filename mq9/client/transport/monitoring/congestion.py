"""Measures for how long a link is congested (docs/design/clients.md#slow-links). No I/O.

A PING queues behind all data, in both directions. So if its PONG is late although bytes still
arrive, the link is working off a backlog: the missing replies are not the broker's fault, and the
deadlines of all requests move by this time. If no bytes arrive, the broker may hang, and the
deadlines stay.
"""

from dataclasses import dataclass
from typing import Final

TICK_S: Final = 0.5  # between two measurements, and the time after which a PONG is late
_NOT_MEASURED: Final = -1  # differs from every counter, so a new link gets a PING


@dataclass(slots=True)
class _Ping:
    """A PING that has no PONG yet."""

    counted_s: float  # when it was sent, or up to when its delay is in the total
    received: int  # the reads of the link before it


class Congestion:
    """The congested time of one connection, over all of its links.

    `sent` and `received` are counters of the link, which grow with each write and each read.
    """

    def __init__(self, silence_s: float) -> None:
        self.total_s = 0.0
        self._silence_s = silence_s
        self._ping: _Ping | None = None  # without a PONG so far
        # The link's counters at the latest PING and at its PONG.
        self._sent_before_ping = self._received_until_pong = _NOT_MEASURED
        self._received = 0  # the read counter at the latest tick
        self._received_s = 0.0  # when a tick last found that it had grown

    def on_link_lost(self) -> None:
        self._ping = None
        self._sent_before_ping = self._received_until_pong = _NOT_MEASURED

    def needs_ping(self, sent: int, received: int) -> bool:
        """Return whether to send a PING now.

        A link without traffic since its last PONG has no backlog, so long polls cause no PINGs.
        """
        is_quiet = (sent, received) == (self._sent_before_ping, self._received_until_pong)
        return self._ping is None and not is_quiet

    def on_ping(self, now_s: float, sent: int, received: int) -> None:
        self._ping, self._sent_before_ping = _Ping(now_s, received), sent

    def on_pong(self, received: int) -> None:
        self._ping, self._received_until_pong = None, received

    def on_tick(self, now_s: float, received: int) -> None:
        """Add the time since the last tick, if the link was congested."""
        if received != self._received:
            self._received, self._received_s = received, now_s
        ping = self._ping
        is_silent = now_s - self._received_s >= self._silence_s
        if ping is not None and received != ping.received and not is_silent:
            self.total_s += now_s - ping.counted_s
            ping.counted_s = now_s
