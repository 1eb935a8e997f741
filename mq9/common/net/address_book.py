"""The IP addresses of the host names that a process of a cluster dials.

    async with book.dialing("meta2") as route:
        connection = await route.connect(open_connection)
        ...                      # the hello proves that the right process has answered
        book.on_worked(route)

Raft peers, links between brokers and a broker's meta clients all get their addresses here, so
that the name server is needed only to learn of a change (docs/design/cluster.md#addresses):

1. Each attempt to connect asks the name server, but waits only `LOOKUP_WAIT_S` for it.
2. An answer with addresses replaces the previous one, however late it comes. Silence and errors
   change nothing, and neither does "no such name": a name server that has lost its data says that.
3. If the answer does not work, and an earlier answer did, then attempts also try the earlier one.

An old address can belong to another process by now. So a caller must check who has answered.
"""

import asyncio
import ipaddress
import logging
import math
import socket
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Collection
from concurrent.futures import Future
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from mq9.common.config.limits import EARLIER_ADDRESS_PAUSE_S, LOOKUP_FRESH_S, LOOKUP_WAIT_S
from mq9.common.files.cache_file import CacheFile

log = logging.getLogger("mq9.cluster")


ADDRESSES_FILE: Final = "addresses.json"  # in the data directory
SAVE_S: Final = 0.5  # how often the owner of a book calls `save`

Ips = tuple[str, ...]
OnResult = Callable[[Ips | OSError], None]
# Begins the look-up of a host name and returns at once. Any thread may deliver the result.
Resolver = Callable[[str, OnResult], None]


def resolve_on_thread(host: str, on_result: OnResult) -> None:
    """Ask the resolver of the system, on a new thread.

    Nothing can interrupt `getaddrinfo`, which blocks for ten seconds or more if the name server is
    silent. In a pool, such calls would delay other work, and the process could not end before
    they return. A daemon thread does neither.
    """

    def resolve() -> None:
        try:
            found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
        except OSError as failure:
            on_result(failure)
        except ValueError as failure:  # for example, a label of the name is too long
            on_result(socket.gaierror(socket.EAI_NONAME, str(failure)))
        else:
            # unlike the first field of a socket address, this text includes an IPv6 scope
            flags = socket.NI_NUMERICHOST | socket.NI_NUMERICSERV
            ips = (socket.getnameinfo(address, flags)[0] for *_, address in found)
            on_result(tuple(dict.fromkeys(ips)))

    try:
        threading.Thread(target=resolve, name="mq9-lookup", daemon=True).start()
    except RuntimeError as failure:  # the system allows no further thread
        on_result(OSError(str(failure)))


def is_ip_address(host: str) -> bool:
    """Whether a host needs no look-up."""
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


def host_of(address: str) -> str:
    """The host in `host:port`, without the brackets of an IPv6 address."""
    return address.rpartition(":")[0].strip("[]")


class Route(NamedTuple):
    """The IP addresses that one attempt to reach a host tries, in this order."""

    host: str
    ips: Ips

    async def connect[T](self, connect_to_ip: Callable[[str], Awaitable[T]]) -> T:
        """The connection to the first address that accepts one. Raises the last OSError."""
        *others, last = self.ips
        for ip in others:
            with suppress(OSError):
                return await connect_to_ip(ip)
        return await connect_to_ip(last)


class Lookup(NamedTuple):
    """One question to the name server."""

    began_s: float
    ended: Future[None]


class _StoredName(msgspec.Struct, frozen=True):
    """What the file keeps about a host name; see `_HostRecord`."""

    answer: Ips
    worked: Ips

    def __post_init__(self) -> None:
        if not (self.answer and self.worked and all(map(is_ip_address, self.answer + self.worked))):
            raise ValueError("a name needs IP addresses")


@dataclass(slots=True)
class _HostRecord:
    """What is known about one host name."""

    answer: Ips = ()  # the latest answer that had addresses
    answered_s: float = -math.inf
    has_answer_failed: bool = False
    # the latest answer with which the right process was reached; until then, the first answer
    worked: Ips = ()
    worked_failed_s: float = -math.inf
    failed_attempts: int = 0
    lookup: Lookup | None = None  # the latest one
    lookup_error: OSError | None = None  # of the latest look-up that has ended


