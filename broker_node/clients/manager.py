"""What all client connections of a server share, and the one timer that checks their deadlines.

**Deadlines.** A connection has no timer of its own. At each tick, `sweep` checks the few
connections that have a deadline: those that are not authenticated, whose socket is full, or that
are closing. At longer intervals it checks all connections, and pings silent clients. The clock is a
parameter, so a test moves it and calls `sweep`.

**Places.** Sessions, closing sockets and unfinished handshakes all use a file descriptor, so they
share `max_connections`. A client that logs in at once must get in, however many silent sockets
others keep open. So a new connection evicts one that has not logged in (`_make_space`), and is
rejected only if authenticated clients have all places.
"""

import logging
import math
from collections.abc import Callable, Mapping
from functools import partial
from typing import Final, Protocol

from broker_node.access.rules.principal import NO_ACCOUNT, Actor, Principal
from broker_node.base.callbacks import ignore_result
from broker_node.base.counters import Traffic
from broker_node.base.holdings import holds
from broker_node.base.loop_hooks import LoopHooks
from broker_node.base.memory import available_bytes
from broker_node.base.timers import TimerHeap
from broker_node.clients.arrival import MismatchLog
from broker_node.clients.authenticator import Authenticator, ErrorSchedule
from broker_node.clients.base_session import LIFE_SIGN_S, AnySession, Refusal
from broker_node.clients.connection import Connection, LingeringSocket, ServerEvents, Timing
from broker_node.clients.flusher import Flusher
from broker_node.clients.host import SessionBroker
from broker_node.clients.input_scheduler import InputScheduler
from broker_node.clients.session import Session
from broker_node.clients.tally import RequestTally
from broker_node.mailbox.quota_use import ResourceUse
from mq9.common.base.clock import Clock
from mq9.common.base.shares import Shares
from mq9.common.config import limits
from mq9.common.config.settings import Settings

log = logging.getLogger("mq9.clients")

__all__ = ["ConnectionManager", "Timing"]  # `Timing` is a parameter of the manager

PINGS_PER_TICK: Final = 100  # or more, if there are more than 24,000 clients
# Work for all clients is spread over iterations of the event loop. One iteration writes to this
# many clients, which delays it by half a millisecond, and examines this many.
WRITES_AT_ONCE: Final = 20
EXAMINED_AT_ONCE: Final = 1000


class Handshake(Protocol):
    """A connection that has no session before its PROXY header or TLS handshake is complete."""

    def abort_handshake(self) -> None: ...


