"""`Port`: how the connection code of a protocol acts for one client (docs/design/core.md#layers).

    port = Port(broker, "amqp", number)
    port.log_in(identity, ip_address)
    port.send(b"orders", [(message, on_sent)])
    port.reader(b"orders", "workers").fetch(FeedFetch(tiers=ALL_TIERS), on_fetched)
    info = await port.result_of(b"MAILBOX.INFO.orders", {}, Info)
    port.close()

A port turns each call into an ordinary request. So the request passes the gate and reaches the
leader of its mailbox, and no protocol needs its own code for permissions or forwarding.

For the core, the port is the `Client` of these requests. It makes up a reply subject for each one,
and uses the subject of a reply to find the callback. Replies of other brokers arrive as bytes, and
only this file decodes those of mq9 commands.

A `done` callback is called once, immediately or later, with an error or a value. The coroutines
raise the error instead, and run with or without asyncio (base/coroutines.py).
"""

import itertools
import secrets
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec

from broker_node.access.control import ClientAccess
from broker_node.access.rules.principal import Actor, Identity
from broker_node.base.callbacks import Done
from broker_node.base.coroutines import wait
from broker_node.base.holdings import holds
from broker_node.base.loops import BurstReplies, burst_replies
from broker_node.base.subjects import COMMAND_PREFIX, INBOX_PREFIX
from broker_node.commands.feeds import FEED_FETCH, FEED_PREFIX, FOUND, FeedFetch, FeedRequest
from broker_node.commands.forwardable import NullClient
from broker_node.commands.gate import authorize
from broker_node.commands.request import Request, Route
from broker_node.commands.tenants import Tenant
from broker_node.mailbox.reading.ack_processor import SINGLE, Outcome
from broker_node.pubsub.client import Client
from broker_node.pubsub.publisher import PublishOptions
from broker_node.pubsub.sublist import Receiver, Subscription
from broker_node.registry.clients import Presence
from mq9.common.base.shares import network_of
from mq9.common.config.limits import AMQP_HEADERS_BYTES_MAX, HEADERS_BYTES_MAX
from mq9.errors import Mq9Error, error, from_reply
from mq9.nats.frames import Publish
from mq9.protocol.address import hide_owner_tokens
from mq9.protocol.message import Fetched

if TYPE_CHECKING:
    from broker_node.dispatch.broker import Broker

type Result[T] = Callable[[T | Mq9Error], None]
Replied = Callable[[bytes, bytes], None]  # gets the header and the payload of a reply


class Sent(msgspec.Struct, gc=False):
    """The result of a SEND."""

    msg_id: int = -1  # -1: the message is not in the mailbox yet, for example because of a delay
    duplicate: bool = False
    # This field lets one decoder read every reply. If it is set, `done` gets an Mq9Error instead.
    error: str = ""


class _Status(msgspec.Struct, gc=False):
    """The field that all replies have in common."""

    error: object = ""


_EMPTY_QUERY: Final = b'{"from_id":%d,"limit":1}' % (1 << 63)  # a QUERY that finds nothing
_RELEASE_RETRY_S: Final = 1.0
_REQUEST_KEY_BYTES: Final = 16  # as long as the keys of repeated_fetches.py
_sent_decoder: Final = msgspec.json.Decoder(Sent)
_status_decoder: Final = msgspec.json.Decoder(_Status)
_messages_decoder: Final = msgspec.msgpack.Decoder(list[Fetched])


class _LongSend(Request):
    """A SEND that permits longer headers, because RabbitMQ accepts headers that fill a frame."""

    __slots__ = ()
    header_bytes_max = AMQP_HEADERS_BYTES_MAX


