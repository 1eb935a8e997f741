"""Tells an `except` clause from `finally` and the exit of `with`, which `sys.exception` does not.

Only an `except` clause stays away when a retry succeeds. The others make their calls again, so their
records must hold up these calls. The same applies without the source: the task pauses.
"""

from __future__ import annotations

import ast
import linecache
from functools import lru_cache


def is_in_except_clause(error: BaseException) -> bool:
    """Whether the frame that handles this error is in an `except` clause that has caught it."""
    caught = error.__traceback__  # It begins at the frame that the error has reached.
    if caught is None:
        # `except*` wraps a single error in a group without a traceback.
        return isinstance(error, BaseExceptionGroup) and is_in_except_clause(error.exceptions[0])
    frame = caught.tb_frame
    return any(
        caught.tb_lineno in body and frame.f_lineno in clauses
        for body, clauses in _try_statements(frame.f_code.co_filename)
    )


@lru_cache
def _try_statements(filename: str) -> list[tuple[range, range]]:
    """Return the lines of the body, and of the `except` clauses, of each `try` in a file."""
    try:
        tree = ast.parse("".join(linecache.getlines(filename)))
    except (SyntaxError, ValueError):  # The file has changed since its import.
        return []
    statements = []
    for node in ast.walk(tree):
        if isinstance(node, ast.Try | ast.TryStar) and node.handlers:
            first, last = node.handlers[0].lineno, node.handlers[-1].end_lineno or 0
            statements.append((range(node.lineno, first), range(first, last + 1)))
    return statements
