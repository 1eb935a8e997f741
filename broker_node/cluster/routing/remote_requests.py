"""Runs the requests that other brokers forward to this one, because it serves their slot.

Every request gets a reply. The other broker keeps a request in flight until then (forwarder.py),
even if its client expects none. No handler has to know this: when nothing refers to a request any
more, it can no longer reply, so `RemoteRequest.__del__` notes it, and
`RemoteRequestHandler.end_dropped` replies in its place.

Most rows become a `RemoteRequest`, which the broker processes like a local one. Three shortcuts
save that object and the dispatch: consecutive rows with one SEND each (`_store_plain`), a row with
several SENDs (`_store_burst`), and the usual outcome of a window's message (`_acknowledge`).
Whatever a shortcut cannot handle takes the full path, in its original order.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from itertools import count, groupby
from typing import TYPE_CHECKING, Final, Protocol

from broker_node.access.rules.principal import NO_ACTOR, Actor, Author, Principal
from broker_node.access.searches import Lane
from broker_node.base.dialect import Dialect
from broker_node.base.holdings import holds
from broker_node.base.loops import SEND_REPLY
from broker_node.base.subjects import DONE_PREFIX, SEND_PREFIX
from broker_node.cluster.partitions import ServedPartitions
from broker_node.cluster.routing.envelopes import (
    ALIVE,
    ANSWER,
    BURST_BYTES_MAX,
    CONNECTED,
    DONE,
    MOVED,
    NOT_LEADER,
    PROBE,
    PUSHED,
    RETURNED,
    RETURNING,
    ROW_BYTES,
    SENT_AWAY,
    STOP_WINDOW,
    Forward,
    Reply,
    sends_in,
    split_burst,
)
from broker_node.cluster.view import ClusterView, PeerLink
from broker_node.commands.forwardable import NO_SLOT, InternalRequest, NullClient
from broker_node.commands.handlers.msg_send import SendBurst
from broker_node.commands.rejections import is_refusal
from broker_node.commands.request import Request, id_owner
from broker_node.commands.table import COMMANDS
from broker_node.commands.windows import acknowledge
from broker_node.mailbox.state.delivery import Holder
from broker_node.mailbox.writing.mixed_sends import BurstSender
from broker_node.mailbox.writing.screening import name_of_user
from broker_node.partitions.partition import Partition
from broker_node.registry.clients import Presence
from meta_service.api.v1 import peer_pb2 as peer
from mq9.common.config.bounds import internal_bound
from mq9.errors import Mq9Error, UnavailableError, error
from mq9.nats.frames import Publish
from mq9.protocol.message import Fetched

if TYPE_CHECKING:
    from broker_node.dispatch.broker import Broker

_SEND: Final = COMMANDS[b"MSG", b"SEND"]
# The rows in one call of `MixedSends.send`. The list is copied again after each rejected row.
_BURST_MAX: Final = internal_bound("cluster.remote_requests.burst", 64)
_STORED_BYTES: Final = Reply(0, payload=SEND_REPLY % (1 << 64)).size  # the largest reply to a SEND
_ID_BYTES: Final = 9  # of a message id in a row
# No client waits for the replies to acknowledgements, so all within this time share one batch.
_ACKS_WAIT_S: Final = 0.05
# Remote clients get ids from here on. The clients of this broker are numbered from 1.
FIRST_REMOTE_ID: Final = 1 << 48
remote_ids = count(FIRST_REMOTE_ID)

_OnReply = Callable[[Mq9Error | None, bytes], None]
# The handler of a request between brokers. It gets the slot, the payload and a function for the
# reply, and may raise an Mq9Error instead of calling that function.
InternalHandler = Callable[[int, bytes, _OnReply], None]
# The link, the number and the slot of each request that has ended without a reply.
_Dropped = deque[tuple[PeerLink, int, int]]


class RemoteClient(NullClient):
    """A client of another broker, as the owner of leases and waiting requests here."""

    def __init__(self, name: str, dialect: int) -> None:
        super().__init__()
        self.id = next(remote_ids)
        self.name = name
        self.dialect = Dialect(dialect)
        self.partitions: set[Partition] = set()  # where it may wait or have leases


class RemoteClientEvents(Protocol):
    """The beginning and the end of each `RemoteClient`; see lease_holders.py."""

    def on_remote_client(self, holder: Holder, client: RemoteClient) -> None: ...

    def on_introduced(self, holder: Holder, client: RemoteClient) -> None: ...

    def on_released(self, client: RemoteClient) -> None: ...


class RemoteRequest(Request):
    """A command of a `RemoteClient`. Its replies return over the link on which it arrived."""

    __slots__ = ("_account", "_dropped", "_has_replied", "_known_dialect", "_link", "_number")

    is_remote = True

    def __init__(
        self,
        broker: Broker,
        link: PeerLink,
        client: RemoteClient,
        forward: Forward,
        dropped: _Dropped,
    ) -> None:
        super().__init__(
            broker,
            client,
            broker.route(forward.subject),
            forward.reply,
            forward.header,
            forward.payload,
        )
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
        """Note a request that never replied.

        This must send nothing, because the garbage collector can call it in any thread, and
        between the parts of another reply.
        """
        if not self._has_replied:
            self._dropped.append((self._link, self._number, self.slot))

    @property
    def account(self) -> Principal:
        # `client.account` may already be that of a later request.
        return self._account

    def send_reply(self, payload: bytes, header: bytes) -> None:
        """Send the reply to the broker of the client, which passes it on."""
        if self.arrival_s < self.broker.latency.slow_before_s:
            self.report_slow()
        reply = self._new_reply()
        if self.reply_to:
            reply.header, reply.payload = header, payload
        else:
            # The client expects no reply, but its broker needs the result of a SEND for the span.
            reply.outcome = DONE
            reply.payload = payload if self.command is _SEND else b""
        self._has_replied = True
        try:
            self._link.send_row("replies", reply, reply.size)
        except Mq9Error as failure:  # The reply is too large for the link.
            self.reply_error(failure)

    def end(self) -> None:
        """Tell the broker of the client that the request has succeeded without a reply."""
        if not self._has_replied:
            self.reply_to = b""
            self.respond(b"")

    def _new_reply(self) -> Reply:
        """Record the audit event, and return a reply that reports a change of the dialect."""
        if self.event is not None:
            self.add_event(self.event)
        reply = Reply(self._number)
        dialect = self.client.dialect
        if dialect != self._known_dialect:
            self._known_dialect = reply.dialect = dialect
        return reply

    def respond_messages(self, messages: list[Fetched], fence: str) -> None:
        if self.reply_to:
            self._send_messages(ANSWER, messages, fence)

    def _send_messages(self, outcome: int, messages: list[Fetched], fence: str) -> None:
        """Send fetched messages in rows of about BURST_BYTES_MAX."""
        overhead_bytes = 2 * ROW_BYTES + len(fence)  # of each message
        total = len(messages)
        start = size = 0
        for end, fetched in enumerate(messages, 1):
            size += overhead_bytes + sum(map(len, fetched.message[2:]))
            if size > BURST_BYTES_MAX or end == total:
                reply = self._new_reply()
                reply.outcome, reply.messages, reply.fence = outcome, messages[start:end], fence
                self._link.send_row("replies", reply, size)
                start, size = end, 0

    def push_messages(self, messages: list[Fetched], fence: str) -> int:
        """Send messages of a window to the broker of the client: see relayed_windows.py."""
        self._send_messages(PUSHED, messages, fence)
        return len(messages)

    def is_ready(self) -> bool:
        """Return True: the broker of the client sends STOP_WINDOW if the client is slow."""
        return True

    def reply_not_leader(
        self, epoch: int, begin_returning: Callable[[PeerLink, int], None]
    ) -> None:
        """Return a request that has changed nothing, so that it keeps its place."""
        self._has_replied = True
        begin_returning(self._link, self.slot)
        self._link.send_row("replies", Reply(self._number, NOT_LEADER, epoch=epoch), ROW_BYTES)

    def reply_moved(self) -> None:
        """Let the broker of the client send the request to the next leader of the slot."""
        self._has_replied = True
        self._link.send_row("replies", Reply(self._number, MOVED), ROW_BYTES)


class RemoteSends(SendBurst):
    """Consecutive SENDs of a `RemoteClient` to one mailbox."""

    __slots__ = ("_broker", "_dropped", "_link", "_row")

    # A row is one step, so the rest of a shorter batch would only take the slower full path.
    admitted_max = None

    def __init__(
        self, broker: Broker, link: PeerLink, client: RemoteClient, row: Forward, dropped: _Dropped
    ) -> None:
        super().__init__(broker, client, broker.route(row.subject), row.slot, 0.0)
        self.author = row.author
        self._broker = broker
        self._link = link
        self._row = row
        self._dropped = dropped

    def reply(self, burst: list[Publish], first_id: int) -> None:
        self._link.send_row(
            "replies",
            Reply(self._row.request, payload=b"%d" % first_id, stored=len(burst)),
            ROW_BYTES,
        )

    def requests(self, burst: list[Publish]) -> Iterator[Request]:
        assert isinstance(self.client, RemoteClient)
        for forward in split_burst(self._row, lambda _: self.slot)[: len(burst)]:
            yield RemoteRequest(self._broker, self._link, self.client, forward, self._dropped)


def client_error(partition: Partition | None, failure: Mq9Error) -> Mq9Error:
    """Return the error that a client gets for a failure in a slot.

    `partition` is None if the slot is not served here any more.
    """
    if failure.code != "DATA_DAMAGED":
        return failure
    if partition is None:  # This broker has handed the slot over because of the corruption.
        return error("UNAVAILABLE", reason="the mailbox is moving to another broker")
    return partition.client_error(failure)


@holds(for_requests="_dropped _acknowledged _returning", for_clients="_clients")
class RemoteRequestHandler:
    """Runs the requests of other brokers, and knows their clients.

    `internal` contains the handlers of requests between brokers.
    """

    def __init__(
        self,
        broker: Broker,
        view: ClusterView,
        partitions: ServedPartitions,
        internal: Mapping[bytes, InternalHandler],
        events: RemoteClientEvents,
    ) -> None:
        self._events = events
        self._broker = broker
        self._view = view
        self._partitions = partitions
        self._internal = internal
        self._processed = 0
        # By link, and by the id that the client has on its own broker.
        self._clients: dict[PeerLink, dict[int, RemoteClient]] = {}
        self._dropped: _Dropped = deque()
        # The link and the number of each acknowledgement whose reply waits for _ACKS_WAIT_S.
        self._acknowledged: list[tuple[PeerLink, int]] = []
        # The links and slots whose requests are all returned: see "Order" in forwarder.py.
        self._returning: set[tuple[PeerLink, int]] = set()

    def on_forwards(self, link: PeerLink, rows: Iterable[Forward]) -> None:
        """Process the rows that another broker has forwarded, in their order."""
        self._on_rows(link, rows)
        self.end_dropped()

    def _on_rows(self, link: PeerLink, all_rows: Iterable[Forward]) -> None:
        for sender, rows in groupby(all_rows, self._plain_sender):
            if sender is not None:
                self._store_plain(link, list(rows), *sender)
                continue
            for row in rows:
                if not row.following:
                    self._process(link, row)
                    continue
                stored = self._store_burst(link, row)
                if stored < 1 + len(row.following):
                    self._on_rows(link, self._split(row)[stored:])

    def _split(self, row: Forward) -> list[Forward]:
        """Return one row for each request in `row`, with the slot of its own mailbox."""
        return split_burst(row, self._slot_of)

    def _slot_of(self, subject: bytes) -> int:
        slot, _ = self._broker.find_partition(self._broker.route(subject).argument)
        return slot

    def return_forwards(self, link: PeerLink, rows: Iterable[Forward]) -> None:
        """Return requests unprocessed, because this broker has closed.

        Without this reply, the other broker would not know that it may repeat them.
        """
        for row in rows:
            if not row.request:
                continue  # A notice gets no reply.
            for forward in self._split(row):
                reply = Reply(forward.request, NOT_LEADER, epoch=forward.epoch)
                link.send_row("replies", reply, ROW_BYTES)

    def return_request(self, request: RemoteRequest) -> None:
        """Return a request whose slot has left while it waited for the content policy."""
        request.reply_not_leader(self._view.epoch(request.slot), self._begin_returning)

    def end_dropped(self) -> None:
        """Reply to the requests that have ended without a reply.

        If the slot of such a request has left, MOVED lets its next leader get the request.
        """
        while self._dropped:
            link, number, slot = self._dropped.popleft()
            outcome = MOVED if self._partitions.get(slot) is None else DONE
            link.send_row("replies", Reply(number, outcome), ROW_BYTES)

    def _plain_sender(self, row: Forward) -> tuple[Author | None, Actor | None] | None:
        """Return the author and the actor of a row that `_store_plain` can take, otherwise None."""
        if row.following or not row.subject.startswith(SEND_PREFIX):
            return None
        if row.epoch > self._view.epoch(row.slot) or self._has_checks(row):
            return None
        return row.author, row.actor

    def _has_checks(self, row: Forward) -> bool:
        """Return whether the content policy has a line or a queue for a mailbox in a row."""
        checks, lanes = self._broker.access.checks, self._broker.access.searches.lanes
        if checks is None and not lanes:
            return False
        addresses = [self._broker.route(each).argument for each in (row.subject, *row.subjects)]
        has_line = checks is not None and any(map(checks.line_for, addresses))
        return has_line or any(Lane(name_of_user(row.author), each) in lanes for each in addresses)

    def _store_plain(
        self, link: PeerLink, rows: list[Forward], author: Author | None, actor: Actor | None
    ) -> None:
        """Store rows with one SEND each, to any mailboxes and of any clients, in bursts.

        Only a SEND with options or with a problem becomes a request.
        """
        sender = BurstSender(self._broker.routes.get, _SEND, id_owner(author), actor or NO_ACTOR)
        done = partial(self._on_plain_stored, link)
        position = 0
        while burst := rows[position : position + _BURST_MAX]:
            may_store = self._view.may_serve() and not self._returning
            count = self._partitions.mixed_sends.send(burst, sender, done) if may_store else 0
            self._processed += count
            position += count
            if count < len(burst):
                self._process(link, burst[count])
                position += 1

    def _on_plain_stored(
        self, link: PeerLink, failure: Mq9Error | None, msg_ids: list[int], rows: list[Forward]
    ) -> None:
        """Reply to each of the rows that were stored together."""
        for position, forward in enumerate(rows):
            if failure is None:
                outcome = ANSWER if forward.reply else DONE
                payload = SEND_REPLY % msg_ids[position]
                link.send_row(
                    "replies", Reply(forward.request, outcome, b"", b"", payload), _STORED_BYTES
                )
                continue
            # The real client may have disconnected, and `_client` would remember it again.
            client = RemoteClient(forward.client_name, forward.dialect)
            client.actor = forward.actor or NO_ACTOR
            RemoteRequest(self._broker, link, client, forward, self._dropped).fail(failure)

    def _store_burst(self, link: PeerLink, row: Forward) -> int:
        """Store the leading SENDs of a row together, and return how many."""
        partition = self._partitions.get(row.slot)
        if partition is None or self._returning or row.epoch > self._view.epoch(row.slot):
            return 0
        if not row.subjects:  # All SENDs go to one mailbox.
            client = self._client(link, row)
            client.actor = row.actor or NO_ACTOR
            count = self._broker.process_burst(
                RemoteSends(self._broker, link, client, row, self._dropped),
                partition,
                sends_in(row),
            )
        elif self._has_checks(row):
            return 0
        else:
            sender = BurstSender(
                self._broker.routes.get, _SEND, id_owner(row.author), row.actor or NO_ACTOR
            )
            count = self._partitions.mixed_sends.send_part(
                sends_in(row), sender, partial(self._on_burst_stored, link, row)
            )
        self._processed += count
        return count

    def _on_burst_stored(
        self,
        link: PeerLink,
        row: Forward,
        failure: Mq9Error | None,
        msg_ids: list[int],
        burst: list[Publish],
    ) -> None:
        if failure is None:
            link.send_row(
                "replies",
                Reply(row.request, stored=len(burst), msg_ids=msg_ids),
                ROW_BYTES + _ID_BYTES * len(burst),
            )
        else:
            self._on_plain_stored(link, failure, [], self._split(row)[: len(burst)])

    def _process(self, link: PeerLink, forward: Forward) -> None:
        """Process a row with one request or notice, or return the request to its broker."""
        internal = self._internal.get(forward.subject)
        if internal is not None and forward.slot == NO_SLOT:
            self._run_internal(link, forward, internal)
            return
        if not forward.request:
            self._on_notice(link, forward)
            return
        partition = self._partitions.get(forward.slot)
        epoch = self._view.epoch(forward.slot)
        # If the sender knows a higher epoch, the view of this broker is outdated.
        if partition is None or forward.epoch > epoch or (link, forward.slot) in self._returning:
            self._begin_returning(link, forward.slot)
            link.send_row("replies", Reply(forward.request, NOT_LEADER, epoch=epoch), ROW_BYTES)
            return
        self._processed += 1
        if internal is not None:
            self._run_internal(link, forward, internal)
            return
        client = self._client(link, forward)
        may_be_outcome = not forward.reply and not forward.header
        if may_be_outcome and self._acknowledge(link, client, forward):
            return
        client.account = forward.account
        client.actor = forward.actor or NO_ACTOR
        client.partitions.add(partition)
        self._broker.process(RemoteRequest(self._broker, link, client, forward, self._dropped))

    def _begin_returning(self, link: PeerLink, slot: int) -> None:
        """Announce that all requests of this link for a slot are returned until RETURNED."""
        if slot == NO_SLOT or (link, slot) in self._returning:
            return
        self._returning.add((link, slot))
        link.send_row("replies", Reply(0, subject=RETURNING, payload=b"%d" % slot), ROW_BYTES)

    def _acknowledge(self, link: PeerLink, client: RemoteClient, row: Forward) -> bool:
        """Process the usual outcome of a window's message. Return False for any other row.

        The row has passed the gate of the other broker.
        """
        if not row.subject.startswith(DONE_PREFIX):
            return False
        if not acknowledge(self._broker.cluster, client, row.subject, row.payload):
            return False
        if not self._acknowledged:
            self._broker.hooks.call_later(_ACKS_WAIT_S, self._end_acknowledged)
        self._acknowledged.append((link, row.request))
        return True

    def _end_acknowledged(self) -> None:
        for link, number in self._acknowledged:
            link.send_row("replies", Reply(number, DONE), ROW_BYTES)
        self._acknowledged.clear()

    def _on_notice(self, link: PeerLink, row: Forward) -> None:
        """Handle a row that is no request, but a notice about a slot or a client."""
        if row.subject == RETURNED:
            self._returning.discard((link, row.slot))
            echo = Reply(0, subject=RETURNED, payload=b"%d" % row.slot)
            link.send_row("replies", echo, ROW_BYTES)
            return
        if row.subject == CONNECTED:
            holder = Holder(link.node, int(row.payload), row.client)
            self._events.on_introduced(holder, self._client(link, row))
            return
        client = self._clients.get(link, {}).get(row.client)
        if client is None:
            return
        if row.subject == ALIVE:
            client.presence.on_life()
        elif row.subject == SENT_AWAY:
            client.presence.is_sent_away = True
        elif row.subject == STOP_WINDOW:
            partition = self._partitions.get(row.slot)
            if partition is not None:
                partition.fetcher.stop_window(client.id, row.reply)

    def _client(self, link: PeerLink, forward: Forward) -> RemoteClient:
        """Return the object that stands for the client of a row, and create it at its first use."""
        if not forward.client:  # No broker will report the end of this client, so it is not kept.
            return RemoteClient("", forward.dialect)
        clients = self._clients.get(link)
        if clients is None:
            clients = self._clients[link] = {}
        client = clients.get(forward.client)
        if client is None:
            client = clients[forward.client] = RemoteClient(forward.client_name, forward.dialect)
            client.presence = Presence(ping=partial(self._ping, link, forward.client))
            holder = Holder(link.node, link.incarnation, forward.client)
            self._events.on_remote_client(holder, client)
        elif forward.dialect and forward.dialect != client.dialect:
            # The comparison saves the slow look-up of an enum member for almost every request.
            client.dialect = Dialect(forward.dialect)
        return client

    def clients_of(self, node: str, client_id: int) -> list[RemoteClient]:
        """Return the objects that stand for a client of another broker: one for each link."""
        return [
            clients[client_id]
            for link, clients in self._clients.items()
            if link.node == node and client_id in clients
        ]

    def _ping(self, link: PeerLink, client_id: int) -> bool:
        """Have another broker ask its client for a sign of life. See `Presence`."""
        link.send_row("replies", Reply(client_id, PROBE), ROW_BYTES)
        return True

    def _run_internal(self, link: PeerLink, forward: Forward, handler: InternalHandler) -> None:
        """Run a request of the other broker itself. An error travels as its code and its text."""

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

        self._call(handler, forward.slot, forward.payload, on_done)

    def _call(self, handler: InternalHandler, slot: int, payload: bytes, done: _OnReply) -> None:
        """Run an internal handler. Its refusal is a read, because it may reach a client."""
        partition = self._partitions.get(slot)

        def on_done(failure: Mq9Error | None, reply: bytes) -> None:
            is_read = failure is not None and is_refusal(failure)
            if is_read and partition is not None and not partition.durable.commit.is_settled:
                partition.durable.commit.when_settled(lambda undone: done(undone or failure, reply))
            else:
                done(failure, reply)

        try:
            handler(slot, payload, on_done)
        except Mq9Error as failure:
            shown = (
                failure if slot == NO_SLOT else client_error(self._partitions.get(slot), failure)
            )
            on_done(shown, b"")
            failure.__traceback__ = None  # It would form a cycle with this frame.

    def run_local(self, request: InternalRequest) -> None:
        """Run a request of this broker to itself, because it serves the slot."""
        self._call(self._internal[request.subject], request.slot, request.payload, request.done)

    def on_gone(self, link: PeerLink, gone: Iterable[peer.ClientGone]) -> None:
        """Release remote clients whose connections have closed, after their last requests."""
        clients = self._clients.get(link, {})
        for each in gone:
            client = clients.pop(each.client, None)
            if client is not None:
                _release(client)
                self._events.on_released(client)

    def on_link_down(self, link: PeerLink) -> None:
        """Release all clients of a closed link, like clients that were sent to another broker."""
        self._returning = {each for each in self._returning if each[0] is not link}
        for client in self._clients.pop(link, {}).values():
            client.presence.is_sent_away = True
            _release(client)
            self._events.on_released(client)

    def on_closing(self, partition: Partition) -> None:
        """Forget a closing partition, and send the delayed replies: the broker may stop next."""
        self._end_acknowledged()
        for clients in self._clients.values():
            for client in clients.values():
                client.partitions.discard(partition)

    def stats(self) -> dict[str, int]:
        """Return the counters for monitoring."""
        return {
            "remote_clients": sum(map(len, self._clients.values())),
            "carried_out": self._processed,
        }


def _release(client: RemoteClient) -> None:
    """End the waiting requests and the ordinary leases of a client.

    If it was sent away, its lasting leases continue, and its worker gets time to return.
    """
    client.presence.close()
    for partition in client.partitions:
        if client.presence.is_sent_away:
            partition.fetcher.leases.detach(client.id)
        partition.on_disconnected(client.id)
