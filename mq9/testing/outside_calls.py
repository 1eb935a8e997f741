"""Finds the calls that a function makes outside of its steps, with Python's hook for profilers.

The *plan* of an agent is the code that uses its task: the function, and its helpers that contain
steps. Each run passes the plan again. So whatever else the plan calls is repeated. The hook does
not see functions that are written in C.
"""

import gc
import inspect
import sys
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from pathlib import Path
from types import CodeType, FrameType
from typing import Final

from mq9.client.runs.run import current_step

_MACHINERY: Final = (
    "mq9",
    "asyncio",
    "contextlib",
    "concurrent",
    "threading",
    "logging",
    "enum",
    "typing",
    "abc",
    "importlib",
    "dataclasses",
    "weakref",  # any line that frees an object can call these two
    "_weakrefset",
)
_CAN_PAUSE: Final = inspect.CO_COROUTINE | inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR

_recorder: ContextVar[OutsideCalls | None] = ContextVar("recorder", default=None)


class _Collector(threading.local):
    """Whether the garbage collector runs in this thread.

    It interrupts any line, which then looks like the caller of each finalizer, and of each
    function in `gc.callbacks`.
    """

    is_running = False


_collector: Final = _Collector()


class OutsideCalls:
    """The calls of one simulation."""

    def __init__(self) -> None:
        # by the caller, its line, and what it calls
        self._calls: Counter[tuple[CodeType, int, CodeType]] = Counter()
        self._plan: set[CodeType] = set()
        # the hook also gets each continuation of a coroutine as a call
        self._started: set[FrameType] = set()

    @contextmanager
    def recording(self) -> Iterator[None]:
        """Set the profiler hook for this thread and for new threads during the block."""
        here, elsewhere = sys.getprofile(), threading.getprofile()
        sys.setprofile(_on_event)
        threading.setprofile(_on_event)
        gc.callbacks.insert(0, _before_other_callbacks)
        gc.callbacks.append(_after_other_callbacks)
        try:
            yield
        finally:
            gc.callbacks.remove(_before_other_callbacks)
            gc.callbacks.remove(_after_other_callbacks)
            sys.setprofile(here if callable(here) else None)  # a profiler in C cannot be set again
            threading.setprofile(elsewhere)
            self._started.clear()

    def include_current_task(self) -> None:
        """Record the calls of this asyncio task, and of tasks and threads with its context."""
        _recorder.set(self)

    def on_call(self, caller: FrameType, frame: FrameType) -> None:
        """The program calls a function outside of a step."""
        if _package(frame) == "mq9":
            self._add_to_plan(caller)
        elif _package(frame) not in _MACHINERY and frame not in self._started:
            self._calls[caller.f_code, caller.f_lineno, frame.f_code] += 1
            if frame.f_code.co_flags & _CAN_PAUSE:
                self._started.add(frame)

    def _add_to_plan(self, frame: FrameType | None) -> None:
        while frame is not None and _package(frame) not in _MACHINERY:
            self._plan.add(frame.f_code)
            frame = frame.f_back

    def counts(self) -> Counter[str]:
        """How often the plan has called other code, by a text such as `agent.py:12 send_email`."""
        counts: Counter[str] = Counter()
        for (caller, line, called), count in self._calls.items():
            # such as a constructor
            is_implicit = called.co_name.startswith(("<", "__")) and called.co_name != "__call__"
            if caller in self._plan and called not in self._plan and not is_implicit:
                counts[
                    f"{Path(caller.co_filename).name}:{line} {called.co_qualname.rpartition('<locals>.')[2]}"
                ] += count
        return counts


def _before_other_callbacks(_phase: str, _details: dict[str, int]) -> None:
    _collector.is_running = True


def _after_other_callbacks(phase: str, _details: dict[str, int]) -> None:
    _collector.is_running = phase == "start"


def _on_event(frame: FrameType, event: str, _argument: object) -> None:
    if event != "call" or (recorder := _recorder.get()) is None or current_step.get() is not None:
        return
    if _collector.is_running or frame.f_code is _before_other_callbacks.__code__:
        return
    caller = frame.f_back
    if caller is not None and _package(caller) not in _MACHINERY:
        recorder.on_call(caller, frame)


def _package(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__")).partition(".")[0]
