"""Where a client looks for the meta service, and how it stays with its own cluster.

A client has the *configured* addresses of `--meta`. A broker also *learns* the addresses of all
members from the service, and stores them. It tries both kinds one after another, because either can
be the only one that works: `--meta` may name a node that has died, or a load balancer in front of
members that the broker cannot reach.

Any of these addresses can come to belong to another cluster. So each request names the cluster of
the broker, and other nodes refuse it. There is one exception, because a broker must notice that its
meta service was replaced, and take part in a rebuild: once no known address answers for its
cluster, the broker reads the view of whatever is at a configured address. It uses this view only if
that service is being rebuilt, or has taken the place of most members. Members that are merely
silent can return, so it keeps trying them (docs/design/cluster.md#addresses).

This module sends nothing. client.py and the heartbeat thread of a broker do that.
"""

import re
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from mq9.common.files.cache_file import CacheFile
from mq9.common.net.address_book import AddressBook, Route, host_of, is_ip_address

MEMBERS_FILE: Final = "meta-members.json"  # in the data directory of a broker

_is_name_and_port: Final = re.compile(r"[\w.-]+:[0-9]+").fullmatch


class Destination(NamedTuple):
    """The address of a meta node, and how the client has come to it."""

    address: str
    # the address is in `--meta`, or a node that was reached in this way has named it as the leader
    is_configured: bool = True


class Attempt(NamedTuple):
    """One request to one meta node."""

    address: str
    route: Route | None = None  # None: gRPC gets the address as it is
    cluster_id: bytes = b""  # which the request names; empty: a node of any cluster may reply


class _StoredMembers(msgspec.Struct, frozen=True):
    """What a broker has learned while it had the addresses `configured`."""

    configured: tuple[str, ...] = ()
    cluster_id: bytes = b""
    members: tuple[str, ...] = ()


