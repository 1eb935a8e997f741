"""What the sessions of all protocols share: time slices, login, access, counters, and closing.

A session never uses the transport. It sends through `link`, and pauses reading while the client or
the broker cannot keep up.

**Time slices.** One chunk of input can cause seconds of work, for example many small messages for
many subscriptions. So a session processes frames only for `SLICE_S`. Then it pauses, and continues
after the other connections have had theirs (docs/design/core.md#time-slices). Each slice also needs
the consent of the `Intake`, which slows the busiest connections down during overload.

**Pausing.** Frames come from a lazy iterator. To pause, the session keeps that iterator in
`_pending_frames` and stops reading the socket. So `_pending_frames` is set exactly while input
waits, and no later byte is parsed before it is exhausted, which keeps the frames in order. There
are four reasons to pause, and each has its own way back to `resume`:

    _is_slice_over       the scheduler calls `on_next_slice`, or the intake `_on_admitted`
    is_authenticating   a thread has verified the password, and calls `_on_verified`
    link.is_stopped     the socket has accepted the replies that have piled up
    holds               the protocol has finished what its input waited for

`resume` does nothing while any reason remains, so a caller need not know about the others.
"""

import logging
from abc import ABC, abstractmethod
from collections.abc import Iterator
from dataclasses import dataclass, field
from enum import Enum
from functools import partial
from typing import TYPE_CHECKING, Any, ClassVar, Final

from broker_node.access.control import ClientAccess
from broker_node.access.rules.identities import PendingLogin
from broker_node.access.rules.principal import NO_ACCOUNT, NO_ACTOR, Actor, Identity, Principal
from broker_node.base.intake import Usage
from broker_node.clients.arrival import NO_HEADER, SECOND_HEADER, UNEXPECTED_HEADER
from broker_node.clients.connect import ConnectOptions
from broker_node.clients.connection import Connection
from broker_node.clients.graceful_close import GracefulClose
from broker_node.clients.session_access import SessionAccess
from broker_node.pubsub.sublist import Subscription
from mq9.access.operator_key import PROOF_PREFIX, Binding
from mq9.common.base.shares import network_of
from mq9.common.config.limits import SUBSCRIPTION_TOKENS_MAX

if TYPE_CHECKING:
    from broker_node.clients.host import SessionBroker, SessionHost

log = logging.getLogger("mq9.clients")

# The interval between signs of life to a client that is slowed down. It is shorter than the time
# after which any client gives up.
LIFE_SIGN_S: Final = 0.5
_VERIFICATION_S: Final = 0.1  # the time to verify a password on a busy processor


class Refusal(Enum):
    """Why the broker does not serve a client. The texts are those of nats-server, if it has one."""

    LATE = "Authentication Timeout"
    WRONG_CREDENTIALS = "Authorization Violation"
    REVOKED = "User Authentication Revoked"
    EXPIRED = "User Authentication Expired"
    TOO_MANY_CONNECTIONS = "maximum account active connections exceeded"
    NO_PROXY_HEADER = NO_HEADER
    SECOND_PROXY_HEADER = SECOND_HEADER
    UNEXPECTED_PROXY_HEADER = UNEXPECTED_HEADER


