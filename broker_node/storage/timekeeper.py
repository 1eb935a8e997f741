"""Keeps the broker time steady: over restarts, and when somebody corrects the clock of the machine.

The row `time` in the table META connects the broker time with the time since the machine has booted. So the next process knows
how long the broker was stopped, even if the clock of the machine was changed meanwhile. mq9/clock.py describes the times, and
docs/design/core.md#time has the reasons.
"""

from __future__ import annotations

import logging
import struct
from pathlib import Path
from typing import Final, NamedTuple
from uuid import UUID

from broker_node.storage.interface import Batch, Store, Table
from broker_node.storage.records import seal, unseal
from mq9.clock import SMALL_MS, Clock, SystemClock
from mq9.errors import StorageError
from mq9.settings import Settings

log = logging.getLogger("mq9.clock")

TIME_KEY: Final = b"time"  # META: a SavedTime. Older releases ignore the row.
_ROW: Final = struct.Struct(">QqQ16s")
# after a restart of the machine, broker time is at most this much earlier than it was
SAVE_S: Final = 60.0
WARN_S: Final = 3600.0  # between two warnings about the same wrong clock
WRONG_MS: Final = 5000  # more than a clock that is synchronized ever differs
_LONG_STOP_MS: Final = 7 * 86_400_000  # a wrong clock is then as likely as such a long stop
# broker time has moved by this much since it was saved, so it must be saved again
_MOVED_MS: Final = 100


class Jumps(NamedTuple):
    """Which times have jumped since the last look."""

    broker: bool
    real: bool


def boot_id() -> bytes:
    """A different id after each start of the machine; zeros if the system has none."""
    try:
        return UUID(
            Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii").strip()
        ).bytes
    except (OSError, ValueError):  # not Linux, or a container without /proc
        return bytes(16)


class SavedTime(NamedTuple):
    """The broker time at one moment."""

    time_ms: int
    shift_ms: int  # real time minus broker time
    since_boot_ms: int
    boot_id: bytes

    def pack(self) -> bytes:
        """The value of the row. New fields go to the end, because older releases ignore them."""
        return _ROW.pack(*self)


def open_timekeeper(store: Store, clock: Clock, settings: Settings) -> Timekeeper | None:
    """The timekeeper of a broker; None for the clock of a test, which follows no machine."""
    return (
        Timekeeper(store, clock, is_member=bool(settings.node_id))
        if isinstance(clock, SystemClock)
        else None
    )


class Timekeeper:
    """Sets the clock of a broker when the broker starts, and then watches it. Call `tick` a few times a second."""

    def __init__(
        self, store: Store, clock: SystemClock, *, is_member: bool, boot: bytes | None = None
    ) -> None:
        """`is_member`: the broker belongs to a cluster, which tells it the time later. `boot` is for tests."""
        self._clock = clock
        self._boot_id = boot_id() if boot is None else boot
        self._is_member = is_member
        self._saved: SavedTime | None = None  # by this process
        self._tick_s = self._warned_s = clock.monotonic_s()
        self._warned_ms = 0
        self.is_continued = False  # whether broker time continues that of an earlier process
        # how much it may be ahead of what it should be, because only the clock of the machine tells
        self.doubt_ms = 0
        row = store.get(Table.META, TIME_KEY)
        if row is not None:
            try:
                self._resume(SavedTime(*_ROW.unpack_from(unseal(TIME_KEY, row))))
            except (StorageError, struct.error) as failure:
                log.warning(
                    "the saved time is damaged, and the broker uses the clock of the machine: %s",
                    failure,
                )
        # the first time that the cluster tells is no correction
        self._is_new_member = is_member and not self.is_continued
        self._shift_ms = clock.shift_ms  # the last one in the log
        clock.resync(0.0)  # somebody may have changed the clock while the broker was stopped
        self._offsets = self._offsets_ms()

    def _resume(self, saved: SavedTime) -> None:
        """Continue the broker time of the process that saved this."""
        clock = self._clock
        if any(self._boot_id) and self._boot_id == saved.boot_id:
            time_ms = saved.time_ms + max(
                0, round(clock.since_boot_s() * 1000) - saved.since_boot_ms
            )
        else:
            time_ms = max(saved.time_ms, clock.machine_ms() - saved.shift_ms)
            self.doubt_ms = time_ms - saved.time_ms
            if self.doubt_ms > _LONG_STOP_MS and not self._is_member:
                log.warning(
                    "by the clock of this machine, the server was stopped for %d days. Messages expire and schedules run "
                    "accordingly. If the clock is wrong, correct it",
                    self.doubt_ms // 86_400_000,
                )
        clock.move((time_ms - clock.wall_ms()) / 1000)
        clock.shift_ms = saved.shift_ms
        self.is_continued = True

    # --- While the broker runs ------------------------------------------------------------------------------------

    @property
    def error_ms(self) -> int:
        """How much the clock of this machine is ahead of the real time; negative if it is behind.

        A single broker knows no other clock, so the result is 0.
        """
        return (
            self._clock.machine_ms() - self._clock.real_ms() if self._clock.has_cluster_time else 0
        )

    @property
    def problem(self) -> str:
        """What is wrong with the clock of this machine; empty if it is right."""
        error_ms = self.error_ms
        if abs(error_ms) < WRONG_MS:
            return ""
        side = "ahead of" if error_ms > 0 else "behind"
        return f"the clock of this machine is {abs(error_ms) / 1000:.1f} s {side} those of most machines of the cluster"

    def tick(self, batch: Batch) -> Jumps:
        """Follow the clock of the machine, warn if it is wrong, and save the time with the open batch."""
        clock, now_s = self._clock, self._clock.monotonic_s()
        clock.resync(now_s - self._tick_s)
        self._tick_s = now_s
        changed_ms, self._shift_ms = clock.shift_ms - self._shift_ms, clock.shift_ms
        if abs(changed_ms) > SMALL_MS and not self._is_new_member:
            log.warning(
                "%s changed by %+.1f s. No message expires because of this. Access tokens are compared with the new time",
                "the clocks of most machines have"
                if clock.has_cluster_time
                else "the clock of this machine has",
                changed_ms / 1000,
            )
        self._is_new_member = False
        self._warn(now_s)
        if self._must_save():
            self._saved = SavedTime(
                clock.wall_ms(), clock.shift_ms, round(clock.since_boot_s() * 1000), self._boot_id
            )
            batch.put(Table.META, TIME_KEY, seal(TIME_KEY, self._saved.pack()))
        before, self._offsets = self._offsets, self._offsets_ms()
        return Jumps(
            *(abs(new - old) > SMALL_MS for new, old in zip(self._offsets, before, strict=True))
        )

    def _offsets_ms(self) -> tuple[float, float]:
        """Broker time and real time, compared with a clock that never jumps."""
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
                "%s. The broker uses their time, but certificates and the archive need the right clock: check its NTP",
                self.problem,
            )

    def _must_save(self) -> bool:
        clock, saved = self._clock, self._saved
        if saved is None:
            return clock.has_cluster_time or not self._is_member
        passed_ms = clock.since_boot_s() * 1000 - saved.since_boot_ms
        is_moved = (
            abs(saved.time_ms + passed_ms - clock.wall_ms()) > _MOVED_MS
            or saved.shift_ms != clock.shift_ms
        )
        return is_moved or passed_ms >= SAVE_S * 1000