class MetaNodes:
    """The meta nodes that a process knows. Its event loop and its heartbeat thread share them."""

    def __init__(
        self,
        configured: Sequence[str],
        book: AddressBook | None = None,
        directory: Path | None = None,
    ) -> None:
        """Begin with the configured addresses, and those that an earlier process has learned.

        Without a `book`, gRPC resolves the names, which is enough for a command-line tool.
        `directory` keeps the members for the next start of the process.
        """
        self.configured = tuple(configured)
        self._book = book
        path = directory / MEMBERS_FILE if directory is not None else None
        self._file = CacheFile(path, _StoredMembers, _StoredMembers())
        # With another `--meta`, the operator may mean another cluster.
        is_valid = self._file.value.configured == self.configured
        self._known = self._file.value if is_valid else _StoredMembers()
        # the addresses that have failed since the last reply of this cluster
        self._failed: set[str] = set()
        # the addresses whose last reply has come from another cluster, or has rejected the token
        self._refusing: set[str] = set()
        self._uses_other_cluster = False  # the last view was of another cluster, and was accepted

    @property
    def learned(self) -> tuple[str, ...]:
        """The addresses of the members that are not configured."""
        return tuple(each for each in self._known.members if each not in self.configured)

    @property
    def hosts(self) -> set[str]:
        """The host names that the address book needs for these nodes."""
        addresses = self.configured + self.learned
        return {host_of(address) for address in addresses if _has_host_name(address)}

    @property
    def is_replaced(self) -> bool:
        """Whether so many members refuse this broker that the rest could elect no leader."""
        members = self._known.members
        return 2 * len(self._refusing.intersection(members)) >= len(members)

    def accepts_view(self, attempt: Attempt, cluster_id: bytes, *, is_rebuilding: bool) -> bool:
        """A node has sent the view of this cluster. Return whether the client may use it."""
        is_ours = self._known.cluster_id in (b"", cluster_id)
        if not is_ours:
            self._refusing.add(attempt.address)
        self._uses_other_cluster = not is_ours and (is_rebuilding or self.is_replaced)
        if not is_rebuilding:
            self._failed.clear()  # Each member gets another attempt before the next foreign view.
        return is_ours or self._uses_other_cluster

    def learn(self, cluster_id: bytes, members: Sequence[str]) -> None:
        """A node of the broker's cluster has replied. One without a leader names no members."""
        if not members and cluster_id == self._known.cluster_id:
            members = self._known.members
        self._known = _StoredMembers(self.configured, cluster_id, tuple(members))
        self._failed.clear()

    def save(self) -> None:
        """Write the members to the data directory, if they have changed."""
        self._file.store(self._known)

    # --- Attempts ---------------------------------------------------------------------------------

    async def find(self, address: str) -> Route | None:
        """Return the route for a new channel. Raises OSError if the name has never resolved."""
        if self._book is None or not _has_host_name(address):
            return None
        return await self._book.find(host_of(address))

    def find_blocking(self, address: str) -> Route | None:
        """Return the route as `find` does, but block, for a thread without an event loop."""
        if self._book is None or not _has_host_name(address):
            return None
        return self._book.find_blocking(host_of(address))

    def attempt(
        self, destination: Destination, route: Route | None, *, reads_view: bool = True
    ) -> Attempt:
        """Decide whether the next request to this destination names the cluster."""
        if not (reads_view or self._uses_other_cluster):
            return Attempt(destination.address, route, self._known.cluster_id)
        is_cluster_gone = self._failed.issuperset(self.configured + self.learned)
        # the operator has configured a name, and not the IP addresses that it once had
        is_remembered = (
            route is not None and self._book is not None and not self._book.is_fresh(route)
        )
        accepts_any_cluster = is_cluster_gone and destination.is_configured and not is_remembered
        cluster_id = b"" if accepts_any_cluster else self._known.cluster_id
        return Attempt(destination.address, route, cluster_id)

    def on_reply(self, attempt: Attempt, leader: str = "") -> None:
        """A meta node has replied, if only with an error. The error may name the `leader`."""
        is_of_this_cluster = attempt.cluster_id == self._known.cluster_id
        if is_of_this_cluster:
            self._failed.clear()
            self._refusing.clear()
        if self._book is None or attempt.route is None:
            return
        if leader == attempt.address:
            # The request was meant for the leader, so another member has got its IP address.
            self._book.on_failed(attempt.route)
        elif is_of_this_cluster:
            self._book.on_worked(attempt.route)

    def on_no_reply(self, attempt: Attempt, *, is_refused: bool = False) -> None:
        """No meta node has replied, or one of another cluster has refused the request."""
        self._failed.add(attempt.address)
        if is_refused:
            self._refusing.add(attempt.address)
        else:
            self._refusing.discard(attempt.address)
        if self._book is not None and attempt.route is not None:
            self._book.on_failed(attempt.route)


class LeaderSearch:
    """Which node one client tries next. It stays with a node until a request to it fails."""

    def __init__(self, nodes: MetaNodes) -> None:
        self._nodes = nodes
        self.destination = Destination(nodes.configured[0])
        # the address of each kind that was tried last
        self._last_configured = self._last_learned = ""

    def move_on(self, failed: str, leader: str = "") -> None:
        """A request to the address `failed` has failed. Its error may name the `leader`."""
        if failed != self.destination.address:
            return  # a concurrent request has moved on already, and no node must be skipped
        configured, learned = self._nodes.configured, self._nodes.learned
        if leader and leader != failed:
            self.destination = self.destination._replace(address=leader)
            return
        if failed in configured:
            self._last_configured = failed
        elif failed in learned:
            self._last_learned = failed
        if learned and failed in configured:
            self._last_learned = _successor(self._last_learned, learned)
            self.destination = Destination(self._last_learned, is_configured=False)
        else:
            self._last_configured = _successor(self._last_configured, configured)
            self.destination = Destination(self._last_configured)


def _successor(address: str, addresses: Sequence[str]) -> str:
    """Return the next address in a ring, or the first one if `address` is not in it."""
    place = addresses.index(address) if address in addresses else -1
    return addresses[(place + 1) % len(addresses)]


def _has_host_name(address: str) -> bool:
    """False for an IP address, and for a target in gRPC's own syntax, such as `dns:///host:1`."""
    return bool(_is_name_and_port(address)) and not is_ip_address(host_of(address))
