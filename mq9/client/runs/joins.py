"""Finds the calls that react to the error of another branch, such as the refunds after a `gather` that has returned it."""

from __future__ import annotations

import asyncio
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

from mq9.client.replay.matching import Call
from mq9.client.runtime.stacks import awaiters_of, is_raced


class Joins:
    """A task that has waited for a failed branch reacts to its error, and so do the tasks that it starts afterwards."""

    def __init__(self) -> None:
        self._errors: WeakKeyDictionary[asyncio.Task[Any], set[Call]] = WeakKeyDictionary()  # by the task that waits
        self._older: WeakSet[asyncio.Task[Any]] = WeakSet()  # than the latest error
        self._names: set[str] = set()  # of the calls that have not reacted

    def on_error(self, call: Call, function: asyncio.Task[Any] | None) -> None:
        """The current task has got the error of this call."""
        if (task := asyncio.current_task()) is None:
            return
        awaiters = list(awaiters_of(task))
        if not awaiters and function is not None and is_raced(task):  # `as_completed` does not show who reads it
            awaiters = [function]
        for each in awaiters:
            self._errors.setdefault(each, set()).add(call)
        if awaiters:
            self._older = WeakSet(asyncio.all_tasks())

    def on_call(self, call: Call) -> None:
        """The current task makes this call."""
        if self._errors and (task := asyncio.current_task()) is not None:
            origin = next((each for each in (task, *awaiters_of(task)) if each in self._older), task)
            is_next_item = origin is not task and call.name in self._names
            call.joined = frozenset(() if is_next_item else self._errors.get(origin, ()))
        if not call.joined:
            self._names.add(call.name)
