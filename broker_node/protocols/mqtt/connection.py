"""One connection of an MQTT client: its packets, its login, its keep alive, and its end.

1. The client sends CONNECT. Its later packets wait.
2. The broker checks the credentials.
3. The conversation (conversation.py) opens the session, and sends CONNACK.
4. The connection answers pings, and passes all other packets to the conversation.

`BaseSession` has what is the same for NATS clients: time slices, limits, the delay after wrong
credentials, and revocation.
"""

import logging
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import ClassVar, Final

import msgspec

from broker_node.core import API_KEY_PREFIX, Identity, Port, Subscription, Timer
from broker_node.core.listeners import (
    BaseSession,
    ConnectOptions,
    Refusal,
    SessionAccess,
    options_of,
)
from broker_node.protocols.mqtt.interfaces import Conversation, has_users
from broker_node.protocols.mqtt.pacing import MqttSteps
from broker_node.protocols.mqtt.wire.codec import Parser, encode
from broker_node.protocols.mqtt.wire.packets import (
    NO_PROPERTIES,
    V5,
    Ack,
    AckKind,
    ConnAck,
    Connect,
    Disconnect,
    Incoming,
    MqttError,
    Outgoing,
    Ping,
    Properties,
    Publish,
    Reason,
    SubAck,
    UnfinishedPacket,
)
from mq9.common.config.limits import (
    CONTROL_LINE_BYTES_MAX,
    MQTT_LEVELS_PER_FILTER,
    MQTT_LOGIN_S,
    MQTT_RUN_MAX,
    SLICE_S,
    SUBSCRIPTION_TOKENS_MAX,
)
from mq9.protocol.address import HIDDEN, hide_owner_tokens

log = logging.getLogger("mq9.mqtt")

_Input = Incoming | UnfinishedPacket | deque[Publish] | list[Ack]  # the last two are bursts
_Explained = Ack | SubAck | ConnAck | Disconnect  # the packets whose reason can have a text
_SILENCE_MAX: Final = 1.5  # times the keep alive of the client, as the specification demands
_NAME_CHARACTERS: Final = 256  # of a client id in monitoring, and of the text of a reason
_PROBE_S: Final = 0.5  # a check of a load balancer ends its connection earlier
_PUBACK: Final = AckKind.PUBACK  # reading a member of an enum is slow
_RECEIPTS: Final = (AckKind.PUBACK, AckKind.PUBREC)  # the replies to a publication
# A CONNACK cannot have these reason codes.
_ONLY_IN_DISCONNECT: Final = (
    Reason.SERVER_SHUTTING_DOWN,
    Reason.SESSION_TAKEN_OVER,
    Reason.KEEP_ALIVE_TIMEOUT,
)
_REFUSALS: Final = {
    Refusal.LATE: (Reason.SERVER_BUSY, "the login took too long"),
    Refusal.WRONG_CREDENTIALS: (Reason.BAD_USER_NAME_OR_PASSWORD, "wrong credentials"),
    Refusal.REVOKED: (Reason.NOT_AUTHORIZED, "the credentials are not valid any more"),
    Refusal.EXPIRED: (Reason.NOT_AUTHORIZED, "the credentials have expired"),
    Refusal.TOO_MANY_CONNECTIONS: (Reason.QUOTA_EXCEEDED, "this account has too many connections"),
    Refusal.NO_PROXY_HEADER: (Reason.NOT_AUTHORIZED, Refusal.NO_PROXY_HEADER.value),
    Refusal.SECOND_PROXY_HEADER: (Reason.NOT_AUTHORIZED, Refusal.SECOND_PROXY_HEADER.value),
    Refusal.UNEXPECTED_PROXY_HEADER: (Reason.NOT_AUTHORIZED, Refusal.UNEXPECTED_PROXY_HEADER.value),
}