@holds(for_clients="_expected _sends _subscriptions")
class Port(NullClient):
    """The access of one client of a protocol to mailboxes, commands and subjects.

    A port may do everything until the protocol calls `log_in`, or sets `access`.
    """

    def __init__(
        self, broker: Broker, protocol: str, number: int = 0, prefix: bytes = COMMAND_PREFIX
    ) -> None:
        """Create a port.

        `number` is the id of the connection, or 0 for work of the broker that has no connection.
        `prefix` begins the subjects of the port's commands.
        """
        super().__init__()
        self.id, self.lang = number, protocol
        if number:
            self.presence = Presence()
        self.has_long_headers = False  # in the messages that it sends
        self._broker = broker
        self._prefix = prefix
        self._inbox = INBOX_PREFIX + protocol.encode()
        self._numbers = itertools.count(1)
        # The callbacks of open requests, by reply subject. SENDs of bursts have their own table,
        # because `reply_to_sends` can pass them an id without encoding a reply.
        self._expected: dict[bytes, Replied] = {}
        self._sends: dict[bytes, Result[Sent]] = {}
        self._subscriptions: dict[Subscription, None] = {}

    def log_in(self, identity: Identity, address: str) -> None:
        """Apply the grants and quotas of a client at this IP address.

        Call this again when the access document has changed.
        """
        self.access = self._broker.access.access_of(identity, address)
        self.account = self._broker.access.account_of(identity, network_of(address))
        self.actor = Actor(identity.principal.name, identity.method, address)

    def close(self) -> None:
        """End the subscriptions, leases and waiting requests of the port.

        Changes that are in progress continue, but their `done` may not be called.
        """
        for sub in list(self._subscriptions):
            self.unsubscribe(sub)
        if self.id:
            self._broker.client_closed(self)
        self._expected.clear()
        self._sends.clear()

    # --- Mailboxes --------------------------------------------------------------------------------

    def send(self, address: bytes, messages: Sequence[tuple[Publish, Result[Sent]]]) -> None:
        """Store messages in this order, and call the `done` of each. Results can come in any order.

        The headers are those of a SEND, and the subjects are ignored. Several messages without
        reply subjects go as a burst, which is much faster.
        """
        subject, inbox = b"%bMSG.SEND.%b" % (self._prefix, address), self._inbox
        may_be_burst = len(messages) > 1 and self.presence.is_connected
        if may_be_burst and not any(
            message.reply or len(message.header) > HEADERS_BYTES_MAX for message, _ in messages
        ):
            burst = []
            for message, done in messages:
                reply_to = b"%b.%d" % (inbox, next(self._numbers))
                self._sends[reply_to] = done
                burst.append(Publish(subject, reply_to, message.header, message.payload))
            self._broker.on_burst(self, burst)
            return

        # A message can have its own reply subject, which cannot identify the callback. So each
        # request gets a client of its own.
        kind = _LongSend if self.has_long_headers else Request
        for message, done in messages:
            if (failure := self._check_reply(message.reply)) is not None:
                done(failure)
                continue
            client = _DetachedClient(self, partial(_on_sent, done))
            self._broker.on_command(
                client, subject, message.reply or inbox, message.header, message.payload, kind
            )

    def reader(self, address: bytes, group: str = "", *, is_own: bool = False) -> MailboxReader:
        """Return a `MailboxReader` that fetches from a mailbox.

        `is_own` says that the protocol, and not its client, has chosen the mailbox and the group.
        Then no grant is needed.
        """
        return MailboxReader(self._broker, self, address, group, is_own=is_own)

    def call[T](self, command: bytes, body: object, kind: type[T], done: Result[T]) -> None:
        """Run a command that has one reply, such as `MAILBOX.INFO.orders`.

        The reply is decoded as `kind`, which needs only the fields that `done` reads.
        """

        def on_reply(_: bytes, reply: bytes) -> None:
            done(failure_in(reply) or msgspec.json.decode(reply, type=kind))

        self.relay(command, b"", msgspec.json.encode(body), on_reply)

    async def result_of[T](self, command: bytes, body: object, kind: type[T]) -> T:
        """Run a command as `call` does, and return its decoded reply. Raises its error."""
        result: T = await wait(self.call, command, body, kind)
        return result

    def relay(
        self,
        command: bytes,
        header: bytes,
        payload: bytes,
        done: Replied,
        tenant: Tenant | None = None,
    ) -> None:
        """Run a command for a protocol that carries the requests and replies of mq9 unchanged.

        With a `tenant`, the addresses in the request and the reply lack the tenant's prefix.
        """
        subject = self._prefix + command
        if tenant is None:
            self._broker.on_command(self, subject, self.expect(done), header, payload)
            return
        reply_to = self.expect(lambda *reply: done(*tenant.delivered(*reply)))
        full = tenant.command(Publish(subject, reply_to, header, payload))
        self._broker.on_command(
            self, full.subject, full.reply, full.header, full.payload, tenant.request
        )

    def check(self, command: bytes, tenant: Tenant | None = None) -> Request:
        """Pass a command through the gate without running it. Raises FORBIDDEN.

        This is for a protocol that reads the partitions of this broker itself.
        """
        subject = self._prefix + command
        if tenant is not None:
            subject = tenant.subject(subject)
        request = Request(self._broker, self, self._broker.route(subject), b"", b"", b"")
        authorize(request)
        return request

    async def find_recipient(self, address: bytes) -> None:
        """Return if a mailbox exists, and otherwise raise the error of a request to it.

        The client needs only the grant to send there, because a SEND would reveal the same.
        """
        route = self._broker.route(b"%bMSG.QUERY.%b" % (self._prefix, address))
        access = self.access
        if access is not None:
            decision = access.decide("send", route.argument, is_owner=bool(route.owner_hash))
            if not decision.is_permitted:
                raise access.forbidden("send", route.argument)
        await wait(self._probe, route)

    def _probe(self, route: Route, done: Done) -> None:
        """Run a QUERY that finds no message. The caller has checked the permission."""
        reply_to = self.expect(lambda _, reply: done(failure_in(reply)))
        request = Request(self._broker, self, route, reply_to, b"", _EMPTY_QUERY)
        request.is_authorized, request.owner_hash = True, route.owner_hash or None
        self._broker.process(request)

    async def reply_for(self, message: Publish) -> bytes:
        """Run a request as `submit` does, and return the payload of its reply."""
        reply: bytes = await wait(
            lambda done: self.submit(message, lambda _, payload: done(payload))
        )
        return reply

    def submit(self, message: Publish, done: Replied, *, ends_with_client: bool = False) -> None:
        """Run an internal request of an extension, which no client can send itself.

        The request bypasses the gate: the extension checks the grants, and decodes the reply. With
        `ends_with_client`, it belongs to this connection, and stops waiting when the port closes.
        """
        client = _DetachedClient(self, done)
        if ends_with_client:
            client.id, client.presence = self.id, self.presence
        request = Request(
            self._broker,
            client,
            self._broker.route(message.subject),
            message.reply,
            message.header,
            message.payload,
        )
        request.is_authorized = True
        self._broker.process(request)

    # --- Subjects ---------------------------------------------------------------------------------

    def publish(
        self, message: Publish, terms: PublishOptions, *, is_repeated: bool = False
    ) -> None:
        """Pass a message to subscribers and sinks.

        Raises FORBIDDEN before anyone has the message; later errors go to `terms.done`.
        `is_repeated` marks a retransmission. If it needs a confirmation and the publisher has a
        `Barrier`, it goes only to the sinks, which recognise it by `terms.once_id`.
        """
        if message.reply and (failure := self._check_reply(message.reply)) is not None:
            raise failure
        access = self.access
        if access is not None:
            decision, size_bytes = access.decide("publish", message.subject), len(message.payload)
            if not access.is_message_permitted(decision, size_bytes):
                raise access.message_refusal(decision, "publish", message.subject, size_bytes)
        publisher = self._broker.publisher
        if is_repeated and publisher.barrier is not None and terms.done is not None:
            publisher.barrier.hold(
                message, partial(publisher.store, self, message, terms, terms.done)
            )
        else:
            publisher.publish(self, message, True, terms)

    def _check_reply(self, subject: bytes) -> Mq9Error | None:
        """Return the error if the client may not name this reply subject, and otherwise None."""
        if self.access is None or self._broker.publisher.may_name_reply(self.access, subject):
            return None
        return self.access.forbidden(
            "ask for a reply to", hide_owner_tokens(subject.decode(errors="replace")).encode()
        )

    def subscribe(self, sub: Subscription, receiver: Receiver) -> bool:
        """Begin a valid subscription whose client is this port. Returns False without a grant.

        All subscriptions of a port have the same `receiver`. The present grants decide, so the
        protocol must replace its subscriptions when they change.
        """
        access = self.access
        if access is not None:
            decision = access.decide("subscribe", sub.subject)
            wants = sub.may_receive  # the filter of the protocol, which the grants narrow
            if not decision.is_permitted:
                return False
            if decision.is_conditional:
                sub.may_receive = lambda subject: (
                    (wants is None or wants(subject))
                    and access.decide("subscribe", subject).is_permitted
                )
        self._subscriptions[sub] = None
        # Replacing the method saves a call for each delivery.
        self.receive = receiver.receive  # type: ignore[method-assign]
        self._broker.core.subscribe(sub)
        return True

    def unsubscribe(self, sub: Subscription) -> None:
        """End a subscription, if it has begun."""
        if sub not in self._subscriptions:
            return
        del self._subscriptions[sub]
        self._broker.core.unsubscribe(sub)
        if not self._subscriptions:
            del self.receive  # The receiver refers to the port, so this ends a reference cycle.

    # --- For the core -----------------------------------------------------------------------------

    def expect(self, done: Replied) -> bytes:
        """Return a new reply subject. `done` gets the first reply to it."""
        subject = b"%b.%d" % (self._inbox, next(self._numbers))
        self._expected[subject] = done
        return subject

    def reply(self, subject: bytes, header: bytes, payload: bytes) -> None:
        if (replied := self._expected.pop(subject, None)) is not None:
            replied(header, payload)
        elif (done := self._sends.pop(subject, None)) is not None:
            _on_sent(done, header, payload)

    def reply_to_sends(self, sends: list[Publish], ids: BurstReplies) -> None:
        # Shortcut: a positive number is the first of ascending ids, so no JSON is needed.
        if isinstance(ids, int) and ids:
            for msg_id, send in enumerate(sends, ids):
                if (done := self._sends.pop(send.reply, None)) is not None:
                    done(Sent(msg_id))
        else:
            for send, payload in zip(sends, burst_replies(ids, len(sends)), strict=False):
                self.reply(send.reply, b"", payload)

    def is_ready(self) -> bool:
        """Return True, because the protocol itself limits what waits for its socket."""
        return True


