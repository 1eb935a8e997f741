"""Decides which checkpoints a graph gets, if the function of a task calls several graphs. No I/O.

Each call has its own, so that it never returns the state of another input. Only the repetition of
a failed call continues that call, because its finished nodes must not run again.

With shared checkpoints, a backup graph and the first one would continue each other's state. A
repetition keeps the thread of the failed call and also reads its checkpoints, so that a retry loop
does not pay twice.
"""

import secrets
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final
from weakref import WeakKeyDictionary, ref

import msgspec
from langgraph.checkpoint.base import BaseCheckpointSaver

from mq9 import RunningTask
from mq9.integrations.langgraph.breakpoints import AnyGraph


class Lineage(msgspec.Struct, frozen=True, omit_defaults=True):
    """Where the checkpoints of a call are. Its first step stores this; the first call has none."""

    owners: tuple[str, ...] = ("",)  # See `KeyedSteps.owners`.
    thread_suffix: str = ""  # It separates the calls that share a checkpointer of the program.


class GraphCall:
    """One call of a graph. The `earlier` ones are those of the same run of the task."""

    def __init__(self, graph: AnyGraph, payload: Any, earlier: list[GraphCall]) -> None:
        self._has_saver = isinstance(graph.checkpointer, BaseCheckpointSaver)
        # A node can refer to its task, which a strong reference would keep in `_calls` forever.
        self.store = ref(graph.checkpointer if self._has_saver else graph)
        self.nodes = set(graph.nodes)
        self._input = repr(payload)  # The program can change the object for its next call.
        self.repeating_inputs: set[str] = set()  # With these, a call continues this failed one.
        self.lineage = self._lineage_after(earlier) if earlier else Lineage()

    def on_failed(self, payload: Any) -> None:
        # LangGraph adds ids to the messages in its input, and takes None for "continue".
        self.repeating_inputs = {self._input, repr(payload), repr(None)}

    def _lineage_after(self, earlier: list[GraphCall]) -> Lineage:
        owner = secrets.token_hex(8)
        sharing = [each for each in earlier if each.store() is self.store()]
        for each in reversed(sharing):
            if each.nodes == self.nodes and self._input in each.repeating_inputs:
                each.repeating_inputs.clear()
                return Lineage((*each.lineage.owners, owner), each.lineage.thread_suffix)
        return Lineage((owner,), f" {owner}" if sharing and self._has_saver else "")


_calls: Final[WeakKeyDictionary[RunningTask, list[GraphCall]]] = WeakKeyDictionary()


@contextmanager
def graph_call(task: RunningTask, graph: AnyGraph, payload: Any) -> Iterator[GraphCall]:
    """Register a call, and note whether it fails."""
    # A replay skips a call inside a step, so it must not affect the others.
    earlier = _calls.setdefault(task, []) if task.open_run().step is None else []
    call = GraphCall(graph, payload, earlier)
    earlier.append(call)
    try:
        yield call
    except BaseException:  # A timeout cancels the call; the exception is raised again.
        call.on_failed(payload)
        raise
