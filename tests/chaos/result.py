"""The result of a test with faults. All tests count the same things, so that their reports can be
compared."""

import sys
from dataclasses import dataclass, field, fields
from typing import Self

DETAILS_MAX = 20


@dataclass(slots=True)
class Result:
    """Numbers of messages. A guarantee is violated when any field in `ERRORS` is not zero."""

    attempted: int = 0  # SENDs written to a socket
    acknowledged: int = 0  # SENDs whose reply had an id
    found: int = 0  # messages that the server has at the end
    lost: int = 0  # acknowledged and not found
    duplicated: int = 0  # several messages for one mq9-msg-id, or several ids for one message
    unexpected: int = 0  # found, but never sent, or in the wrong mailbox, or with another body
    unknown: int = 0  # SENDs without a reply: the server may have the message or not
    redelivered: int = 0  # delivered to a group again after the reply to its acknowledgement
    missed: int = 0  # stored, but neither acknowledged by a group nor delivered to it
    details: list[str] = field(default_factory=list)  # descriptions of the first errors

    ERRORS = ("lost", "duplicated", "unexpected", "redelivered", "missed")

    def add_error(self, column: str, text: str) -> None:
        """Count one error and keep its description if it is among the first."""
        setattr(self, column, getattr(self, column) + 1)
        if len(self.details) < DETAILS_MAX:
            self.details.append(f"{column}: {text}")

    def __iadd__(self, other: Result) -> Self:
        for each in fields(self):
            if each.name != "details":
                setattr(self, each.name, getattr(self, each.name) + getattr(other, each.name))
        self.details += other.details[: max(0, DETAILS_MAX - len(self.details))]
        return self

    @property
    def has_errors(self) -> bool:
        return any(getattr(self, column) for column in self.ERRORS)

    def __str__(self) -> str:
        numbers = ", ".join(
            f"{each.name} {getattr(self, each.name):,}"
            for each in fields(self)
            if each.name != "details"
        )
        return "\n    ".join([numbers, *self.details])

    def check(self) -> None:
        """Fail with the whole result when a guarantee is violated."""
        assert not self.has_errors, str(self)


def report(title: str, *figures: object) -> None:
    """Print the measurements of a test. pytest shows them with `-s` and for failed tests."""
    sys.stdout.write(f"\n{title}: {', '.join(map(str, figures))}\n")