class ClientPort(Port):
    """A port that has the current rights of another client, also after they have changed."""

    def __init__(self, broker: Broker, protocol: str, client: Client, number: int = 0) -> None:
        self._client = client
        super().__init__(broker, protocol, number)
        self.actor, self.account = client.actor, client.account
        # A FETCH with the reply subject of an earlier one ends that one's lease. So the subjects of
        # this port must differ from those of other ports.
        self._inbox += secrets.token_hex(8).encode()

    @property
    def access(self) -> ClientAccess | None:
        return self._client.access

    @access.setter
    def access(self, _: ClientAccess | None) -> None:
        """Ignore the assignment, because only the other client logs in."""


class MailboxReader:
    """Fetches and acknowledges the messages of one mailbox for one client.

    With a group, each message is leased until `report` or `release`, or until the port closes.

    Two rules keep the messages in order, and away from a client that has lost its grant:

    - The grant is checked before a FETCH, and again when its messages arrive. If it is gone, the
      reader releases the messages.
    - While a release has failed, newly fetched messages are released too, because they would
      overtake the earlier ones.
    """

    __slots__ = (
        "_address",
        "_broker",
        "_failed_request",
        "_group",
        "_has_fetched",
        "_is_own",
        "_owner_hash",
        "_port",
        "_unreleased",
    )

    def __init__(
        self, broker: Broker, port: Port, address: bytes, group: str, *, is_own: bool
    ) -> None:
        self._broker, self._port = broker, port
        self._address, self._group, self._is_own = address, group, is_own
        # After a permitted FETCH, the client may end what it has begun, even if its grant is gone.
        self._has_fetched = False
        # The owner hash with which the latest FETCH has passed the gate.
        self._owner_hash: bytes | None = None
        # Messages whose release has failed. Without a retry, they could stay leased for a day.
        self._unreleased: list[int] = []
        # The key of a FETCH that has failed, and may have leased messages nevertheless.
        self._failed_request = b""

    def fetch(self, params: FeedFetch, done: Result[list[Fetched]]) -> None:
        """Fetch the next messages, and pass them or an error to `done`."""
        if self._unreleased:
            self._release_again()
        params.group = self._group
        params.request = self._failed_request or secrets.token_bytes(_REQUEST_KEY_BYTES)
        self._failed_request = b""
        # A partition on this broker puts its messages here, which saves encoding them.
        found: list[Fetched] = []
        reply_to = self._port.expect(partial(self._on_fetched, params.request, found, done))
        route = self._broker.route(FEED_FETCH + self._address)
        request = FeedRequest(
            self._broker, self._port, route, reply_to, b"", msgspec.json.encode(params)
        )
        request.found = found
        failure = self._authorize(request)
        if failure is not None:
            request.reply_error(failure)
            return
        self._has_fetched, self._owner_hash = True, request.owner_hash
        self._broker.process(request)

    def _on_fetched(
        self,
        request_key: bytes,
        found: list[Fetched],
        done: Result[list[Fetched]],
        header: bytes,
        payload: bytes,
    ) -> None:
        if header != FOUND:
            self._failed_request = self._failed_request or request_key
            done(failure_in(payload) or error("INTERNAL"))
            return
        # Another broker sends the messages in the payload.
        messages = _messages_decoder.decode(payload) if payload else found
        failure: Mq9Error | None = None
        if messages and self._unreleased:
            failure = error("UNAVAILABLE", reason="earlier messages must return first")
        elif messages and self._port.access is not None:
            failure = self._authorize(self._request(b"MSG.FETCH", None, None))
        if failure is not None:
            self.release([each.msg_id for each in messages])
        done(failure or messages)

    def end_wait(self, feed: int, capacity: int = 0) -> None:
        """End the waiting `fetch` that has this `FeedFetch.feed`, without messages.

        `capacity` is the `FeedFetch.room` of the next fetch.
        """
        self._run(
            self._request(b"MSG.FETCH", FeedFetch(feed, room=capacity), None),
            is_permitted=self._has_fetched,
        )

    def report(self, msg_ids: list[int], done: Done | None = None, **fields: object) -> None:
        """Acknowledge messages. `fields` are further fields of MSG.ACK, such as `outcome`."""
        body = {"group_name": self._group, "msg_ids": msg_ids, "mode": SINGLE, **fields}
        self._run(self._request(b"MSG.ACK", body, done), is_permitted=self._has_fetched)

    def release(self, msg_ids: list[int]) -> None:
        """Return messages that the client has not got to their group, ahead of later ones."""
        if msg_ids and self._group and self._port.presence.is_connected:
            self.report(msg_ids, partial(self._on_released, msg_ids), outcome=Outcome.RELEASE)

    def _on_released(self, msg_ids: list[int], failure: Mq9Error | None) -> None:
        if failure is not None and failure.retryable:
            self._unreleased += msg_ids
            self._broker.hooks.call_later(_RELEASE_RETRY_S, self._release_again)

    def _release_again(self) -> None:
        msg_ids, self._unreleased = self._unreleased, []
        self.release(msg_ids)

    def remove_group(self, done: Done) -> None:
        """Remove the consumer group. Unlike `report`, it passes the gate even after a FETCH."""
        self._run(
            self._request(b"GROUP.REMOVE", {"group_name": self._group}, done), is_permitted=False
        )

    def _request(self, command: bytes, body: object, done: Done | None) -> Request:
        """Build a request for this mailbox. Without `done`, it gets no reply."""
        route = self._broker.route(b"%b%b.%b" % (FEED_PREFIX, command, self._address))
        reply_to = (
            b"" if done is None else self._port.expect(lambda _, reply: done(failure_in(reply)))
        )
        return Request(self._broker, self._port, route, reply_to, b"", msgspec.json.encode(body))

    def _authorize(self, request: Request) -> Mq9Error | None:
        """Pass a request through the gate. Returns the error if it is refused."""
        if self._is_own:
            request.is_authorized, request.owner_hash = True, None
            return None
        try:
            authorize(request)
        except Mq9Error as failure:
            return failure.with_traceback(None)
        # The gate's check of the reply would hide which messages are leased, so they could not be
        # released. `_on_fetched` checks the grant again instead.
        request.may_reply = None
        return None

    def _run(self, request: Request, *, is_permitted: bool) -> None:
        """Run a request. It passes the gate first, unless it `is_permitted` by an earlier FETCH."""
        if is_permitted:
            request.is_authorized, request.owner_hash = True, self._owner_hash
        elif (failure := self._authorize(request)) is not None:
            request.reply_error(failure)
            return
        self._broker.process(request)


