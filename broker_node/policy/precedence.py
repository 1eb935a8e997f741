"""Which `check` line counts for a kind, if several lines match one address.

For each kind, the most specific line that names it counts. So a new line never turns off a kind
that it does not mention. All sequences of lines here begin with the most specific one.
"""

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from broker_node.policy.checks import CheckLine


def deciding_lines(matching: Iterable[CheckLine]) -> tuple[CheckLine, ...]:
    """Return the lines that have an effect. Addresses with equal ones have the same policy."""
    lines: list[CheckLine] = []
    named: set[str] = set()
    for line in matching:
        if not line.kinds or not named.issuperset(line.kinds):
            lines.append(line)
        if not (line.kinds or line.unless):  # It exempts everybody from all further lines.
            break
        named.update(line.kinds)
    return tuple(lines)


class Precedence:
    """The lines of an address for one user, whom the `unless=` of the `exempting` lines names."""

    def __init__(self, lines: Sequence[CheckLine], exempting: frozenset[CheckLine]) -> None:
        self._lines = lines
        self._exempting = exempting
        named: dict[str, CheckLine] = {}
        for line in lines:
            if not line.kinds and line in exempting:
                break
            named = dict.fromkeys(line.kinds, line) | named
        # By kind. An exempt user does not fall back to the next line that names the kind.
        self.owners = {
            kind: line
            for line in lines
            for kind in line.kinds
            if named.get(kind) is line and line not in exempting and kind not in line.allowed
        }

    def qualifier(self, word: str, kind: str) -> CheckLine | None:
        """Return the line whose `word`, such as `partial`, is for content that `kind` cannot read.

        A less specific line does not count: its `partial=tag` must not weaken a later rule.
        """
        for line in self._lines[: self._lines.index(self.owners[kind]) + 1]:
            is_waived = line in self._exempting and line.blocks(word)
            if word in line.kinds and not is_waived:
                return line
        return None
