"""AGENT.WATCH and MAILBOX.WATCH: long polls that return a snapshot, and then the changes.

The broker keeps nothing between two requests of a client. The cursor says in which change log and
at which position the client is, and on which page of a snapshot. docs/design/watching.md has the
rules and their reasons.

The first page of a snapshot records the end of the log as the position of the cursor. After the
last page, the client gets all changes from that position on. A change during the snapshot can
therefore arrive twice, but is never lost. A page needs every slot exactly once. Otherwise the reply
is UNAVAILABLE, because a client would take a missing agent for a removed one.

A request without a visible change waits at the broker of its client, which looks at it four times a
second, and checks its grants again. A connection that moves or drains gets UNAVAILABLE for its
waiting requests, and repeats them.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from hashlib import blake2s
from typing import Final, Protocol

import msgspec
from msgspec.structs import replace

from broker_node.base.change_log import Change, ChangeLog
from broker_node.base.holdings import holds
from broker_node.base.scans import Scan, ScanQueue
from broker_node.commands.cursors import decode_cursor, encode_cursor
from broker_node.commands.gate import authorize
from broker_node.commands.request import Broker, Request
from mq9.common.base.clock import Clock
from mq9.common.base.shares import Shares
from mq9.common.config.bounds import internal_bound
from mq9.common.config.limits import FETCH_WAIT_MS_MAX, WATCH_PAGE_ITEMS, WATCHERS_MAX
from mq9.errors import Mq9Error, error
from mq9.protocol.replies import success
from mq9.protocol.requests import bounded, decode

# A request examines this many before others run.
_CHANGES_PER_STEP: Final = internal_bound("commands.watches.changes_per_step", 1000)
_ROWS_PER_STEP: Final = 16  # A step counts as this many rows in the queue of scans.

# It gets an error, or the members of a page and the position of the next one, empty at the end.
OnPage = Callable[[Mq9Error | None, Sequence[object], bytes], None]
# It gets an error, or the present states of changed members by name, with None for a removed one.
# Members that do not fit into the reply are missing, but never the first one.
OnStates = Callable[[Mq9Error | None, Mapping[str, object]], None]


class Watched(Protocol):
    """The part of the registry or of the directory that one request may see."""

    field: str  # The field of the reply that lists the members.
    log: ChangeLog

    @property
    def scope(self) -> object:
        """Everything that decides which members and fields the client sees."""

    def includes(self, name: str) -> bool:
        """Return whether the client may learn of a member with this name."""

    def read_page(self, after: bytes, done: OnPage) -> None:
        """Read one page of a snapshot."""

    def read_states(self, changes: list[Change], done: OnStates) -> None:
        """Read the members that have changed. No name occurs twice."""


# It gets the request and the full prefix of the names. Each step calls it, as grants can change.
OpenWatched = Callable[[Request, str], Watched]


class WatchRequest(msgspec.Struct, forbid_unknown_fields=True):
    """The body of both commands."""

    after: str | None = None
    prefix: str | None = None
    max_wait_ms: int | None = None


class _Cursor(msgspec.Struct, array_like=True, frozen=True):
    log_id: bytes = b""
    scope: bytes = b""  # A digest of `Watched.scope`.
    position: int = 0  # The first change that the client may not have yet.
    page: bytes = b""  # Where the snapshot continues; empty once the client has all of it.


@dataclass(slots=True, eq=False)
class _Watch:
    """A request that has no reply yet."""

    request: Request
    account: str  # It is kept here, because a connection forgets its account when it closes.
    open_watched: Callable[[], Watched]
    watched: Watched
    cursor: _Cursor
    deadline_s: float

    @property
    def is_up_to_date(self) -> bool:
        log = self.watched.log
        return (self.cursor.log_id, self.cursor.position) == (log.id, log.end)

    def reply(self, members: Sequence[object], removed: Sequence[str], **flags: bool) -> None:
        """Reply with these members and the cursor. The reply has only the flags that are true."""
        fields = {
            self.watched.field: members,
            "removed": [self.request.names.short(name) for name in removed],
            "cursor": encode_cursor(self.cursor),
        }
        self.request.respond(success(**fields, **{name: True for name in flags if flags[name]}))


_decoder: Final = msgspec.json.Decoder(WatchRequest)


@holds(for_clients="_waiting _places")
class Watches:
    """The watch requests of the clients of this broker."""

    def __init__(self, clock: Clock, scans: ScanQueue) -> None:
        self._clock = clock
        self._scans = scans
        self._waiting: dict[int, list[_Watch]] = {}  # The keys are the ids of the clients.
        self._places = Shares(WATCHERS_MAX)

    def begin(self, request: Request, open_watched: OpenWatched) -> None:
        """Reply to a request, at once or when something has changed. Raises INVALID_REQUEST."""
        body = decode(_decoder, request.payload)
        wait_ms = bounded("max_wait_ms", body.max_wait_ms, 0, 0, FETCH_WAIT_MS_MAX)
        prefix = request.names.full((body.prefix or "").strip()) or request.prefix
        open_for_request = partial(open_watched, request, prefix)
        watch = _Watch(
            request=request,
            account=request.account.name,
            open_watched=open_for_request,
            watched=open_for_request(),
            cursor=decode_cursor(body.after, _Cursor()),
            deadline_s=self._clock.monotonic_s() + wait_ms / 1000,
        )
        self._queue_for_serving(watch)

    def tick(self) -> None:
        """Continue the requests whose log has changed, or whose time is over."""
        now_s = self._clock.monotonic_s()
        due = [
            watch
            for watches in self._waiting.values()
            for watch in watches
            if now_s >= watch.deadline_s or not watch.is_up_to_date
        ]
        for watch in due:
            self._stop_waiting(watch)
        for watch in due:
            self._queue_for_serving(watch)

    def end_waits(self, client_id: int) -> None:
        """Reject the waiting requests of a client, which then repeats them."""
        for watch in self.drop(client_id):
            watch.request.reply_error(error("UNAVAILABLE", reason="the connection is ending"))

    def drop(self, client_id: int) -> list[_Watch]:
        """Remove and return the waiting requests of a client."""
        watches = list(self._waiting.get(client_id, ()))
        for watch in watches:
            self._stop_waiting(watch)
        return watches

    def close(self) -> None:
        """Reject all waiting requests."""
        for client_id in list(self._waiting):
            self.end_waits(client_id)

    def _queue_for_serving(self, watch: _Watch) -> None:
        """Serve a request as a scan, because one change can concern thousands of requests."""

        def serve() -> Scan:
            while not self._step(watch):
                yield _ROWS_PER_STEP
            yield _ROWS_PER_STEP

        request = watch.request
        if request.client.presence.is_connected:
            self._scans.run(request.client.id, serve(), request.fail, watch.account)

    def _step(self, watch: _Watch) -> bool:
        """Start the reply, or let the request wait. Returns False if it needs another step."""
        authorize(watch.request)
        watched = watch.watched = watch.open_watched()
        log, cursor, scope = watched.log, watch.cursor, _digest(watched.scope)
        log.is_watched = True
        needs_snapshot = cursor.scope != scope or not log.has(cursor.log_id, cursor.position)
        if needs_snapshot:
            watch.cursor = _Cursor(log.id, scope, log.end)
        if needs_snapshot or cursor.page:
            watched.read_page(watch.cursor.page, partial(_reply_with_page, watch))
            return True
        if _read_changes(watch):
            return True
        if not watch.is_up_to_date:
            return False
        self._wait(watch)
        return True

    def _wait(self, watch: _Watch) -> None:
        request = watch.request
        if self._clock.monotonic_s() >= watch.deadline_s:
            request.event = None  # An idle watch must not fill the audit log.
            watch.reply([], [])
        elif self._places.has_capacity(watch.account):
            self._places.add(watch.account)
            self._waiting.setdefault(request.client.id, []).append(watch)
        else:
            raise error("LIMIT_EXCEEDED", reason=f"{WATCHERS_MAX} watch requests are waiting")

    def _stop_waiting(self, watch: _Watch) -> None:
        client_id = watch.request.client.id
        self._places.add(watch.account, -1)
        self._waiting[client_id].remove(watch)
        if not self._waiting[client_id]:
            del self._waiting[client_id]


def announce_changed_agents(broker: Broker) -> None:
    """Add the latest changes of the agents that this broker leads to the logs of all brokers."""
    names = broker.registry.table.take_changed()
    broker.registry.log_changes(names)
    broker.cluster.announce_agents(names)


def _digest(scope: object) -> bytes:
    return blake2s(msgspec.msgpack.encode(scope, order="deterministic"), digest_size=8).digest()


def _reply_with_page(
    watch: _Watch, failure: Mq9Error | None, members: Sequence[object], next_page: bytes
) -> None:
    if failure is not None:
        watch.request.fail(failure)
        return
    is_first = not watch.cursor.page
    watch.cursor = replace(watch.cursor, page=next_page)
    watch.reply(members, [], snapshot=is_first, more=bool(next_page))


def _read_changes(watch: _Watch) -> bool:
    """Move the cursor over the next changes. Returns whether a reply with some has started."""
    watched, position = watch.watched, watch.cursor.position
    latest: dict[str, Change] = {}
    first_positions: dict[str, int] = {}
    for change in watched.log.read(position, _CHANGES_PER_STEP):
        if len(latest) == WATCH_PAGE_ITEMS:
            break
        if watched.includes(change.name):
            latest[change.name] = change
            first_positions.setdefault(change.name, position)
        position += 1
    watch.cursor = replace(watch.cursor, position=position)

    def on_states(failure: Mq9Error | None, states: Mapping[str, object]) -> None:
        if failure is not None:
            watch.request.fail(failure)
            return
        # The cursor returns to the first change of a member that did not fit into the reply.
        unread = [first for name, first in first_positions.items() if name not in states]
        watch.cursor = replace(watch.cursor, position=min(unread, default=position))
        removed = [name for name, state in states.items() if state is None]
        watch.reply([state for state in states.values() if state is not None], removed)

    if latest:
        watched.read_states(list(latest.values()), on_states)
    return bool(latest)
