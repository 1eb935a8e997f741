"""How a part of the journal ends: with a snapshot, a pause, or the end of the function."""

import logging
from collections.abc import Collection, Iterator
from typing import Any, Final

from mq9.client.durable.forms.decisions import FanOutFailed
from mq9.client.replay.journal import (
    CALLS,
    CHECKPOINT,
    CLEANUP,
    RESULT,
    SEND,
    SIGNAL,
    STEP,
    WARNING,
    Marked,
    Patched,
    Row,
)
from mq9.client.replay.machine import record_of
from mq9.client.replay.matching import Call, Mismatch
from mq9.client.replay.reports import RAISED, pause_fields, summary
from mq9.client.replay.stored_errors import chain_of
from mq9.client.runs.run import Run
from mq9.client.runs.task_link import TaskLink
from mq9.client.tasks.status import task_failure
from mq9.client.tasks.task import RetryLater, TaskFailed
from mq9.common.config.limits import REASON_BYTES_MAX
from mq9.protocol.reason import describe, short_reason
from mq9.protocol.repairs import REPAIR

log = logging.getLogger("mq9.client")

# A longer journal with snapshots belongs to a loop, even if its names differ.
KEPT_ROWS_MAX: Final = 100
FUTILE_RUNS_MAX: Final = 5  # A task fails after this many runs whose steps no replay uses.
_BUGS: Final = (
    TypeError,
    LookupError,
    AttributeError,
    NameError,
    ImportError,
    AssertionError,
    ArithmeticError,
)
# These count only as exact classes, because a subclass can come from a bad response.
_EXACT_BUGS: Final = (ValueError, NotImplementedError, SyntaxError, RecursionError)


# --- Snapshots ------------------------------------------------------------------------------------


async def new_floor(run: Run) -> int:
    """Close the part of the journal that a snapshot replaces, and return the new floor.

    Idempotency keys contain the floor, so it moves only if the run has new rows.
    """
    replay, rows = run.replay, run.store.rows
    await run.flush()
    last_own = next((row.number for row in reversed(rows) if row.kind != REPAIR), 0)
    if run.is_durable and last_own <= run.floor:
        return run.floor
    has_read = replay.matcher.has_read_snapshot
    mark = Row(CALLS, CALLS)
    stored = None
    if run.is_durable:
        replay.mark()
        stored = run.record(mark)
    else:
        run.writer.queue.clear()
        replay.take_events()
    replay.saved()
    replay.matcher.has_read_snapshot = has_read
    run.on_saved()
    if stored is None:
        return run.floor
    await stored
    return mark.number or rows[-1].number


def recorded_floor(run: Run) -> int:
    """For a replay that passes a `save`, return the floor that the first run had here.

    It comes from the rows, because a retry can have discarded that snapshot.
    """
    replay, missing = run.replay, run.replay.missing()
    if replay.position <= replay.journal.last_saved:
        return run.floor
    for row in run.store.rows:
        # Format 1 has no marks. There, the position is the number of the last delivered row.
        is_last_delivered = not row.order and row.number == replay.position
        if is_last_delivered and row.kind not in (CALLS, WARNING, SEND, CHECKPOINT, REPAIR):
            return row.number
        match row.order:
            case [Marked(last), *rest] if last >= replay.position and all(
                isinstance(each, Patched) for each in rest
            ):
                return row.number if missing is None or missing.began.id > last else run.floor
    return run.floor


def _has_undelivered_outcome(run: Run) -> bool:
    return any(
        call.record is not None and call.record.ended is not None for call in run.replay.open
    )


def _last_before_snapshot(run: Run) -> int:
    """Return the last row number of the calls that precede the reading of the snapshot."""
    return max(
        (row.number for call in run.before_snapshot if call.record for row in call.record.rows),
        default=0,
    )


def replaced_rows(run: Run, floor: int) -> list[Row]:
    """Return the rows that no run needs after a snapshot with this floor.

    docs/design/replay.md#snapshots has the rules.
    """
    if _has_undelivered_outcome(run):
        return []
    if not run.replay.matcher.has_read_snapshot:
        return []  # The function does not skip its earlier calls, so it needs their rows.
    kept = _last_before_snapshot(run)
    rows = [row for row in run.store.rows if kept < row.number < floor]
    older = {
        row.name
        for row in rows
        if row.number <= run.floor and row.kind not in (CALLS, WARNING, REPAIR)
    }
    newer = [
        row
        for row in rows
        if row.number > run.floor or (row.number, row.kind) == (run.floor, CALLS)
    ]
    is_loop = floor > KEPT_ROWS_MAX or any(row.name in older for row in newer)
    return newer if is_loop and not any(row.kind == CLEANUP for row in rows) else []


async def free_fields(run: Run, rows: list[Row], read_signals: Collection[int]) -> dict[str, Any]:
    """Return the field `free` of a TASK.UPDATE."""
    results = [await run.value(row) for row in rows if row.kind == RESULT]
    return {
        "steps": [[rows[0].number, rows[-1].number]],
        "signals": sorted(
            {row.ref for row in rows if row.kind == SIGNAL and row.ref and row.ref in read_signals}
        ),
        "children": [each["node"] for each in results if each.get("node")],
    }


# --- The end of the function ----------------------------------------------------------------------


def mismatch_at_end(run: Run, failure: Exception | None) -> Mismatch | None:
    """Return why the task must pause although its function has returned or raised, if it must."""
    if run.dispatcher.mismatch is not None:
        return run.dispatcher.mismatch
    if failure is not None:
        # An earlier run has got further, so new code may have caused the exception.
        is_in_replay = not run.has_new_work and run.replay.is_behind()
        if is_in_replay and (run.is_checking or _blames_release(run, failure)):
            return Mismatch(RAISED, run.replay.missing(), detail=describe(failure))
        return None
    try:
        run.replay.complete()
    except Mismatch as mismatch:
        return mismatch
    run.report_warnings()
    return None


