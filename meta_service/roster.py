"""The roster: the members that commands have asked for, and their addresses.

A service has no roster until the first `mq9 cluster meta` command. From then on, the roster takes
the place of the names in `--members`, which nobody has to update. It is stored and replicated
together with the member lists (members.py), and never decides a majority itself.
"""

from collections.abc import Mapping

import msgspec

from meta_service.comparison import Position
from meta_service.settings import Member
from mq9.common.config import limits


class Roster(msgspec.Struct, frozen=True):
    """What the latest command has asked for."""

    # The term of the leader that wrote this roster, and the end of its log at that moment.
    version: Position = Position()
    wanted: frozenset[str] = frozenset()
    # Of the wanted nodes, and of the members that have not left yet.
    addresses: dict[str, Member] = {}
    # Names with addresses that commands have removed or replaced, oldest first.
    former: tuple[tuple[str, Member], ...] = ()

    def revised(
        self, version: Position, wanted: frozenset[str], addresses: Mapping[str, Member]
    ) -> Roster:
        """Return the next roster. It remembers the addresses that it no longer has."""
        known = (*self.former, *sorted(self.addresses.items()))
        former = [(name, address) for name, address in known if addresses.get(name) != address]
        kept = tuple(former[-limits.META_FORMER_ADDRESSES_MAX :])
        return Roster(version, wanted, dict(addresses), kept)

    def resolve(self, flag: Mapping[str, Member]) -> dict[str, Member]:
        """Return the addresses for a node whose `--members` has the addresses `flag`.

        The flag wins, so that an operator can move nodes while the service is down. The exception
        is an address that a command has given up: there the flag is merely out of date.
        """
        current = {
            name: address
            for name, address in flag.items()
            if name in self.addresses and (name, address) not in self.former
        }
        return self.addresses | current


def encode_roster(roster: Roster | None) -> bytes:
    """Return the roster as it is in frames; empty for none."""
    return b"" if roster is None else msgspec.json.encode(roster, order="deterministic")


def decode_roster(content: bytes) -> Roster | None:
    """The reverse of `encode_roster`. Raises msgspec.DecodeError."""
    return msgspec.json.decode(content, type=Roster) if content else None
