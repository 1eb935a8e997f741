"""Quotas: the lines that limit how much one user may have.

limit  planner        connections=10 mailboxes=1000 bytes=1GiB
limit  group:workers  connections=100
limit  anyone         mailboxes=100
"""

import re
from decimal import Decimal
from math import inf
from operator import lt
from typing import Final, NamedTuple

from broker_node.access.rules.principal import Principal, grantee_in, is_grantee
from mq9.access.lines import lines_of_kind, words_of
from mq9.errors import Mq9Error, error

_UNITS: Final = {"KiB": 1 << 10, "MiB": 1 << 20, "GiB": 1 << 30, "TiB": 1 << 40}
_SIZE: Final = re.compile(r"(?ai)([0-9]{1,20}(?:\.[0-9]{1,20})?) *(?:([kmgt])(i)?)?b?")


class Quota(NamedTuple):
    """The limits of one user. `inf`: no line contains this limit."""

    connections: float = inf
    mailboxes: float = inf
    bytes: float = inf


NO_QUOTA: Final = Quota()


class Terms(NamedTuple):
    """The limits of one user, and those that it shares with the other users of its tenant."""

    quota: Quota = NO_QUOTA
    tenant: str = ""
    shared: Quota = NO_QUOTA


def _parse(line: str) -> tuple[str, Quota]:
    """Parse a `limit` line into its grantee and its quota. Raises INVALID_REQUEST."""
    _, first, *words = [*words_of(line), ""]
    who = grantee_in(first)
    try:
        limits = dict(word.split("=") for word in words if word)
        values = {name: _amount(name, text) for name, text in limits.items()}
        is_known = who == "anyone" or is_grantee(who)
        if not is_known or not values or len(limits) < len(words) - 1:
            raise ValueError(line)
        return who, Quota(**values)
    except TypeError, ValueError:
        example = "limit planner connections=10 mailboxes=1000 bytes=1GiB"
        raise error(
            "INVALID_REQUEST",
            reason=f"write limit WHO and one or more limits, for example: {example}",
        ) from None


def _amount(name: str, text: str) -> int:
    number, unit = (
        (text[:-3], _UNITS[text[-3:]]) if name == "bytes" and text[-3:] in _UNITS else (text, 1)
    )
    if not (number.isascii() and number.isdecimal()):
        if name == "bytes":
            raise error(
                "INVALID_REQUEST",
                reason=f"bytes needs a whole number with {', '.join(_UNITS)} or no unit, as in 10GiB",
            )
        raise ValueError(text)
    return int(number) * unit


def size_for_line(text: str) -> str:
    """A size as people write it, such as `10 GB` or `1.5gib`, in the form of a `limit` line.

    Raises INVALID_REQUEST.
    """
    found = _SIZE.fullmatch(text.strip())
    if found is None:
        raise error(
            "INVALID_REQUEST",
            reason=f"{text!r} is no size: write a number and a unit, such as 500MB or 10GiB",
        )
    number, letter, is_binary = found.groups()
    power = "kmgt".index(letter.lower()) + 1 if letter else 0
    size = int(Decimal(number) * (1024 if is_binary else 1000) ** power)
    unit = next(
        (
            unit
            for unit, factor in reversed(_UNITS.items())
            if size and not size % factor and is_binary
        ),
        "",
    )
    return f"{size // _UNITS.get(unit, 1)}{unit}"


class Quotas:
    """All `limit` lines of one version of the access document."""

    def __init__(self, lines: list[str]) -> None:
        """Read the `limit` lines. Raises INVALID_REQUEST with the number of a wrong line."""
        self._quotas: dict[str, Quota] = {}
        for line in lines_of_kind(lines, "limit"):
            try:
                who, quota = _parse(line.text)
            except Mq9Error as failure:
                raise line.invalid(failure.text.partition(": ")[2]) from None
            if who in self._quotas:
                raise line.invalid(f"there is another limit line for {who}")
            self._quotas[who] = quota

    @property
    def limited_groups(self) -> list[str]:
        """The groups whose line can make a limit lower than that of `anyone`, as `group:NAME`."""
        anyone = self._quotas.get("anyone", NO_QUOTA)
        return [
            who
            for who, quota in self._quotas.items()
            if who.startswith("group:") and any(map(lt, quota, anyone))
        ]

    def of(self, user: Principal) -> Quota:
        """The quota of a user.

        Each limit comes from the line of the user, else from the highest line of its groups, else
        from `anyone`.
        """
        groups = [quota for group in user.groups if (quota := self._quotas.get(f"group:{group}"))]
        own, anyone = self._quotas.get(user.name, Quota()), self._quotas.get("anyone", Quota())
        limits = []
        for index in range(len(Quota._fields)):
            of_groups = [quota[index] for quota in groups if quota[index] < inf]
            limits.append(
                next(
                    (limit for limit in (own[index], max(of_groups, default=inf)) if limit < inf),
                    anyone[index],
                )
            )
        return Quota(*limits)
