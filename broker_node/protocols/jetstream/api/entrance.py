"""Where JetStream requests, and publications to the subjects of streams, enter the broker.

The core calls `StreamEntrance` in two roles. As an `Api`, it gets the requests under `$JS.`. As a
`Sink`, it gets ordinary publications, and asks the directory whether a stream stores their subject.
Both become commands (routes.py), which the broker forwards to the leader of the stream, unless the
fast path takes them (bursts.py).
"""

from functools import partial
from typing import Final

from broker_node.core import (
    Broker,
    Client,
    Done,
    Port,
    PublishOptions,
    Replied,
    ReplyToBurst,
    Request,
    Route,
    StepQueue,
    store_publication,
)
from broker_node.core.streams import JS_API_PREFIX, JS_REQUESTS
from broker_node.protocols.jetstream.api import bursts, grants, routes
from broker_node.protocols.jetstream.api.calls import ALWAYS_ANSWERED, REPUBLISHED
from broker_node.protocols.jetstream.api.retained import failure_in
from broker_node.protocols.jetstream.streams.directory import Directory
from broker_node.protocols.jetstream.streams.republish import for_next_stream, memory_of
from broker_node.protocols.jetstream.streams.subjects import JS_PREFIX
from mq9.nats.frames import Publish

_BACKLOG_BYTES: Final = 512 * 1024  # about 500 small messages


class StreamEntrance:
    """The `Api` and the `Sink` of JetStream. No method raises."""

    prefixes = JS_REQUESTS
    has_replies = True

    def __init__(self, broker: Broker, directory: Directory, republishing: StepQueue) -> None:
        self._broker = broker
        self._directory = directory
        self._republishing = republishing
        self.port = Port(broker, "jetstream")  # for the messages of the broker itself
        directory.on_changed = partial(broker.publisher.use, self)

    def on_message(self, client: Client, message: Publish, stream: bytes = b"") -> None:
        """Route a JetStream request, or a permitted message that `stream` stores."""
        if stream:
            route = routes.publication_route(stream, message.subject, message.header)
            self._broker.on_request(client, route, message, None)
            if self._republishing.held_bytes.used > _BACKLOG_BYTES:
                self._slow_down(client.id, self._directory.account_of(stream.decode()))
        else:
            route = routes.resolve(message.subject, message.payload)
            self._broker.on_request(client, route, message, self._authorize)

    def _slow_down(self, client_id: int, account: str) -> None:
        """Read nothing from a publisher while much republishing of this account waits.

        Otherwise the queue would reach its limit, at which all clients wait.
        """
        if client_id not in self._broker.publisher.slowed:
            self._check_backlog(client_id, account)

    def _check_backlog(self, client_id: int, account: str) -> None:
        slowed, steps = self._broker.publisher.slowed, self._republishing
        if steps.held_bytes.of(account) > _BACKLOG_BYTES:
            slowed.setdefault(client_id, [])
            steps.run_later(account, partial(self._check_backlog, client_id, account))
        else:
            for resume in slowed.pop(client_id, ()):
                resume()

    def _authorize(self, request: Request) -> None:
        if request.subject.startswith(JS_API_PREFIX):
            self._directory.requests += 1
        grants.authorize(request)
        # The leader of the stream must know where the client expects its messages.
        self._broker.core.announce()

    def publish_own(self, message: Publish, terms: PublishOptions) -> None:
        """Publish an advisory, or a message that a stream has stored."""
        if not self._broker.is_closed:
            self.port.publish(message, terms)

    def is_wanted(self, subject: bytes) -> bool:
        """Whether `publish_own` may have a receiver."""
        broker = self._broker
        return broker.core.has_subscribers(subject) or any(
            sink.wants(subject) for sink in broker.publisher.sinks
        )

    def store_copy(self, message: Publish, stream: bytes, done: Replied | None = None) -> None:
        """Store a message of another stream, under the subject in `reply` if there is one.

        This happens later, because that stream can be in the middle of a commit.
        """
        copy = Publish(
            message.subject, REPUBLISHED + message.reply, message.header, message.payload
        )
        account = self._directory.account_of(stream.decode())
        self._republishing.run_later(
            account, partial(self._store_copy, copy, stream, done), memory_of(copy)
        )

    def _store_copy(self, message: Publish, stream: bytes, done: Replied | None) -> None:
        if not self._broker.is_closed:
            route = routes.publication_route(stream, message.subject, message.header)
            store_publication(self._broker, self.port, route, message, done)

    # --- Requests ---------------------------------------------------------------------------------

    def on_request(self, client: Client, message: Publish, *, wants_echo: bool) -> None:
        # As in nats-server, subscribers can follow the requests, but only without access control.
        if client.access is None and message.subject.startswith(JS_API_PREFIX):
            self._broker.core.show(message, None if wants_echo else client)
        self.on_message(client, message)

    def process_burst(self, client: Client, reply: ReplyToBurst, burst: list[Publish]) -> int:
        """Take the first messages on the fast path, unless another sink wants one of the burst."""
        for sink in self._broker.publisher.sinks:
            if sink is not self and any(sink.wants(message.subject) for message in burst):
                return 0
        return bursts.process(self._broker, client, reply, burst)

    def may_wait(self, subject: bytes) -> bool:
        return subject.startswith(bursts.PULL_PREFIX)

    def resolve(self, subject: bytes) -> Route | None:
        return routes.resolve(subject) if subject.startswith(JS_PREFIX) else None

    # --- Publications -----------------------------------------------------------------------------

    def wants(self, subject: bytes) -> bool:
        return bool(self._directory.stream_of(subject))

    def take(self, client: Client, message: Publish) -> bool:
        if stream := self._directory.stream_of(message.subject):
            self.on_message(client, message, stream)
        return bool(stream)

    def take_burst(self, client: Client, burst: list[Publish]) -> bool:
        """Store messages with one subject, and return whether a stream has this subject."""
        stream = self._directory.stream_of(burst[0].subject)
        if not stream:
            return False
        stored = bursts.store_published(self._broker, client, burst, stream)
        for message in burst[stored:]:
            self.on_message(client, message, stream)
        return True

    def store(
        self, client: Client, message: Publish, terms: PublishOptions, done: Done | None
    ) -> None:
        """Store a message of another protocol or of the broker, and pass the result to `done`.

        A message with `terms.path` comes from the `republish` of those streams. It is stored later,
        and `done` does not wait for it.
        """
        stream = self._directory.stream_of(message.subject)
        if stream and not terms.path:
            header = terms.header_with_id(message, b"Nats-Msg-Id")
            reply_to = b"" if done is None else ALWAYS_ANSWERED
            request = Publish(message.subject, reply_to, header, message.payload)
            route = routes.publication_route(stream, message.subject, header)
            on_reply = None if done is None else lambda _, reply: done(failure_in(reply))
            store_publication(self._broker, client, route, request, on_reply)
            return
        if stream and (header := for_next_stream(message.header, terms.path)):
            self.store_copy(Publish(message.subject, b"", header, message.payload), stream)
        if done is not None:
            done(None)
