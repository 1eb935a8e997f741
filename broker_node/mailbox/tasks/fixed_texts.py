"""The fixed texts in which the clients of release 0.11 wrap an exception. No IO.

These clients do not say whether a reason is raised, so their words have to show it. Later clients
say it, and only share the lead-ins. Add no pattern for a new text: let its client send `raised`.
"""

import re
from typing import Final

CLEAN_UP: Final = "the clean-up is not complete: "  # The errors of all its failed steps follow.
_NAME: Final = r"(?:(?!: ).){1,512}"
_OF_SUBTASK: Final = rf"subtask of {_NAME} is \w+: "
_BEFORE_EXCEPTION: Final = (
    r"the step .{1,512}? has failed in try \d+: "
    r"|the function has ended, but its result cannot be stored: "
    r"|the function fails before the end of its journal: "
    r"|the function throws before it has reached the end of its journal: "
    r"|a recorded value does not fit its type: "
    r"|the function cannot use a stored value: "
)
_AFTER_EXCEPTION: Final = (
    r"; the function has reacted to this error"
    r"|: the function has continued after this error"
    r"|; each attempt makes new calls"
)
_lead_ins: Final = re.compile(
    rf"(?:paused: |{_OF_SUBTASK}|{CLEAN_UP}{_NAME}: |{_BEFORE_EXCEPTION})*"
).match
_wrapping: Final = re.compile(f"{_BEFORE_EXCEPTION}|{_AFTER_EXCEPTION}").search
_subtask: Final = re.compile(_OF_SUBTASK).search
# A final exception is reported as `Class: text`. Other words with a colon, as in "PayPal: declined"
# or "Error: no stock", are the function's own.
_bare_exception: Final = re.compile(
    r"(?:\w{1,64}[.$+]){0,16}[A-Z]\w{0,63}(?:Error|Exception)(?:: |:\n| \[\w+\]: )", re.ASCII
).match


def lead_in(reason: str) -> str:
    """Return the client's own words at the beginning of a reason, which can be none."""
    found = _lead_ins(reason)
    return found[0] if found else ""


def wraps_exception(reason: str) -> bool:
    """Whether a reason of unknown origin has one of the forms that contain an exception."""
    return bool(_wrapping(reason) or _bare_exception(reason, len(lead_in(reason))))


def quotes_subtask(reason: str) -> bool:
    """Whether a parent passes on the reason of its child, which release 0.11 gave it whole."""
    return bool(_subtask(reason))
