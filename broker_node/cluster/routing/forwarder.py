"""Sends requests to the brokers that serve their slots, and passes the replies on.

    request --> is the slot served here? --yes--> run it
                    | no
                    v
      is there a link to its leader? --yes--> in flight --reply--> done
                    | no                        |--NOT_LEADER--> pending
                    v                           |--MOVED, or the link breaks
                pending                               |--repeatable--> forward again
                    |                                 |--otherwise--> error: outcome unknown
                    |--new leader, or FORWARD_RETRY_S--> try again
                    |--FORWARD_WAIT_S--> error

A request can follow its slot from broker to broker. All attempts after the first one share one
deadline.

In flight. Each forwarded request gets a number, and one entry in the table of its link. The other
broker replies to every request (remote_requests.py), so the entry needs no timeout. It ends with
the first reply, with the link, or, for a long poll, with the connection of the client. The later
parts of a streamed reply follow the first one directly, so it is enough to remember the request
that was answered last on each link.

Pending. While no broker serves a slot, its requests wait in their order (pending.py). On each tick
of the retry timer, only the first one is sent, as a probe. The others follow when the leader has
answered the probe, or has not returned it by the next tick.

Order. The requests for a slot must reach its leader in the order of their arrival. But a leader
can open a slot while the requests that it has refused are still on their way back, and later ones
would overtake them. A handshake prevents this:

1. Before its first NOT_LEADER for a slot, the other broker sends RETURNING. From then on, it
   returns all requests for this slot, even if it opens the slot.
2. This broker stops sending them, and sends RETURNED behind the last one.
3. The other broker accepts requests again, and echoes RETURNED behind its last NOT_LEADER.
4. All returned requests are then pending, ahead of newer ones, and this broker may send them.
"""

from collections import defaultdict
from collections.abc import Callable, Container
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from broker_node.access.control import AccessControl
from broker_node.base.dialect import Dialect
from broker_node.base.holdings import holds
from broker_node.base.latency import Cause, Latency
from broker_node.base.loop_hooks import Cancellable, LoopHooks
from broker_node.base.loops import divide_sends
from broker_node.cluster.routing.envelopes import (
    ALIVE,
    ANSWER,
    BURST_BYTES_MAX,
    CONNECTED,
    MOVED,
    NOT_LEADER,
    PROBE,
    PUSHED,
    RETURNED,
    ROW_BYTES,
    SENT_AWAY,
    STOP_WINDOW,
    Forward,
    Reply,
)
from broker_node.cluster.routing.pending import PendingRequests
from broker_node.cluster.routing.relayed_windows import RelayedWindow, RelayedWindows
from broker_node.cluster.routing.send_rows import Origin, SendRow, origin_of, size_of
from broker_node.cluster.view import ClusterView, PeerLink
from broker_node.commands.feeds import FEED_FETCH
from broker_node.commands.forwardable import NO_SLOT, ClosedClient, Forwardable, InternalRequest
from broker_node.commands.handlers.msg_send import MixedSendBurst, SendBurst
from broker_node.commands.request import Request
from broker_node.pubsub.client import Client
from broker_node.registry.clients import Presence
from meta_service.api.shards import shard_of
from meta_service.api.v1 import meta_pb2 as meta
from meta_service.api.v1 import peer_pb2 as peer
from mq9.common.base.clock import Clock
from mq9.common.base.shares import Shares
from mq9.common.config.bounds import internal_bound
from mq9.common.config.limits import (
    FORWARD_RETRY_S,
    FORWARD_WAIT_S,
    FORWARDS_MAX,
    INTAKE_MESSAGE_BYTES,
)
from mq9.errors import Mq9Error, error
from mq9.nats.frames import Publish

# How long the broker's own requests wait if too few brokers run.
INTERNAL_WAIT_S: Final = 1.0
# From this many consecutive SENDs to one mailbox, a row of their own costs less than a mixed row.
_SAME_MAILBOX_MIN: Final = 8
# More bursts in one row would save nothing, and a rejected message is searched among them.
_ROW_BURSTS_MAX: Final = internal_bound("cluster.forwarder.row_bursts", 64)
# An ordinary long poll is smaller than this, even with the longest address.
_LONG_POLL_BYTES: Final = 1024
_BLOCKED_SLOT: Final = -1  # in place of a shard: `divide_sends` stops at a SEND for this slot
_NOT_SENT: Final = 0  # in place of the number of a request; numbers begin at 1


