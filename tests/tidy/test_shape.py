"""Limits for the size of files, functions and parameter lists, and other rules for the source."""

import ast
import math
import re

from tests.tidy.sources import CODE, SUPPORT, Function, Source, functions, python

FUNCTION_LINES_MAX = 70
TEST_FILE_LINES_MAX = 1000
MAIN_LINES_MAX = 80  # `__main__` only creates and runs a server
NESTING_MAX = 4
PARAMETERS_MAX = 6

BLOCKS = (
    ast.If,
    ast.For,
    ast.AsyncFor,
    ast.While,
    ast.With,
    ast.AsyncWith,
    ast.Try,
    ast.TryStar,
    ast.Match,
)


def _all() -> tuple[Source, ...]:
    return python(*CODE, *SUPPORT)


def _file_lines_max(path: str) -> float:
    """A file of the product is split by its jobs, and not by a count."""
    if path.endswith("__main__.py"):
        return MAIN_LINES_MAX
    return TEST_FILE_LINES_MAX if path.startswith("tests/") else math.inf


def test_file_length() -> None:
    long = [
        f"{source.path}: {source.line_count} lines, limit {_file_lines_max(source.path)}"
        for source in _all()
        if source.line_count > _file_lines_max(source.path)
    ]
    assert not long


def test_function_length() -> None:
    """From `def` to the last line, with the docstring and without decorators."""
    long = [
        where
        for where, function in functions(*_all())
        if (function.end_lineno or 0) - function.lineno + 1 > FUNCTION_LINES_MAX
    ]
    assert not long


def _is_elif(body: list[ast.stmt]) -> bool:
    return len(body) == 1 and isinstance(body[0], ast.If)


def _depth(statements: list[ast.stmt]) -> int:
    """The depth of nested blocks. An `elif` has the same depth as its `if`."""
    deepest = 0
    for statement in statements:
        if not isinstance(statement, BLOCKS):
            continue
        bodies = [getattr(statement, field, []) for field in ("body", "orelse", "finalbody")]
        bodies += [
            part.body
            for part in [*getattr(statement, "handlers", []), *getattr(statement, "cases", [])]
        ]
        for body in bodies:
            is_elif = isinstance(statement, ast.If) and body is statement.orelse and _is_elif(body)
            deepest = max(deepest, _depth(body) + (0 if is_elif else 1))
    return deepest


def test_nesting() -> None:
    deep = [
        f"{where}: {depth} levels"
        for where, function in functions(*_all())
        if (depth := _depth(function.body)) > NESTING_MAX
    ]
    assert not deep


def _parameters(function: Function) -> int:
    """The number of parameters, without self and cls."""
    arguments = (*function.args.posonlyargs, *function.args.args, *function.args.kwonlyargs)
    return len([argument for argument in arguments if argument.arg not in ("self", "cls")])


def _may_have_many(where: str, function: Function) -> bool:
    """Tests, Hypothesis rules and commands of the command line: a framework passes their arguments by name."""
    has_options = where.startswith(("mq9/cli/", "broker_node/cli/")) and any(
        "Annotated" in ast.unparse(arg) for arg in function.args.args
    )
    is_registered = any(
        ast.unparse(decorator).startswith(("rule(", "command("))
        for decorator in function.decorator_list
    )
    return has_options or is_registered or function.name.startswith("test_")


def test_parameters() -> None:
    many = [
        f"{where}: {_parameters(function)} parameters"
        for where, function in functions(*_all())
        if _parameters(function) > PARAMETERS_MAX and not _may_have_many(where, function)
    ]
    assert not many


def test_no_unfinished_work() -> None:
    """Unfinished code is not committed."""
    unfinished = [
        f"{source.path}: {word}"
        for source in python(*CODE)
        for word in ("TODO", "FIXME", "XXX", "raise NotImplementedError")
        if word in source.text
    ]
    assert not unfinished


def _reason(line: str) -> list[str]:
    """The words of the comment on a line, without those for linters."""
    comment = line.partition("#")[2]
    return re.sub(r"noqa:?\s*[A-Z0-9, ]*|type: ignore\[.*?\]|pragma:.*", "", comment).split()


def test_no_exception_is_swallowed() -> None:
    """`except Exception` needs a comment that explains it, on its line or directly below."""
    bare = []
    for source in python(*CODE):
        lines = source.text.splitlines()
        handlers = [node for node in source.nodes if isinstance(node, ast.ExceptHandler)]
        for handler in handlers:
            kind = ast.unparse(handler.type) if handler.type else ""
            line = lines[handler.lineno - 1]
            below = lines[handler.lineno].strip()
            reason = _reason(line) + (_reason(below) if below.startswith("#") else [])
            if kind in ("", "Exception", "BaseException") and len(reason) < 3:
                bare.append(f"{source.path}:{handler.lineno} {line.strip()}")
    assert not bare


def test_every_module_has_a_docstring() -> None:
    silent = [
        source.path
        for source in python(*CODE)
        if source.tree.body and not ast.get_docstring(source.tree)
    ]
    assert not silent
