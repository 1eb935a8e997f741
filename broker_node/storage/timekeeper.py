"""Keeps the broker time steady: over restarts, and when somebody corrects the clock of the machine.

The row `time` in the table META connects the broker time with the time since the machine has
booted. So the next process knows how long the broker was stopped, even if the clock of the machine
was changed meanwhile. mq9/common/base/clock.py describes the times, and docs/design/core.md#time
the reasons.

The row has the broker time, the shift, the boot id and the uptime. The uptime includes the sleep of
a laptop. After a reboot, broker time is real time minus the shift, but never less than the saved
value.
"""

import logging
import struct
from pathlib import Path
from typing import Final, NamedTuple
from uuid import UUID

from broker_node.storage.interface import Batch, Store, Table
from broker_node.storage.records import verified_payload, with_checksum
from mq9.common.base.clock import SMALL_MS, Clock, SystemClock
from mq9.common.config.settings import Settings
from mq9.errors import StorageError

log = logging.getLogger("mq9.clock")

TIME_KEY: Final = b"time"  # META: a SavedTime. Older releases ignore the row.
_ROW: Final = struct.Struct(">QqQ16s")
# After a restart of the machine, broker time is at most this much earlier than it was.
SAVE_S: Final = 60.0
WARN_S: Final = 3600.0  # between two warnings about the same wrong clock
WRONG_MS: Final = 5000  # more than a clock that is synchronized ever differs
_DAY_MS: Final = 86_400_000
_LONG_STOP_MS: Final = 7 * _DAY_MS  # A wrong clock is as likely as such a long stop.
# If broker time has jumped by more than this since it was saved, it is saved again.
_MOVED_MS: Final = 100


class Jumps(NamedTuple):
    """Which times have jumped since the last look."""

    broker: bool
    real: bool


def boot_id() -> bytes:
    """Return an id that differs after each start of the machine, or zeros if there is none."""
    try:
        text = Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii")
        return UUID(text.strip()).bytes
    except OSError, ValueError:  # not Linux, or a container without /proc
        return bytes(16)


class SavedTime(NamedTuple):
    """The broker time at one moment."""

    time_ms: int
    shift_ms: int  # real time minus broker time
    since_boot_ms: int
    boot_id: bytes

    def pack(self) -> bytes:
        """Return the value of the row. New fields go last, where older releases skip them."""
        return _ROW.pack(*self)


def open_timekeeper(store: Store, clock: Clock, settings: Settings) -> Timekeeper | None:
    """Return the timekeeper of a broker, or None for a test clock, which follows no machine."""
    if not isinstance(clock, SystemClock):
        return None
    return Timekeeper(store, clock, is_member=bool(settings.node_id))


