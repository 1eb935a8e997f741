"""What happens to a schedule when the real time goes back. Pure logic; all times are real times.

After a small step back, the schedule waits, so that no time runs twice; `clock_problem` says so.
After a step of more than `SET_BACK_MS_MAX`, it is `corrected`: it continues from the new time, and
`left_ms` remembers where it was. If the clock jumps there again, the schedule has `returned`.

For example, a machine boots in 1970. `corrected` moves the next run to 1970, and `left_ms` keeps
the old position. When the clock is right again, `returned` continues after `left_ms`, so the times
that have already run do not count as missed.

Intervals follow the broker time, and need no correction. See docs/design/mailboxes.md#schedules.
"""

from typing import Final

from msgspec.structs import replace

from broker_node.features.schedules.store import Schedule
from mq9.common.config.limits import SCHEDULE_LATE_S, SCHEDULE_SET_BACK_S_MAX

SET_BACK_MS_MAX: Final = SCHEDULE_SET_BACK_S_MAX * 1000


def corrected(schedule: Schedule, now_ms: int) -> Schedule:
    """Return the schedule, continuing from now if a clock far ahead has set its next time.

    A retry that is too far ahead is dropped too. Otherwise the schedule is returned unchanged.
    """
    times = schedule.times
    far_ms = now_ms + SET_BACK_MS_MAX
    if not times.is_real:
        return schedule
    if schedule.retry_ms > far_ms:
        schedule = replace(schedule, retry_ms=0, problem="")
    if not _leaves_out(schedule, far_ms):
        return schedule
    next_ms = times.after(now_ms, 0)
    if next_ms == schedule.last_ms:  # This time has run already, while the clock was ahead.
        next_ms = times.after(next_ms, 0)
    if next_ms == schedule.next_ms:
        return schedule
    left_ms = max(schedule.left_ms, _handled_until_ms(schedule))
    return replace(schedule, next_ms=next_ms, late_runs=0, left_ms=left_ms)


def _leaves_out(schedule: Schedule, after_ms: int) -> bool:
    """Whether the schedule has a time after `after_ms` at which it will not run.

    This is the sign of a clock that was ahead. A distant `next_ms` alone is no such sign, because a
    yearly schedule has one too. A `next_ms` of 0 means no further run, and leaves out every time.
    """
    if 0 < schedule.next_ms <= after_ms:
        return False
    first_ms = schedule.times.after(after_ms, 0)
    will_run_by_then = 0 < schedule.next_ms <= first_ms
    return first_ms != 0 and not will_run_by_then


def _handled_until_ms(schedule: Schedule) -> int:
    """The time up to which the schedule has run or has skipped everything."""
    if schedule.next_ms:
        return schedule.next_ms - 1
    return max(schedule.last_ms, schedule.times.at_ms)


def returned(schedule: Schedule, now_ms: int) -> Schedule | None:
    """Undo `corrected` if the clock has jumped forward to where it was. Otherwise return None."""
    # After a jump forward, the next run is late, and is a time that `left_ms` already covers.
    is_late = now_ms - schedule.next_ms > SCHEDULE_LATE_S * 1000
    if not (is_late and schedule.next_ms <= schedule.left_ms):
        return None
    next_ms = schedule.times.after(schedule.left_ms, 0)
    # If `left_ms` also covers the next time from now, the jump has not reached the old position.
    is_still_behind = 0 < schedule.times.after(now_ms, 0) <= schedule.left_ms
    if is_still_behind:
        return None
    return replace(schedule, next_ms=next_ms, retry_ms=0, late_runs=0, left_ms=0)


def clock_problem(schedule: Schedule, now_ms: int) -> str:
    """Why the schedule waits longer than its times say; empty if it does not."""
    if schedule.is_paused or not schedule.times.is_real:
        return ""
    if not _leaves_out(schedule, now_ms + SCHEDULE_LATE_S * 1000):
        return ""
    return (
        "the clock was set back, so some times have passed before. "
        "To run them again, remove the schedule and set it again"
    )
