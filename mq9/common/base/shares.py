"""Shares: how much of a common resource each user may have, so that nobody can use up all of it.

A user may have ACCOUNT_SHARE of what the others leave. So a single user gets nearly everything, and
however much the first ones have taken, there is something for the next one. Of 1,000 places, the
first user gets 900, the second 90, and the third 9.

The users are the *accounts* of clients: without access control, these are their networks. The empty
name stands for the broker itself and its operator, who may have everything.
"""

from collections import deque
from collections.abc import Iterable
from ipaddress import IPv6Address
from math import ceil

from mq9.common.config.limits import ACCOUNT_SHARE


def network_of(address: str) -> str:
    """The IPv4 address, or the /64 network of an IPv6 address.

    One host can use all addresses of such a network.
    """
    if ":" not in address:
        return address
    ip = IPv6Address(address)
    return str(ip.ipv4_mapped or IPv6Address(int(ip) >> 64 << 64))


def share_of_one(limit: float, used_by_others: float) -> int:
    """How much one user may have. Of fewer than ten places, it may have all."""
    return ceil((limit - used_by_others) * ACCOUNT_SHARE)


def has_capacity(account: str, limit: float, used: int, owners: Iterable[str]) -> bool:
    """Whether the account may take one more place.

    `owners`: the accounts of all that are taken; read only if few are free.
    """
    if used + 1 <= limit * ACCOUNT_SHARE:
        return True  # then nobody has more than a share
    own = sum(owner == account for owner in owners)
    return used < limit and (not account or own + 1 <= share_of_one(limit, used - own))


class Shares:
    """Counts what each account has of one resource: places, or bytes."""

    __slots__ = ("_used_by", "limit", "used")

    def __init__(self, limit: float) -> None:
        self.limit = limit
        self.used = 0
        self._used_by: dict[str, int] = {}

    def has_capacity(self, account: str, amount: int = 1) -> bool:
        """Whether the account may take so much more."""
        used = self.used + amount
        if used <= self.limit * ACCOUNT_SHARE:
            return True  # then nobody has more than a share
        own = self._used_by.get(account, 0) + amount
        return used <= self.limit and (not account or own <= share_of_one(self.limit, used - own))

    def add(self, account: str, amount: int = 1) -> None:
        """Add `amount` to what the account holds. A negative amount gives it back."""
        self.used += amount
        own = self._used_by.get(account, 0) + amount
        if own:
            self._used_by[account] = own
        else:
            self._used_by.pop(account, None)

    def has_others(self, account: str) -> bool:
        """Whether another account has something."""
        return len(self._used_by) > (account in self._used_by)

    def of(self, account: str) -> int:
        """How much the account has."""
        return self._used_by.get(account, 0)


class RoundRobinQueue[Item]:
    """A queue that serves users round-robin. The items of one user keep their order."""

    __slots__ = ("_count", "_items")

    def __init__(self) -> None:
        self._items: dict[str, deque[Item]] = {}  # by user; in round-robin order
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def waiting(self, user: str) -> int:
        """How many items of this user wait."""
        return len(self._items.get(user, ()))

    def add(self, user: str, item: Item) -> None:
        """Append an item to the queue of its user."""
        self._items.setdefault(user, deque()).append(item)
        self._count += 1

    def take(self) -> Item:
        """Remove the next item."""
        user = next(iter(self._items))
        items = self._items.pop(user)
        item = items.popleft()
        if items:
            self._items[user] = items  # at the end
        self._count -= 1
        return item