@dataclass(slots=True)
class _ClientForwards:
    """What the forwarder must clean up when one client disconnects."""

    account: str  # the account that its long polls count for
    presence: Presence
    links: set[PeerLink] = field(default_factory=set)  # to the brokers that know the client
    long_polls: dict[int, PeerLink] = field(default_factory=dict)  # by request number
    feeds: dict[int, PeerLink] = field(default_factory=dict)  # likewise; see `_is_feed_fetch`


_InFlight = Forwardable | SendRow


def _as_request(number: int, entry: _InFlight) -> Forwardable:
    """Return the request with this number. A SEND in a row becomes a request only here."""
    return entry.request(number) if isinstance(entry, SendRow) else entry


def _counted_bytes(request: Forwardable) -> int:
    """Return what a request in flight adds to `Forwarder.bytes`.

    An ordinary long poll takes only a place, and no bytes. Otherwise many waiting callers would
    stop the senders of this broker.
    """
    return max(0, request.size - _LONG_POLL_BYTES) if request.is_long_poll else request.size


def _waiting_bytes(request: Forwardable) -> int:
    """Return what `Forwarder.load_bytes` leaves out for a request that may only wait.

    Such a request is in flight, but causes no work on the other broker.
    """
    if request.is_long_poll:
        return _counted_bytes(request) + INTAKE_MESSAGE_BYTES
    return INTAKE_MESSAGE_BYTES if isinstance(request, InternalRequest) else 0


def _is_feed_fetch(request: Forwardable) -> bool:
    """Return whether the request reads a feed, and therefore counts for no limit here.

    An idle MQTT client has such a request in flight for months, and has only few of them.
    """
    return request.subject.startswith(FEED_FETCH)


def _is_abandoned(request: Forwardable) -> bool:
    """Return whether the request must be dropped because its client has disconnected."""
    return request.needs_client and not request.client.presence.is_connected


def _has_closed(client: Client) -> bool:
    """Return whether the client has an id, but no connection whose end is still to be reported.

    Such an id must not be forwarded: both brokers would remember the client for ever.
    """
    return client.id != 0 and not client.presence.is_connected


def _send_notice(
    link: PeerLink, client_id: int, subject: bytes, slot: int = NO_SLOT, reply: bytes = b""
) -> None:
    """Send a row that is no request, and gets no reply."""
    row = Forward(0, slot, 0, client_id, 0, subject, reply, b"", b"", "")
    link.send_row("forwards", row, ROW_BYTES + len(subject) + len(reply))


def _respond(request: Forwardable, reply: Reply) -> None:
    if reply.messages:
        assert isinstance(request, Request), "only clients fetch messages"
        request.respond_messages(reply.messages, reply.fence)
    else:
        request.respond(reply.payload, reply.header)


