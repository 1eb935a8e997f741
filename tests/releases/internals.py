"""Finds the tests of a file that use internals, which a release may change. They are no programs.

A test uses internals if it, or a helper, fixture or constant of its file that it names, has

- a name that is imported from an internal module, unless `mq9` exports it too;
- an attribute with a leading underscore, of another object than `self`;
- the name of a function with which a driver of the conformance suite exposes its client's parts.
"""

import ast
from collections.abc import Collection, Iterator
from typing import Final

_INTERNAL_PACKAGES: Final = ("broker_node.", "meta_service.", "mq9.client.", "mq9.cli.")
_INTERNAL_DRIVER_FUNCTIONS: Final = ("backoff_s", "hpke_open", "inflight", "replay_scenario")


def internal_imports(tree: ast.AST, exported: Collection[str]) -> Iterator[tuple[str, ast.alias]]:
    """The module and the name in each `from ... import` of an internal name."""
    for node in ast.walk(tree):
        if isinstance(node, ast.ImportFrom) and f"{node.module}.".startswith(_INTERNAL_PACKAGES):
            yield from ((node.module, each) for each in node.names if each.name not in exported)


def users_of_internals(tree: ast.Module, exported: Collection[str]) -> set[str]:
    """The names at the top level of a file that are internal, or use internals."""
    definitions = [(name, node) for node in tree.body for name in _defined_names(node)]
    users = {each.asname or each.name for _, each in internal_imports(tree, exported)}
    users |= {name for name, node in definitions if any(map(_is_private_access, ast.walk(node)))}

    used_names = [(name, _used_names(node)) for name, node in definitions]
    while more := {name for name, used in used_names if used & users} - users:
        users |= more
    return users


def _defined_names(node: ast.stmt) -> list[str]:
    match node:
        case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.ClassDef():
            return [node.name]
        case ast.Assign():
            return [each.id for each in node.targets if isinstance(each, ast.Name)]
        case ast.AnnAssign(target=ast.Name(id=name)):
            return [name]
    return []


def _used_names(definition: ast.stmt) -> set[str]:
    """Parameters count, because they name fixtures."""
    nodes = list(ast.walk(definition))
    names = {node.id for node in nodes if isinstance(node, ast.Name)}
    return names | {node.arg for node in nodes if isinstance(node, ast.arg)}


def _is_private_access(node: ast.AST) -> bool:
    match node:
        case ast.Attribute(value=ast.Name(id="self")):
            return False
        case ast.Attribute(attr=name):
            return name.startswith("_") and not name.endswith("__")
        case ast.Call(func=ast.Attribute(attr="call"), args=[_, ast.Constant(value=name), *_]):
            return name in _INTERNAL_DRIVER_FUNCTIONS
    return False
