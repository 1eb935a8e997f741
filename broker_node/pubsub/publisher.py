"""The one way of a publication: to its subscribers, and then to the extensions that store it."""

from __future__ import annotations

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

OBSERVED_BYTES: Final = 7  # this beginning of a subject selects its `SubjectObserver`


class Terms(msgspec.Struct):
    """How a publication differs from that of a NATS client. A subclass can have more fields for the sink of its extension."""

    done: Done | None = None  # is called when all copies are durable
    once_id: bytes = b""  # with it, a sink recognises a repetition
    # the stores that have passed the message on, the publisher last: a sink must end a loop
    path: Sequence[bytes] = ()

    def header_with_id(self, message: Publish, name: bytes) -> bytes:
        """The header with `once_id` under this name. An id that the client has written comes first, and counts."""
        if not self.once_id:
            return message.header
        return with_lines(
            message.header, b"%b: %b%08x\r\n" % (name, self.once_id, crc32(message.subject))
        )


class Confirmation:
    """The changes that one publication causes. `done` gets the most important failure when all have ended.

    A RequestError is the least important one, because a protocol may confirm what no retry can store.
    """

    __slots__ = ("_done", "_failure", "_left")

    def __init__(self, count: int, done: Done) -> None:
        self._left, self._done = count, done
        self._failure: Mq9Error | None = None

    def on_part(self, failure: Mq9Error | None) -> None:
        if failure is not None and (self._failure is None or not isinstance(failure, RequestError)):
            self._failure = failure
        self._left -= 1
        if not self._left:
            self._done(self._failure)


class Barrier(Protocol):
    """In a cluster, a broker may not know all subjects of the sinks. Then it must not confirm a publication."""

    @property
    def is_current(self) -> bool: ...

    def hold(self, message: Publish, then: Done) -> None:
        """Call `then` when it knows them, or with an error. The calls keep their order."""


class Sink(Protocol):
    """Stores the publications of some subjects. No method raises."""

    # it replies to each message that it takes; otherwise it counts as a subscriber
    has_replies: bool

    def wants(self, subject: bytes) -> bool:
        """Whether it may store a message with this subject."""

    def take(self, client: Client, message: Publish) -> bool:
        """Returns whether it has taken the message. The subject can be invalid."""

    def take_burst(self, client: Client, burst: list[Publish]) -> bool:
        """`take` for many messages with one subject."""

    def store(self, client: Client, message: Publish, terms: Terms, done: Done | None) -> None:
        """`take` without a reply to the client. It calls `done` also if it does not want the message."""


class SubjectObserver(Protocol):
    """Sees what the NATS clients of this broker do with some subjects. Unlike a sink, it costs other subjects no call."""

    subjects: tuple[bytes, ...]  # the beginnings of those whose publications it needs

    def on_publication(self, client: Client, message: Publish) -> bool:
        """Returns whether it counts as a subscriber. Never raises."""

    def on_subscription(self, client: Client, sub: Subscription) -> None:
        """A subscription has begun or ended, see `is_active`. Never raises."""


@holds(for_requests="slowed")
class Publisher:
    """`sinks` has only those with subjects, so an extension that is not in use costs a publication nothing."""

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
        # By id: clients for which a sink has much work left. They read nothing until it calls these functions.
        self.slowed: dict[int, list[Callable[[], None]]] = {}
        self.profiles: dict[bytes, Profile] = {}
        self.reply_needs = reply_subjects.core_needs()  # a protocol adds its own subjects

    def may_name_reply(self, access: ClientAccess | None, subject: bytes) -> bool:
        """Whether a message of this client may have this reply subject."""
        return access is None or reply_subjects.may_name(access, subject, self.reply_needs)

    def use(self, sink: Sink, has_subjects: bool) -> None:
        """Add or remove a sink. Those with replies are last, so that a reply does not overtake the other copies."""
        if has_subjects != (sink in self.sinks):
            sinks = (
                (*self.sinks, sink)
                if has_subjects
                else (each for each in self.sinks if each is not sink)
            )
            self.sinks = tuple(sorted(sinks, key=lambda each: each.has_replies))

    def publish(
        self, client: Client, message: Publish, wants_echo: bool, terms: Terms | None = None
    ) -> tuple[int, bool]:
        """Pass on a permitted message. Returns the number of subscribers or INVALID_SUBJECT, and whether a sink replies."""
        exclude = None if wants_echo else client
        count = self._core.publish(
            message.subject, message.reply, message.header, message.payload, exclude
        )
        has_reply = False
        if terms is None:
            if message.subject[:OBSERVED_BYTES] in self.observers and count >= 0:
                count += self.observers[message.subject[:OBSERVED_BYTES]].on_publication(
                    client, message
                )
            for sink in self.sinks:
                if sink.take(client, message):
                    has_reply = sink.has_replies
                    count += not has_reply
        elif terms.done is None:
            for sink in self.sinks:
                sink.store(client, message, terms, None)
        elif self.barrier is None or self.barrier.is_current:
            self.store(client, message, terms, terms.done, None)
        else:
            self.barrier.hold(message, partial(self.store, client, message, terms, terms.done))
        return count, has_reply

    def store(
        self, client: Client, message: Publish, terms: Terms, done: Done, failure: Mq9Error | None
    ) -> None:
        """Pass a message only to the sinks. `failure`: of the barrier."""
        if failure is not None or not self.sinks:
            done(failure)
            return
        if len(self.sinks) > 1:
            done = Confirmation(len(self.sinks), done).on_part
        for sink in self.sinks:
            sink.store(client, message, terms, done)

    def show_to_observer(self, client: Client, message: Publish) -> bool:
        """Show a publication only to its `SubjectObserver`. Returns whether that counts as a subscriber."""
        observer = self.observers.get(message.subject[:OBSERVED_BYTES])
        return observer is not None and observer.on_publication(client, message)

    def on_subscription(self, client: Client, sub: Subscription) -> None:
        """See `SubjectObserver`."""
        if sub.subject[:OBSERVED_BYTES] in self.observers:
            self.observers[sub.subject[:OBSERVED_BYTES]].on_subscription(client, sub)

    def takes_burst(self, subject: bytes) -> bool:
        """Whether `publish_burst` can pass on consecutive messages with this subject."""
        if subject[:OBSERVED_BYTES] in self.observers and subject.startswith(
            self.observers[subject[:OBSERVED_BYTES]].subjects
        ):
            return False
        if self.sinks and self.has_reply(subject) and not self._core.has_subscribers(subject):
            return True
        return self._core.takes_burst(subject)

    def publish_burst(self, client: Client, burst: list[Publish], wants_echo: bool) -> bool:
        """`publish` for many messages with one subject. Returns whether a sink replies."""
        self._core.publish_burst(burst, None if wants_echo else client)
        has_reply = False
        for sink in self.sinks:
            has_reply |= sink.take_burst(client, burst) and sink.has_replies
        return has_reply

    def has_reply(self, subject: bytes) -> bool:
        """Whether a sink replies to a publication with this subject."""
        return any(sink.has_replies and sink.wants(subject) for sink in self.sinks)
