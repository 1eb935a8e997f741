"""The PROXY rows of one partition: what this cluster knows of its subtasks in other clusters.

Changes build on `latest`, which includes staged rows. Replies to clients come from `durable`. The
stored result of a subtask (its *outcome*) is charged to a quota of its peer.

Beyond this quota, the parent reads results from the peer. In the quota of the outbox, they could
block the subtasks that their parent needs to complete.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Final, NamedTuple

import msgspec

from broker_node.core import (
    Node,
    Partition,
    Table,
    TaskOpening,
    Timer,
    holds,
    verified_payload,
    with_checksum,
)
from broker_node.features.federation.peer import Peer
from broker_node.features.federation.rows import Kind, proxy_key, ranges
from mq9.common.base.shares import Shares
from mq9.common.config.bounds import internal_bound
from mq9.errors import Mq9Error, StorageError, error
from mq9.protocol.task_states import ENDED

_PAGE_ROWS: Final = internal_bound("federation.proxy_store.page_rows", 16)
_CHARGE_BYTES: Final = 1024  # Each outcome counts this much more, because its charge needs memory.
_WAITS_MAX: Final = 64  # for one proxy. Each run of its parent can leave one until its time ends.


class Proxy(msgspec.Struct, array_like=True):
    """A subtask in another cluster. Stored as a msgpack array: append fields with defaults."""

    opening: TaskOpening
    node: Node  # the latest state, as the ancestors get it
    round: int  # as in `Start`
    deadline_ms: int = 0
    has_arrived: bool = False  # The peer has reported in this round.
    cancel_reason: str | None = None  # If set, the peer has yet to report the end of the task.
    outcome: bytes = b""  # the peer's reply to TASK.GET for the ended task
    may_have_arrived: bool = False  # A link has taken the input. Set only with a deadline.

    @property
    def has_ended(self) -> bool:
        return self.node.state in ENDED

    @property
    def is_on_its_way(self) -> bool:
        return not (self.has_arrived or self.has_ended)


class _Charge(NamedTuple):
    """What the outcome in one proxy takes from the quota for its peer."""

    quota: Shares
    account: str
    size_bytes: int


@dataclass(slots=True, eq=False)
class _Change:
    """A staged row. A commit recognizes its own change by identity, and keeps a later one."""

    row: bytes | None  # None: a deletion


_proxies: Final = msgspec.msgpack.Decoder(Proxy)


@holds(for_requests="_staged")
class ProxyStore:
    """Reads and stages proxies, and wakes the requests that wait for their changes."""

    def __init__(self, partition: Partition, peers: Mapping[str, Peer]) -> None:
        self._peers = peers
        self._partition = partition
        self._backend = partition.durable
        self._staged: dict[bytes, _Change] = {}  # the latest change of each key
        # By key: the callback of each waiting request, with the timer that ends its wait.
        self._waits: dict[bytes, dict[Callable[[], object], Timer]] = {}
        self._charges: dict[bytes, _Charge] = {}  # by key
        self._is_closed = False
        partition.timers.at(partition.clock.monotonic_s(), self._charge_stored, self.pages())

    def latest(self, address: bytes, task: bytes) -> Proxy | None:
        """Return a proxy with the changes that are not durable yet."""
        key = proxy_key(self._backend, address, task)
        if key in self._staged:
            return self._decode(key, self._staged[key].row)
        return self.durable(address, task)

    def durable(self, address: bytes, task: bytes) -> Proxy | None:
        """Return a proxy as it is committed."""
        key = proxy_key(self._backend, address, task)
        return self._decode(key, self._backend.store.get(Table.PEER, key))

    def _decode(self, key: bytes, row: bytes | None) -> Proxy | None:
        """Decode a row. A corrupt one counts as missing, unless another broker will repair it."""
        try:
            return None if row is None else _proxies.decode(verified_payload(key, row))
        except StorageError as failure:
            self._partition.on_corruption(failure)
            if self._partition.has_intact_replica():
                raise
            return None

    def pages(self) -> Iterator[list[Proxy]]:
        """Yield all proxies without a staged change. The caller can pause between two pages."""
        for first, stop in ranges(self._backend.shard, Kind.PROXY):
            start = first
            while rows := self._backend.store.scan(Table.PEER, start, stop, _PAGE_ROWS):
                found = [self._decode(key, row) for key, row in rows if key not in self._staged]
                yield [each for each in found if each is not None]
                start = rows[-1][0] + b"\0"

    def put(self, proxy: Proxy) -> None:
        key = proxy_key(self._backend, proxy.node.address, proxy.node.task)
        row = with_checksum(key, msgspec.msgpack.encode(proxy))
        self._backend.commit.batch.put(Table.PEER, key, row)
        self._charge(key, proxy)
        self._await_commit(key, row)

    def delete(self, proxy: Proxy) -> None:
        key = proxy_key(self._backend, proxy.node.address, proxy.node.task)
        self._backend.commit.batch.delete(Table.PEER, key)
        self._charge(key, None)
        self._await_commit(key, None)

    def _await_commit(self, key: bytes, row: bytes | None) -> None:
        change = _Change(row)
        self._staged[key] = change
        self._backend.commit.then(self._on_committed, key, change)

    def _on_committed(self, failure: Mq9Error | None, key: bytes, change: _Change) -> None:
        """Wake the waiting requests. After a failure, charge the row that the store still has."""
        if self._staged.get(key) is change:
            del self._staged[key]
            if failure is not None and not self._is_closed:
                with suppress(StorageError):
                    self._charge(key, self._decode(key, self._backend.store.get(Table.PEER, key)))
        for done in list(self._waits.get(key, ())):
            self._wake(key, done)

    def wait(self, proxy: Proxy, until_s: float, done: Callable[[], object]) -> None:
        """Call `done` after the next commit that changes the proxy, or at this monotonic time."""
        key = proxy_key(self._backend, proxy.node.address, proxy.node.task)
        if len(self._waits.get(key, ())) >= _WAITS_MAX:
            raise error("UNAVAILABLE", reason="too many requests wait for this subtask, retry")
        timer = self._partition.timers.at(until_s, self._wake, key, done)
        self._waits.setdefault(key, {})[done] = timer

    def _wake(self, key: bytes, done: Callable[[], object]) -> None:
        self._waits[key].pop(done).cancel()
        if not self._waits[key]:
            del self._waits[key]
        done()

    def close(self) -> None:
        """End all waits and charges, because the partition closes."""
        self._is_closed = True
        for key in list(self._charges):
            self._charge(key, None)
        for key, waits in list(self._waits.items()):
            for done in list(waits):
                self._wake(key, done)

    # --- The quota for outcomes -------------------------------------------------------------------

    def has_capacity(self, proxy: Proxy, outcome: bytes) -> bool:
        """Whether a proxy may keep an outcome. Otherwise its parent reads that from the peer."""
        charge = self._charge_for(proxy, outcome)
        if charge is None or outcome == proxy.outcome:
            return True
        return charge.quota.has_capacity(charge.account, charge.size_bytes)

    def _charge_for(self, proxy: Proxy, outcome: bytes) -> _Charge | None:
        _, _, cluster = proxy.node.address.rpartition(b"@")
        peer = self._peers.get(cluster.decode())
        if peer is None or not outcome:
            return None
        author = proxy.opening.author
        account = "" if author is None else author.name
        return _Charge(peer.outcomes, account, len(outcome) + _CHARGE_BYTES)

    def _charge(self, key: bytes, proxy: Proxy | None) -> None:
        """Replace the charge for a row with that of its new content."""
        if old := self._charges.pop(key, None):
            old.quota.add(old.account, -old.size_bytes)
        if proxy is None or self._is_closed:
            return
        if new := self._charge_for(proxy, proxy.outcome):
            new.quota.add(new.account, new.size_bytes)
            self._charges[key] = new

    def _charge_stored(self, pages: Iterator[list[Proxy]]) -> None:
        """Charge the rows that the partition has opened with, one page in each step."""
        page = None
        with suppress(StorageError):
            page = next(pages, None)
        if page is None:
            return
        for proxy in page:
            self._charge(proxy_key(self._backend, proxy.node.address, proxy.node.task), proxy)
        self._partition.timers.at(self._partition.clock.monotonic_s(), self._charge_stored, pages)
