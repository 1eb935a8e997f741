"""A reader must know all files of an import cycle to understand one of them. So cycles must not grow."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from tests.tidy.sources import imports, python

FILES_MAX: Final = 5  # in one cycle. Imports for types count too
# The parts of one model name the types of each other. Lower these numbers when a cycle shrinks.
FILES_MAX_IN: Final = {
    "broker_node.mailbox.": 61,
    "broker_node.protocols.jetstream.": 34,
    "broker_node.protocols.amqp.": 9,
}

Graph = Mapping[str, set[str]]


def _reachable(graph: Graph, start: str) -> set[str]:
    found: set[str] = set()
    waiting = [start]
    while waiting:
        new = graph.get(waiting.pop(), set()) - found
        found |= new
        waiting += new
    return found


def cycles(graph: Graph) -> set[frozenset[str]]:
    """The largest groups of modules in which each one imports all others, directly or not."""
    reachable = {module: _reachable(graph, module) & graph.keys() for module in graph}
    groups = {
        frozenset(other for other in reachable[module] if module in reachable[other])
        for module in graph
    }
    return {group for group in groups if len(group) > 1}


def _files_max(cycle: frozenset[str]) -> int:
    for folder, limit in FILES_MAX_IN.items():
        if all(module.startswith(folder) for module in cycle):
            return limit
    return FILES_MAX


def test_cycles_are_found() -> None:
    graph = {"a": {"b"}, "b": {"c"}, "c": {"a", "d"}, "d": {"e", "os"}, "e": {"d"}, "f": {"a", "f"}}
    assert cycles(graph) == {frozenset("abc"), frozenset("de")}


def test_import_cycles_do_not_grow() -> None:
    """To break a cycle, let the lower file declare a `Protocol` with what it needs."""
    graph = {
        source.module: {module for _, module in imports(source)}
        for source in python("broker_node", "meta_service")
    }
    assert not [sorted(cycle) for cycle in cycles(graph) if len(cycle) > _files_max(cycle)]