@dataclass(slots=True, eq=False, repr=False, kw_only=True)
class MqttConnection(BaseSession[_Input]):
    """The protocol state of one socket.

    No input is processed while `holds` is above 0, as it is from the CONNECT until the CONNACK.
    After the end, nothing is sent, and the conversation gets one `on_closed`.
    """

    protocol: ClassVar[str] = "mqtt"

    open_conversation: Callable[[MqttLink, Connect], Conversation]
    make_port: Callable[[int], Port]
    call_soon: Callable[[Callable[[], None]], object]
    steps: MqttSteps
    on_count: Callable[[int], None]  # gets 1 for the CONNACK, and -1 for the end after it
    keep_alive_s: int = 0  # 0: the client may be silent for ever
    _caller: Port = field(init=False)
    _parser: Parser = field(init=False)
    _connect: Connect | None = None  # until the credentials are checked
    _asked: Properties = NO_PROPERTIES  # what the client wants of packets from the broker
    _conversation: Conversation | None = None
    _disconnect: Disconnect | None = None  # if the client has sent one
    _is_connected: bool = False  # the CONNACK is sent
    _has_ended: bool = False
    # The conversation is starting or sending, and must not learn of the end before it has returned.
    _is_in_conversation: bool = False
    _timer: Timer | None = None  # for the keep alive

    def __post_init__(self) -> None:
        BaseSession.__post_init__(self)
        self.lang = "mqtt"
        self._caller = self.make_port(self.id)
        # An MQTT broker cannot ping, so only the client's next packet shows that it is alive.
        self._caller.presence.ping = lambda: True
        self._parser = Parser(self.packet_bytes_max)
        self._deadline_s = self.started_s + MQTT_LOGIN_S

    # --- Input ------------------------------------------------------------------------------------

    @property
    def packet_bytes_max(self) -> int:
        """The largest payload, and space for its topic."""
        return self._manager.settings.max_payload + CONTROL_LINE_BYTES_MAX

    @property
    def incomplete_bytes(self) -> int:
        return self._parser.buffered + len(self._backlog) + self.link.framed_bytes

    def _feed(self, data: bytes) -> Iterator[_Input]:
        if self._caller.presence.is_silent:
            self._caller.presence.on_life()
        self._parser.feed(data)
        return _in_bursts(self._parser)

    def _run(self, frames: Iterator[_Input]) -> None:
        """Process input for one slice, or until something holds it."""
        now_s = self._manager.clock.monotonic_s
        self._last_active_s = start_s = now_s()
        count = 0
        bytes_before = self.in_bytes
        is_slice_over = False
        try:
            while not (
                self.holds
                or self.is_authenticating
                or self.link.is_stopped
                or self._ignores_input
                or is_slice_over
            ):
                frame = next(frames, None)
                if frame is None:
                    break
                count += self._process(frame, start_s + SLICE_S)
                is_slice_over = now_s() >= start_s + SLICE_S
        except MqttError as failure:
            self._manager.traffic.protocol_errors += 1
            self.end(failure.reason, str(failure))
        except Exception:  # the session of the client must end properly, also after a bug
            log.exception("a bug in a packet of %s", self.label)
            self.end(Reason.IMPLEMENTATION_ERROR, "internal error")
        if not self._has_ended:
            self._end_slice(
                frames, start_s, count, self.in_bytes - bytes_before, is_slice_over=is_slice_over
            )
        else:
            self._manager.traffic.in_msgs += count
            self._manager.traffic.in_bytes += self.in_bytes - bytes_before

    def _process(self, frame: _Input, end_s: float) -> int:
        """Process a packet or a burst, and return the number of publications taken from it."""
        if isinstance(frame, Connect):
            self._on_connect(frame)
            return 0
        assert self._conversation is not None, (
            "CONNECT is the first packet, and the others wait for the CONNACK"
        )
        if isinstance(frame, deque):
            count = len(frame)
            self._conversation.on_publications(self._take_until(frame, end_s))
            return count - len(frame)
        if isinstance(frame, list):
            self._conversation.on_confirmations(frame)
        elif isinstance(frame, Ping):
            self.send(frame)
        elif isinstance(frame, Disconnect):
            self._conversation.on_packet(frame)
            self._disconnect = frame
            self.end(None, "")
        elif not isinstance(frame, UnfinishedPacket):
            self._conversation.on_packet(frame)
        return 0

    def _take_until(self, burst: deque[Publish], end_s: float) -> Iterator[Publish]:
        """Take publications until the slice is over: each can have thousands of subscribers."""
        now_s = self._manager.clock.monotonic_s
        while burst:
            packet = burst.popleft()
            self.in_bytes += len(packet.payload)
            if self.graceful_close is not None and packet.qos:
                self.graceful_close.on_request(packet.packet_id)
            yield packet
            if now_s() >= end_s:
                return

    def release(self) -> None:
        """Release one hold on the input, and continue to process it after the last hold."""
        self.holds -= 1
        if not self.holds and self._pending_frames is not None and not self._is_slice_over:
            # The input must not continue at once, because the caller can be in the middle of a
            # commit. As steps, many clients continue before the next commit.
            self._is_slice_over = True
            self.steps.run_later(self.account.name, self.on_next_slice)

    # --- Login and access -------------------------------------------------------------------------

    def _on_connect(self, connect: Connect) -> None:
        asked = connect.properties
        self._connect = connect
        if asked.maximum_packet_size is not None or asked.request_problem_information is not None:
            self._asked = Properties(
                maximum_packet_size=asked.maximum_packet_size,
                request_problem_information=asked.request_problem_information,
            )
        # Without users, the client id is all that protects a persistent session.
        is_persistent = asked.session_expiry_s or not connect.is_clean
        is_id_secret = is_persistent and not has_users(self._broker.access)
        self.name = self._caller.name = (
            HIDDEN if is_id_secret else hide_owner_tokens(connect.client_id[:_NAME_CHARACTERS])
        )
        self.version = self._caller.version = "5.0" if connect.version == V5 else "3.1.1"
        self.keep_alive_s = self._granted_keep_alive_s(connect)
        if asked.authentication_method is not None:
            raise MqttError(
                Reason.BAD_AUTHENTICATION_METHOD, "use a user and a password, or a certificate"
            )
        if asked.authentication_data is not None:
            raise MqttError(Reason.PROTOCOL_ERROR, "authentication data need a method")
        self.holds += 1  # until the CONNACK
        password = (connect.password or b"").decode(errors="replace")
        self._log_in(self._credentials(connect.user or "", password))

    def _granted_keep_alive_s(self, connect: Connect) -> int:
        """Return the keep alive of the client within the broker's limit. 0 means unlimited."""
        longest_s = self._manager.settings.mqtt_max_keep_alive_s
        if not longest_s or connect.version != V5:  # A client of 3.1.1 cannot learn of a limit.
            return connect.keep_alive_s
        return min(connect.keep_alive_s or longest_s, longest_s)

    def _credentials(self, user: str, password: str) -> ConnectOptions:
        """Return the login options for a user name and a password.

        The password can also be an API key of this user, because forms such as that of Home
        Assistant ask for both.
        """
        if password.startswith(API_KEY_PREFIX):
            as_key = ConnectOptions(auth_token=password)
            owner = self._manager.auth.authenticate(as_key, "", None)
            if isinstance(owner, Identity) and owner.principal.name == user:
                return as_key
        return options_of(user, password)

    def _on_logged_in(self, options: ConnectOptions) -> None:
        assert self._connect is not None, "it has the credentials"
        connect = msgspec.structs.replace(self._connect, password=None)
        self._connect = None
        caller = self._caller
        caller.access = self.access
        caller.actor = self.actor
        caller.account = self.account
        if self.keep_alive_s:
            self._watch_silence()
        else:
            self.link.probe_when_silent()
        user = self.actor.name if self.access is not None else ""
        self._is_in_conversation = True
        try:
            self._conversation = self.open_conversation(
                MqttLink(self, caller, user, connect.version, self._permissions), connect
            )
        except MqttError as failure:
            self.end(failure.reason, str(failure))
        finally:
            self._is_in_conversation = False

    def update_access(self) -> bool:
        is_open = BaseSession.update_access(self)
        self._caller.access = self.access  # at once; `check_subscriptions` can come later
        return is_open

    def check_subscriptions(self) -> None:
        if self._conversation is not None and not self._has_ended:
            self._conversation.on_access_changed()

    def on_violation(self, command: str, subject: bytes) -> None:
        """Report that the client may not publish (PUB) or subscribe (SUB) to this subject."""
        self._manager.on_violation(self, command, subject)

    def has_capacity_for(self, subject: bytes) -> bool:
        """Whether the client may add a subscription to this subject.

        --max-subscriptions does not apply, because Home Assistant has a filter for each of its
        sensors.
        """
        tokens_max = SUBSCRIPTION_TOKENS_MAX + MQTT_LEVELS_PER_FILTER * len(self.subscriptions)
        has_tokens = self._tokens + subject.count(b".") < tokens_max
        return (
            has_tokens
            and not self._has_ended
            and self._manager.subscriptions.has_capacity(self.account.name)
        )

    # --- Output -----------------------------------------------------------------------------------

    def send(self, packet: Outgoing) -> None:
        """Queue a packet, unless the connection has ended. A CONNACK completes the login."""
        if self._has_ended or self.link.is_closing:
            return
        data = encode(packet, self._parser.version)
        if isinstance(packet, Publish):
            self.count_sent(1, len(packet.payload))
        elif self._asked is not NO_PROPERTIES:
            data = self._as_asked(packet, data)
            if not data:
                return
        if self.graceful_close is not None and isinstance(packet, Ack) and packet.kind in _RECEIPTS:
            self.graceful_close.on_reply(packet.packet_id)
        was_in_conversation = self._is_in_conversation
        self._is_in_conversation = True
        try:
            self.link.send(data)
        finally:
            self._is_in_conversation = was_in_conversation
        if isinstance(packet, ConnAck) and packet.reason == Reason.SUCCESS and not self._has_ended:
            self._is_connected = True
            self.name = self.name or packet.properties.assigned_client_id or ""
            self.on_count(1)
            self.release()

    def _as_asked(self, packet: Outgoing, data: bytes) -> bytes:
        """Return the bytes of a packet within the limits that the client has stated.

        If the packet cannot fit, return no bytes, and close the connection, because the client
        would wait for ever.
        """
        if isinstance(packet, _Explained) and self._has_unwanted_text(packet, len(data)):
            properties = msgspec.structs.replace(packet.properties, reason_text=None)
            without_text = msgspec.structs.replace(packet, properties=properties)
            data = encode(without_text, self._parser.version)
        if len(data) <= (self._asked.maximum_packet_size or len(data)):
            return data
        text = "a reply exceeds the maximum packet size of the client"
        self.call_soon(partial(self.end, Reason.PACKET_TOO_LARGE, text))
        return b""

    def _has_unwanted_text(self, packet: _Explained, size: int) -> bool:
        """Whether the packet must be without the text of its reason."""
        if packet.properties.reason_text is None:
            return False
        if self._asked.request_problem_information == 0 and isinstance(packet, Ack | SubAck):
            return True
        return size > (self._asked.maximum_packet_size or size)

    def on_writable(self) -> None:
        if self._conversation is not None and self._is_connected and self.is_ready():
            self._conversation.on_writable()

    # --- Deadlines and the end --------------------------------------------------------------------

    def _watch_silence(self) -> None:
        """End the connection if the client has been silent for too long, or set the timer again."""
        now = self._manager.clock.monotonic_s()
        if self._pending_frames is not None and self._is_connected:
            self._last_active_s = now  # The broker does not read, so silence proves nothing.
        deadline_s = self._last_active_s + self.keep_alive_s * _SILENCE_MAX
        if now < deadline_s:
            self._timer = self._manager.timers.at(deadline_s, self._watch_silence)
        elif self._is_connected:
            self._manager.traffic.stale_connections += 1
            self.end(
                Reason.KEEP_ALIVE_TIMEOUT, f"no packet for {self.keep_alive_s * _SILENCE_MAX:g} s"
            )
        else:
            self.end(Reason.SERVER_UNAVAILABLE, "the session did not open in time")

    def check_alive(self, now: float) -> bool:
        """Return False without sending a ping, because an MQTT broker cannot ping its clients."""
        self._active_since_ping = False
        return False

    def refuse(self, refusal: Refusal) -> None:
        reason, text = _REFUSALS[refusal]
        connect = self._connect
        is_anonymous = connect is not None and not (connect.user or connect.password)
        if refusal is Refusal.WRONG_CREDENTIALS and is_anonymous:
            reason = Reason.NOT_AUTHORIZED
            text = "this broker needs credentials"
        self.end(reason, text)

    def close(self) -> None:
        self.end(Reason.SERVER_SHUTTING_DOWN, "this broker stops serving clients; connect again")

    def end(self, reason: Reason | None, text: str) -> None:
        """Close the connection. The client gets the reason, if its version has a packet for it."""
        if self._has_ended:
            return
        text = hide_owner_tokens(text)
        if reason is not None:
            level = logging.DEBUG if reason == Reason.SERVER_SHUTTING_DOWN else logging.INFO
            log.log(level, "closing %s: %r", self.label, text)
            if self._parser.version:
                self._send_reason(reason, Properties(reason_text=text[:_NAME_CHARACTERS] or None))
        self.link.close(lingers=self._disconnect is None and reason != Reason.SERVER_SHUTTING_DOWN)
        self.on_closed(text)  # the socket may have closed before

    def _send_reason(self, reason: Reason, properties: Properties) -> None:
        """Send the reason for the end: in a DISCONNECT, or during the login in a CONNACK."""
        if self._is_connected:
            self.send(Disconnect(reason, properties))
            return
        is_violation = reason in (Reason.MALFORMED_PACKET, Reason.PROTOCOL_ERROR)
        if is_violation and self._parser.version != V5:
            return  # In 3.1.1, an invalid CONNECT gets no CONNACK.
        if reason in _ONLY_IN_DISCONNECT:
            reason = Reason.SERVER_UNAVAILABLE
        self.send(ConnAck(reason, properties=properties))

    def on_disconnected(self, reason: str) -> bool:
        """Handle the end of the socket, but still process the input that was received.

        It can contain publications, and the DISCONNECT that cancels the will.
        """
        if self._pending_frames is not None and self._is_connected and not self._is_slice_over:
            self._wait_for_slice()
        return BaseSession.on_disconnected(self, reason)

    def _on_ended(self) -> None:
        self._has_ended = self._ignores_input = True
        has_sent_nothing = not (self._parser.version or self._parser.buffered)
        if has_sent_nothing and self._manager.clock.monotonic_s() > self.started_s + _PROBE_S:
            log.info(
                "%s has sent no CONNECT: it may be a NATS client that waits for INFO; see --port",
                self.label,
            )
        if self._is_connected:
            self.on_count(-1)
        if self._timer is not None:
            self._timer.cancel()
        self._manager.subscriptions.add(self.account.name, -len(self.subscriptions))
        self.subscriptions.clear()
        if self._is_in_conversation:
            self.call_soon(self._end_conversation)
        else:
            self._end_conversation()

    def _end_conversation(self) -> None:
        conversation = self._conversation
        self._conversation = None
        if conversation is None:
            self._caller.close()
        else:
            conversation.on_closed(self._disconnect)

    @property
    def label(self) -> str:
        return f"MQTT client {self.id} {self.name!r} from {self.address}:{self.port}"