@dataclass(slots=True, eq=False, repr=False)
class BaseSession[F](ABC):
    """The state of one connection, as `ConnectionManager` sees it. `F` is a frame or a burst."""

    protocol: ClassVar[str] = "nats"
    # Whether the protocol's clients process replies that arrive together with the end of the
    # connection. graceful_close.py explains why that matters.
    reads_replies_before_end: ClassVar[bool] = True

    link: Connection
    _manager: SessionHost
    id: int
    address: str
    port: int
    # The client reports these three in CONNECT.
    name: str = ""
    lang: str = ""
    version: str = ""
    access: ClientAccess | None = None  # what the client may do; None: everything
    actor: Actor = NO_ACTOR  # for the audit log
    account: Principal = NO_ACCOUNT  # whose quotas apply to the client
    network: str = field(init=False)
    started_s: float = field(init=False)
    in_msgs: int = 0
    in_bytes: int = 0
    out_msgs: int = 0
    out_bytes: int = 0
    is_authenticating: bool = False  # a thread verifies the password
    holds: int = 0  # the number of reasons that the protocol has to process no input now
    subscriptions: dict[bytes, Subscription] = field(default_factory=dict)  # by subscription id
    graceful_close: GracefulClose | None = None  # while the broker sends its clients away
    usage: Usage = field(default_factory=Usage)  # the recent input, for the intake
    _tokens: int = 0  # the number of tokens in the subjects of all subscriptions
    _broker: SessionBroker = field(init=False)
    _permissions: SessionAccess = field(init=False)
    _is_open: bool = False  # the client has logged in
    _ignores_input: bool = False  # the client is rejected, or is being sent away
    _wrong_credentials: int | None = None  # their hash, if the client has sent wrong credentials
    # While reading is paused, these are the frames that `resume` continues with.
    _pending_frames: Iterator[F] | None = None
    # The client has disconnected, but the session still processes the rest of its input.
    _is_disconnected: bool = False
    _is_slice_over: bool = False  # the session waits for its next slice, whatever else resumes it
    _unreported_bytes: int = 0  # the size of pending input that the intake has not seen yet
    _backlog: bytes = b""  # bytes that the transport delivered although reading was paused
    _active_since_ping: bool = False  # whether bytes arrived since the last ping round
    # While a frame arrives in parts: the time of the last check for a sign of life, and
    # `link.queued_bytes` at that time.
    _upload: tuple[float, int] | None = None
    _last_active_s: float = field(init=False)
    _deadline_s: float = field(init=False)  # the client must have logged in by then

    def __post_init__(self) -> None:
        manager = self._manager
        self._broker = manager.broker
        self.network = network_of(self.address)
        control = manager.broker.access
        self._permissions = SessionAccess(
            control, self.address, manager.clock, manager.timers, self._on_access_ended
        )
        self.started_s = self._last_active_s = manager.clock.monotonic_s()

    # --- What each protocol defines ---------------------------------------------------------------

    @abstractmethod
    def _feed(self, data: bytes) -> Iterator[F]:
        """Return the frames that this input completes, as a lazy iterator."""

    @abstractmethod
    def _run(self, frames: Iterator[F]) -> None:
        """Process frames until none is left, the slice is over, or the session must wait.

        An implementation must call `_end_slice` last.
        """

    @property
    @abstractmethod
    def incomplete_bytes(self) -> int:
        """The size of the input that is in memory, but not processed yet."""

    @abstractmethod
    def _on_logged_in(self, options: ConnectOptions) -> None:
        """Apply the options of a client whose credentials are valid."""

    @abstractmethod
    def check_subscriptions(self) -> None:
        """Compare the subscriptions with the present grants."""

    @abstractmethod
    def on_writable(self) -> None:
        """Push more output, because the socket has accepted queued bytes."""

    @abstractmethod
    def refuse(self, refusal: Refusal) -> None:
        """Close the connection, and tell the client why."""

    @abstractmethod
    def close(self) -> None:
        """Close the connection, so that the client connects again."""

    @abstractmethod
    def _on_ended(self) -> None:
        """Remove what the client has in the broker, because its connection has closed."""

    @abstractmethod
    def check_alive(self, now: float) -> bool:
        """Check the client in a round of pings. Returns whether it was written to."""

    def info(self) -> bytes:
        """Return the greeting that the client gets before it has sent anything."""
        return b""

    def rejection(self, text: str) -> bytes:
        """Return what the client gets instead of the greeting if the broker rejects it."""
        return b""

    def send_info(self) -> None:  # noqa: B027  # only NATS has INFO
        """Tell the client that INFO has changed."""

    def show_life(self) -> None:  # noqa: B027  # only NATS clients take a delay of seconds for a dead broker
        """Show that the broker is alive, while the client's pings wait behind its other input."""

    def on_tls_established(self) -> None:  # noqa: B027  # only NATS begins without TLS
        """Note that the TLS handshake after INFO is done."""

    # --- Input ------------------------------------------------------------------------------------

    def on_data(self, data: bytes) -> None:
        """Process a chunk of input now, or keep it for a later slice."""
        self._active_since_ping = True
        if self.graceful_close is not None:
            self.graceful_close.on_input()
        if self._ignores_input:
            return
        if self._pending_frames is not None:
            # Reading is paused, but the TLS layer still delivers what it has decrypted.
            self._backlog += data
            return

        incomplete_bytes = self.incomplete_bytes
        if incomplete_bytes:
            self.on_partial_input()
        else:
            self._upload = None

        size_bytes = len(data) + incomplete_bytes
        if not self._manager.scheduler.may_begin(self.account.name):
            self._unreported_bytes = size_bytes
            self._wait_for_slice()
        elif self._begin_slice(size_bytes):
            self._run(self._feed(data))
            return
        # The scheduler or the intake continues with these frames later.
        self._pending_frames = self._feed(data)
        self.link.pause_reading()

    def on_partial_input(self) -> None:
        """Send signs of life while a frame arrives slowly.

        On a slow network, the pings of the client wait behind that frame. Without any output, the
        client would take the broker for dead.
        """
        now_s = self._manager.clock.monotonic_s()
        if self._upload is not None:
            since_s, queued_bytes = self._upload
            if now_s < since_s + LIFE_SIGN_S:
                return
            if queued_bytes == self.link.queued_bytes:  # any other output is a sign of life too
                self.show_life()
        self._upload = now_s, self.link.queued_bytes

    def _begin_slice(self, size_bytes: int) -> bool:
        """Return whether the intake permits a slice now. If not, it calls `_on_admitted` later.

        A client that has not logged in yet never waits for the intake.
        """
        self._unreported_bytes = 0
        if not self._is_open or self._broker.intake.take(self.usage, size_bytes, self._on_admitted):
            return True
        self._is_slice_over = True
        return False

    def _on_admitted(self) -> None:
        """Continue without asking the intake again, because it has just admitted the input."""
        self._is_slice_over = False
        if self._can_resume():
            self._run_pending()

    def resume(self) -> None:
        """Continue with the pending frames, unless a reason to pause remains."""
        if self._can_resume() and self._begin_slice(self._unreported_bytes):
            self._run_pending()

    def _can_resume(self) -> bool:
        if self._pending_frames is None or self._ignores_input:
            return False
        must_wait = (
            self._is_slice_over or self.is_authenticating or self.link.is_stopped or self.holds
        )
        return not must_wait

    def _run_pending(self) -> None:
        """Process the pending frames, and then the backlog. Each run can pause again."""
        pending, self._pending_frames = self._pending_frames, None
        assert pending is not None, "`_can_resume` comes first"
        self.link.resume_reading()
        self._run(pending)
        backlog = self._backlog
        if backlog and self._pending_frames is None:
            self._backlog = b""
            self._run(self._feed(backlog))
        if self._is_disconnected and self._pending_frames is None:
            self.on_closed("client closed")

    def _wait_for_slice(self) -> None:
        self._is_slice_over = True
        self._manager.scheduler.wait(self.account.name, self)

    def on_next_slice(self) -> None:
        """Continue, because the other connections have had their slices."""
        self._is_slice_over = False
        self.resume()

    def _end_slice(
        self,
        frames: Iterator[F],
        start_s: float,
        messages: int,
        size_bytes: int,
        *,
        is_slice_over: bool,
    ) -> None:
        """Account for a slice. If the session must wait, keep the rest of `frames` and pause.

        `is_slice_over` says that the time of the slice has run out.
        """
        link, manager = self.link, self._manager
        self.in_msgs += messages
        manager.traffic.in_msgs += messages
        manager.traffic.in_bytes += size_bytes
        used_s = manager.clock.monotonic_s() - start_s
        manager.scheduler.on_used(self.account.name, used_s)
        self._broker.intake.on_used(self.usage, used_s, messages, size_bytes)
        if link.is_closing and link.is_stopped:
            return

        # If the client has caused work that is still going on, it must not queue for its next slice
        # before that work is done. Otherwise it could add work faster than the broker finishes it.
        when_sink_is_done = self._broker.publisher.slowed.get(self.id)
        if when_sink_is_done is not None:
            self._is_slice_over = True
            when_sink_is_done.append(self._wait_for_slice)
        elif is_slice_over:
            self._is_slice_over = True
            waits_for_fanout = self._broker.fanout.hold(start_s, self._wait_for_slice)
            if not waits_for_fanout:
                self._wait_for_slice()

        if link.is_stopped or self._is_slice_over or self.is_authenticating or self.holds:
            self._pending_frames = frames
            link.pause_reading()

    # --- Login and access -------------------------------------------------------------------------

    @property
    def is_open(self) -> bool:
        """Whether the client has authenticated."""
        return self._is_open

    def _log_in(self, options: ConnectOptions) -> None:
        """Check the credentials of a CONNECT. `_on_logged_in` or `refuse` follows."""
        if refusal := self.link.arrival.refusal:
            self.refuse(Refusal(refusal))
            return
        result = self._proven_operator(options) or self._manager.auth.authenticate(
            options, self._permissions.nonce, self.link.client_certificate()
        )
        if not isinstance(result, PendingLogin):
            self._on_verified(options, result)
            return
        self.is_authenticating = True
        self._broker.access.finish_login(
            result, self.network, partial(self._on_verified, options), self._awaits_login
        )

    def _proven_operator(self, options: ConnectOptions) -> Identity | None:
        """Return the operator, if the token proves the operator key for this connection."""
        token, info = options.auth_token or "", self._manager.info
        if not token.startswith(PROOF_PREFIX):
            return None
        host, port = self.link.local_address(), int(str(info["port"]))
        binding = Binding(str(info["server_id"]), str(self.id), host, port)
        return self._broker.access.operator_logins.admit_proof(token, binding)

    def _awaits_login(self) -> bool:
        """Return whether the client still waits for its login, and can get the result in time."""
        if not self._is_open:
            latest_start_s = self._deadline_s - _VERIFICATION_S
            if self._manager.clock.monotonic_s() > latest_start_s:
                return False
        return not (self.link.is_closing or self.link.has_client_gone())

    def _on_verified(
        self, options: ConnectOptions, identity: Identity | None, *, has_place: bool = False
    ) -> None:
        """Complete a login. `identity` is None if the credentials were wrong.

        `has_place` marks a connection from another worker: see `ConnectionManager.change_account`.
        """
        self.is_authenticating = False
        if self.link.is_closing:
            return
        if identity is None or not self._broker.access.is_current(identity):
            self._reject_credentials(options)
            return
        account = self._broker.access.account_of(identity, self.network)
        if not self._manager.change_account(self, account, has_place=has_place):
            return
        self.access = self._permissions.begin(identity)
        self.actor = Actor(identity.principal.name, identity.method, self.address)
        self._is_open = True
        self._manager.on_authenticated(self)
        self._on_logged_in(options)
        self.resume()

    def _reject_credentials(self, options: ConnectOptions) -> None:
        """Ignore the client from now on. `check_authentication` sends it the error later.

        The delay slows down programs that guess passwords (authenticator.py).
        """
        self._manager.on_wrong_credentials(self)
        if self._is_open:  # the client has authenticated before, so it is not guessing
            self._close_unauthorized()
            return
        self._ignores_input = True
        self.link.is_stopped = True
        self._wrong_credentials = hash(
            (options.user, options.password, options.auth_token, options.nkey)
        )

    def _close_unauthorized(self) -> None:
        log.warning("%s sent wrong credentials", self.label)
        self.refuse(Refusal.WRONG_CREDENTIALS)

    def check_authentication(self, now: float) -> None:
        """Close the connection if CONNECT is late, or if the client's delayed error is due."""
        if self._wrong_credentials is None:
            if now >= self._deadline_s:
                self.refuse(Refusal.LATE)
        elif self._manager.auth_errors.try_acquire(self.network, self._wrong_credentials, now):
            self._close_unauthorized()

    def _on_access_ended(self) -> None:
        """Check the client again, because its credentials or one of its grants have expired."""
        if self.update_access():
            self.check_subscriptions()

    def update_access(self) -> bool:
        """Apply the present grants to the client. Returns False if its connection closes."""
        if not self._is_open:
            return True
        identity = self._permissions.identity
        if not self._broker.access.is_current(identity):
            self.refuse(Refusal.REVOKED)
            return False
        if self._permissions.is_expired():
            self.refuse(Refusal.EXPIRED)
            return False
        self.access = self._permissions.begin(identity)
        return True

    # --- Subscriptions and counters ---------------------------------------------------------------

    def has_capacity_for(self, subject: bytes) -> bool:
        """Return whether the limits permit one more subscription to this subject."""
        if len(self.subscriptions) >= self._manager.settings.max_subscriptions:
            return False
        tokens = self._tokens + subject.count(b".") + 1
        if tokens > SUBSCRIPTION_TOKENS_MAX:
            return False
        return self._manager.subscriptions.has_capacity(self.account.name)

    def count_subscription(self, sid: bytes, sub: Subscription) -> None:
        """Count a new subscription for the limits."""
        self.subscriptions[sid] = sub
        self._manager.subscriptions.add(self.account.name)
        self._tokens += sub.subject.count(b".") + 1

    def forget_subscription(self, sid: bytes) -> bool:
        """Stop counting a subscription. Returns False if there is none with this id."""
        sub = self.subscriptions.pop(sid, None)
        if sub is None:
            return False
        self._manager.subscriptions.add(self.account.name, -1)
        self._tokens -= sub.subject.count(b".") + 1
        return True

    def count_sent(self, messages: int, size_bytes: int) -> None:
        """Count messages to the client. `size_bytes` covers their headers and payloads."""
        self.out_msgs += messages
        self.out_bytes += size_bytes
        traffic = self._manager.traffic
        traffic.out_msgs += messages
        traffic.out_bytes += size_bytes

    def is_ready(self) -> bool:
        """Return whether the socket has accepted everything, so that more can be pushed."""
        return self.link.is_writable and not self.link.is_closing and not self._ignores_input

    # --- The end ----------------------------------------------------------------------------------

    def stop_reading(self) -> None:
        """Process no more input. Replies to earlier requests are still sent."""
        self._ignores_input = True
        self.link.pause_reading()

    def observe(self, graceful_close: GracefulClose | None) -> None:
        """Report requests and replies to `graceful_close`, because the connection ends soon.

        None ends the observation, and releases any output that was held back.
        """
        self.graceful_close = graceful_close
        if graceful_close is None and self.link.is_held:
            self.link.is_held = False
            self.link.flush()

    def begin_graceful_close(self) -> None:
        """Hold the output back until `send_away`."""
        assert self.graceful_close is not None, "`observe` comes first"
        self.graceful_close.begin()
        self.link.is_held = self._is_open

    def check_graceful_close(self) -> bool:
        """Advance the graceful close, and return whether this is the moment for `send_away`."""
        graceful_close = self.graceful_close
        if graceful_close is None or not self._is_open:
            return True
        if not self._ignores_input:
            if self._pending_frames is not None:
                graceful_close.on_input()  # A client whose input waits for a slice is not quiet.
            if graceful_close.has_read_enough:
                self.stop_reading()
        if not graceful_close.is_due():
            return False

        # A client that still writes can fail at its next write, before it reads the last replies.
        may_close_with_replies = (
            self.reads_replies_before_end and not graceful_close.has_read_enough
        )
        if graceful_close.is_released or may_close_with_replies or not self.link.pending_bytes:
            return True
        self._release_replies(graceful_close)
        return False

    def _release_replies(self, graceful_close: GracefulClose) -> None:
        """Send the last replies ahead of the close.

        The socket is read again, but only to learn that the client has got them and continued.
        """
        self.stop_reading()
        graceful_close.release()
        self.link.is_held = False
        self.link.flush()
        self.link.resume_reading()

    def send_away(self) -> None:
        """Send the last replies, and close the connection, so that the client connects again."""
        self.stop_reading()
        self.close()

    @property
    def is_reading(self) -> bool:
        return not self._ignores_input

    def on_disconnected(self, reason: str) -> bool:
        """Handle a disconnect. Returns whether the session must process its remaining input first.

        Some programs publish much and disconnect at once. TLS and WebSocket report the disconnect
        although reading is paused, and closing now would lose the messages that wait for a slice.
        """
        self._is_disconnected = (
            self._is_slice_over and self._pending_frames is not None and not self._ignores_input
        )
        if not self._is_disconnected:
            self.on_closed(reason)
        return self._is_disconnected

    def on_closed(self, reason: str) -> None:
        """End the session, because its connection closes. Repeated calls do nothing."""
        if not self._manager.remove_session(self):
            return
        log.debug("%s closed: %s", self.label, reason)
        self._broker.intake.forget(self.usage)
        self._pending_frames = None
        self._backlog = b""
        self._permissions.end()
        self._on_ended()

    # --- Monitoring -------------------------------------------------------------------------------

    @property
    def label(self) -> str:
        """The name of the client in log lines."""
        return f"client {self.id} from {self.address}:{self.port}"

    def idle_s(self, now: float) -> float:
        """Return the seconds since the client last sent a byte, as of the latest ping round."""
        return 0.0 if self._active_since_ping else now - self._last_active_s


AnySession = BaseSession[Any]
