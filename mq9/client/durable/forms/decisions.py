"""Records the decisions of the forms. Each one is a step whose work belongs to the client."""

import time
from collections.abc import Awaitable, Callable
from typing import Any, Final

from mq9.client.replay.journal import FAILURE, STEP
from mq9.client.runs.run import Run
from mq9.client.tasks.task_records import check_name
from mq9.common.config.limits import STEP_NAME_BYTES_MAX
from mq9.errors import error
from mq9.protocol.duration import milliseconds

START: Final = ":start"  # the suffix of the first row of a fan-out or a timeout
DONE: Final = ":done"  # the suffix of the rows that record which items have completed
_ID_DIGITS: Final = 12


class FanOutFailed(Exception):
    """The recorded error of a fan-out. `item` is None if the loop over its results has failed."""

    def __init__(self, item: int | None) -> None:
        super().__init__("the loop has failed" if item is None else f"item {item} has failed")
        self.item = item


def can_record(run: Run) -> bool:
    """False inside a step, and for a message that is no task. The forms then store nothing."""
    return bool(run.link.current.task) and run.step is None


def check_form_name(name: str, call: str) -> None:
    """Raise INVALID_REQUEST unless the name leaves space for the suffixes of its rows."""
    check_name(name, call)
    bytes_max = STEP_NAME_BYTES_MAX - len(START)
    if len(name.encode(errors="replace")) > bytes_max:
        raise error("INVALID_REQUEST", reason=f"the name of `{call}` can have {bytes_max} bytes")


async def decide(
    run: Run,
    name: str,
    choose: Callable[[str], Awaitable[Any]],
    *,
    key: str | None = None,
    is_value: bool = False,
) -> Any:
    """Return the recorded decision, or else record the JSON that `choose` returns.

    `choose` gets an id that no other call of the task has. Unlike the function of a step, it does
    not count as work, so the task can be suspended while it waits. If it raises FanOutFailed, that
    is recorded and replayed like the error of a step. `is_value` marks a time, an id or a seed.
    Such calls of different branches are twins, so they cannot swap their results.
    """
    if not can_record(run):
        return await choose(name)
    run.become_durable()
    call = run.describe(STEP, name, (key or "").encode())
    call.keyed = key is not None
    call.is_decision = True
    call.is_value = is_value
    if is_value:
        call.unseen = (object(),)
    async with run.begin(call) as opened:
        if opened.is_new:
            await run.begin_new_work()
            try:
                result = await choose(run.stable_key(call)[:_ID_DIGITS])
            except FanOutFailed as failure:
                row = opened.row(FAILURE, {"item": failure.item}, error=str(failure))
            else:
                row = opened.row(STEP, {"result": result})
            await run.waits.enter()
            opened.end(row)
        value = await opened.value()
        if opened.rows[-1].kind == FAILURE:
            raise FanOutFailed(value["item"])
        return value["result"]


def clock_ms(run: Run) -> int:
    """Return the time of the task: that of its broker, except that a sealed task trusts none."""
    return milliseconds(time.time()) if run.link.is_sealed else run.store.now_ms()


async def synchronized_clock_ms(run: Run) -> int:
    """Return `clock_ms`, and first ask for the time if no reply has told it to this run."""
    link, store = run.link, run.store
    if link.current.task and not (link.is_sealed or store.has_time):
        with run.waits.work():
            store.on_reply(await link.read("TASK.STEPS", link.name, {"limit": 1}))
    return clock_ms(run)
