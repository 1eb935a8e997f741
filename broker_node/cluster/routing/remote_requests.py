"""Requests that other brokers forward to this one, because it serves their slot.

The other broker keeps each request until it gets a reply, also if the client gets none. No handler has to know this: when nothing
refers to a request any more, it cannot reply any more, and `RemoteRequestHandler.end_dropped` replies in its place.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from itertools import chain, count, groupby
from typing import TYPE_CHECKING, Final

from broker_node.base.dialect import Dialect
from broker_node.base.loops import SEND_REPLY
from broker_node.base.subjects import SEND_PREFIX
from broker_node.cluster.partitions import ServedPartitions
from broker_node.cluster.routing.envelopes import (
    ALIVE,
    ANSWER,
    DONE,
    MOVED,
    NOT_LEADER,
    PROBE,
    ROW_BYTES,
    RUN_BYTES_MAX,
    SENT_AWAY,
    Forward,
    Reply,
    read_forwards,
    split_run,
)
from broker_node.cluster.view import ClusterView, PeerLink
from broker_node.commands.forwardable import NO_SLOT, InternalRequest, NullClient
from broker_node.commands.handlers.msg_send import SendRun
from broker_node.commands.request import Request, id_owner
from broker_node.commands.table import COMMANDS
from broker_node.mailbox.writing.mixed_sends import Sender
from broker_node.partition import Partition
from broker_node.registry.clients import Presence
from mq9.access.principal import NO_ACTOR, Actor, Author, Principal
from mq9.errors import Mq9Error, UnavailableError, error
from mq9.features import SILENT_WORKERS
from mq9.nats.frames import Publish
from mq9.protocol.message import Fetched
from mq9.protocol.replies import stream_parts
from mq9.v1 import peer_pb2 as peer

if TYPE_CHECKING:
    from broker_node.broker import Broker

_SEND: Final = COMMANDS[b"MSG", b"SEND"]
_RUN_MAX: Final = 64  # rows in one call of `MixedSends.send`; the list is copied again after each row that it rejects
_STORED_BYTES: Final = Reply(0, payload=SEND_REPLY % (1 << 64)).size
FIRST_REMOTE_ID: Final = 1 << 48  # of clients of other brokers; clients of this broker are numbered from 1
remote_ids = count(FIRST_REMOTE_ID)

# A request between brokers: gets the slot, the payload and a function for the reply, or raises an Mq9Error.
InternalHandler = Callable[[int, bytes, Callable[[Mq9Error | None, bytes], None]], None]
_Dropped = deque[tuple[PeerLink, int, int]]  # requests that have ended without a reply: the link, the number and the slot


class RemoteClient(NullClient):
    """A client of another broker, as the owner of leases and waiting requests here."""

    def __init__(self, name: str, dialect: int) -> None:
        super().__init__()
        self.id = next(remote_ids)
        self.name = name
        self.dialect = Dialect(dialect)
        self.partitions: set[Partition] = set()  # where it may wait or have leases


class RemoteRequest(Request):
    """A command of a `RemoteClient`. Its replies return over the link that the request arrived on."""

    __slots__ = ("_account", "_dropped", "_has_replied", "_known_dialect", "_link", "_number")

    is_remote = True

    def __init__(self, broker: Broker, link: PeerLink, client: RemoteClient, forward: Forward, dropped: _Dropped) -> None:
        super().__init__(broker, client, broker.route(forward.subject), forward.reply, forward.header, forward.payload)
        self.slot = forward.slot
        self.author = forward.author
        if forward.is_permitted:
            self.owner_hash = None
        self._account = forward.account
        self._link = link
        self._number = forward.request
        self._known_dialect = forward.dialect
        self._dropped = dropped
        self._has_replied = False

    def __del__(self) -> None:
        """The garbage collector can call this in any thread, and between the parts of another reply. So it sends nothing."""
        if not self._has_replied:
            self._dropped.append((self._link, self._number, self.slot))

    @property
    def account(self) -> Principal:
        return self._account  # and not that of a later request of this client

    def respond(self, payload: bytes, header: bytes = b"") -> None:
        """Send the reply to the broker of the client, which passes it on."""
        reply = self._new_reply()
        if self.reply_to:
            reply.header, reply.payload = header, payload
            if self._has_replied:  # brokers of feature level 1 publish the later parts of a stream to this subject
                reply.subject = self.reply_to
        else:
            reply.outcome, reply.payload = DONE, payload if self.command is _SEND else b""  # for the span of the request
        self._has_replied = True
        try:
            self._link.send_row("replies", reply, reply.size)
        except Mq9Error as failure:  # the reply is larger than a message of the link may be
            self.reply_error(failure)

    def end(self) -> None:
        if not self._has_replied:
            self.reply_to = b""
            self.respond(b"")

    def _new_reply(self) -> Reply:
        if self.event is not None:
            self.add_event(self.event)
        reply = Reply(self._number)
        dialect = self.client.dialect
        if dialect != self._known_dialect:
            self._known_dialect = reply.dialect = dialect
        return reply

    def respond_messages(self, messages: list[Fetched], fence: str) -> None:
        if not self.partition.has_forwarded_runs():
            for header, payload in stream_parts(messages, fence):
                self.respond(payload, header)
        elif self.reply_to:
            start = size = 0
            for end, fetched in enumerate(messages, 1):
                size += 2 * ROW_BYTES + len(fence) + sum(map(len, fetched.message[2:]))
                if size > RUN_BYTES_MAX or end == len(messages):
                    reply = self._new_reply()
                    reply.messages, reply.fence = messages[start:end], fence
                    self._link.send_row("replies", reply, size)
                    start, size = end, 0

    def push_messages(self, messages: list[Fetched], fence: str) -> int:
        """The broker of the client pushes them: see relayed_windows.py."""
        self.respond_messages(messages, fence)
        self.respond(b"", b"NATS/1.0 204\r\nmq9-count: %d\r\n\r\n" % len(messages))
        return len(messages)

    def is_ready(self) -> bool:
        return True

    def reply_moved(self) -> None:
        """Let the broker of the client send the request to the next leader of the slot."""
        self._has_replied = True
        self._link.send_row("replies", Reply(self._number, MOVED), ROW_BYTES)


class RemoteSends(SendRun):
    """Consecutive SENDs of a `RemoteClient` to one mailbox."""

    __slots__ = ("_broker", "_dropped", "_forwards", "_link")

    def __init__(self, broker: Broker, link: PeerLink, client: RemoteClient, forwards: list[Forward], dropped: _Dropped) -> None:
        route = broker.route(forwards[0].subject)
        if forwards[0].is_permitted:
            route = route._replace(owner_hash=None)
        super().__init__(broker, client, route, forwards[0].slot, 0.0)
        self.author = forwards[0].author
        self._broker = broker
        self._link = link
        self._forwards = forwards
        self._dropped = dropped

    def reply(self, run: list[Publish], first_id: int) -> None:
        self._link.send_row("replies", Reply(self._forwards[0].request, payload=b"%d" % first_id, stored=len(run)), ROW_BYTES)

    def requests(self, run: list[Publish]) -> Iterator[Request]:
        assert isinstance(self.client, RemoteClient)
        for forward in self._forwards[: len(run)]:
            yield RemoteRequest(self._broker, self._link, self.client, forward, self._dropped)


def client_error(partition: Partition | None, failure: Mq9Error) -> Mq9Error:
    """The error to reply with for a slot. `partition` is None if the slot is not served here any more."""
    if failure.code != "DATA_DAMAGED":
        return failure
    if partition is None:  # this broker has handed the slot over because of the damage
        return error("UNAVAILABLE", reason="the mailbox is moving to another broker")
    return partition.client_error(failure)


class RemoteRequestHandler:
    """Runs the requests of other brokers, and knows their clients.

    `internal` contains the handlers of requests between brokers.
    """

    def __init__(
        self, broker: Broker, view: ClusterView, partitions: ServedPartitions, internal: Mapping[bytes, InternalHandler]
    ) -> None:
        self._broker = broker
        self._view = view
        self._partitions = partitions
        self._internal = internal
        self._processed = 0
        self._clients: dict[PeerLink, dict[int, RemoteClient]] = {}
        self._dropped: _Dropped = deque()

    def on_forwards(self, link: PeerLink, forwards: Iterable[bytes]) -> None:
        """Another broker forwarded requests."""
        for sender, rows in groupby(chain.from_iterable(map(read_forwards, forwards)), self._plain_sender):
            if sender is not None:
                self._store_plain(link, list(rows), *sender)
                continue
            for row in rows:
                run = split_run(row)
                for forward in run[self._process_sends(link, run) :] if row.following else run:
                    self._process(link, forward)
        self.end_dropped()

    def return_forwards(self, link: PeerLink, forwards: Iterable[bytes]) -> None:
        """This broker has closed. Without a reply, the other one would not know that it may repeat these requests."""
        for row in chain.from_iterable(map(read_forwards, forwards)):
            for forward in split_run(row) if row.request else ():
                link.send_row("replies", Reply(forward.request, NOT_LEADER, epoch=forward.epoch), ROW_BYTES)

    def end_dropped(self) -> None:
        """Reply to the requests that have ended without a reply. If the slot has left, the next leader may get them."""
        while self._dropped:
            link, number, slot = self._dropped.popleft()
            link.send_row("replies", Reply(number, MOVED if self._partitions.get(slot) is None else DONE), ROW_BYTES)

    def _plain_sender(self, row: Forward) -> tuple[Author | None, Actor | None] | None:
        """The author and the actor of a row with one SEND that needs no check here. None for all other rows."""
        if row.following or not row.subject.startswith(SEND_PREFIX) or row.epoch > self._view.epoch(row.slot):
            return None
        checks = self._broker.access.checks
        if checks is not None and checks.line_for(self._broker.route(row.subject).argument) is not None:
            return None
        return row.author, row.actor

    def _store_plain(self, link: PeerLink, rows: list[Forward], author: Author | None, actor: Actor | None) -> None:
        """Store SENDs to any mailboxes, also of different clients. Only those with options or problems become requests."""
        sender = Sender(self._broker.routes.get, _SEND, id_owner(author), actor or NO_ACTOR)
        done = partial(self._on_plain_stored, link)
        position = 0
        while run := rows[position : position + _RUN_MAX]:
            count = self._partitions.mixed_sends.send(run, sender, done) if self._view.may_serve() else 0
            self._processed += count
            position += count
            if count < len(run):
                self._process(link, run[count])
                position += 1

    def _on_plain_stored(self, link: PeerLink, failure: Mq9Error | None, msg_ids: list[int], rows: list[Forward]) -> None:
        for position, forward in enumerate(rows):
            if failure is None:
                outcome, payload = ANSWER if forward.reply else DONE, SEND_REPLY % msg_ids[position]
                link.send_row("replies", Reply(forward.request, outcome, b"", b"", payload), _STORED_BYTES)
                continue
            client = RemoteClient(forward.client_name, forward.dialect)  # the real one may have disconnected
            client.actor = forward.actor or NO_ACTOR
            RemoteRequest(self._broker, link, client, forward, self._dropped).fail(failure)

    def _process_sends(self, link: PeerLink, run: list[Forward]) -> int:
        """Process the first SENDs of a client to one mailbox together. Returns how many."""
        first = run[0]
        partition = self._partitions.get(first.slot)
        if partition is None or first.epoch > self._view.epoch(first.slot):
            return 0
        client = self._client(link, first)
        client.actor = first.actor or NO_ACTOR
        client.partitions.add(partition)
        messages = [Publish(each.subject, each.reply, each.header, each.payload) for each in run]
        count = self._broker.process_run(RemoteSends(self._broker, link, client, run, self._dropped), partition, messages)
        self._processed += count
        return count

    def _process(self, link: PeerLink, forward: Forward) -> None:
        internal = self._internal.get(forward.subject)
        if internal is not None and forward.slot == NO_SLOT:
            self._run_internal(link, forward, internal)
            return
        if not forward.request:
            self._on_notice(self._client(link, forward), forward.subject)
            return
        partition = self._partitions.get(forward.slot)
        epoch = self._view.epoch(forward.slot)
        if partition is None or forward.epoch > epoch:
            link.send_row("replies", Reply(forward.request, NOT_LEADER, epoch=epoch), ROW_BYTES)
            return
        self._processed += 1
        if internal is not None:
            self._run_internal(link, forward, internal)
            return
        client = self._client(link, forward)
        client.account = forward.account
        client.actor = forward.actor or NO_ACTOR
        client.partitions.add(partition)
        self._broker.process(RemoteRequest(self._broker, link, client, forward, self._dropped))

    @staticmethod
    def _on_notice(client: RemoteClient, subject: bytes) -> None:
        """A row that is no request."""
        if subject == ALIVE:
            client.presence.on_life()
        elif subject == SENT_AWAY:
            client.presence.is_sent_away = True

    def _client(self, link: PeerLink, forward: Forward) -> RemoteClient:
        if not forward.client:
            return RemoteClient("", forward.dialect)
        clients = self._clients.setdefault(link, {})
        client = clients.get(forward.client)
        if client is None:
            client = clients[forward.client] = RemoteClient(forward.client_name, forward.dialect)
            client.presence = Presence(ping=partial(self._ping, link, forward.client))
        elif forward.dialect:
            client.dialect = Dialect(forward.dialect)
        return client

    def _ping(self, link: PeerLink, client_id: int) -> bool:
        """Let another broker ask its client for a sign of life. Returns whether this broker can do that."""
        if self._view.feature_level < SILENT_WORKERS:
            return False
        link.send_row("replies", Reply(client_id, PROBE), ROW_BYTES)
        return True

    def _run_internal(self, link: PeerLink, forward: Forward, handler: InternalHandler) -> None:
        def on_done(failure: Mq9Error | None, payload: bytes) -> None:
            reply = Reply(forward.request, payload=payload)
            if failure is not None:
                if forward.slot != NO_SLOT:
                    partition = self._partitions.get(forward.slot)
                    failure = client_error(partition, failure)
                    if partition is None and isinstance(failure, UnavailableError):
                        reply.outcome = MOVED
                reply.header, reply.payload = failure.code.encode(), failure.text.encode()
            link.send_row("replies", reply, reply.size)

        try:
            handler(forward.slot, forward.payload, on_done)
        except Mq9Error as failure:
            on_done(failure, b"")

    def run_local(self, request: InternalRequest) -> None:
        """Run a request of this broker to itself, because it serves the slot."""
        try:
            self._internal[request.subject](request.slot, request.payload, request.done)
        except Mq9Error as failure:
            request.done(client_error(self._partitions.get(request.slot), failure), b"")

    def on_gone(self, link: PeerLink, gone: Iterable[peer.ClientGone]) -> None:
        """Connections of clients of another broker closed, after they sent the requests of the same batch."""
        clients = self._clients.get(link, {})
        for each in gone:
            client = clients.pop(each.client, None)
            if client is not None:
                _release(client)

    def on_link_down(self, link: PeerLink) -> None:
        """Another broker's link closed: the leases of its clients are released."""
        for client in self._clients.pop(link, {}).values():
            client.presence.is_sent_away = True
            _release(client)

    def on_closing(self, partition: Partition) -> None:
        """Drop references to a partition that closes."""
        for clients in self._clients.values():
            for client in clients.values():
                client.partitions.discard(partition)

    def stats(self) -> dict[str, int]:
        """For monitoring."""
        return {"remote_clients": sum(map(len, self._clients.values())), "carried_out": self._processed}


def _release(client: RemoteClient) -> None:
    client.presence.close()
    for partition in client.partitions:
        if client.presence.is_sent_away:
            partition.fetcher.leases.detach(client.id)
        partition.on_disconnected(client.id)
