"""Finds the sleeps in a file, also those under another name.

A wait with a time limit is a sleep if nothing else can end it: it waits for an event, a future or
a queue that no other code knows. Without a limit, such a wait stands for work that hangs.
"""

import ast
from collections import Counter
from collections.abc import Sequence

from tests.tidy.sources import Function

OF_TASKS = ("task", "run", "branch")  # their `sleep` is durable, and a test clock ends it
LIBRARIES = ("anyio", "asyncio", "time")
NEW_OBJECTS = ("Condition", "Event", "Future", "Queue", "SimpleQueue", "create_future")
WAITS = ("get", "result", "wait")
LIMITS = ("asyncio.timeout", "anyio.fail_after", "anyio.move_on_after")


def sleeps(nodes: Sequence[ast.AST]) -> list[int]:
    """The lines of the sleeps among all nodes of a file."""
    unshared = {name for node in nodes if isinstance(node, Function) for name in _unshared(node)}
    return sorted({node.lineno for node in nodes if _is_sleep(node, unshared)})


def _unshared(function: Function) -> list[ast.Name]:
    """The uses of variables that get a new event, future or queue, and have no other use."""
    new = {
        ast.unparse(node.targets[0])
        for node in function.body
        if isinstance(node, ast.Assign) and len(node.targets) == 1 and _is_new(node.value)
    }
    if not new:
        return []
    uses = [node for node in ast.walk(function) if isinstance(node, ast.Name) and node.id in new]
    counts = Counter(node.id for node in uses)
    return [node for node in uses if counts[node.id] == 2]  # the assignment is one of them


def _is_new(node: ast.AST) -> bool:
    match node:
        case ast.Call(func=ast.Name(id=name) | ast.Attribute(attr=name), args=[]):
            return name in NEW_OBJECTS
    return False


def _never_ends(node: ast.AST, unshared: set[ast.Name]) -> bool:
    """Whether this is an object that no other code knows, or a wait for such an object."""
    match node:
        case ast.List(elts=items) | ast.Set(elts=items) | ast.Tuple(elts=items):
            return bool(items) and all(_never_ends(item, unshared) for item in items)
        case ast.Call(func=ast.Attribute(attr=name) as method) if name in WAITS:
            return _never_ends(method, unshared)
        case ast.Attribute(value=owner, attr=name):
            return name in WAITS and _never_ends(owner, unshared)
    return _is_new(node) or node in unshared


def _is_sleep(node: ast.AST, unshared: set[ast.Name]) -> bool:
    match node:
        case ast.alias(name="sleep") | ast.Call(func=ast.Name(id="sleep")):
            return True
        case ast.Attribute(value=ast.Name(id=owner), attr="sleep") if owner in LIBRARIES:
            return True
        case ast.Call(func=ast.Attribute(value=owner, attr="sleep")):
            return ast.unparse(owner) not in OF_TASKS
        case ast.Call():
            return _is_sleeping_call(node, unshared)
        case (
            ast.With(body=[ast.Expr(ast.Await(value))])
            | ast.AsyncWith(body=[ast.Expr(ast.Await(value))])
        ):
            has_limit = any(ast.unparse(item).startswith(LIMITS) for item in node.items)
            return has_limit and _never_ends(value, unshared)
    return False


def _is_sleeping_call(call: ast.Call, unshared: set[ast.Name]) -> bool:
    name = getattr(call.func, "attr", getattr(call.func, "id", ""))
    has_timeout = any(keyword.arg == "timeout" for keyword in call.keywords)
    match name, call.args:
        case "select", [ast.List(elts=[]), ast.List(elts=[]), ast.List(elts=[]), _]:
            return True
        case "wait" | "wait_for", [awaited, *limit] if _never_ends(awaited, unshared):
            return bool(limit) or has_timeout
    if _never_ends(call.func, unshared):  # `Event().wait(1)`
        return bool(call.args) or has_timeout
    # `to_thread(Event().wait, 1)`
    return any(
        isinstance(each, ast.Attribute) and _never_ends(each, unshared) for each in call.args[:-1]
    )
