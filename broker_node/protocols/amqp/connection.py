"""One connection of an AMQP client: its login, the order of its frames, and its end.

    greeting --> start-ok, with credentials --> tune-ok --> open --> channels --> close

Publications and acknowledgements are processed in bursts, and many can be in progress. Any other
method waits for them, and later input waits for its reply. So a client sees the effects of its
frames in their order, whichever brokers lead its queues. channel.py handles the methods.

The connection processes no input while it has a *hold*. There are three reasons for one:

    defer             a method waits until nothing is in progress
    Channel.awaited   a method waits for its result
    add_progress      AMQP_UNCONFIRMED_MAX is reached
"""

import asyncio
import itertools
import logging
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any, ClassVar, Final

from pamqp import commands
from pamqp.base import Frame
from pamqp.constants import FRAME_MIN_SIZE

from broker_node.core import API_KEY_PREFIX, Broker, Identity, Port, ServerHost, Timer
from broker_node.core.listeners import (
    BaseSession,
    Connection,
    ConnectOptions,
    GracefulClose,
    Refusal,
    TlsFirst,
    options_of,
)
from broker_node.protocols.amqp.channel import Channel
from broker_node.protocols.amqp.errors import AmqpError, Code
from broker_node.protocols.amqp.routing.client import Routing
from broker_node.protocols.amqp.tasks import Attempt
from broker_node.protocols.amqp.wire.codec import (
    GREETING,
    HEARTBEAT,
    Ack,
    Content,
    Input,
    Method,
    Parser,
    close_frame,
    method_frame,
)
from broker_node.protocols.amqp.wire.properties import VALUE_HEADER_BYTES, read_table
from mq9 import __version__
from mq9.access.tenants import NO_TENANT, Names
from mq9.common.config.limits import (
    AMQP_CHANNELS_MAX,
    AMQP_FRAME_BYTES_MAX,
    AMQP_HEARTBEAT_S,
    AMQP_LOGIN_S,
    AMQP_UNCONFIRMED_MAX,
    CONNECT_BYTES_MAX,
    SLICE_S,
)
from mq9.protocol.address import hide_owner_tokens

if TYPE_CHECKING:
    from broker_node.protocols.amqp.extension import AmqpExtension

log = logging.getLogger("mq9.amqp")

_CAPABILITIES: Final = (
    "publisher_confirms",
    "basic.nack",
    "exchange_exchange_bindings",
    "consumer_cancel_notify",
    "authentication_failure_close",
    "per_consumer_qos",
    "direct_reply_to",
)
_SERVER: Final = {
    "product": "mq9",
    "version": __version__,
    "capabilities": dict.fromkeys(_CAPABILITIES, True),
}
_START: Final = method_frame(
    0, commands.Connection.Start, 0, 9, _SERVER, "PLAIN AMQPLAIN EXTERNAL", "en_US"
)
_TUNE: Final = method_frame(
    0, commands.Connection.Tune, AMQP_CHANNELS_MAX, AMQP_FRAME_BYTES_MAX, AMQP_HEARTBEAT_S
)
_NAME_CHARACTERS: Final = 256  # in monitoring


def accept(extension: AmqpExtension, server: ServerHost) -> asyncio.Protocol:
    """Return the protocol for a new socket."""
    connect = partial(
        Connection, server.clients, make_session=partial(AmqpConnection, extension=extension)
    )
    context = server.tls()
    if context is None:
        return connect()
    return TlsFirst(server.clients, context, AMQP_LOGIN_S, connect)


