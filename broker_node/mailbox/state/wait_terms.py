"""What a waiting task waits for. No IO: waits.py begins and ends the wait."""

import re
from typing import Final

import msgspec

from mq9.common.base.clock import Clock, stored_ms
from mq9.common.config.limits import (
    DELAY_S_MAX,
    STEP_NAME_BYTES_MAX,
    SUBTASKS_MAX,
    WAIT_SIGNALS_MAX,
)
from mq9.errors import error
from mq9.protocol.requests import WaitRequest

SLEEP: Final = "sleep"
SIGNAL: Final = "signal"
CHILDREN: Final = "children"
PAUSED: Final = "paused"

_is_node: Final = re.compile(r"[0-7][0-9a-f]{15}").fullmatch


class Wait(msgspec.Struct, array_like=True):
    """The things that a task waits for. The first one that happens continues it.

    Stored as a msgpack array: append fields with defaults.
    """

    began_ms: int
    until_ms: int = 0  # 0 if the task waits for no time.
    name: str = ""  # The name of the step that waits for this time.
    signals: tuple[str, ...] = ()
    # The nodes of the awaited children that have not ended. The first ones get the next `Probe`.
    children: list[int] = []
    soon_ms: int = 0  # If not 0, a child has completed, and the others have until this time.
    probe_ms: int = 0  # If not 0, when the broker checks whether the children still exist.

    @property
    def code(self) -> str:
        """The kind of the wait, as clients get it."""
        if self.children:
            return CHILDREN
        return SIGNAL if self.signals else SLEEP

    @property
    def ends_ms(self) -> int:
        """When the task continues at the latest; 0 if no time ends the wait."""
        return min(filter(None, (self.until_ms, self.soon_ms)), default=0)


class Pause(msgspec.Struct, array_like=True, frozen=True):
    """Why a replay does not match the journal.

    Stored as a msgpack array: append fields with defaults.
    """

    reason: str
    expected: str  # The call in the journal.
    actual: str  # The call that the function has made.
    call: str = ""  # The worker's token for a decision (decisions.py); empty if none is possible.
    is_raised: bool | None = None  # redaction.py; None if the worker has not said it.


def parse_nodes(names: list[str], what: str) -> list[int]:
    """Convert node names to ids, without duplicates. Raises INVALID_REQUEST."""
    if len(names) > SUBTASKS_MAX or not all(map(_is_node, names)):
        raise error(
            "INVALID_REQUEST",
            reason=f"{what} has up to {SUBTASKS_MAX} values of `node` from TASK.SUBMIT",
        )
    return [int(name, 16) for name in dict.fromkeys(names)]


def parse_wait(body: WaitRequest, clock: Clock) -> Wait:
    """Convert `wait` of a request into its stored form. Raises INVALID_REQUEST."""
    children, signals = body.children or [], body.signals or []
    if body.until_ms is None and not (children or signals):
        raise error("INVALID_REQUEST", reason="wait needs until_ms, children or signals")
    if len(signals) > WAIT_SIGNALS_MAX:
        raise error(
            "INVALID_REQUEST",
            reason=f"a task can wait for {WAIT_SIGNALS_MAX} names of signals at once",
        )
    for name in signals:
        check_name(name, "the name of a signal")
    if body.name:
        check_name(body.name, "name in wait")
    began_ms, until_ms = clock.wall_ms(), 0
    if body.until_ms is not None:
        until_ms = due_time(clock, stored_ms(clock, body.until_ms), "until_ms in wait")
    return Wait(
        began_ms=began_ms,
        until_ms=until_ms,
        name=body.name or "",
        signals=tuple(dict.fromkeys(signals)),
        children=parse_nodes(children, "children in wait"),
    )


def check_name(name: str, what: str) -> None:
    """Raise INVALID_REQUEST unless this is the name of a step or a signal."""
    if not 0 < len(name.encode()) <= STEP_NAME_BYTES_MAX:
        raise error("INVALID_REQUEST", reason=f"{what} must have 1 to {STEP_NAME_BYTES_MAX} bytes")


def due_time(clock: Clock, time_ms: int, what: str) -> int:
    """Return a broker time for which a task may wait, never 0. Raises INVALID_REQUEST."""
    if time_ms > clock.wall_ms() + DELAY_S_MAX * 1000:
        raise error(
            "INVALID_REQUEST", reason=f"{what} is more than {DELAY_S_MAX // 86_400} days ahead"
        )
    return max(time_ms, 1)
