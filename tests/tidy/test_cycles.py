"""A reader must know all files of an import cycle to understand one of them. So cycles must not grow."""

from collections.abc import Mapping
from typing import Final

from tests.tidy.sources import ROOT, imports, python

FILES_MAX: Final = 5  # in one cycle. Imports for types count too
# The parts of one model name the types of each other. Lower these numbers when a cycle shrinks.
FILES_MAX_IN: Final = {
    "broker_node.mailbox.": 8,
    "broker_node.protocols.jetstream.": 34,
    "broker_node.protocols.amqp.": 9,
}
# The folders of broker_node/mailbox/, from the lowest layer to the highest. "" is the folder itself.
MAILBOX_LAYERS: Final = (
    ("", "state", "shared"),
    ("reading", "archive"),
    ("writing",),
    ("routing",),
    ("tasks",),
    ("context",),
    ("operations",),
    ("reports",),
)
_MAILBOX: Final = "broker_node.mailbox."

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


def _mailbox_layer(module: str) -> int:
    name = module.removeprefix(_MAILBOX).partition(".")[0]
    folder = name if (ROOT / "broker_node" / "mailbox" / name).is_dir() else ""
    layers = [rank for rank, folders in enumerate(MAILBOX_LAYERS) if folder in folders]
    assert layers, f"the folder of {module} needs a layer"
    return layers[0]


def _upward_in_mailbox(graph: Graph) -> list[tuple[str, str]]:
    return sorted(
        (module, target)
        for module, targets in graph.items()
        for target in targets
        if module.startswith(_MAILBOX) and target.startswith(_MAILBOX)
        if _mailbox_layer(target) > _mailbox_layer(module)
    )


def _graph(*folders: str) -> Graph:
    return {source.module: {module for _, module in imports(source)} for source in python(*folders)}


def test_cycles_are_found() -> None:
    graph = {"a": {"b"}, "b": {"c"}, "c": {"a", "d"}, "d": {"e", "os"}, "e": {"d"}, "f": {"a", "f"}}
    assert cycles(graph) == {frozenset("abc"), frozenset("de")}


def test_import_cycles_do_not_grow() -> None:
    """To break a cycle, let the lower file declare a `Protocol` with what it needs."""
    graph = _graph("broker_node", "meta_service")
    assert not [sorted(cycle) for cycle in cycles(graph) if len(cycle) > _files_max(cycle)]


def test_upward_imports_are_found() -> None:
    model, writer, tasks = (_MAILBOX + name for name in ("model", "writing.writer", "tasks.tasks"))
    graph = {model: {writer}, writer: {model, tasks, "os"}, tasks: {model, writer}}
    assert _upward_in_mailbox(graph) == [(model, writer), (writer, tasks)]


def test_mailbox_imports_go_down() -> None:
    """broker_node/mailbox/__init__.py explains the layers."""
    assert not _upward_in_mailbox(_graph("broker_node"))