class AddressBook:
    """The host names of one process. Any thread may use the book, but only one may call `save`."""

    def __init__(
        self,
        directory: Path | None = None,
        resolver: Resolver = resolve_on_thread,
        now_s: Callable[[], float] = time.monotonic,
    ) -> None:
        """`directory` keeps the addresses for the next start of the process."""
        self._resolver = resolver
        self._now_s = now_s
        self._lock = threading.Lock()
        path = directory / ADDRESSES_FILE if directory is not None else None
        self._file = CacheFile(path, dict[str, _StoredName], {})
        self._names = {
            host: _HostRecord(answer=stored.answer, worked=stored.worked)
            for host, stored in self._file.value.items()
        }

    # --- Attempts to connect ----------------------------------------------------------------------

    @asynccontextmanager
    async def dialing(self, host: str) -> AsyncIterator[Route]:
        """The route for a connection that lasts as long as the block. Raises as `route` does."""
        route = await self.find(host)
        try:
            yield route
        finally:
            self.on_failed(route)

    async def find(self, host: str) -> Route:
        """Ask the name server, wait a moment for it, and return `route`."""
        ended, wait_s = self.ask(host)
        if wait_s > 0:
            with suppress(TimeoutError):
                async with asyncio.timeout(wait_s):
                    await asyncio.wrap_future(ended)
        return self.route(host)

    def find_blocking(self, host: str) -> Route:
        """Look up a host like `find`, but block, for a thread without an event loop."""
        ended, wait_s = self.ask(host)
        with suppress(TimeoutError):
            ended.result(wait_s)
        return self.route(host)

    def ask(self, host: str) -> tuple[Future[None], float]:
        """Look the name up. Returns the end of the look-up, and the seconds to wait for it."""
        lookup = self._look_up(host, unless_within_s=LOOKUP_WAIT_S)
        if lookup is None:
            return Future(), 0.0
        left_s = lookup.began_s + LOOKUP_WAIT_S - self._now_s()
        return lookup.ended, 0.0 if lookup.ended.done() else max(left_s, 0.0)

    def route(self, host: str) -> Route:
        """The addresses for the next attempt. Raises OSError if the name has never had one."""
        if is_ip_address(host):
            return Route(host, (host,))
        with self._lock:
            name = self._names.get(host, _HostRecord())
            ips = name.worked if self._prefers_earlier_answer(name) else name.answer
            if not ips and name.lookup_error is not None:
                raise socket.gaierror(*name.lookup_error.args)
            if not ips:
                raise TimeoutError(f"the name server has not answered for {host} yet")
            # An address that drops packets uses up a whole attempt, so each gets to be the first.
            first = name.failed_attempts % len(ips)
            return Route(host, ips[first:] + ips[:first])

    def _prefers_earlier_answer(self, name: _HostRecord) -> bool:
        """Return whether to try the address that last worked instead of the latest answer.

        If the latest answer fails, the name server is wrong, or the moved host does not listen yet.

        In the second case, the earlier address may drop packets, and the attempt lasts until its
        timeout. So this address pauses after a failure, and most attempts go to the new one.
        """
        is_paused = self._now_s() < name.worked_failed_s + EARLIER_ADDRESS_PAUSE_S
        return name.has_answer_failed and not is_paused

    def on_worked(self, route: Route) -> None:
        """Record that the expected process has answered on this route."""
        with self._lock:
            name = self._names.get(route.host)
            if name is not None and set(route.ips) == set(name.answer):
                name.worked, name.has_answer_failed = name.answer, False

    def on_failed(self, route: Route) -> None:
        """Record that the expected process did not answer on this route, or has disconnected."""
        with self._lock:
            name = self._names.get(route.host)
            if name is None:
                return
            name.failed_attempts += 1
            if set(route.ips) == set(name.answer):
                name.has_answer_failed = True
            if set(route.ips) == set(name.worked):
                name.worked_failed_s = self._now_s()

    def is_fresh(self, route: Route) -> bool:
        """Whether the route is what the name server says at present, and not only a memory."""
        if is_ip_address(route.host):
            return True
        with self._lock:
            name = self._names.get(route.host, _HostRecord())
            is_recent = self._now_s() < name.answered_s + LOOKUP_FRESH_S
            return is_recent and set(route.ips) == set(name.answer)

    # --- Upkeep -----------------------------------------------------------------------------------

    def refresh(self, host: str) -> None:
        """Keep the addresses of a host up to date that this process does not dial at present."""
        self._look_up(host, unless_within_s=LOOKUP_FRESH_S)

    def keep_only(self, hosts: Collection[str]) -> None:
        """Forget all other names, except those that somebody is trying to reach."""
        with self._lock:
            self._names = {
                host: name
                for host, name in self._names.items()
                if host in hosts or self._has_lookup(name, within_s=LOOKUP_FRESH_S)
            }

    def save(self) -> None:
        """Write the addresses to the data directory, if they have changed."""
        with self._lock:
            stored = {
                host: _StoredName(name.answer, name.worked)
                for host, name in self._names.items()
                if name.answer
            }
        self._file.store(stored)

    # --- Look-ups ---------------------------------------------------------------------------------

    def _look_up(self, host: str, *, unless_within_s: float) -> Lookup | None:
        """Begin a look-up, or return one that runs or has begun recently. None for an IP address.

        A name has one look-up at a time, so a silent name server costs one thread for each name.
        """
        if is_ip_address(host):
            return None
        with self._lock:
            name = self._names.setdefault(host, _HostRecord())
            if self._has_lookup(name, within_s=unless_within_s):
                return name.lookup
            lookup = name.lookup = Lookup(self._now_s(), Future())
            # from here on, a caller that stops waiting cannot cancel the future
            lookup.ended.set_running_or_notify_cancel()

        def on_result(result: Ips | OSError) -> None:
            if isinstance(result, OSError) and name.answer and name.lookup_error is None:
                log.warning("cannot look up %s, which keeps its last address: %s", host, result)
            self._store_result(name, result)
            lookup.ended.set_result(None)

        self._resolver(host, on_result)
        return lookup

    def _has_lookup(self, name: _HostRecord, *, within_s: float) -> bool:
        """Whether a look-up of the name runs, or has begun within this time."""
        if name.lookup is None:
            return False
        return not name.lookup.ended.done() or self._now_s() < name.lookup.began_s + within_s

    def _store_result(self, name: _HostRecord, result: Ips | OSError) -> None:
        with self._lock:
            if isinstance(result, OSError):
                name.lookup_error = result
                return
            name.lookup_error, name.answered_s = None, self._now_s()
            # many name servers shuffle their answers
            if set(result) != set(name.answer):
                name.answer, name.has_answer_failed = result, False
                name.worked = name.worked or result
