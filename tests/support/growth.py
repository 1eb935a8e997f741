"""Compares the work for one event among few and among many waiting clients."""

import sys
from collections.abc import Callable
from types import FrameType
from typing import Any, Final

FEW: Final = 6
MANY: Final = 30


def count_lines(action: Callable[[], object]) -> int:
    """Return the fewest lines of the broker in a run of an action. Finalizers can add some.

    Unlike a count of calls, this includes loops that call nothing.
    """
    counts: list[int] = []

    def trace(frame: FrameType, event: str, _argument: object) -> Any:
        counts[-1] += event == "line"
        return trace if "broker_node" in frame.f_code.co_filename else None

    action()
    action()
    former_trace = sys.gettrace()
    for _ in range(3):
        counts.append(0)
        sys.settrace(trace)
        try:
            action()
        finally:
            sys.settrace(former_trace)
    return min(counts)


def check_no_growth(add_waiter: Callable[[int], object], event: Callable[[], object]) -> None:
    """Fail if each additional waiter, which gets its number, costs the event a line or more."""
    for number in range(FEW):
        add_waiter(number)
    with_few = count_lines(event)
    for number in range(FEW, MANY):
        add_waiter(number)
    with_many = count_lines(event)
    assert with_many - with_few < MANY - FEW, f"{with_few} lines have become {with_many}"