def store_publication(
    broker: Broker, client: Client, route: Route, message: Publish, done: Replied | None
) -> None:
    """Run the request of a `Sink.store`. Its reply goes to `done`, and not to the client."""
    broker.on_request(_DetachedClient(client, done), route, message, None)


class _DetachedClient(NullClient):
    """The client of a single request, with the rights of another client.

    It passes the reply to `done` whatever the reply subject is, even after the other client's
    connection has closed.
    """

    def __init__(self, client: Client, done: Replied | None) -> None:
        super().__init__()
        self.access, self.actor, self.account = client.access, client.actor, client.account
        self._done = done

    def reply(self, subject: bytes, header: bytes, payload: bytes) -> None:
        if self._done is not None:
            self._done(header, payload)


def _on_sent(done: Result[Sent], _: bytes, reply: bytes) -> None:
    sent = _sent_decoder.decode(reply)
    done(_decode_failure(reply) if sent.error else sent)


def failure_in(reply: bytes) -> Mq9Error | None:
    """Return the error in a JSON reply, or None if the request has succeeded."""
    try:
        has_failed = bool(_status_decoder.decode(reply).error)
    except RecursionError:
        # Only the values of users are nested so deeply, and an error contains none.
        return None
    return _decode_failure(reply) if has_failed else None


def _decode_failure(reply: bytes) -> Mq9Error:
    fields = msgspec.json.decode(reply)
    failure = from_reply(fields.pop("code", None), fields.pop("error"))
    failure.fields = fields
    return failure
