"""Moves a NATS connection to the broker that serves most of its requests.

    count the requests by leader (clients/tally.py)
        |
    ask that leader for CAPACITY
        |--it has another address--> suggest it --LEAVE--> depart, and close the connection
        |--it is a worker on this machine----------------> depart, and pass the socket

To depart is to bring the requests of the connection to rest, in rounds of END_WAITS
(departures.py). The connection ends only after a round before and after which it was at rest, and
during which the client sent nothing. After DEPARTURE_S_MAX, the broker gives up.

docs/design/cluster.md#connection-moves has the reasons.
"""

import logging
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

import msgspec

from broker_node.base.holdings import holds
from broker_node.clients.manager import ConnectionManager
from broker_node.clients.session import Session
from broker_node.clients.session_state import state_of
from broker_node.clients.socket_passing import SocketPasser, UnixSockets
from broker_node.clients.tally import ROUND, RequestTally
from broker_node.cluster.routing.mailbox_router import MailboxRouter
from broker_node.cluster.view import ClusterView
from broker_node.commands.forwardable import InternalRequest
from broker_node.commands.request import Request, Scope, address_in
from broker_node.commands.request_slots import slot_of_mailbox
from mq9.common.config.limits import EXPIRY_REPLIES_S, FETCH_WAIT_MS_MAX
from mq9.common.files.json_depth import shallow
from mq9.errors import Mq9Error
from mq9.nats.frames import Publish

log = logging.getLogger("mq9.clients")

CAPACITY: Final = b"$mq9.IN.ROOM"
# The share of a connection's requests that must go to one broker. An agent that answers each
# message sends a third of its requests to other mailboxes.
MAJORITY: Final = 0.6
REQUESTS_MIN: Final = 2 * ROUND  # with so many, chance does not make 60 % of an even spread
STEADY_S: Final = 3.0  # before the first attempt, because a short program gains nothing from a move
OBSERVE_S_MAX: Final = 120.0  # a connection that has not moved by then has shown that it cannot
REST_S: Final = 10.0  # the pause in counting for a connection that is in the right place
LONG_REST_S: Final = 300.0  # the pause in counting for a connection that cannot move
ANSWER_S: Final = 10.0  # for a client to try the suggested address
CLIENTS_RATIO_MAX: Final = 1.5  # the clients of the receiving broker, to those of the giving one
CLIENTS_SLACK: Final = 8  # so few connections need no balance
RESERVED_S: Final = 3.0  # a connection counts for its next broker for this time before it arrives
DEPARTURE_S_MAX: Final = 1.0  # the client waits meanwhile
RETRY_S: Final = 0.005  # while replies are missing: about one commit

_OF_MAILBOX: Final = (Scope.ADDRESS, Scope.ADDRESS_AND_ID, Scope.ADDRESS_AND_PRIORITY)


class _Capacity(msgspec.Struct, array_like=True):
    """The reply to CAPACITY, whose payload is the number of clients of the asking broker."""

    address: str = ""  # for clients; empty: there is no capacity
    path: str = ""  # of a worker: see `SocketPasser`


@dataclass(slots=True, eq=False)
class _Departure:
    """A connection whose requests are being brought to rest."""

    session: Session
    tally: RequestTally
    path: str  # of the worker that gets the socket; empty: the client reconnects
    parked: list[Request]
    is_move: bool  # otherwise its token has expired
    earliest_end_s: float  # until then, replies may follow of which the tally does not know