class Timekeeper:
    """Sets a broker's clock at its start, and then watches it. Call `tick` a few times a second."""

    def __init__(
        self, store: Store, clock: SystemClock, *, is_member: bool, boot: bytes | None = None
    ) -> None:
        """Continue the saved time. `boot` replaces the boot id in tests.

        `is_member` says that the broker belongs to a cluster, which tells it the time later.
        """
        self._clock = clock
        self._boot_id = boot_id() if boot is None else boot
        self._is_member = is_member
        self._saved: SavedTime | None = None  # by this process
        self._tick_s = self._warned_s = clock.monotonic_s()
        self._warned_ms = 0
        self.is_continued = False  # whether broker time continues that of an earlier process
        # How far broker time may be ahead, if only the machine's clock told the length of the stop.
        self.doubt_ms = 0
        row = store.get(Table.META, TIME_KEY)
        if row is not None:
            try:
                self._resume(SavedTime(*_ROW.unpack_from(verified_payload(TIME_KEY, row))))
            except (StorageError, struct.error) as failure:
                log.warning(
                    "the saved time is damaged, and the broker uses the clock of the machine: %s",
                    failure,
                )
        # The first time that the cluster tells a new member is no correction.
        self._is_new_member = is_member and not self.is_continued
        self._shift_ms = clock.shift_ms  # at the last tick
        clock.resync(0.0)  # Somebody may have changed the clock while the broker was stopped.
        self._offsets = self._offsets_ms()

    def _resume(self, saved: SavedTime) -> None:
        """Continue the broker time of the process that saved this."""
        clock = self._clock
        is_same_boot = any(self._boot_id) and self._boot_id == saved.boot_id
        if is_same_boot:
            stopped_ms = round(clock.since_boot_s() * 1000) - saved.since_boot_ms
            time_ms = saved.time_ms + max(0, stopped_ms)
        else:
            time_ms = max(saved.time_ms, clock.machine_ms() - saved.shift_ms)
            self.doubt_ms = time_ms - saved.time_ms
            if self.doubt_ms > _LONG_STOP_MS and not self._is_member:
                log.warning(
                    "by the clock of this machine, the server was stopped for %d days. Messages "
                    "expire and schedules run accordingly. If the clock is wrong, correct it",
                    self.doubt_ms // _DAY_MS,
                )
        clock.move((time_ms - clock.wall_ms()) / 1000)
        clock.shift_ms = saved.shift_ms
        self.is_continued = True

    # --- While the broker runs --------------------------------------------------------------------

    @property
    def error_ms(self) -> int:
        """How much the clock of this machine is ahead of the real time; negative if it is behind.

        A single broker knows no other clock, so the result is 0.
        """
        if not self._clock.has_cluster_time:
            return 0
        return self._clock.machine_ms() - self._clock.real_ms()

    @property
    def problem(self) -> str:
        """What is wrong with the clock of this machine; empty if it is right."""
        error_ms = self.error_ms
        if abs(error_ms) < WRONG_MS:
            return ""
        side = "ahead of" if error_ms > 0 else "behind"
        return (
            f"the clock of this machine is {abs(error_ms) / 1000:.1f} s {side} "
            "those of most machines of the cluster"
        )

    def tick(self, batch: Batch) -> Jumps:
        """Follow the machine's clock, warn if it is wrong, and stage the time in the open batch."""
        clock, now_s = self._clock, self._clock.monotonic_s()
        clock.resync(now_s - self._tick_s)
        self._tick_s = now_s
        changed_ms = clock.shift_ms - self._shift_ms
        self._shift_ms = clock.shift_ms
        if abs(changed_ms) > SMALL_MS and not self._is_new_member:
            subject = "the clock of this machine has"
            if clock.has_cluster_time:
                subject = "the clocks of most machines have"
            log.warning(
                "%s changed by %+.1f s. No message expires because of this. "
                "Access tokens are compared with the new time",
                subject,
                changed_ms / 1000,
            )
        self._is_new_member = False
        self._warn(now_s)
        if self._must_save():
            self._saved = SavedTime(
                clock.wall_ms(), clock.shift_ms, round(clock.since_boot_s() * 1000), self._boot_id
            )
            batch.put(Table.META, TIME_KEY, with_checksum(TIME_KEY, self._saved.pack()))
        old_broker_ms, old_real_ms = self._offsets
        broker_ms, real_ms = self._offsets = self._offsets_ms()
        return Jumps(
            broker=abs(broker_ms - old_broker_ms) > SMALL_MS,
            real=abs(real_ms - old_real_ms) > SMALL_MS,
        )

    def _offsets_ms(self) -> tuple[float, float]:
        """Return the offsets of broker time and real time from a clock that never jumps."""
        now_ms = self._clock.monotonic_s() * 1000
        return self._clock.wall_ms() - now_ms, self._clock.real_ms() - now_ms

    def _warn(self, now_s: float) -> None:
        """Report a clock that differs from those of most other machines."""
        error_ms = self.error_ms
        if abs(error_ms) < WRONG_MS:
            if self._warned_ms:
                log.info("the clock of this machine is right again")
            self._warned_ms = 0
        elif abs(error_ms - self._warned_ms) >= WRONG_MS or now_s - self._warned_s >= WARN_S:
            self._warned_ms, self._warned_s = error_ms, now_s
            log.warning(
                "%s. The broker uses their time, but certificates and the archive "
                "need the right clock: check its NTP",
                self.problem,
            )

    def _must_save(self) -> bool:
        clock, saved = self._clock, self._saved
        if saved is None:
            # A member saves nothing until its cluster has told it the time.
            return clock.has_cluster_time or not self._is_member
        passed_ms = clock.since_boot_s() * 1000 - saved.since_boot_ms
        has_jumped = abs(saved.time_ms + passed_ms - clock.wall_ms()) > _MOVED_MS
        return has_jumped or saved.shift_ms != clock.shift_ms or passed_ms >= SAVE_S * 1000