@dataclass(slots=True, eq=False, repr=False, kw_only=True)
class AmqpConnection(BaseSession[Input]):
    """The protocol state of one socket.

    Invariants:

    - Each increment of `holds` is followed by one `release`.
    - At most one method is deferred. It has a hold exactly while something is in progress.
    - `routing` exists from the login on, and channels only after connection.open.
    """

    protocol: ClassVar[str] = "amqp"
    reads_replies_before_end: ClassVar[bool] = False  # pika raises the error of the end instead

    extension: AmqpExtension
    broker: Broker = field(init=False)
    caller: Port = field(init=False)
    routing: Routing = field(init=False)
    channels: dict[int, Channel] = field(default_factory=dict)
    # The tasks that the client works on, by their `reply_to`.
    attempts: dict[str, Attempt] = field(default_factory=dict)
    numbers: Iterator[int] = field(default_factory=partial(itertools.count, 1))  # for consumers
    user: str = ""  # as the client has named it
    tenant: str = ""
    names: Names = NO_TENANT
    frame_bytes_max: int = AMQP_FRAME_BYTES_MAX
    transaction_bytes: int = 0  # that wait for a commit
    awaited_tasks: int = 0
    accepts_cancel: bool = False  # the client understands a basic.cancel from the broker
    has_ended: bool = False
    _parser: Parser = field(init=False)
    _expected: type[Frame] | None = commands.Connection.StartOk  # None: the connection is open
    # The channels that may have a burst that has not begun, as an ordered set.
    _collecting: dict[Channel, None] = field(default_factory=dict)
    _in_progress: int = 0  # see `add_progress`
    _deferred: Method | None = None  # waits until nothing is in progress
    _places: int = 0  # one for each channel and each consumer; see `take_place`
    _timer: Timer | None = None  # for the next heartbeat

    def __post_init__(self) -> None:
        BaseSession.__post_init__(self)
        self.broker = self.extension.broker
        self.caller = Port(self.broker, "amqp", self.id)
        # A heartbeat has no reply, so there is nothing to send: the next frame is the sign of life.
        self.caller.presence.ping = lambda: True
        self._parser = Parser(self._manager.settings.max_payload)
        self._deadline_s = self.started_s + AMQP_LOGIN_S

    # --- Input ------------------------------------------------------------------------------------

    @property
    def incomplete_bytes(self) -> int:
        return self._parser.buffered + len(self._backlog) + self.transaction_bytes

    def _feed(self, data: bytes) -> Iterator[Input]:
        if self.caller.presence.is_silent:
            self.caller.presence.on_life()
        return self._parser.feed(data)

    def _run(self, frames: Iterator[Input]) -> None:
        self._last_active_s = start_s = self._manager.clock.monotonic_s()
        try:
            count, size, is_slice_over = self._process(frames, start_s + SLICE_S)
            self.flush()
        except AmqpError as failure:
            self._manager.traffic.protocol_errors += 1
            self.end(failure)
        except Exception:
            # The messages of the client must return to their queues, also after a bug.
            log.exception("a bug in a frame of %s", self.label)
            self.end(AmqpError(Code.INTERNAL_ERROR, "see the log of the broker"))
        else:
            self.in_bytes += size
            self._end_slice(frames, start_s, count, size, is_slice_over=is_slice_over)

    def _process(self, frames: Iterator[Input], end_s: float) -> tuple[int, int, bool]:
        """Process frames.

        Return the number of messages, their size, and whether the slice is over.
        """
        if self.holds > 0:
            return 0, 0, False
        if self._deferred is not None:
            frames = itertools.chain([self._deferred], frames)
            self._deferred = None
        now_s = self._manager.clock.monotonic_s
        count = size = 0
        for item in frames:
            if isinstance(item, Content | Ack):
                channel = self._channel(item.channel)
                channel.process(item)
                self._collecting[channel] = None
                if isinstance(item, Content):
                    count += 1
                    size += item.size
            elif isinstance(item, Method):
                self._on_method(item)
            elif item is not None:
                self._on_greeting(item)
            if self.holds or self.is_authenticating or self.link.is_stopped or self._ignores_input:
                break
            if now_s() >= end_s:
                return count, size, True
        return count, size, False

    def _on_greeting(self, greeting: bytes) -> None:
        if greeting == GREETING:
            self.link.send(_START)
            return
        self.link.send(GREETING)  # It tells the client which version the broker speaks.
        log.info("closing %s: it does not speak AMQP 0-9-1, or it uses TLS", self.label)
        self.link.close(lingers=True)

    def _channel(self, number: int) -> Channel:
        if (channel := self.channels.get(number)) is None:
            raise AmqpError(Code.CHANNEL_ERROR, "expected 'channel.open'")
        return channel

    def flush(self) -> None:
        """Begin the bursts that the channels have collected."""
        channels, self._collecting = self._collecting, {}
        for channel in channels:
            channel.publisher.flush()
            channel.unacked.flush()

    def _on_method(self, method: Method) -> None:
        number = method.channel
        fields = method.fields
        joins_burst = isinstance(fields, commands.Basic.Nack | commands.Basic.Reject)
        if not joins_burst and self.defer(method):
            return
        if number == 0:
            self._on_connection_method(fields)
            return
        if isinstance(fields, commands.Channel.Open):
            self._open_channel(number)
            return
        if number not in self.channels and isinstance(fields, commands.Channel.CloseOk):
            return  # Both sides have closed the channel at the same time.
        channel = self._channel(number)
        channel.process(fields)
        if number in self.channels:  # The method may have been its close.
            self._collecting[channel] = None

    def _open_channel(self, number: int) -> None:
        if number in self.channels:
            raise AmqpError(Code.CHANNEL_ERROR, "second 'channel.open' seen")
        if self.take_place():
            self.channels[number] = Channel(self, number)
            self.channels[number].send(commands.Channel.OpenOk, "")

    def defer(self, method: Method) -> bool:
        """Return whether anything is in progress. If so, the method is processed again after it."""
        self.flush()
        if self._in_progress:
            self._deferred = method
            self.holds += 1
        return self._in_progress > 0

    def add_progress(self, change: int) -> None:
        """Count publications or acknowledgements that have begun or, if negative, ended."""
        was_idle = not self._in_progress
        was_full = self._in_progress >= AMQP_UNCONFIRMED_MAX
        self._in_progress += change
        is_full = self._in_progress >= AMQP_UNCONFIRMED_MAX
        if is_full and not was_full:
            self.holds += 1
        elif was_full and not is_full:
            self.release()
        if self._deferred is not None:
            if not self._in_progress:
                self.release()
            elif was_idle:  # The method was released, but has not run yet.
                self.holds += 1
        if self.graceful_close is not None:  # For it, all work in progress is one request.
            if self._in_progress:
                self.graceful_close.on_request(0)
            else:
                self.graceful_close.on_reply(0)

    def release(self) -> None:
        """Release one hold on the input, and continue to process it after the last hold."""
        self.holds -= 1
        if not self.holds and self._pending_frames is not None and not self._is_slice_over:
            self._wait_for_slice()  # not at once: the caller can be in the middle of a commit

    def take_place(self) -> bool:
        """Count a channel or a consumer like a subscription. False: the connection has ended."""
        places = self._manager.subscriptions
        consumers = self._places - len(self.channels)
        is_at_limit = consumers >= self._manager.settings.max_subscriptions
        if is_at_limit or not places.has_capacity(self.account.name):
            text = "too many channels and consumers; see --max-subscriptions"
            self.end(AmqpError(Code.RESOURCE_ERROR, text))
        if self.has_ended:
            return False
        self._places += 1
        places.add(self.account.name)
        return True

    def return_places(self, count: int = 1) -> None:
        """Undo `take_place`."""
        count = min(count, self._places)  # The end of the connection may have returned all.
        self._places -= count
        # The port keeps its account after the end, and the session does not.
        self._manager.subscriptions.add(self.caller.account.name, -count)

    # --- Login and access -------------------------------------------------------------------------

    def _on_connection_method(self, method: Frame) -> None:
        """Handle a method on channel 0: the next step of the handshake, or connection.close."""
        if isinstance(method, commands.Connection.Close):
            self._on_close_method(method)
        elif type(method) is not self._expected:
            raise AmqpError(Code.COMMAND_INVALID, f"unexpected or unsupported method {method.name}")
        elif isinstance(method, commands.Connection.StartOk):
            self._expected = commands.Connection.TuneOk
            self._introduce(method.client_properties)
            self._log_in(self._credentials(method.mechanism, method.response))
        elif isinstance(method, commands.Connection.TuneOk):
            self._expected = commands.Connection.Open
            self._tune(method)
        elif isinstance(method, commands.Connection.Open):
            self._open_virtual_host(method.virtual_host)

    def _tune(self, method: commands.Connection.TuneOk) -> None:
        self.frame_bytes_max = method.frame_max or AMQP_FRAME_BYTES_MAX
        if not FRAME_MIN_SIZE <= self.frame_bytes_max <= AMQP_FRAME_BYTES_MAX:
            raise AmqpError(
                Code.NOT_ALLOWED, f"frame_max must be {FRAME_MIN_SIZE} to {AMQP_FRAME_BYTES_MAX}"
            )
        if method.heartbeat:
            self._await_beat(method.heartbeat)

    def _open_virtual_host(self, name: str) -> None:
        if name not in ("/", "", self.tenant):
            raise AmqpError(
                Code.NOT_ALLOWED, "vhost not found: use '/', or the name of the tenant of this user"
            )
        self._expected = None
        self._parser.channel_max = AMQP_CHANNELS_MAX
        self.link.send(method_frame(0, commands.Connection.OpenOk, ""))

    def _on_close_method(self, method: commands.Connection.Close) -> None:
        """Confirm the close after `_leave` has taken effect. If deferred, this runs again."""
        if self._expected is None:
            self._expected = commands.Connection.Close  # This records that `_leave` has run.
            self._leave()
        if not self.defer(Method(0, method)):
            self.link.send(method_frame(0, commands.Connection.CloseOk))
            self.link.close()

    def _introduce(self, client: dict[str, Any]) -> None:
        """Record what the client says about itself in start-ok."""

        def text_of(key: str) -> str:
            value = client.get(key)
            return hide_owner_tokens(value[:_NAME_CHARACTERS]) if isinstance(value, str) else ""

        self.name = self.caller.name = text_of("connection_name")
        self.lang = text_of("product")
        self.version = text_of("version")
        capabilities = client.get("capabilities")
        if isinstance(capabilities, dict):
            self.accepts_cancel = bool(capabilities.get("consumer_cancel_notify"))

    def _credentials(self, mechanism: str, response: str | bytes) -> ConnectOptions:
        """Return the login options in a SASL response.

        The password can also be an API key of this user.
        """
        data = (response.encode() if isinstance(response, str) else response)[:CONNECT_BYTES_MAX]
        if mechanism == "EXTERNAL":
            return ConnectOptions()
        if mechanism == "AMQPLAIN":
            table = read_table(data)
            parts = [table.get(name, b"")[VALUE_HEADER_BYTES:] for name in (b"LOGIN", b"PASSWORD")]
        elif mechanism == "PLAIN":
            # The fields are an identity to act as, the user and the password. Some may be missing.
            parts = (data + b"\0\0").split(b"\0", 3)[1:3]
        else:
            raise AmqpError(Code.COMMAND_INVALID, "unknown authentication mechanism")
        self.user, password = (each.decode(errors="replace") for each in parts)
        if password.startswith(API_KEY_PREFIX):
            as_key = ConnectOptions(auth_token=password)
            owner = self._manager.auth.authenticate(as_key, "", None)
            if isinstance(owner, Identity) and owner.principal.name == self.user:
                return as_key
        return options_of(self.user, password)

    def _on_logged_in(self, options: ConnectOptions) -> None:
        self.caller.access = self.access
        self.caller.actor = self.actor
        self.caller.account = self.account
        self.tenant = self.access.tenant if self.access is not None else ""
        self.names = self.broker.access.names_of(self.tenant)
        self.routing = Routing(self.broker, self.caller, self.names)
        self.extension.connections += 1
        self.link.probe_when_silent()
        self.link.send(_TUNE)

    def update_access(self) -> bool:
        is_open = BaseSession.update_access(self)
        self.caller.access = self.access
        return is_open

    def check_subscriptions(self) -> None:
        """Do nothing, because the gate checks the grants for each fetch of a consumer."""

    def observe(self, graceful_close: GracefulClose | None) -> None:
        BaseSession.observe(self, graceful_close)
        if graceful_close is None:
            self.on_writable()
        elif self._in_progress:
            graceful_close.on_request(0)

    def on_writable(self) -> None:
        for channel in self.channels.values():
            channel.deliveries.ask_soon()

    # --- Deadlines and the end --------------------------------------------------------------------

    def _await_beat(self, interval_s: int) -> None:
        self._timer = self._manager.timers.at(
            self._manager.clock.monotonic_s() + interval_s / 2, self._beat, interval_s
        )

    def _beat(self, interval_s: int) -> None:
        """Send a heartbeat, or end a connection that has been silent for two intervals."""
        now_s = self._manager.clock.monotonic_s()
        if self._pending_frames is not None:
            self._last_active_s = now_s  # The broker is not reading, so it cannot see heartbeats.
        if now_s > self._last_active_s + 2 * interval_s:
            self._manager.traffic.stale_connections += 1
            self.end(
                AmqpError(
                    Code.CONNECTION_FORCED,
                    f"missed heartbeats from client, timeout: {interval_s} s",
                )
            )
        else:
            self._await_beat(interval_s)
            self.link.send(HEARTBEAT)

    def check_alive(self, now: float) -> bool:
        self._active_since_ping = False
        is_in_handshake = not self._parser.channel_max
        if is_in_handshake and now > self._deadline_s:
            self.refuse(Refusal.LATE)
        return False

    def refuse(self, refusal: Refusal) -> None:
        self.end(AmqpError(Code.ACCESS_REFUSED, refusal.value))

    def close(self) -> None:
        self.end(
            AmqpError(Code.CONNECTION_FORCED, "this broker stops serving clients; connect again"),
            level=logging.DEBUG,
        )

    def end(self, failure: AmqpError, index: int = 0, level: int = logging.INFO) -> None:
        """Close the connection. The log does not get the text, which can name a queue."""
        if not self.has_ended:
            log.log(level, "closing %s: %s", self.label, Code(failure.code).name)
            self.link.send(close_frame(0, failure, index))
            self.link.close(lingers=True)
            self.on_closed("closed")  # the socket may have closed before

    def on_disconnected(self, reason: str) -> bool:
        """Handle the end of the socket, but still process the publications that were received."""
        if self._pending_frames is not None and self._expected is None and not self._is_slice_over:
            self._wait_for_slice()
        return BaseSession.on_disconnected(self, reason)

    def _on_ended(self) -> None:
        self.has_ended = self._ignores_input = True
        if self._timer is not None:
            self._timer.cancel()
        if self._is_open:
            self.extension.connections -= 1
            self.return_places(self._places)
            # The port closes later, because a channel can be in the middle of a delivery.
            self.broker.hooks.call_soon(self._close_port)

    def _close_port(self) -> None:
        if self._expected is not commands.Connection.Close:
            self._leave()
        self.caller.close()

    def _leave(self) -> None:
        """Return the messages of the client, and delete its exclusive queues."""
        self.flush()
        while self.channels:
            _, channel = self.channels.popitem()
            channel.close()
            channel.drop_parts()
        self.add_progress(1)
        self.routing.close(lambda _: self.add_progress(-1))

    @property
    def label(self) -> str:
        return f"AMQP client {self.id} from {self.address}:{self.port}"
