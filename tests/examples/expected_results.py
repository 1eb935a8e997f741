"""The result that the README of the examples states for each of them."""

import re

from tests.examples.programs import EXAMPLES

ROW = re.compile(
    r"^\|[^|]+\| \[(\w+)\.py\]\(\1\.py\) \|[^|]+\| `python docs/examples/\1\.py` \| `(result: .+)` \|$",
    re.MULTILINE,
)
RESULTS = dict(ROW.findall((EXAMPLES / "README.md").read_text()))


def pattern_of(result: str) -> str:
    """The result in the README as a regular expression; `...` matches any text."""
    return ".*".join(map(re.escape, result.split("...")))
