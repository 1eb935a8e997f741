"""The one path of a publication: to its subscribers, and then to the extensions that store it.

Delivery to subscribers is immediate and not durable. A `Sink`, such as the streams of JetStream,
also stores the message, in one of two ways:

- For a NATS client, the sink *takes* the message, and sends any reply itself.
- Other protocols pass `PublishOptions`. The sinks then *store* the message without a reply, and
  `PublishOptions.done` learns when all copies are durable, so that the protocol can confirm it.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, Protocol
from zlib import crc32

import msgspec

from broker_node.access.control import ClientAccess
from broker_node.base.callbacks import Done
from broker_node.base.holdings import holds
from broker_node.pubsub import reply_subjects
from broker_node.pubsub.client import Client
from broker_node.pubsub.profile import Profile
from broker_node.pubsub.router import CoreRouter
from broker_node.pubsub.sublist import Subscription
from mq9.errors import Mq9Error, RequestError
from mq9.nats.frames import Publish
from mq9.protocol.headers import with_lines

OBSERVED_BYTES: Final = 7  # the length of the subject prefix that selects a `SubjectObserver`


class PublishOptions(msgspec.Struct):
    """The options of a publication that does not come from a NATS client.

    A subclass can add fields for the sink of its own extension.
    """

    done: Done | None = None  # is called when all copies are durable
    once_id: bytes = b""  # lets a sink recognise a repetition of the message
    # The stores that have passed the message on, with the publisher last. A sink must end a loop.
    path: Sequence[bytes] = ()

    def header_with_id(self, message: Publish, name: bytes) -> bytes:
        """Return the header of a message, with `once_id` added as the field `name`.

        An id that the client has written itself comes first, and takes precedence.
        """
        if not self.once_id:
            return message.header
        return with_lines(
            message.header, b"%b: %b%08x\r\n" % (name, self.once_id, crc32(message.subject))
        )


class Confirmation:
    """Waits for the `count` changes of one publication, and then calls `done` once.

    `done` gets the most important failure. A RequestError is the least important one, because a
    protocol may confirm a message that no retry can store.
    """

    __slots__ = ("_done", "_failure", "_left")

    def __init__(self, count: int, done: Done) -> None:
        self._left, self._done = count, done
        self._failure: Mq9Error | None = None

    def on_part(self, failure: Mq9Error | None) -> None:
        """Note that one change has ended."""
        if failure is not None and (self._failure is None or not isinstance(failure, RequestError)):
            self._failure = failure
        self._left -= 1
        if not self._left:
            self._done(self._failure)


class Barrier(Protocol):
    """Delays confirmations while this broker may not know all subjects of the sinks.

    That can happen in a cluster, and a sink would then miss a message that was confirmed.
    """

    @property
    def is_current(self) -> bool: ...

    def hold(self, message: Publish, then: Done) -> None:
        """Call `then` when the subjects are known, or with an error. Calls keep their order."""


class Sink(Protocol):
    """Stores the publications of some subjects. No method raises."""

    # Whether the sink replies to each message that it takes. If not, it counts as a subscriber.
    has_replies: bool

    def wants(self, subject: bytes) -> bool:
        """Return whether the sink may store a message with this subject."""

    def take(self, client: Client, message: Publish) -> bool:
        """Store a wanted message, and return whether it was wanted. The subject can be invalid."""

    def take_burst(self, client: Client, burst: list[Publish]) -> bool:
        """Store messages with one subject if they are wanted, and return whether they were."""

    def store(
        self, client: Client, message: Publish, terms: PublishOptions, done: Done | None
    ) -> None:
        """Store a message without a reply to the client. Calls `done` even if it is not wanted."""


class SubjectObserver(Protocol):
    """Sees what the NATS clients of this broker do with some subjects.

    Unlike a sink, it costs the messages with other subjects no call.
    """

    subjects: tuple[bytes, ...]  # the prefixes of the subjects whose publications it needs

    def on_publication(self, client: Client, message: Publish) -> bool:
        """See a publication, and return whether it counts as received. Never raises."""

    def on_subscription(self, client: Client, sub: Subscription) -> None:
        """See a subscription begin or end, which `sub.is_active` tells apart. Never raises."""


@holds(for_requests="slowed")
class Publisher:
    """Passes each publication to the router, the observers and the sinks.

    `sinks` has only the sinks with subjects, so an unused extension costs a publication nothing.
    """

    __slots__ = (
        "__weakref__",
        "_core",
        "barrier",
        "observers",
        "profiles",
        "reply_needs",
        "sinks",
        "slowed",
    )

    def __init__(self, core: CoreRouter) -> None:
        self._core = core
        self.sinks: tuple[Sink, ...] = ()
        self.observers: dict[bytes, SubjectObserver] = {}
        self.barrier: Barrier | None = None
        # The clients for which a sink has much work left, by id. They read nothing until the sink
        # calls the functions in their list.
        self.slowed: dict[int, list[Callable[[], None]]] = {}
        self.profiles: dict[bytes, Profile] = {}
        self.reply_needs = reply_subjects.core_needs()  # a protocol adds its own subjects

    def may_name_reply(self, access: ClientAccess | None, subject: bytes) -> bool:
        """Return whether a message of this client may have this reply subject."""
        return access is None or reply_subjects.may_name(access, subject, self.reply_needs)

    def use(self, sink: Sink, has_subjects: bool) -> None:
        """Add a sink that has subjects, or remove one that has none."""
        if has_subjects == (sink in self.sinks):
            return
        sinks = [each for each in self.sinks if each is not sink]
        if has_subjects:
            sinks.append(sink)
        # Sinks with replies come last, so that a reply does not overtake the other copies.
        self.sinks = tuple(sorted(sinks, key=lambda each: each.has_replies))

    def publish(
        self,
        client: Client,
        message: Publish,
        wants_echo: bool,
        terms: PublishOptions | None = None,
    ) -> tuple[int, bool]:
        """Pass on a permitted message.

        Returns the number of receivers or INVALID_SUBJECT, and whether a sink replies.
        """
        exclude = None if wants_echo else client
        count = self._core.publish(
            message.subject, message.reply, message.header, message.payload, exclude
        )
        has_reply = False
        if terms is None:
            prefix = message.subject[:OBSERVED_BYTES]
            if prefix in self.observers and count >= 0:
                count += self.observers[prefix].on_publication(client, message)
            for sink in self.sinks:
                if sink.take(client, message):
                    has_reply = sink.has_replies
                    if not has_reply:
                        count += 1
        elif terms.done is None:
            for sink in self.sinks:
                sink.store(client, message, terms, None)
        elif self.barrier is None or self.barrier.is_current:
            self.store(client, message, terms, terms.done, None)
        else:
            self.barrier.hold(message, partial(self.store, client, message, terms, terms.done))
        return count, has_reply

    def store(
        self,
        client: Client,
        message: Publish,
        terms: PublishOptions,
        done: Done,
        failure: Mq9Error | None,
    ) -> None:
        """Pass a message only to the sinks. If the barrier reports a `failure`, pass that on."""
        if failure is not None or not self.sinks:
            done(failure)
            return
        if len(self.sinks) > 1:
            done = Confirmation(len(self.sinks), done).on_part
        for sink in self.sinks:
            sink.store(client, message, terms, done)

    def show_to_observer(self, client: Client, message: Publish) -> bool:
        """Show a publication only to its observer. Returns whether it counts as received."""
        observer = self.observers.get(message.subject[:OBSERVED_BYTES])
        return observer is not None and observer.on_publication(client, message)

    def on_subscription(self, client: Client, sub: Subscription) -> None:
        """Tell the observer of a subject, if any, that a subscription has begun or ended."""
        prefix = sub.subject[:OBSERVED_BYTES]
        if prefix in self.observers:
            self.observers[prefix].on_subscription(client, sub)

    def takes_burst(self, subject: bytes) -> bool:
        """Return whether `publish_burst` can pass on consecutive messages with this subject."""
        prefix = subject[:OBSERVED_BYTES]
        if prefix in self.observers and subject.startswith(self.observers[prefix].subjects):
            return False  # An observer must see each message.
        if self.sinks and self.has_reply(subject) and not self._core.has_subscribers(subject):
            return True  # Only sinks get the messages.
        return self._core.takes_burst(subject)

    def publish_burst(self, client: Client, burst: list[Publish], wants_echo: bool) -> bool:
        """Pass on permitted messages with one subject. Returns whether a sink replies."""
        self._core.publish_burst(burst, None if wants_echo else client)
        has_reply = False
        for sink in self.sinks:
            if sink.take_burst(client, burst) and sink.has_replies:
                has_reply = True
        return has_reply

    def has_reply(self, subject: bytes) -> bool:
        """Return whether a sink replies to a publication with this subject."""
        return any(sink.has_replies and sink.wants(subject) for sink in self.sinks)
