"""Finds in the source of a frame the `with` and `try` statements around its current line."""

import ast
import linecache
from dataclasses import dataclass, field
from functools import lru_cache
from types import FrameType
from typing import Final

_LOOPS: Final = (ast.For, ast.While, ast.AsyncFor, ast.AsyncWith, ast.ListComp, ast.DictComp)


@dataclass
class _Blocks:
    """The line ranges of one file."""

    has_source: bool
    with_cleanup: list[range] = field(default_factory=list)  # `with`, and `try` with `finally`
    short_timeouts: list[range] = field(default_factory=list)  # They await only once.
    long_timeouts: list[range] = field(default_factory=list)
    # The body and the `except` clauses of each `try`.
    handled: list[tuple[range, range]] = field(default_factory=list)


def may_have_cleanup(frame: FrameType) -> bool:
    """Whether the frame is in a `with` or `try ... finally` of its function, or has no source."""
    blocks = _blocks_of(frame.f_code.co_filename)
    own_blocks = (each for each in blocks.with_cleanup if each.start >= frame.f_code.co_firstlineno)
    return not blocks.has_source or any(frame.f_lineno in lines for lines in own_blocks)


def is_in_short_timeout(frame: FrameType) -> bool:
    """Whether the source shows a timeout around a single `await`."""
    blocks = _blocks_of(frame.f_code.co_filename)
    return any(frame.f_lineno in lines for lines in blocks.short_timeouts)


def is_in_long_timeout(frame: FrameType) -> bool:
    """Whether the source shows a timeout around more code than one `await`."""
    blocks = _blocks_of(frame.f_code.co_filename)
    return any(frame.f_lineno in lines for lines in blocks.long_timeouts)


def is_in_except_clause(error: BaseException) -> bool:
    """Whether the source shows that an `except` clause handles this error now.

    `sys.exception` returns the error in `finally` and in the exit of `with` too. But those run
    again when a retry succeeds, and an `except` clause does not.
    """
    caught = error.__traceback__  # It begins at the frame that the error has reached.
    if caught is None:
        # `except*` wraps a single error in a group without a traceback.
        return isinstance(error, BaseExceptionGroup) and is_in_except_clause(error.exceptions[0])
    frame = caught.tb_frame
    return any(
        caught.tb_lineno in body and frame.f_lineno in clauses
        for body, clauses in _blocks_of(frame.f_code.co_filename).handled
    )


@lru_cache
def _blocks_of(filename: str) -> _Blocks:
    try:
        tree = ast.parse("".join(linecache.getlines(filename)))
    except SyntaxError, ValueError:  # The file has changed since its import.
        return _Blocks(has_source=False)
    blocks = _Blocks(has_source=bool(tree.body))
    for node in ast.walk(tree):
        if isinstance(node, ast.With | ast.AsyncWith):
            blocks.with_cleanup.append(_lines(node))
        if isinstance(node, ast.AsyncWith) and "timeout" in ast.unparse(node.items[-1]):
            timeouts = blocks.short_timeouts if _awaits_once(node) else blocks.long_timeouts
            timeouts.append(_lines(node))
        if isinstance(node, ast.Try | ast.TryStar) and node.finalbody:
            blocks.with_cleanup.append(_lines(node))
        if isinstance(node, ast.Try | ast.TryStar) and node.handlers:
            clauses = range(node.handlers[0].lineno, _lines(node.handlers[-1]).stop)
            blocks.handled.append((range(node.lineno, clauses.start), clauses))
    return blocks


def _lines(node: ast.stmt | ast.ExceptHandler) -> range:
    return range(node.lineno, (node.end_lineno or 0) + 1)


def _awaits_once(block: ast.AsyncWith) -> bool:
    nodes = [node for statement in block.body for node in ast.walk(statement)]
    awaits = [each for each in nodes if isinstance(each, ast.Await)]
    return len(awaits) == 1 and not any(
        isinstance(each, _LOOPS) and awaits[0] in ast.walk(each) for each in nodes
    )
