"""Finds the names with a leading underscore that the integrations take from other packages."""

import ast
import re
import sys
from annotationlib import Format, get_annotations
from collections.abc import Iterator
from importlib import import_module

from tests.tidy.sources import Source

# Special names, such as `__name__`, are public. LangGraph has keys such as `__pregel_read`, and the
# OpenAI Agents SDK has packages such as `run_internal`.
PRIVATE = re.compile(r"(?!__\w+__$)_+[A-Za-z]\w*|\w+_internal")
DOTTED_NAME = re.compile(r"[\w.]+")
OF_NAMED_TUPLES = {"_asdict", "_fields", "_make", "_replace"}


def is_private(dotted_name: str) -> bool:
    return any(map(PRIVATE.fullmatch, dotted_name.split(".")))


def private_names_in(source: Source) -> set[str]:
    """The private names that this file imports, reads, passes, overrides or has as a string."""
    names = {name for node in source.nodes for name in _foreign_names(node)}
    for node in source.nodes:
        if isinstance(node, ast.ClassDef) and node.bases:
            names |= _inherited_names(source, node)
    return set(filter(is_private, names)) - OF_NAMED_TUPLES


def _foreign_names(node: ast.AST) -> Iterator[str]:
    match node:
        case ast.Import(names=aliases):
            yield from (alias.name for alias in aliases if _is_foreign(alias.name))
        case ast.ImportFrom(module=str(module), names=aliases) if _is_foreign(module):
            yield from (f"{module}.{alias.name}" for alias in aliases)
        case ast.Attribute(attr=name) if not _is_of_self(node):
            yield name
        case ast.keyword(arg=str(name)):
            yield name
        case ast.MatchClass(kwd_attrs=names):
            yield from names
        case ast.Constant(value=str(text)) if DOTTED_NAME.fullmatch(text):
            yield text


def _inherited_names(source: Source, node: ast.ClassDef) -> set[str]:
    """The members that a class shares with its bases from other packages, even by accident."""
    assert node in source.tree.body, f"{source.path}: the bases of {node.name} cannot be examined"
    own = getattr(import_module(source.module), node.name)
    bases = [base for base in own.__mro__ if _is_foreign(base.__module__)]
    return _members(node) & {name for base in bases for name in _declared_by(base)}


def _declared_by(base: type) -> set[str]:
    assigned = vars(base).get("__static_attributes__", ())
    return {*vars(base), *assigned, *get_annotations(base, format=Format.STRING)}


def _members(node: ast.ClassDef) -> set[str]:
    names = {each.attr for each in ast.walk(node) if _is_of_self(each)}
    for statement in node.body:
        match statement:
            case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name):
                names.add(name)
            case ast.AnnAssign(target=ast.Name(id=name)) | ast.Assign(targets=[ast.Name(id=name)]):
                names.add(name)
    return names


def _is_of_self(node: ast.AST) -> bool:
    return isinstance(node, ast.Attribute) and ast.unparse(node.value) in ("self", "cls")


def _is_foreign(module: str) -> bool:
    package = module.partition(".")[0]
    return package != "mq9" and package not in sys.stdlib_module_names
