"""Finds the breakpoints at which a graph stands: `interrupt_before` and `interrupt_after`.

The state of a graph is the same after a breakpoint and after a crash, and LangGraph continues from
both. So this module compares the state with the definition of the graph.
"""

from collections.abc import AsyncIterator, Iterable, Sequence
from typing import Any, NamedTuple

from langgraph.constants import START
from langgraph.pregel import Pregel
from langgraph.types import StateSnapshot

AnyGraph = Pregel[Any, Any, Any, Any]


class Level(NamedTuple):
    """The graph, or one of its running subgraphs, with its state."""

    graph: AnyGraph
    state: StateSnapshot


class Breakpoint(NamedTuple):
    """Where a graph stands. `place` is a text such as `before pay`, which names the `nodes`."""

    checkpoint_id: str
    place: str
    nodes: list[str]


async def levels_of(root: AnyGraph, state: StateSnapshot, path: str = "") -> list[Level]:
    """Return the level with this state, and all levels inside it.

    `path` names the subgraph that has this state.
    """
    # no remote ones
    graphs = {
        name: each for name, each in root.get_subgraphs(recurse=True) if isinstance(each, Pregel)
    }
    levels = [Level(graphs[path] if path else root, state)]
    for task in state.tasks:
        inner_path = f"{path}|{task.name}" if path else task.name
        # the configuration of the subgraph
        if inner_path in graphs and isinstance(task.state, dict):
            levels += await levels_of(root, await root.aget_state(task.state), inner_path)
    return levels


async def find_breakpoints(root: AnyGraph, levels: list[Level]) -> AsyncIterator[Breakpoint]:
    """Yield the breakpoint of each level that stands at one."""
    for graph, state in levels:
        before, after = _named(state.next, graph.interrupt_before_nodes), []
        if graph.interrupt_after_nodes and state.parent_config is not None:
            previous = await root.aget_state(state.parent_config)
            after = _named((each.name for each in previous.tasks), graph.interrupt_after_nodes)
        places = [f"after {name}" for name in after] + [f"before {name}" for name in before]
        if places:
            checkpoint_id = state.config["configurable"]["checkpoint_id"]
            yield Breakpoint(checkpoint_id, " and ".join(places), after + before)


def _named(nodes: Iterable[str], selected: Sequence[str]) -> list[str]:
    return sorted(
        {name for name in nodes if name != START and (selected == "*" or name in selected)}
    )