@holds(for_clients="_departing")
class ConnectionMoves:
    """Decides which connections move, and moves them. This is the `TallyHost` of all of them."""

    def __init__(
        self,
        clients: ConnectionManager,
        router: MailboxRouter,
        view: ClusterView,
        address: str,
        sockets: SocketPasser | None = None,
    ) -> None:
        """`address` is where clients reach this broker."""
        self.now_s = clients.clock.monotonic_s
        self._clients = clients
        self._router = router
        self._departures = router.departures
        self._view = view
        self._address = address
        self._sockets = sockets or UnixSockets(clients)
        self._is_worker = clients.settings.reuse_port
        self._departing: dict[int, _Departure] = {}  # by client
        self._arriving: deque[float] = deque()  # when this broker has promised capacity
        self._leaving: deque[float] = deque()  # when other brokers have promised it to this one
        self._is_closed = False
        if not clients.settings.keep_connections:
            clients.new_tally = partial(self._new_tally, is_from_start=True)
        clients.close_expired = self._close_expired
        router.internal_handlers[CAPACITY] = self._on_capacity_request

    def close(self) -> None:
        """Take no more connections from other brokers."""
        self._is_closed = True
        self._sockets.close()

    # --- Counting ---------------------------------------------------------------------------------

    def _new_tally(self, *, is_from_start: bool) -> RequestTally:
        return RequestTally(self, self.now_s(), is_from_start)

    def leader_for(self, subject: bytes) -> str:
        """Return the leader of the mailbox that a subject names; empty if there is none."""
        route = self._clients.broker.route(subject)
        if route.command.scope not in _OF_MAILBOX:
            return ""
        address = address_in(route.command.scope, route.argument)
        return self._view.leader(slot_of_mailbox(address, self._view.slots))

    def on_round(self, session: Session, tally: RequestTally) -> None:
        """After a round of counting: pause the counting, continue it, or ask for capacity."""
        if session.tally is not tally or session.id in self._departing:
            return
        leader = max(tally.counts, key=tally.counts.__getitem__)
        has_majority = tally.counts[leader] >= MAJORITY * tally.total
        is_elsewhere = has_majority and leader not in ("", self._view.node)
        pause_s = self._pause_in_counting_s(session, tally, is_elsewhere=is_elsewhere)
        should_move = pause_s is None
        # Only a tally notices LEAVE, so it stays while the client may still follow a suggestion.
        may_still_leave = self.now_s() < tally.tried_s + ANSWER_S
        if tally.is_full or not (should_move or may_still_leave):
            session.tally = None  # Counting costs time for each request.
            resume_s = self.now_s() + (REST_S if pause_s is None else pause_s)
            self._clients.timers.at(resume_s, self._observe_again, session.id)
        elif should_move and self._is_due(tally):
            tally.tried_s = self.now_s()
            count = len(self._clients.sessions) - self._count_recent(self._leaving)
            on_capacity = partial(self._on_capacity, session, tally)
            self._router.request_node(leader, InternalRequest(CAPACITY, b"%d" % count, on_capacity))

    def _pause_in_counting_s(
        self, session: Session, tally: RequestTally, *, is_elsewhere: bool
    ) -> float | None:
        """Return for how long the connection needs no tally, or None if it should move."""
        can_follow = session.suggestion_subject() or self._can_pass(session)
        has_failed_to_move = tally.tried_s > tally.began_s + OBSERVE_S_MAX
        if not can_follow or has_failed_to_move:
            return LONG_REST_S
        if is_elsewhere and self._may_move(session):
            return None
        return REST_S

    def _is_due(self, tally: RequestTally) -> bool:
        """Return whether to attempt a move now. The tally's age doubles between two attempts."""
        due_age_s = max(STEADY_S, 2 * (tally.tried_s - tally.began_s))
        return tally.total >= REQUESTS_MIN and self.now_s() >= tally.began_s + due_age_s

    def _may_move(self, session: Session) -> bool:
        if not self._router.partitions_here.slots:
            return False  # A broker that leads nothing exists to have clients.
        return session.is_movable and session.id not in self._departures.registrants

    def _can_pass(self, session: Session) -> bool:
        """Return whether the socket can be passed to another worker. TLS state cannot be passed."""
        return self._is_worker and session.link.tls is None and not self._clients.settings.tls_first

    def _observe_again(self, client_id: int) -> None:
        session = self._clients.sessions.get(client_id)
        if isinstance(session, Session):
            session.tally = self._new_tally(is_from_start=False)

    # --- Agreeing with the other broker -----------------------------------------------------------

    def _count_recent(self, times_s: deque[float]) -> int:
        """Drop the promises of capacity that have expired, and return the number of the others."""
        while times_s and times_s[0] <= self.now_s() - RESERVED_S:
            times_s.popleft()
        return len(times_s)

    def _on_capacity_request(
        self, _slot: int, payload: bytes, done: Callable[[Mq9Error | None, bytes], None]
    ) -> None:
        """Promise capacity to another broker if this one would not have too many clients then."""
        clients, capacity = self._clients, _Capacity()
        count = len(clients.sessions) + self._count_recent(self._arriving)
        is_balanced = count < CLIENTS_RATIO_MAX * int(payload) + CLIENTS_SLACK
        is_accepting = not (
            self._is_closed or clients.is_rejecting_new or clients.settings.keep_connections
        )
        if is_balanced and is_accepting and count + CLIENTS_SLACK < clients.max_connections:
            self._arriving.append(self.now_s())
            capacity = _Capacity(self._address, self._sockets.own_path() if self._is_worker else "")
        done(None, msgspec.msgpack.encode(capacity))

    def _on_capacity(
        self, session: Session, tally: RequestTally, failure: Mq9Error | None, reply: bytes
    ) -> None:
        """Suggest the broker that has promised capacity, or pass the socket if it is here."""
        capacity = _Capacity() if failure else msgspec.msgpack.decode(reply, type=_Capacity)
        if not capacity.address or session.tally is not tally or not self._may_move(session):
            return
        self._leaving.append(self.now_s())
        if capacity.address != self._address:
            if subject := session.suggestion_subject():
                session.reply(subject, b"", capacity.address.encode())
            return
        # A plain client repeats nothing, so the tally must know all of its open requests.
        has_outlasted_waits = self.now_s() > tally.began_s + FETCH_WAIT_MS_MAX / 1000
        knows_all_requests = tally.is_from_start or has_outlasted_waits
        if not capacity.path or not knows_all_requests:
            return
        if self._can_pass(session) and self._sockets.can_reach(capacity.path):
            self._depart(session, tally, capacity.path)

    def on_leaving(self, session: Session, tally: RequestTally) -> None:
        """Begin the departure of a client that has sent LEAVE."""
        self._depart(session, tally, path="")

    def _close_expired(self, session: Session) -> None:
        """Let a client whose token has expired depart like one that has sent LEAVE."""
        if session.id in self._departing:  # It must neither pass to another worker nor stay.
            self._departing[session.id].path = ""
            return
        tally = session.tally or self._new_tally(is_from_start=False)
        self._depart(session, tally, path="", is_move=False)

    # --- Departing --------------------------------------------------------------------------------

    def _depart(
        self, session: Session, tally: RequestTally, path: str, *, is_move: bool = True
    ) -> None:
        if session.id in self._departing:
            return
        earliest_end_s = self.now_s() + (0 if is_move else EXPIRY_REPLIES_S)
        parked = self._departures.begin(session.id)
        departure = _Departure(session, tally, path, parked, is_move, earliest_end_s)
        self._departing[session.id] = departure
        self._clients.hooks.call_soon(partial(self._end_waits, departure))
        self._clients.hooks.call_later(DEPARTURE_S_MAX, partial(self._give_up, departure))

    def _is_running(self, departure: _Departure) -> bool:
        return self._departing.get(departure.session.id) is departure

    def _end_waits(self, departure: _Departure) -> None:
        """Begin a round. It is the last one if the connection is at rest before and after it."""
        session = departure.session
        if not self._is_running(departure):
            return
        if session.link.is_closing or session.graceful_close is not None:
            self._give_up(departure)
        elif departure.path and not session.pause_between_frames():
            self._retry(departure)
        else:
            self._clients.broker.watches.end_waits(session.id)
            is_last = self._is_at_rest(departure)
            done = partial(self._on_waits_ended, departure, session.in_msgs if is_last else None)
            self._departures.end_waits(session.id, done, is_last=is_last)

    def _on_waits_ended(
        self, departure: _Departure, in_msgs: int | None, failure: Mq9Error | None
    ) -> None:
        """End the connection after a round, or begin another round.

        `in_msgs` is the session's counter before the round, or None if it was not at rest then.
        """
        if not self._is_running(departure):
            return
        if failure is not None:
            self._give_up(departure)
            return
        has_stayed_at_rest = departure.session.in_msgs == in_msgs and self._is_at_rest(departure)
        if has_stayed_at_rest and self._release(departure):
            log.debug("%s has departed", departure.session.label)
            if departure.is_move:
                self._departures.moved += 1
            self._end(departure)
        else:
            self._retry(departure)

    def _retry(self, departure: _Departure) -> None:
        self._clients.hooks.call_later(RETRY_S, partial(self._end_waits, departure))

    def _is_at_rest(self, departure: _Departure) -> bool:
        """Return whether the parked requests are the only ones without a reply."""
        session = departure.session
        unanswered = departure.tally.open.keys() - {each.reply_to for each in departure.parked}
        return (
            not unanswered
            and self.now_s() >= departure.earliest_end_s
            and session.is_at_rest()
            and not self._departures.has_requests(session.id)
        )

    def _release(self, departure: _Departure) -> bool:
        """End the connection on this broker. Return False if the other worker cannot take it."""
        session = departure.session
        if not departure.path:
            session.send_away()
            return True
        waits = [
            Publish(each.subject, each.reply_to, each.header, body)
            for each, body in self._parked_with_bodies(departure)
        ]
        if not session.is_movable:
            return False
        if not self._sockets.send(departure.path, session.link, state_of(session, waits)):
            return False
        session.presence.on_lost = None
        session.stop_reading()
        session.link.drop("passed to another worker")
        return True

    def _parked_with_bodies(self, departure: _Departure) -> list[tuple[Request, bytes]]:
        """Return the parked requests that are still wanted, each with the body for its repeat."""
        now_s, arrived_s = self.now_s(), departure.tally.open
        return [
            (each, _body_for_repeat(each, now_s - arrived_s.get(each.reply_to, now_s)))
            for each in departure.parked
            if each.reply_to
        ]

    def _give_up(self, departure: _Departure) -> None:
        """End a departure that has not come to rest.

        A client that has sent LEAVE waits for the end of its connection, and repeats its requests
        itself. Any other client stays, and its parked requests continue.
        """
        if not self._is_running(departure):
            return
        session = departure.session
        if not departure.path and not session.link.is_closing:
            session.send_away()
        for request, body in self._parked_with_bodies(departure):
            request.payload = body
        self._end(departure)
        if departure.path and session.is_reading:
            session.resume_between_frames()

    def _end(self, departure: _Departure) -> None:
        del self._departing[departure.session.id]
        self._departures.end(departure.session.id)


def _body_for_repeat(request: Request, waited_s: float) -> bytes:
    """Return the body with which a long poll continues after it has waited for `waited_s`."""
    try:
        body = msgspec.json.decode(shallow(request.payload))
        config = body["config"] if request.command.name == "MSG.FETCH" else body
        if body.get("force_deliver"):
            body["force_deliver"] = False  # The group has started again already.
        if config.get("window"):
            config["hold"] = True  # The client keeps the messages that it is working on.
        else:
            wait_ms = min(config["max_wait_ms"], FETCH_WAIT_MS_MAX)
            config["max_wait_ms"] = max(0, wait_ms - round(1000 * waited_s))
    except msgspec.DecodeError, UnicodeDecodeError, LookupError, TypeError, AttributeError:
        return request.payload  # It has the short default time, or its handler rejects it.
    return msgspec.json.encode(body)
