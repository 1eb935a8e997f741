"""Editions: the one table of the rules that a program of an earlier release can switch off.

Releases 0.8 and 0.9 added rules that some correct programs notice. A process with MQ9_EDITION=0.8
skips the rules of 0.9, and one with 0.7 also those of 0.8. Without the variable, every release
behaves like 0.9. So this table never grows: new behavior that a correct program could notice must
be an option.

`make docs` copies the table to docs/reference/compatibility.md. Each client in sdk/ has a file like
this one, with the rules that apply to it.
"""

from __future__ import annotations

import os
from typing import Final, NamedTuple

from mq9.errors import error

VARIABLE: Final = "MQ9_EDITION"
EDITIONS: Final = ("0.7", "0.8", "0.9")  # The oldest one is the first.
DEFAULT: Final = "0.9"  # It never changes.


class Rule(NamedTuple):
    """A rule that earlier editions skip. Its texts are Markdown for the manual."""

    since: str  # The first edition that has the rule.
    process: str  # The process whose edition decides.
    default: str  # What happens with the rule.
    earlier: str  # What happens without it.
    risk: str  # What the rule prevents, and an earlier edition brings back.


def parse(text: str) -> str:
    """Return the edition that a text names, also as a release such as 0.8.0.

    An empty text names the default. Raises INVALID_REQUEST for an unknown edition.
    """
    edition = (text.strip() or DEFAULT).removesuffix(".0")
    if edition not in EDITIONS:
        raise error("INVALID_REQUEST", reason=f"{VARIABLE} must be 0.7, 0.8 or 0.9, not {text!r}")
    return edition


def current() -> str:
    """Return the edition in the environment. Raises INVALID_REQUEST if it is unknown."""
    return parse(os.environ.get(VARIABLE, ""))


def has(rule: Rule, edition: str = "") -> bool:
    """Whether a rule applies to this process. A broker passes the `edition` of its settings."""
    return EDITIONS.index(edition or current()) >= EDITIONS.index(rule.since)


def rules() -> dict[str, Rule]:
    """Return all rules by their names, in the order of this file."""
    return {name: value for name, value in globals().items() if isinstance(value, Rule)}


# --- Durable functions ----------------------------------------------------------------------------

NAMED_RETRIES: Final = Rule(
    since="0.9",
    process="worker",
    default="If a function catches the error of a step and completes another call, `RetryLater` "
    "repeats that step only if it [names the error](replay.md#which-errors-run-again).",
    earlier="It also repeats the step without this.",
    risk="A step runs again although its fallback has succeeded, so an order can be paid twice.",
)

# --- Other programs, and servers ------------------------------------------------------------------
