"""Reads the table of consistency from the manual, so that the checker enforces what users read."""

import math
import re
from functools import cache
from pathlib import Path
from typing import Final, NamedTuple

_PAGE: Final = Path(__file__).parents[3] / "docs" / "reference" / "guarantees.md"
_STALE_S: Final = {"linearizable": 0.0, "eventual": math.inf, "best effort": None}


class Row(NamedTuple):
    kind: str
    commands: list[str]
    stale_s: float | None  # None: the row promises nothing that a history could contradict


def _commands(cell: str) -> list[str]:
    """In "MSG.SEND, QUERY", the second command has the noun of the first."""
    commands, noun = [], ""
    for own_noun, verb in re.findall(r"\b([A-Z]+\.)?([A-Z]{2,})\b", cell):
        noun = own_noun or noun
        if noun:
            commands.append(noun + verb)
    return commands


def _stale_s(cell: str) -> float | None:
    level = cell.split("**")[1]
    if bound := re.fullmatch(r"stale by at most ([\d.]+) s", level):
        return float(bound[1])
    return _STALE_S[level]


@cache
def rows() -> list[Row]:
    section = _PAGE.read_text().partition("\n## Consistency\n")[2].partition("\n#")[0]
    lines = [line[2:-2].split(" | ") for line in section.splitlines() if line.startswith("|")]
    return [Row(kind, _commands(commands), _stale_s(level)) for kind, commands, level in lines[2:]]


def stale_s(name: str) -> float:
    """Return how stale the replies of a command may be, or those of a kind in the first column."""
    [row] = [row for row in rows() if name == row.kind or name in row.commands]
    assert row.stale_s is not None, f"the manual promises nothing for {name}"
    return row.stale_s
