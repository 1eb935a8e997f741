"""Finds the tests of an earlier release that this checkout still has, unchanged.

With the new client, such a test runs the same program against the same code as `make test` or
`make slow`, so it can show no further break.

The program of a test is its function, and all that it names, also through others: constants,
helpers, fixtures, and the modules that it starts. Hooks and automatic fixtures belong to it too.
Comments and layout do not count. Neither does the module from which a name of the product is
imported, because pytest imports the old file in any case. A program that finds a file of its
tree counts as changed, since that file can differ.
"""

import ast
from collections import defaultdict
from collections.abc import Iterator
from functools import cache
from pathlib import Path, PurePosixPath
from typing import Final, NamedTuple

_FOLLOWED: Final = ("tests/", "sdk/")
# These start the brokers, and build and start the clients. Both runs get those of the checkout.
_HARNESS: Final = (
    "tests/conftest.py",
    "tests/support/",
    "tests/interop/programs.py",
    "sdk/conformance/sdks.py",
)
_NOT_RUN: Final = "EXCEPTIONS"  # this table of sdks.py decides which tests a client leaves out
_PATHS_OF_THE_TREE: Final = {"__file__", "ROOT", "SDK"}
_ALWAYS: Final = ""  # the name for the statements that affect all users of their file
_WHOLE: Final = "*"


class _Name(NamedTuple):
    """A name at the top level of a file."""

    file: str
    name: str


class _Definition(NamedTuple):
    source: tuple[str, ...]  # its statements, in a form without layout
    uses: frozenset[_Name]


@cache
def is_unchanged(release: Path, checkout: Path, file: str, test: str) -> bool:
    """`test` is the name of a function or a class in the file of the release."""
    with_fixtures = [file, *(f"{folder}/conftest.py" for folder in PurePosixPath(file).parents)]
    waiting, seen = {_Name(file, test)}, set()
    while waiting:
        used = waiting.pop()
        seen.add(used)
        if used.name in _PATHS_OF_THE_TREE:
            return False
        if used.file.startswith(_HARNESS) and used.name != _NOT_RUN:
            continue
        definition = _definition(release, used)
        if definition.source != _definition(checkout, used).source:
            return False
        new = {*definition.uses, _Name(used.file, _ALWAYS)}
        if used.file in with_fixtures:  # the name can be that of a fixture
            new |= {_Name(each, used.name) for each in with_fixtures}
        waiting |= new - seen
    return True


@cache
def _definition(root: Path, used: _Name) -> _Definition:
    """Empty if the file has no such name."""
    statements = _statements(root / used.file)
    if used.name == _WHOLE:
        return _Definition((), frozenset(_Name(used.file, name) for name in statements))
    source, uses = [], set()
    for node in statements.get(used.name, ()):
        if isinstance(node, ast.ImportFrom):
            source.append(f"import {node.names[0].name}")
        else:
            source.append(ast.dump(node))
        uses.update(_used_by(node, root, used.file))
    return _Definition(tuple(source), frozenset(uses))


@cache
def _statements(path: Path) -> dict[str, list[ast.stmt]]:
    """The statements at the top level of a file, by the name that they define."""
    statements = defaultdict(list)
    for node in ast.parse(path.read_bytes()).body if path.exists() else []:
        match node:
            case ast.Expr(value=ast.Constant()):
                pass  # the docstring
            case ast.Import(names=aliases):
                for alias in aliases:
                    name = alias.asname or alias.name.partition(".")[0]
                    statements[name].append(ast.Import([alias]))
            case ast.ImportFrom(module=module, names=aliases):
                for alias in aliases:
                    single = ast.ImportFrom(module, [alias], 0)
                    statements[alias.asname or alias.name].append(single)
            case _:
                statements[_defined_name(node)].append(node)
    return statements


def _defined_name(node: ast.stmt) -> str:
    match node:
        case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name) | ast.ClassDef(name=name):
            parts = (each for decorator in node.decorator_list for each in ast.walk(decorator))
            is_automatic = any(
                isinstance(each, ast.keyword) and each.arg == "autouse" for each in parts
            )
            return _ALWAYS if is_automatic or name.startswith("pytest_") else name
        case ast.Assign(targets=[ast.Name(id=name)]) | ast.AnnAssign(target=ast.Name(id=name)):
            return _ALWAYS if name in ("pytestmark", "__all__") else name
    return _ALWAYS


def _used_by(statement: ast.stmt, root: Path, file: str) -> Iterator[_Name]:
    """A parameter can name a fixture, and a string can name a fixture or a module."""
    for node in ast.walk(statement):
        match node:
            case ast.Name(id=name) | ast.arg(arg=name):
                yield _Name(file, name)
            case ast.Constant(value=str(text)) if text.isidentifier():
                yield _Name(file, text)
            case ast.Constant(value=str(text)) if text.replace(".", "").isidentifier():
                yield from _in_module(root, text, _WHOLE)
            case ast.Import(names=aliases):
                for alias in aliases:
                    yield from _in_module(root, alias.name, _WHOLE)
            case ast.ImportFrom(module=module, names=aliases):
                for alias in aliases:
                    yield from _in_module(root, module, alias.name)
                    yield from _in_module(root, f"{module}.{alias.name}", _WHOLE)


def _in_module(root: Path, module: str, name: str) -> Iterator[_Name]:
    """Nothing for a module of the product or of a library."""
    file = module.replace(".", "/") + ".py"
    if file.startswith(_FOLLOWED) and (root / file).exists():
        yield _Name(file, name)