class MqttLink:
    """What the conversation uses of its connection: see `ClientLink`."""

    __slots__ = ("_connection", "caller", "packet_bytes_max", "permissions", "user", "version")

    def __init__(
        self,
        connection: MqttConnection,
        caller: Port,
        user: str,
        version: int,
        permissions: SessionAccess,
    ) -> None:
        self._connection = connection
        self.caller = caller
        self.packet_bytes_max = connection.packet_bytes_max
        self.user = user
        self.version = version
        self.permissions = permissions

    @property
    def keep_alive_s(self) -> int:
        return self._connection.keep_alive_s

    def send(self, packet: Outgoing) -> None:
        self._connection.send(packet)

    def is_ready(self) -> bool:
        return self._connection.is_ready()

    def pause(self) -> None:
        self._connection.holds += 1

    def resume(self) -> None:
        self._connection.release()

    def close(self, reason: Reason | None, text: str) -> None:
        self._connection.end(reason, text)

    def on_violation(self, command: str, subject: bytes) -> None:
        """Count and audit that the client may not publish (PUB) or subscribe (SUB) to a subject."""
        self._connection.on_violation(command, subject)

    def add_subscription(self, sub: Subscription) -> bool:
        """Count a core subscription for the limits and monitoring. Return False at a limit."""
        has_capacity = self._connection.has_capacity_for(sub.subject)
        if has_capacity:
            self._connection.count_subscription(b"%d" % id(sub), sub)
        return has_capacity

    def remove_subscription(self, sub: Subscription) -> None:
        """Stop counting a core subscription."""
        self._connection.forget_subscription(b"%d" % id(sub))


def _in_bursts(parser: Parser) -> Iterator[_Input]:
    """Yield the complete packets, with consecutive publications or PUBACKs as one burst.

    An error of the parser is raised only after the packets before it.
    """
    packet = parser.next_packet()
    while packet is not None:
        burst: deque[Publish] = deque()
        acks: list[Ack] = []
        failure = None
        try:
            while isinstance(packet, Publish) and len(burst) < MQTT_RUN_MAX:
                burst.append(packet)
                packet = parser.next_packet()
            while isinstance(packet, Ack) and packet.kind is _PUBACK and len(acks) < MQTT_RUN_MAX:
                acks.append(packet)
                packet = parser.next_packet()
        except MqttError as raised:
            failure = raised
        if packet is not None and not (burst or acks):
            yield packet
            packet = parser.next_packet()
        while burst:  # A slice can end before it has taken all publications.
            yield burst
        if acks:
            yield acks
        if failure is not None:
            try:
                raise failure
            finally:
                del failure  # The traceback refers to this frame.