@holds(for_requests="_probes _returning _open_rows", for_clients="long_polls _clients parked")
class Forwarder:
    """Tracks the requests of this broker and its clients that other brokers process."""

    def __init__(
        self,
        view: ClusterView,
        clock: Clock,
        hooks: LoopHooks,
        run: Callable[[Forwardable], bool],
        latency: Latency,
        access: AccessControl,
    ) -> None:
        """`run` runs a request on this broker, and returns False if its slot is not served here."""
        self.windows = RelayedWindows(hooks, self.forward)
        self.forwarded = 0  # requests since the start
        self.in_flight = 0
        self.long_polls = Shares(FORWARDS_MAX)  # the long polls in flight, by account
        self.pending = PendingRequests()
        # The returned long polls of each client that is departing: see departures.py.
        self.parked: dict[int, list[Request]] = {}
        self._view = view
        self._access = access
        self._run = run
        self._clock = clock
        self._hooks = hooks
        self._latency = latency
        # One request of each link is timed, as a sample: its number, and when it was sent.
        self._timed: dict[PeerLink, tuple[int, float]] = {}
        self._bytes = 0  # of the requests in flight
        self._waiting_bytes = 0  # the sum of `_waiting_bytes` for the requests in flight
        self._last_number = 0
        # The requests in flight, by link and number. All SENDs of a row share one `SendRow`.
        self._requests: defaultdict[PeerLink, dict[int, _InFlight]] = defaultdict(dict)
        # The number and the request that was answered last on each link.
        self._answered: dict[PeerLink, tuple[int, Forwardable]] = {}
        self._clients: dict[int, _ClientForwards] = {}
        # By slot: the number of the request that tests whether the leader serves the slot.
        self._probes: dict[int, int] = {}
        # By slot: the link to the broker that is returning the requests of the slot.
        self._returning: dict[int, PeerLink] = {}
        # By shard: the row that collects the SENDs of this iteration of the event loop. They count
        # as in flight already. Later requests must not overtake them: see `_send_open_rows`.
        self._open_rows: dict[int, SendRow] = {}
        self._shards: list[int] = []  # for each slot, the first slot of its shard
        self._timer: Cancellable | None = None
        self._is_closed = False

    @property
    def bytes(self) -> int:
        """The size of the requests that are in flight or pending."""
        return self._bytes + self.pending.bytes

    @property
    def load_bytes(self) -> int:
        """The work that other brokers are doing for this one, for backpressure.

        Pending requests do not count, because they must not delay the requests for other slots.
        """
        return self._bytes + self.in_flight * INTAKE_MESSAGE_BYTES - self._waiting_bytes

    def _count_in_flight(self, request: Forwardable, change: int) -> None:
        """Add a request to the counters (`change` is 1), or remove it from them (-1)."""
        self.in_flight += change
        if request.is_long_poll or isinstance(request, InternalRequest):
            self._bytes += change * _counted_bytes(request)
            self._waiting_bytes += change * _waiting_bytes(request)
        else:
            # Any other request counts with its size. This saves three calls for each SEND or ACK.
            self._bytes += change * request.size

    # --- Sending ----------------------------------------------------------------------------------

    def forward(self, request: Forwardable) -> None:
        """Run a request here, send it to the leader of its slot, or let it wait for a leader."""
        if self._is_closed:
            request.reply_error(error("UNAVAILABLE", reason="the broker is stopping"))
        elif request.slot in self.pending:
            self._wait(request)  # It must not overtake the pending requests of its slot.
        else:
            try:
                if not self._run(request) and not self._send(request):
                    self._wait(request)
            except Mq9Error as failure:
                request.reply_error(failure)

    def forward_again(self, request: Forwardable) -> None:
        """Forward a repeatable request again, unless it has become pointless or must wait.

        Its link has closed, its slot has left the broker that had it, or it is a long poll that was
        ended for a move of its connection (departures.py).
        """
        if _is_abandoned(request):
            return
        presence = request.client.presence
        if _has_closed(request.client):
            if request.is_long_poll:
                return
            request.client = ClosedClient(request.client)

        if request.is_long_poll:
            if request.client.id in self.parked:
                assert isinstance(request, Request), "only clients wait"
                self.parked[request.client.id].append(request)
                return
            if presence.is_silent:
                # The next leader does not know that, and would give the client messages.
                presence.when_alive(request, partial(self.forward_again, request))
                return

        now_s = self._clock.monotonic_s()
        if request.is_long_poll:
            request.deadline_s = 0.0  # So far it has waited for messages, and not for a broker.
        elif not request.deadline_s:
            request.deadline_s = now_s + FORWARD_WAIT_S
        elif now_s >= request.deadline_s:
            reason = (
                "the mailbox moves from broker to broker; "
                "it is not known whether the request was processed, retry"
            )
            request.reply_error(error("UNAVAILABLE", reason=reason))
            return

        if isinstance(request, RelayedWindow):
            request.repeat()
        else:
            self.forward(request)

    def send_to_node(self, node: str, request: Forwardable) -> None:
        """Send a request to one broker, whatever it leads."""
        link = self._view.link(node)
        if link is None or self._is_closed:
            request.reply_error(
                error("UNAVAILABLE", reason=f"there is no connection to broker {node}")
            )
            return
        try:
            self._send_over(link, request)
        except Mq9Error as failure:
            request.reply_error(failure)

    def _link_to_leader(self, slot: int) -> PeerLink | None:
        """Return the link to the leader of a slot, or None if its requests cannot be sent now."""
        leader = self._view.leader(slot)
        if not leader or leader == self._view.node:
            return None
        if self._access.policy is not None and not self._view.is_recent():
            return None  # The leader trusts this broker's gate, which may have missed a revocation.
        link = self._view.link(leader)
        if link is None or link.is_congested or self._returning.get(slot) is link:
            return None
        return link

    def _send(self, request: Forwardable) -> int:
        """Send a request to the leader of its slot. Return its number, or _NOT_SENT."""
        link = self._link_to_leader(request.slot)
        return self._send_over(link, request) if link is not None else _NOT_SENT

    def forward_mixed(
        self, sends: MixedSendBurst, burst: list[Publish], served: Container[int]
    ) -> tuple[int, list[Publish], int]:
        """Add the leading SENDs of a burst to the open rows of their shards.

        The rows are sent after this iteration of the event loop. The method stops at the first
        SEND that needs the gate, must wait, or begins a burst to one mailbox.

        Return the number of messages before that SEND, those of them that were not forwarded, and
        one of the `served` slots among them (NO_SLOT if there is none).
        """
        if self._is_closed or self.in_flight + len(burst) > FORWARDS_MAX:
            return 0, [], NO_SLOT
        shards = self._shards
        if shards and (self.pending.bytes or self._returning):
            # A SEND must not overtake the requests that wait for its slot.
            shards = shards.copy()
            for slot in (*self.pending.slots(), *self._returning):
                shards[slot] = _BLOCKED_SLOT
        routes = sends.broker.known_routes(sends.client).get, sends.route.command
        origin = origin_of(sends)
        parts = divide_sends(burst, routes, shards, _SAME_MAILBOX_MIN, BURST_BYTES_MAX)

        here: list[Publish] = []
        without_link: list[Publish] = []
        slot_here = NO_SLOT
        count = sent_bytes = 0
        for shard, (slot, size, part) in parts.items():
            count += len(part)
            if shard in served:
                here += part
                slot_here = slot
            elif (row := self._open_row(shard, slot, origin)) is not None:
                sends.on_forwarded(len(part))
                row.bursts.append((sends, part))
                row.messages += part
                row.size += size
                sent_bytes += size
            else:
                without_link += part
        here += without_link
        if sent_bytes:
            self._count_sends(sends.client, count - len(here), sent_bytes)
        return count, here, slot_here

    def _open_row(self, shard: int, slot: int, origin: Origin) -> SendRow | None:
        """Return a row that can take more SENDs to a shard, or None without a link to its leader.

        If the open row is full or has another origin, it is sent, and a new one replaces it.
        """
        row = self._open_rows.get(shard)
        if (
            row is not None
            and row.origin == origin
            and row.size < BURST_BYTES_MAX
            and len(row.bursts) < _ROW_BURSTS_MAX
        ):
            return row
        link = self._link_to_leader(slot)
        if link is None:
            return None
        if row is not None:
            self._send_row(row, is_mixed=True)
        elif not self._open_rows:
            self._hooks.call_soon(self._send_open_rows)
        row = self._open_rows[shard] = SendRow(link, origin, slot)
        return row

    def _send_open_rows(self) -> None:
        """Send the collected SENDs. Call this before sending anything that must follow them."""
        while self._open_rows:
            self._send_row(self._open_rows.popitem()[1], is_mixed=True)

    def forward_sends(self, sends: SendBurst, burst: list[Publish]) -> int:
        """Forward consecutive SENDs to one mailbox in one row.

        Return how many were forwarded: all, or 0 if each of them must go through `forward`.
        """
        slot, count, size = sends.slot, len(burst), size_of(burst)
        if self._is_closed or slot in self.pending:
            return 0
        if self.in_flight + count > FORWARDS_MAX or size > BURST_BYTES_MAX:
            return 0
        link = self._link_to_leader(slot)
        if link is None:
            return 0
        self._send_open_rows()
        row = SendRow(link, origin_of(sends), slot, size, burst, [(sends, burst)])
        self._send_row(row, is_mixed=False)
        self._count_sends(sends.client, count, size)
        return count

    def _send_row(self, row: SendRow, *, is_mixed: bool) -> None:
        """Number the SENDs of a row consecutively, and queue the row on its link."""
        view, link, count = self._view, row.link, len(row.messages)
        row.number = self._last_number + 1
        self._last_number += count
        self._requests[link].update(dict.fromkeys(range(row.number, row.number + count), row))
        self._begin_timing(link, row.number)
        envelope = row.envelope(view.epoch(row.slot), is_mixed=is_mixed)
        link.send_row("forwards", envelope, row.size + ROW_BYTES * count)

    def _count_sends(self, client: Client, count: int, size: int) -> None:
        """Count the SENDs that a client has added to rows as in flight."""
        self.forwarded += count
        self.in_flight += count
        self._bytes += size
        if client.id and client.id not in self._clients and not _has_closed(client):
            self._add_client(client)

    def _add_client(self, client: Client) -> _ClientForwards:
        forwards = self._clients[client.id] = _ClientForwards(client.account.name, client.presence)
        return forwards

    def introduce(self, link: PeerLink, client: Client, incarnation: int) -> None:
        """Tell a leader that a client is connected, and later that it has gone."""
        forwards = self._clients.get(client.id) or self._add_client(client)
        forwards.links.add(link)
        payload = b"%d" % incarnation
        row = Forward(
            0, NO_SLOT, 0, client.id, client.dialect, CONNECTED, b"", b"", payload, client.name
        )
        link.send_row("forwards", row, 2 * ROW_BYTES + 4 * len(client.name))

    def _send_over(self, link: PeerLink, request: Forwardable) -> int:
        """Send one request over a link, and return its number.

        Raises LIMIT_EXCEEDED or PAYLOAD_TOO_LARGE. The request is then not in flight.
        """
        if _has_closed(request.client):
            request.client = ClosedClient(request.client)
        client, slot = request.client, request.slot
        is_long_poll = request.is_long_poll
        is_feed_fetch = _is_feed_fetch(request)
        takes_share = is_long_poll and client.id != 0 and not is_feed_fetch
        exceeds_share = takes_share and not self.long_polls.has_capacity(client.account.name)
        if self.in_flight >= FORWARDS_MAX or exceeds_share:
            raise error(
                "LIMIT_EXCEEDED", reason=f"{FORWARDS_MAX} requests on their way to other brokers"
            )

        if self._open_rows:
            self._send_open_rows()
        number = self._last_number = self._last_number + 1
        row = Forward(
            request=number,
            slot=slot,
            epoch=self._view.epoch(slot) if slot != NO_SLOT else 0,
            client=client.id,
            dialect=client.dialect,
            subject=request.subject,
            reply=request.reply_to,
            header=request.header,
            payload=request.payload,
            client_name=client.name,
            is_permitted=request.owner_hash is None,
            account=request.account,
            actor=request.actor,
            author=request.author,
        )
        # A character of the name takes up to four bytes.
        link.send_row("forwards", row, request.size + 4 * len(client.name) + ROW_BYTES)

        self._requests[link][number] = request
        if not is_long_poll and isinstance(request, Request):
            self._begin_timing(link, number)
        if not is_feed_fetch:
            self.forwarded += 1
            self._count_in_flight(request, 1)
        if not client.id:
            return number

        forwards = self._clients.get(client.id) or self._add_client(client)
        forwards.links.add(link)
        if is_feed_fetch:
            forwards.feeds[number] = link
        elif takes_share:
            forwards.long_polls[number] = link
            self.long_polls.add(forwards.account)
        return number

    def _begin_timing(self, link: PeerLink, number: int) -> None:
        """Time this request, unless another request of the link is being timed."""
        if link not in self._timed:
            self._timed[link] = number, self._clock.monotonic_s()

    def _end_timing(self, link: PeerLink) -> None:
        """Record how long the timed request of a link took.

        Call this before passing the reply on: the report of a slow reply may need the peer's time.
        """
        sent_s = self._timed.pop(link)[1]
        self._latency.add(Cause.FORWARD, sent_s, self._clock.monotonic_s(), link.node)

    # --- Waiting ----------------------------------------------------------------------------------

    def _wait(self, request: Forwardable, *, first: bool = False) -> None:
        """Make a request pending, or reject it if the queue of its slot is full."""
        if _is_abandoned(request):
            return
        if not request.deadline_s:
            request.deadline_s = self._clock.monotonic_s() + FORWARD_WAIT_S
        if not self.pending.add(request, first=first):
            request.reply_error(
                error("UNAVAILABLE", reason="too many requests wait for the broker of this mailbox")
            )
        elif self._timer is None:
            self._timer = self._hooks.call_later(FORWARD_RETRY_S, self._tick)

    def on_returning(self, link: PeerLink, slot: int) -> None:
        """Handle RETURNING: stop sending the slot's requests, and send RETURNED behind them."""
        self._returning[slot] = link
        self.pending.returned[slot] = set()
        self._send_open_rows()
        _send_notice(link, 0, RETURNED, slot)

    def on_all_returned(self, link: PeerLink, slot: int) -> None:
        """Handle the echo of RETURNED: no more requests of the slot come back over this link."""
        if self._returning.get(slot) is link:
            self._end_returning(slot)

    def _end_returning(self, slot: int) -> None:
        del self._returning[slot], self.pending.returned[slot]

    def _tick(self) -> None:
        """Reject the pending requests that cannot wait any longer, and retry the others."""
        self._timer = None
        self._reject_without_brokers()
        for request in self.pending.pop_overdue(self._clock.monotonic_s()):
            request.reply_error(
                error("UNAVAILABLE", reason="no broker serves this mailbox at the moment, retry")
            )
        # A probe that has not come back since the last tick was accepted by the leader.
        accepted_probes, self._probes = self._probes, {}
        for slot in self.pending.slots():
            self.retry_slot(slot, all_requests=slot in accepted_probes)
        if (self.pending.slots() or self._probes) and self._timer is None:
            self._timer = self._hooks.call_later(FORWARD_RETRY_S, self._tick)

    def _reject_without_brokers(self) -> None:
        """Reject the pending requests of slots for which too few brokers run.

        Clients learn the cause at once, before they give up. The broker's own requests wait for
        INTERNAL_WAIT_S, because it repeats them after an error.
        """
        causes = {
            slot: cause for slot in self.pending.slots() if (cause := self._view.shortage(slot))
        }
        if not causes:
            return
        # A request that began to wait INTERNAL_WAIT_S ago has this deadline.
        due_deadline_s = self._clock.monotonic_s() + FORWARD_WAIT_S - INTERNAL_WAIT_S

        def is_due(request: Forwardable) -> bool:
            return isinstance(request, Request) or request.deadline_s <= due_deadline_s

        for request in self.pending.pop_due(causes, is_due):
            request.reply_error(error("UNAVAILABLE", reason=causes[request.slot]))

    def reject_admitted(self) -> None:
        """Reject the pending requests that an outdated access document has admitted.

        Long polls stay, because their grant is checked again before they reply.
        """

        def relies_on_gate(request: Forwardable) -> bool:
            return request.author is not None and not request.is_long_poll

        reason = (
            "the access document changed while this broker was cut off; "
            "it is not known whether the request was processed, retry"
        )
        for request in self.pending.pop_due(set(self.pending.slots()), relies_on_gate):
            request.reply_error(error("UNAVAILABLE", reason=reason))

    def retry_slot(self, slot: int, *, all_requests: bool = True) -> None:
        """Send the pending requests of a slot, or only the first as a probe."""
        if slot in self._returning:
            if self._returning[slot].node == self._view.leader(slot):
                return
            self._end_returning(slot)  # The former leader may never send its echo.
        if self._view.leader(slot) == self._view.node:
            all_requests = True
        while (request := self.pending.pop(slot)) is not None:
            if all_requests and self.windows.postpone_fetch(request):
                continue
            try:
                if self._run(request):
                    continue
                number = self._send(request)
            except Mq9Error as failure:
                request.reply_error(failure)
                continue
            if number == _NOT_SENT:
                self.pending.add(request, first=True)
                return
            if not all_requests:
                self._probes[slot] = number
                return

    # --- Replies ----------------------------------------------------------------------------------

    def on_replies(
        self, link: PeerLink, replies: list[Reply], on_notice: Callable[[PeerLink, Reply], None]
    ) -> None:
        """Pass each reply on to the client of its request, and to no other."""
        timed_number = self._timed[link][0] if link in self._timed else None
        for reply in replies:
            # In a PROBE, `request` is the id of a client, and not the number of a request.
            if reply.request == timed_number and reply.outcome != PROBE:
                self._end_timing(link)
                timed_number = None
            if reply.stored:
                self._on_stored(link, reply)
            elif reply.outcome == PUSHED:
                self._on_pushed(link, reply)
            elif reply.outcome == PROBE:
                self._on_client_probe(link, reply.request)
            elif reply.request:
                self._on_reply(link, reply)
            else:
                on_notice(link, reply)

    def _on_pushed(self, link: PeerLink, reply: Reply) -> None:
        """Pass on the messages of a window, whose request stays in flight."""
        window = self._requests.get(link, {}).get(reply.request)
        if not isinstance(window, RelayedWindow):
            return  # Its client has disconnected.
        window.respond_messages(reply.messages, reply.fence)
        if window.is_refused or not window.client.is_ready():
            _send_notice(link, window.client.id, STOP_WINDOW, window.slot, window.inbox)

    def _on_reply(self, link: PeerLink, reply: Reply) -> None:
        """End a request in flight: answer it, let it wait for a leader, or forward it again."""
        number = reply.request
        entry = self._pop(link, number)
        if entry is None:
            answered = self._answered.get(link)
            if answered is not None and answered[0] == number:
                _respond(answered[1], reply)  # This is a later part of a streamed reply.
            return
        request = _as_request(number, entry)
        self._end_flight(number, request)
        slot = request.slot
        is_probe = self._probes.get(slot) == number
        if is_probe:
            del self._probes[slot]
        if reply.outcome == NOT_LEADER and slot != NO_SLOT:
            self._wait(request, first=is_probe or slot in self._returning)
        elif reply.outcome in (MOVED, NOT_LEADER):
            self._on_outcome_unknown(request)
        else:
            if reply.dialect:
                request.client.dialect = Dialect(reply.dialect)
            if reply.outcome == ANSWER:
                self._answered[link] = number, request
                _respond(request, reply)
            elif isinstance(request, Request):
                request.on_ended_elsewhere(reply.payload)
            if slot in self.pending:  # The reply shows that the leader serves the slot.
                self.retry_slot(slot)

    def _on_client_probe(self, link: PeerLink, client_id: int) -> None:
        """Ask a client for a sign of life. Until then, the other broker gives it no messages."""
        forwards = self._clients.get(client_id)
        if forwards is not None:
            forwards.presence.probe()
            forwards.presence.when_alive(link, partial(_send_notice, link, client_id, ALIVE))

    def _pop(self, link: PeerLink, number: int) -> _InFlight | None:
        return self._requests[link].pop(number, None) if link in self._requests else None

    def _pop_all(self, link: PeerLink) -> dict[int, Forwardable]:
        return {
            number: _as_request(number, each)
            for number, each in self._requests.pop(link, {}).items()
        }

    def _on_stored(self, link: PeerLink, reply: Reply) -> None:
        """Reply to the leading SENDs of a row, which the other broker has stored.

        Each of the remaining SENDs gets a reply of its own.
        """
        requests = self._requests.get(link, {})
        first_number, count = reply.request, reply.stored
        row = requests.get(first_number)
        if not isinstance(row, SendRow):
            return  # This broker is stopping, and has rejected them.
        for number in range(first_number, first_number + count):
            del requests[number]
        self.in_flight -= count
        self._bytes -= row.size if count == len(row.messages) else size_of(row.messages[:count])
        start = 0
        for sends, burst in row.bursts:
            stored = burst[: count - start]
            stop = start + len(stored)
            if stored and sends.client.id in self._clients:  # The client is still connected.
                sends.report_if_slow(len(stored), is_forwarded=True)
                if isinstance(sends, MixedSendBurst):
                    sends.on_part_stored(stored, reply.msg_ids[start:stop])
                else:
                    sends.reply(stored, int(reply.payload))
            start = stop

    def _end_flight(self, number: int, request: Forwardable) -> None:
        """Release what a request has counted for. The caller has removed it from `_requests`."""
        if not _is_feed_fetch(request):
            self._count_in_flight(request, -1)
        forwards = self._clients.get(request.client.id)
        if forwards is not None:
            forwards.feeds.pop(number, None)
            if forwards.long_polls.pop(number, None) is not None:
                self.long_polls.add(forwards.account, -1)
        elif request.client.id:
            # The connection has closed, so no broker may remember the client from now on.
            request.client = ClosedClient(request.client)

    def _on_outcome_unknown(self, request: Forwardable) -> None:
        """Repeat a request if that is safe, and otherwise reject it.

        The other broker may have processed it: its link has closed, or the reply was MOVED.
        """
        if request.slot != NO_SLOT and request.is_repeatable:
            self.forward_again(request)
            return
        reason = "the connection to the other broker was lost"
        if request.slot != NO_SLOT:
            cause = self._view.shortage(request.slot) or reason
            reason = f"{cause}; it is not known whether it processed the request"
        request.reply_error(error("UNAVAILABLE", reason=reason))

    # --- Changes ----------------------------------------------------------------------------------

    def on_slot_changed(self, slot: meta.Slot) -> None:
        """Retry the requests of a slot that may have another leader, or be in another shard."""
        self._send_open_rows()
        if not self._shards:
            self._shards = list(range(self._view.slots))
        self._shards[slot.slot] = shard_of(slot).start
        self.retry_slot(slot.slot)

    def on_link_up(self, link: PeerLink) -> None:
        """Retry the pending requests for the broker to which this one has opened a link."""
        for slot in self.pending.slots():
            if self._view.leader(slot) == link.node:
                self.retry_slot(slot)

    def on_link_down(self, link: PeerLink) -> None:
        """Repeat or reject the requests in flight on a closed link, which will get no reply."""
        self._send_open_rows()
        if link in self._timed:
            self._end_timing(link)
        requests = self._pop_all(link)
        self._answered.pop(link, None)
        for slot in list(self._returning):
            self.on_all_returned(link, slot)
        for forwards in self._clients.values():
            forwards.links.discard(link)
        for number, request in requests.items():
            self._end_flight(number, request)
            if self._probes.get(request.slot) == number:
                del self._probes[request.slot]
        for request in requests.values():
            self._on_outcome_unknown(request)

    def has_waits(self, client_id: int) -> bool:
        """Return whether a long poll of the client is in flight, or any request is pending."""
        forwards = self._clients.get(client_id)
        return bool(self.pending.bytes or (forwards is not None and forwards.long_polls))

    def end_waits(self, client_id: int) -> None:
        """Reject the long polls of a client, because this broker is stopping.

        `on_client_closed` must follow: only then do the other brokers end these requests.
        """
        requests = self.pending.pop_long_polls(client_id)
        forwards = self._clients.get(client_id)
        if forwards is not None:
            for number, link in list(forwards.long_polls.items()):
                entry = self._pop(link, number)
                if entry is not None:
                    request = _as_request(number, entry)
                    requests.append(request)
                    self._end_flight(number, request)
        for request in requests:
            request.reply_error(error("UNAVAILABLE", reason="the broker is stopping"))

    def on_client_closed(self, client: Client) -> None:
        """Drop a client's long polls, and tell the brokers that know it to release its leases."""
        if self.pending.slots():
            self.pending.on_client_closed(client.id)
        forwards = self._clients.pop(client.id, None)
        if forwards is None:
            return
        self.long_polls.add(forwards.account, -len(forwards.long_polls))
        for number, link in forwards.long_polls.items():
            entry = self._pop(link, number)
            if entry is not None:
                self._count_in_flight(_as_request(number, entry), -1)
        for number, link in forwards.feeds.items():
            self._pop(link, number)
        for link in forwards.links:
            if client.presence.is_sent_away:
                _send_notice(link, client.id, SENT_AWAY)
            link.send("gone", peer.ClientGone(client=client.id))

    def close(self) -> None:
        """Reject all requests, because the broker is stopping."""
        self._send_open_rows()
        self._is_closed = True
        if self._timer is not None:
            self._timer.cancel()
        # Remove all requests before the first reply. A reply can close the connection of its
        # client, which changes the tables.
        in_flight = [
            request for link in list(self._requests) for request in self._pop_all(link).values()
        ]
        self._waiting_bytes = 0
        for request in [*self.pending.pop_overdue(float("inf")), *in_flight]:
            request.reply_error(error("UNAVAILABLE", reason="the broker is stopping"))