@holds(
    for_clients="sessions unauthenticated _unauthenticated_by_network stalled handshakes "
    "_connections subscriptions"
)
class ConnectionManager:
    """The client connections of one server."""

    def __init__(
        self,
        settings: Settings,
        clock: Clock,
        broker: SessionBroker,
        hooks: LoopHooks,
        events: ServerEvents,
        *,
        timing: Timing,
    ) -> None:
        self.settings = settings
        self.clock = clock
        self.broker = broker
        self.timing = timing
        self.events = events
        self.auth = Authenticator(settings, broker.access)
        broker.access.on_changed = self._on_access_changed
        self.auth_errors = ErrorSchedule()
        self.mismatches = MismatchLog(clock)
        self.traffic = Traffic()
        # The timers at which credentials and grants expire. `sweep` runs them.
        self.timers = TimerHeap(on_earlier=ignore_result, on_corruption=ignore_result)
        memory = settings.max_memory or available_bytes()
        self.flusher = Flusher(hooks, self._buffers, int(memory * limits.BUFFER_MEMORY_SHARE))
        broker.commit.flush_output = self.flusher.flush
        self.hooks = hooks
        self.sessions: dict[int, AnySession] = {}
        self.unauthenticated: dict[int, AnySession] = {}  # oldest first
        self.stalled: set[Connection] = set()  # their sockets have not accepted everything
        self.closing: set[Connection | LingeringSocket] = set()
        self.handshakes: dict[Handshake, None] = {}  # connections without a session, oldest first
        self.max_connections = settings.max_connections
        self.info: dict[str, object] = {}  # the fields of INFO that are the same for all clients
        # For each address in `connect_urls`, the address for WebSocket clients.
        self.websockets: Mapping[str, str] = {}
        self.is_rejecting_new = False  # new clients get an error, and connect to another server
        self._unauthenticated_by_network: dict[str, dict[int, AnySession]] = {}  # oldest first
        self._connections = Shares(settings.max_connections)  # the connections of each account
        # The subscriptions of each account. Clients without an account have the empty name.
        self.subscriptions = Shares(
            memory * limits.BUFFER_MEMORY_SHARE // limits.SUBSCRIPTION_BYTES
        )
        self.scheduler = InputScheduler(hooks, self._connections)
        # Creates the tally of a new session. A cluster replaces it, in order to move connections.
        self.new_tally: Callable[[], RequestTally | None] = lambda: None
        # A cluster replaces this too, because the requests of a client also wait at other brokers.
        self.close_expired: Callable[[Session], None] = self._close_expired
        self._last_id = 0
        self._has_warned_full = False
        self._next_ping_round_s = self._next_life_sign_s = 0.0
        # The ids of the sessions that the current round of pings has not examined yet.
        self._to_examine: list[int] = []

    # --- Connections open and close ---------------------------------------------------------------

    def new_id(self) -> int:
        """Return the id for a new connection."""
        self._last_id += 1
        return self._last_id

    def open_session(
        self, connection: Connection, address: str, port: int
    ) -> tuple[AnySession, bytes | None]:
        """Create the session of a new connection.

        Returns the session, and the bytes to send before closing if the broker rejects it.
        """
        make_session = connection.make_session or Session
        session = make_session(connection, self, self.new_id(), address, port)
        self.traffic.connections += 1
        if self.is_rejecting_new:
            error = "no clients are served here now, connect to another server"
        elif not self._make_space(session.network):
            error = "maximum connections exceeded"
            self._warn_full()
        else:
            self.sessions[session.id] = self.unauthenticated[session.id] = session
            self._unauthenticated_by_network.setdefault(session.network, {})[session.id] = session
            return session, None
        self.traffic.refused_connections += 1
        return session, session.rejection(error)

    def _warn_full(self) -> None:
        """Log, once, that a client is rejected because others have all the places it could get."""
        if not self._has_warned_full:
            self._has_warned_full = True
            text = (
                "rejecting clients: %d are connected, of at most %d; one user gets 90%%: see "
                "docs/reference/benchmarks.md"
            )
            log.warning(text, len(self.sessions), self.max_connections)

    def _make_space(self, network: str) -> bool:
        """Free a place for a new connection. Returns False if authenticated clients have them all.

        A full server first gives up a closing socket, then a handshake, and then the oldest
        unauthenticated session. Such sessions also have limits of their own, in total and for each
        network. A network at its limit loses one of its own sessions.
        """
        if self.closing and self._is_full():
            self.closing.pop().abort()
        if self.handshakes and self._is_full():
            handshake = next(iter(self.handshakes))
            del self.handshakes[handshake]
            handshake.abort_handshake()

        same_network = self._unauthenticated_by_network.get(network, {})
        if len(same_network) >= limits.PREAUTH_CONNECTIONS_PER_NETWORK_MAX:
            candidates = same_network
        elif len(self.unauthenticated) >= limits.PREAUTH_CONNECTIONS_MAX or self._is_full():
            candidates = self.unauthenticated
        else:
            return True
        if not candidates:
            return False

        # A session whose password is being verified is not silent, so it goes last.
        oldest = next(iter(candidates.values()))
        evicted = next((each for each in candidates.values() if not each.is_authenticating), oldest)
        self.traffic.refused_connections += 1
        evicted.link.drop("a new connection needs its place")
        return True

    def _is_full(self) -> bool:
        return len(self.sessions) + len(self.closing) + len(self.handshakes) >= self.max_connections

    def add_handshake(self, connection: Handshake) -> bool:
        """Give a place to a connection without a session. Returns False if there is none."""
        has_capacity = self._make_space("")
        if has_capacity:
            self.handshakes[connection] = None
        return has_capacity

    def on_authenticated(self, session: AnySession) -> None:
        """Stop counting a session as unauthenticated, because it has logged in or closed."""
        if self.unauthenticated.pop(session.id, None) is not None:
            same_network = self._unauthenticated_by_network[session.network]
            del same_network[session.id]
            if not same_network:
                del self._unauthenticated_by_network[session.network]

    def on_wrong_credentials(self, session: AnySession) -> None:
        """Count and audit a login with wrong credentials."""
        self.traffic.auth_failures += 1
        if self.broker.audit is not None:
            self.broker.audit.add_refusal(
                session.actor._replace(address=session.address), "CONNECT"
            )

    def on_violation(self, session: AnySession, command: str, subject: bytes) -> None:
        """Count and audit a forbidden PUB or SUB."""
        self.traffic.permission_violations += 1
        if self.broker.audit is not None:
            self.broker.audit.add_refusal(session.actor, command, subject)

    def change_account(
        self, session: AnySession, account: Principal, *, has_place: bool = False
    ) -> bool:
        """Count a connection for its account. If that has too many, close it and return False.

        `has_place` waives the limit for a connection from another worker, because that worker may
        still report it for the quota.
        """
        self._leave_account(session)
        if not account.name:
            return True
        if self._is_account_full(account) and not has_place:
            self._refuse_for_quota(session, account)
            return False

        self._connections.add(account.name)
        self.broker.accounts.quotas.add(account, ResourceUse(connections=1))
        self.subscriptions.add("", -len(session.subscriptions))
        self.subscriptions.add(account.name, len(session.subscriptions))
        session.account = account
        return True

    def _leave_account(self, session: AnySession) -> None:
        """Stop counting a connection and its subscriptions for its present account."""
        name, session.account = session.account.name, NO_ACCOUNT
        self.subscriptions.add(name, -len(session.subscriptions))
        self.subscriptions.add("", len(session.subscriptions))
        if name:
            self._connections.add(name, -1)
            self.broker.accounts.quotas.add(Principal(name), ResourceUse(connections=-1))

    def _is_account_full(self, account: Principal) -> bool:
        """Return whether an account has reached its quota or, without one, its share of places."""
        remaining = self.broker.accounts.quotas.remaining(account, "connections")
        # The shares follow `max_connections`, which is a public attribute.
        self._connections.limit = self.max_connections
        has_quota = remaining != math.inf
        if has_quota:
            return remaining <= 0
        if self._connections.has_capacity(account.name):
            return False
        self._warn_full()
        return True

    def _refuse_for_quota(self, session: AnySession, account: Principal) -> None:
        session.refuse(Refusal.TOO_MANY_CONNECTIONS)
        if self.broker.audit is not None:
            # Without access control, the account is the network of the client, and not a user.
            user = account.name if account.name != session.network else ""
            actor = Actor(user, "", session.address)
            self.broker.audit.add_refusal(actor, "CONNECT", result="LIMIT_EXCEEDED")

    def remove_session(self, session: AnySession) -> bool:
        """Remove a closing session. Returns False if it was removed before, or never admitted."""
        if self.sessions.pop(session.id, None) is None:
            return False
        self.on_authenticated(session)
        self.change_account(session, NO_ACCOUNT)
        self._check_empty()
        return True

    def on_connection_closed(self, connection: Connection | LingeringSocket) -> None:
        """Forget a connection whose socket has closed."""
        self.stalled.difference_update((connection,))
        self.closing.discard(connection)
        self._check_empty()

    @property
    def is_empty(self) -> bool:
        """Whether there is neither a client nor a closing connection with unsent bytes."""
        return not self.sessions and not self.closing

    def _check_empty(self) -> None:
        if self.is_empty:
            self.events.on_empty()

    def _on_access_changed(self) -> None:
        """Apply a new access document to all clients, which can close some of them."""
        if self.broker.audit is not None:
            self.broker.audit.on_access_changed(self.broker.access.policy)
        staying = [
            session.id for session in list(self.sessions.values()) if session.update_access()
        ]
        self._check_subscriptions(staying)

    def _close_expired(self, session: Session) -> None:
        """End the windows and waits of a client, and close it when its last replies are sent."""
        self.broker.end_waits(session)
        self.hooks.call_later(limits.EXPIRY_REPLIES_S, session.send_away)

    def _check_subscriptions(self, ids: list[int]) -> None:
        """Compare the subscriptions of these sessions with the grants, one slice at a time."""
        end_s = self.clock.monotonic_s() + limits.SLICE_S
        while ids and self.clock.monotonic_s() <= end_s:
            session = self.sessions.get(ids.pop())
            if session is not None:
                session.check_subscriptions()
        if ids:
            self.hooks.call_soon(partial(self._check_subscriptions, ids))

    def broadcast_info(self, *, only_websockets: bool = False) -> None:
        """Send the changed INFO to all clients, a few in each iteration of the event loop."""
        ids = [
            session.id
            for session in self.sessions.values()
            if session.link.is_websocket or not only_websockets
        ]
        self._send_info(ids)

    def _send_info(self, ids: list[int]) -> None:
        for session in filter(None, map(self.sessions.get, ids[-WRITES_AT_ONCE:])):
            session.send_info()
        del ids[-WRITES_AT_ONCE:]
        if ids:
            self.hooks.call_soon(partial(self._send_info, ids))

    def broadcast_lame_duck(self) -> None:
        """Tell all clients, also those that connect later, to move to another server."""
        self.info["ldm"] = True
        self.broadcast_info()

    # --- Time slices, overload and deadlines ------------------------------------------------------

    def _show_life(self, now: float) -> None:
        """Send signs of life to the clients that wait for the intake.

        A client that gets no output would connect again, and send everything once more.
        """
        waiting = self.broker.intake.waiting
        if not waiting:
            self._next_life_sign_s = now + LIFE_SIGN_S
        elif now >= self._next_life_sign_s:
            self._next_life_sign_s = now + LIFE_SIGN_S
            for session in [each for each in self.sessions.values() if each.usage in waiting]:
                session.show_life()

    def _buffers(self) -> dict[Connection, int]:
        """Return the bytes of unsent output and unprocessed input of each connection."""
        buffers = {
            each: each.unsent_bytes
            for each in (*self.closing, *self.stalled)
            if isinstance(each, Connection)
        }
        for session in self.sessions.values():
            if incomplete := session.incomplete_bytes:
                buffers[session.link] = buffers.get(session.link, 0) + incomplete
        return buffers

    def sweep(self) -> None:
        """Check all deadlines that have passed. The server calls this at each tick."""
        now = self.clock.monotonic_s()
        for session in list(self.unauthenticated.values()):
            session.check_authentication(now)
        for connection in list(self.stalled):
            connection.check_progress(now)
        for closing in list(self.closing):
            closing.check_closed(now)
        self.timers.run_due(now)
        access = self.broker.access
        access.check_operator_key()
        if access.checks is not None:
            access.guards.look_up(access.checks.blocking_guards)
        self._show_life(now)
        if now >= self._next_ping_round_s and not self._to_examine:
            # With eight rounds per ping interval, a ping is at most an eighth late, and the rounds
            # cost little.
            self._next_ping_round_s = now + self.settings.ping_interval_s / 8
            self._to_examine = list(self.sessions)
        if self._to_examine:
            # A tick may send twice the pings that it would get if they came at a constant rate.
            tick_share = self.timing.tick_s / self.settings.ping_interval_s
            self._ping_silent(max(PINGS_PER_TICK, int(2 * tick_share * len(self.sessions))))

    def _ping_silent(self, pings: int) -> None:
        """Ping up to `pings` silent clients, a few in each iteration of the event loop.

        If more are silent, because they have connected together, the next tick continues. That also
        spreads their later pings.
        """
        now = self.clock.monotonic_s()
        writes_left = WRITES_AT_ONCE
        for _ in range(EXAMINED_AT_ONCE):
            if not (self._to_examine and pings and writes_left):
                break
            session = self.sessions.get(self._to_examine.pop())
            if session is not None and session.check_alive(now):
                pings -= 1
                writes_left -= 1
        if self._to_examine and pings:
            self.hooks.call_soon(partial(self._ping_silent, pings))
