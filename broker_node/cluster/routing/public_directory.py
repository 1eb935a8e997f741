"""Lists of the public mailboxes of a cluster, one page at a time.

Every broker that leads slots sends the next public mailboxes of its slots, in the order of (slot,
storage, address). The merged page ends where the first of these lists stopped early, so no mailbox
is left out. The next page begins at that position, even if other brokers lead the slots by then.

A list without the mailboxes of some slot would be wrong without any sign of it. So such a request
is rejected, and the client can retry.
"""

import struct
from collections.abc import Callable, Generator
from copy import copy
from typing import Any, Final

import msgspec

from broker_node.base.scans import Scan, ScanQueue
from broker_node.cluster.partitions import ServedPartitions
from broker_node.cluster.routing.forwarder import Forwarder
from broker_node.cluster.view import ClusterView
from broker_node.commands.forwardable import InternalRequest
from broker_node.mailbox.listing import Listed, MailboxFilter, Page
from broker_node.mailbox.reports.search import find_mailboxes
from broker_node.storage.commit import Commit, when_all_settled
from mq9.errors import Mq9Error, StorageError, error

LIST_PUBLIC: Final = b"$mq9.IN.PUBLIC.LIST"
MISSED_PUBLIC: Final = b"$mq9.IN.PUBLIC.MISSED"
_SLOT: Final = struct.Struct(">H")

# The slot (u16), the storage (u8) and the key of the row after which a page begins. The slot alone
# means the beginning of that slot.
Position = bytes


class _PageRequest(msgspec.Struct, array_like=True):
    """A request for the public mailboxes of these slots, to the broker that leads them."""

    slots: list[int]
    after: Position
    prefix: bytes
    limit: int
    full: bool
    owner: int  # the connection
    account: str
    search: MailboxFilter | None


class _PageReply(msgspec.Struct, array_like=True):
    """The mailboxes of one broker. More may follow after `stopped`, unless that is empty."""

    mailboxes: list[tuple[Position, dict[str, Any]]]
    stopped: Position


_request: Final = msgspec.msgpack.Decoder(_PageRequest)
_reply: Final = msgspec.msgpack.Decoder(_PageReply)


class PublicMailboxLists:
    """Collects pages from all brokers, and replies to their requests."""

    def __init__(
        self,
        view: ClusterView,
        partitions: ServedPartitions,
        forwarder: Forwarder,
        scans: ScanQueue,
    ) -> None:
        self._scans = scans
        self._view = view
        self._partitions = partitions
        self._forwarder = forwarder

    def find(self, page: Page, done: Listed) -> None:
        """Find one page of the cluster's public mailboxes. `done` gets the page or an error."""
        if page.after and len(page.after) < _SLOT.size:
            done(error("INVALID_REQUEST", reason="after is not a `next` of this command"), [], b"")
            return
        first_slot = _SLOT.unpack_from(page.after)[0] if page.after else 0
        slots_by_leader: dict[str, list[int]] = {}
        for slot in range(first_slot, self._view.slots):
            slots_by_leader.setdefault(self._view.leader(slot), []).append(slot)
        if "" in slots_by_leader:
            reason = "some mailboxes have no broker at the moment"
            done(error("UNAVAILABLE", reason=reason), [], b"")
            return
        merge = _PageMerge(len(slots_by_leader), page.limit, done)
        for node, slots in slots_by_leader.items():
            search = copy(page.search)  # Each broker counts its own rows.
            request = _PageRequest(
                slots=slots,
                after=page.after,
                prefix=page.prefix,
                limit=page.limit,
                full=page.full,
                owner=page.owner,
                account=page.account,
                search=search,
            )
            if node == self._view.node:
                self._read(request, request.owner, merge.add)
            else:
                body = msgspec.msgpack.encode(request)
                self._forwarder.send_to_node(
                    node, InternalRequest(LIST_PUBLIC, body, merge.on_reply)
                )
        if not slots_by_leader:  # The position is beyond the last slot.
            done(None, [], b"")

    def on_request(
        self, _slot: int, body: bytes, done: Callable[[Mq9Error | None, bytes], None]
    ) -> None:
        """Reply to another broker with the public mailboxes of this one."""

        def on_read(failure: Mq9Error | None, reply: _PageReply | None) -> None:
            done(failure, msgspec.msgpack.encode(reply) if reply is not None else b"")

        request = _request.decode(body)
        # Scans run round-robin by connection. The negated id is no connection of this broker.
        self._read(request, -request.owner, on_read)

    def _read(
        self,
        request: _PageRequest,
        owner: int,
        done: Callable[[Mq9Error | None, _PageReply | None], None],
    ) -> None:
        """Read the mailboxes of this broker. `done` gets an error if some are unavailable."""

        def scan() -> Scan:
            commits: set[Commit] = set()
            reply = yield from self._find(request, commits)
            when_all_settled(commits, lambda failure: done(failure, None if failure else reply))

        self._scans.run(owner, scan(), lambda failure: done(failure, None), request.account)

    def _find(
        self, request: _PageRequest, commits: set[Commit]
    ) -> Generator[int, None, _PageReply]:
        """Scan the requested slots in order until the page is full, and note their `commits`."""
        found: list[tuple[Position, dict[str, Any]]] = []
        for slot in request.slots:
            partition = self._partitions.get(slot)
            if partition is None:
                raise error("UNAVAILABLE", reason="some mailboxes are moving to another broker")
            commits.add(partition.durable.commit)
            prefix = _SLOT.pack(slot)
            after = request.after[_SLOT.size :] if request.after.startswith(prefix) else b""
            if len(found) >= request.limit:
                return _PageReply(found, prefix + after)
            of_slot: list[tuple[bytes, dict[str, Any]]] = []
            try:
                page = Page(
                    after,
                    request.prefix,
                    request.limit - len(found),
                    request.full,
                    search=request.search,
                    slot=slot,
                )
                next_page = yield from find_mailboxes(partition, page, of_slot)
            except StorageError as failure:
                raise partition.client_error(failure) from failure
            found += [(prefix + position, mailbox) for position, mailbox in of_slot]
            if next_page:
                return _PageReply(found, prefix + next_page)
            yield 1
        return _PageReply(found, b"")


class _PageMerge:
    """The replies of all brokers, until the last one has arrived."""

    def __init__(self, count: int, limit: int, done: Listed) -> None:
        self._missing = count
        self._limit = limit
        self._done = done
        self._mailboxes: list[tuple[Position, dict[str, Any]]] = []
        self._stopped: list[Position] = []

    def on_reply(self, failure: Mq9Error | None, payload: bytes) -> None:
        self.add(failure, None if failure is not None else _reply.decode(payload))

    def add(self, failure: Mq9Error | None, reply: _PageReply | None) -> None:
        if self._missing <= 0:
            return  # Another broker has failed, and the request is rejected already.
        if reply is None:
            self._missing = 0
            self._done(failure, [], b"")
            return
        self._mailboxes += reply.mailboxes
        if reply.stopped:
            self._stopped.append(reply.stopped)
        self._missing -= 1
        if not self._missing:
            self._finish()

    def _finish(self) -> None:
        """Cut the merged list at the earliest position where a broker stopped, and at the limit."""
        end = min(self._stopped, default=b"")
        rows = sorted(self._mailboxes, key=lambda row: row[0])
        if end:
            rows = [row for row in rows if row[0] <= end]
        if len(rows) > self._limit:
            rows = rows[: self._limit]
            end = rows[-1][0]
        self._done(None, [mailbox for _, mailbox in rows], end)
