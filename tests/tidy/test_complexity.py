"""A limit for the decisions in one function. Ruff's C901 does not count `and`, `or` and conditional expressions."""

import ast

from tests.tidy.sources import CODE, functions, python

# lower it when no function needs it. To get below it, give a compound condition or a step its own
# name
COMPLEXITY_MAX = 19

_BRANCHES = (ast.If, ast.IfExp, ast.For, ast.AsyncFor, ast.While, ast.ExceptHandler, ast.match_case)


def _decisions(node: ast.AST) -> int:
    if isinstance(node, ast.BoolOp):
        return len(node.values) - 1
    if isinstance(node, ast.comprehension):
        return 1 + len(node.ifs)
    return int(isinstance(node, _BRANCHES))


def complexity(function: ast.AST) -> int:
    """One more than its decisions, with those of nested functions."""
    return 1 + sum(map(_decisions, ast.walk(function)))


def test_operators_and_comprehensions_count() -> None:
    function = ast.parse(
        "def f(a, b):\n    if a and b or not a:\n        return [x if a else b for x in b if x]"
    )
    assert complexity(function) == 7


def test_complexity() -> None:
    too_complex = [
        f"{where}: {found}"
        for where, function in functions(*python(*CODE))
        if (found := complexity(function)) > COMPLEXITY_MAX
    ]
    assert not too_complex
