"""Many features share the record of a task, so each of its fields names the file that owns it."""

import ast
import re
from itertools import pairwise

from tests.tidy.sources import ROOT

MAILBOX = ROOT / "broker_node" / "mailbox"
OWNER = re.compile(r"# (\w+\.py): ")


def _fields_without_owner(text: str) -> list[str]:
    """The comment of a field is on its line, or on the lines since the previous statement."""
    lines, missing = text.splitlines(), []
    classes = [node for node in ast.parse(text).body if isinstance(node, ast.ClassDef)]
    (body,) = [each.body for each in classes if each.name == "TaskRecord"]
    for previous, node in pairwise(body):
        if isinstance(node, ast.AnnAssign):
            owner = OWNER.search(" ".join(lines[previous.end_lineno : node.end_lineno]))
            if owner is None or not (MAILBOX / "tasks" / owner[1]).is_file():
                missing.append(ast.unparse(node.target))
    return missing


def test_each_field_of_a_task_has_an_owner() -> None:
    assert not _fields_without_owner((MAILBOX / "state" / "task_record.py").read_text())


def test_missing_owners_are_found() -> None:
    text = """
class TaskRecord:
    'A docstring.'
    owned: int  # tasks.py: a count.
    bare: int
    # waits.py: a time.
    above: int
    stale: int  # nothing.py: a count.
"""
    assert _fields_without_owner(text) == ["bare", "stale"]
