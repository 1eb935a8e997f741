"""The times of a broker.

Every component that needs the time receives a Clock as a parameter, so that tests can control it.
There are three times:

- **Monotonic time** for every wait, lease of a connection and deadline inside one process.
- **Broker time** for everything that is stored and must end after a duration: time to live, delays,
  leases of messages, idempotency windows, retention. It continues steadily when somebody corrects
  the clock of the machine, and all brokers of a cluster have the same one. It can differ from the
  time on a watch.
- **Real time** for everything that other programs and people judge: access tokens, grants with
  `until`, log files.

Stored times are broker times. `shown_ms` converts them for clients, and `stored_ms` converts times
that clients send. docs/design/core.md#time has the reasons.
"""

import sys
import time
from collections.abc import Callable
from typing import Final, Protocol

# broker time follows smaller differences; nobody notices if something expires a second early
SMALL_MS: Final = 1000
STEP_SHARE: Final = 0.01  # how much slower or faster broker time runs while it follows


class Clock(Protocol):
    """The times, and how the component that watches them corrects them."""

    shift_ms: int  # real time minus broker time

    def wall_ms(self) -> int:
        """Broker time: milliseconds since 1970, UTC. It never jumps."""

    def real_ms(self) -> int:
        """Real time: milliseconds since 1970, UTC. It jumps when somebody corrects a clock."""

    def machine_ms(self) -> int:
        """What the clock of this machine shows. It can be wrong."""

    def monotonic_s(self) -> float:
        """Seconds that never jump.

        Use it for every wait and deadline that does not survive a restart.
        """

    def since_boot_s(self) -> float:
        """Like the monotonic time, but it continues while the machine sleeps."""

    def move(self, seconds: float) -> None:
        """Correct the broker time."""

    def set_shift(self, shift_ms: int) -> None:
        """Use this difference of real time and broker time.

        It is that of the cluster, and replaces the clock of the machine.
        """


def shown_ms(clock: Clock, time_ms: int) -> int:
    """The real time of a stored time; 0 stays 0, which means never."""
    return time_ms + clock.shift_ms if time_ms else 0


def stored_ms(clock: Clock, time_ms: int) -> int:
    """The broker time of a real time; 0 stays 0."""
    return max(1, time_ms - clock.shift_ms) if time_ms else 0


def since_boot_s() -> float:
    """Seconds since the machine has booted, including its sleep if the system counts that."""
    if sys.platform == "linux":
        seconds = time.clock_gettime(time.CLOCK_BOOTTIME)
    elif sys.platform == "darwin":
        # time.monotonic reads CLOCK_UPTIME_RAW there
        seconds = time.clock_gettime(time.CLOCK_MONOTONIC_RAW)
    else:
        seconds = time.monotonic()
    return seconds


class SystemClock:
    """The clock of a process. Broker time is the monotonic time plus an offset.

    `resync` compares it with the clock of the machine. It follows small differences slowly. After a
    large one, which is a correction by a time service or by a person, broker time continues, and
    `shift_ms` changes.
    """

    __slots__ = (
        "_calendar_s",
        "_offset_s",
        "_slept_s",
        "has_cluster_time",
        "monotonic_s",
        "shift_ms",
        "since_boot_s",
    )

    def __init__(
        self,
        calendar_s: Callable[[], float] = time.time,
        monotonic_s: Callable[[], float] = time.monotonic,
        since_boot_s: Callable[[], float] = since_boot_s,
    ) -> None:
        """`calendar_s` is the adjustable wall clock.

        `monotonic_s` never jumps; it can stand still while the machine sleeps.
        """
        self._calendar_s = calendar_s
        self.monotonic_s = monotonic_s  # not a method, because sessions call it for every frame
        self.since_boot_s = since_boot_s
        self._offset_s = calendar_s() - monotonic_s()
        self._slept_s = since_boot_s() - monotonic_s()
        self.shift_ms = 0
        # whether the cluster sets both times, and not the clock of this machine
        self.has_cluster_time = False

    def wall_ms(self) -> int:
        return int((self.monotonic_s() + self._offset_s) * 1000)

    def real_ms(self) -> int:
        return self.wall_ms() + self.shift_ms if self.has_cluster_time else self.machine_ms()

    def machine_ms(self) -> int:
        return int(self._calendar_s() * 1000)

    def move(self, seconds: float) -> None:
        self._offset_s += seconds

    def set_shift(self, shift_ms: int) -> None:
        self.shift_ms, self.has_cluster_time = shift_ms, True

    def resync(self, passed_s: float = 1.0) -> None:
        """Compare broker time with the clock of the machine, `passed_s` after the last call."""
        if self.has_cluster_time:
            return
        slept_s = self.since_boot_s() - self.monotonic_s() - self._slept_s
        if slept_s * 1000 > SMALL_MS:  # for clients and messages, this time has passed
            self._slept_s += slept_s
            self._offset_s += slept_s
        ahead_ms = (self._calendar_s() - self.monotonic_s() - self._offset_s) * 1000
        if abs(ahead_ms) <= SMALL_MS:
            self.shift_ms = 0
            step_ms = STEP_SHARE * passed_s * 1000
            self._offset_s += max(-step_ms, min(step_ms, ahead_ms)) / 1000
        elif abs(ahead_ms - self.shift_ms) > SMALL_MS:
            self.shift_ms = round(ahead_ms)
