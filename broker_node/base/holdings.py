"""Lets a part of a broker register its counters and tables that must become empty again.

    @holds(for_requests="_waiting _queued_bytes")
    class GroupCommit: ...

The tests check these attributes after every test (tests/support/idle.py), and so find leaks. A
running broker does no work for this.
"""

from collections.abc import Callable
from enum import Enum, auto
from typing import Final


class Scope(Enum):
    """When an attribute must be empty or 0."""

    # When all work is done, even while clients are connected and wait for messages.
    REQUESTS = auto()
    CLIENTS = auto()  # when the clients of all brokers have gone
    # Like CLIENTS, but only in a server, because tests without sockets add subscriptions that
    # belong to no connection.
    SOCKETS = auto()
    # When all partitions have closed, because each one returns the places of what it stores.
    PARTITIONS = auto()


REGISTERED: Final[dict[type, dict[Scope, list[str]]]] = {}  # the names of the attributes
on_registered: Final[list[Callable[[type], None]]] = []


def holds[Kind: type](
    *,
    for_requests: str = "",
    for_clients: str = "",
    for_sockets: str = "",
    for_partitions: str = "",
) -> Callable[[Kind], Kind]:
    """Return a class decorator that registers attributes for each `Scope`.

    Each argument lists names, separated by spaces. A class with slots also needs `__weakref__`.
    """

    def register(kind: Kind) -> Kind:
        REGISTERED[kind] = {
            Scope.REQUESTS: for_requests.split(),
            Scope.CLIENTS: for_clients.split(),
            Scope.SOCKETS: for_sockets.split(),
            Scope.PARTITIONS: for_partitions.split(),
        }
        for observer in on_registered:
            observer(kind)
        return kind

    return register