def _blames_release(run: Run, failure: Exception) -> bool:
    """Return whether an exception in a replay points to changed code.

    Any other error can come from I/O outside steps, and may be gone in the next attempt.
    """
    worker = run.link.worker
    for each in chain_of(failure, with_context=False):
        is_invalid = type(each).__name__ == "ValidationError" or each in run.link.final_errors
        if isinstance(each, _BUGS) or type(each) in _EXACT_BUGS or is_invalid:
            return True
        is_other_version = worker.version != run.replay.journal.version
        if isinstance(each, TaskFailed) and (worker.is_strict or is_other_version):
            return True
    return bool(run.calls_behind(failure, with_context=False)) and run.replay.missing() is not None


async def record_failure(run: Run, failure: Exception) -> None:
    """Let the calls run again whose errors have ended the attempt.

    Raises TaskFailed if each attempt would end in this way.
    """
    # If a step has raised RetryLater, that step is the reason, and no earlier error.
    deferrals = [
        each
        for each in chain_of(failure, with_context=False)
        if isinstance(each, RetryLater) and each not in run.deferrals_of_steps
    ]
    causes, defers = run.calls_behind(failure), bool(deferrals)
    unnamed = set(causes).difference(*(_named_calls(run, each) for each in deferrals))
    direct = run.calls_behind(failure, with_context=False)
    agents = run.failed_agents.to_repeat(direct or _replaced_agents(run, failure), run.store.rows)
    again = run.replay.fail(
        causes, defers=defers, unnamed=unnamed, agents=[*agents, *run.repeated_calls]
    )
    notice = run.replay.retry_notice(
        again, defers=defers, attempt=run.link.current.attempt, agents=list(run.failed_agents)
    )
    if notice:
        run.notify(notice)
    await run.flush()
    if run.has_new_work and not isinstance(failure, TaskFailed | RetryLater) and _is_futile(run):
        advice = (
            "each attempt makes new calls in place of the stored ones: their names and inputs "
            "must not be random"
        )
        raise task_failure(f"{_before_advice(failure)}; {advice}", is_deliberate=False) from failure
    is_ordinary = not any(
        isinstance(each, TaskFailed | RetryLater) for each in chain_of(failure, with_context=False)
    )
    # If none of the failed calls runs again, each attempt would replay the same error.
    would_recur = bool(direct) and not any(call in again for call in direct)
    if would_recur and is_ordinary and run.replay.missing() is None:
        began = record_of(direct[0]).began
        advice = "give the step `attempts`" if began.kind == STEP else "call it in a loop"
        reason = (
            f"{_before_advice(failure)}; the function has reacted to this error of "
            f"{began.name!r}, so it is final. To retry before `except` or `finally`, {advice}"
        )
        raise task_failure(reason, is_deliberate=False) from failure


def _before_advice(failure: BaseException) -> str:
    """Describe an exception briefly, so that the advice after it fits into a reason."""
    return short_reason(describe(failure), REASON_BYTES_MAX // 2)


def _replaced_agents(run: Run, failure: Exception) -> list[Call]:
    """Return the failed agents for which the function has raised an exception of its own."""
    has_other_cause = any(each not in run.failed_agents for each in run.calls_behind(failure)[:1])
    if has_other_cause or isinstance(failure, RetryLater):
        return []
    return run.failed_agents.replaced_by(failure)


def _named_calls(run: Run, deferral: RetryLater) -> list[Call]:
    """Return the calls whose errors a `RetryLater` names: its cause, or else the one it handles.

    An error further back in the context is not named. Its handler can have paid in another way,
    before something else has failed.
    """
    handled = (deferral, *_fan_out_stops(deferral))[-1].__context__
    reason = deferral.__cause__ or handled or deferral
    errors = [deferral, *chain_of(reason, with_context=False)]
    stops = [stop for each in errors for stop in _fan_out_stops(each)]
    return [
        call for each in (reason, *stops) for call in run.calls_behind(each, with_context=False)
    ]


def _fan_out_stops(failure: BaseException) -> Iterator[FanOutFailed]:
    """Yield the errors that fan-outs put into this error's context when it stopped them."""
    context = failure.__context__
    while isinstance(context, FanOutFailed):
        yield context
        context = context.__context__


def _is_futile(run: Run) -> bool:
    """Return whether no replay has used any step of the latest attempts.

    Each new step resets the count of attempts in the broker, so such a task would never end.
    """
    is_used: dict[int, bool] = {}  # For each attempt, whether one of its steps is used.
    for record in run.replay.journal.records.values():
        for row in record.rows:
            if row.kind in (STEP, RESULT) and not row.error:
                is_used[row.attempt] = (
                    is_used.get(row.attempt)
                    or record.is_claimed
                    or record.is_saved
                    or record.is_by_name
                )
    latest = sorted(is_used)[-FUTILE_RUNS_MAX:]
    return len(latest) == FUTILE_RUNS_MAX and not any(is_used[attempt] for attempt in latest)


async def pause(link: TaskLink, mismatch: Mismatch) -> RetryLater | None:
    """Pause the task. If the attempt is deferred, return that deferral instead."""
    if link.deferral is not None:  # A worker of the same version can continue later.
        return link.deferral
    log.error(
        "task %s is paused: %s", link.current.task, summary(mismatch, is_sealed=link.is_sealed)
    )
    fields = pause_fields(mismatch, is_sealed=link.is_sealed)
    await link.send_update({"pause": fields, "raised": False})
    return None
