"""Which agents one client may find.

The client's broker derives this from the grants, and sends it with each search.
"""

from collections.abc import Iterable
from functools import cached_property
from typing import Final

import msgspec

from broker_node.access.rules.principal import OPERATOR_NAME
from mq9.nats.subjects import matches_tokens


class Patterns(msgspec.Struct, frozen=True, array_like=True, dict=True):
    """Patterns as in grants, sorted by how they are compared."""

    exact: frozenset[str] = frozenset()
    prefixes: tuple[str, ...] = ()  # of the patterns whose only wildcard is `>`
    starred: tuple[tuple[str, ...], ...] = ()  # the tokens of the others

    @classmethod
    def of(cls, patterns: Iterable[str]) -> Patterns:
        different = set(patterns)
        if ">" in different:
            return cls(prefixes=("",))
        starred = {each for each in different if "*" in each}
        open_ended = {each for each in different - starred if each.endswith(">")}
        return cls(
            frozenset(different - starred - open_ended),
            tuple(sorted(each[:-1] for each in open_ended)),
            tuple(sorted(tuple(each.split(".")) for each in starred)),
        )

    def __len__(self) -> int:
        return len(self.exact) + len(self.prefixes) + len(self.starred)

    def __contains__(self, name: str) -> bool:
        if name in self.exact or name.startswith(self.prefixes):
            return True
        if self.starred:
            tokens = name.encode(errors="replace").split(b".")
            for pattern in self._encoded:
                if matches_tokens(pattern, tokens):
                    return True
        return False

    @cached_property
    def _encoded(self) -> list[list[bytes]]:
        return [[token.encode() for token in pattern] for pattern in self.starred]

    def beginnings(self) -> set[str]:
        """Return prefixes of which every matching name has one, unless it is in `exact`."""
        return {*self.prefixes, *(".".join(tokens).partition("*")[0] for tokens in self.starred)}


class Rule(msgspec.Struct, frozen=True, array_like=True):
    """The grants of one operation, for the names of agents or for their mailboxes."""

    may: Patterns
    never: Patterns
    is_for_mailboxes: bool = False

    @property
    def hides(self) -> bool:
        """Whether an agent can fail the rule."""
        return bool(self.never) or "" not in self.may.prefixes

    def permits(self, text: str) -> bool:
        return text in self.may and text not in self.never


class Visibility(msgspec.Struct, frozen=True, array_like=True):
    """The agents and restricted fields that a client sees.

    Brokers send it to each other, so new fields go to the end, with defaults.
    """

    rules: tuple[Rule, ...] = ()  # a visible agent passes all of them
    grantees: frozenset[str] = frozenset(("anyone",))  # of the client

    def within(self, *rules: Rule) -> Visibility:
        """Return the visibility with further rules."""
        return Visibility((*self.rules, *(rule for rule in rules if rule.hides)), self.grantees)

    def includes(self, name: str, mailbox: str) -> bool:
        # This runs for each agent, and `all` with a generator takes twice as long.
        for rule in self.rules:  # noqa: SIM110
            if not rule.permits(mailbox if rule.is_for_mailboxes else name):
                return False
        return True

    def may_read(self, grantee: str, owner: str) -> bool:
        """Return whether the client sees the fields that `owner` has restricted to `grantee`."""
        return not self.grantees.isdisjoint((grantee, owner, OPERATOR_NAME))


PUBLIC: Final = Visibility()  # without access control: all agents, and no fields for certain users
