"""Fails a test if one of its processes has logged a traceback."""

import re
from typing import Final

_LINES_BEFORE: Final = 5
_LINES_AFTER: Final = 60


def check_no_traceback(logs: str) -> None:
    """Raise AssertionError with the first traceback. A line `--- NAME` begins each log.

    The message omits the other lines, because a report that is cut would otherwise lose the
    traceback among them. The directory of a failed test keeps the whole logs.
    """
    lines = logs.splitlines()
    process = "a process"
    for number, line in enumerate(lines):
        if heading := re.fullmatch(r"--- (\S+)", line):
            process = heading[1]
        if "Traceback" in line:
            excerpt = lines[max(0, number - _LINES_BEFORE) : number + _LINES_AFTER]
            raise AssertionError("\n".join([f"{process} has logged a traceback:", *excerpt]))
