"""The one way of a publication: to its subscribers, and then to the extensions that store it."""

from __future__ import annotations

from typing import Protocol

from broker_node.client import Client
from broker_node.pubsub.router import CoreRouter
from mq9.nats.frames import Publish


class Sink(Protocol):
    """Stores the publications of some subjects. No method raises."""

    def wants(self, subject: bytes) -> bool:
        """Whether it may store a message with this subject."""

    def replies_to(self, subject: bytes) -> bool:
        """Whether it replies to each message with this subject."""

    def take(self, client: Client, message: Publish) -> bool:
        """Returns whether it has taken the message. The subject can be invalid."""

    def take_run(self, client: Client, run: list[Publish]) -> bool:
        """`take` for many messages with one subject."""


class Publisher:
    """`sinks` has only those with subjects, so an extension that is not in use costs a publication nothing."""

    __slots__ = ("_core", "sinks")

    def __init__(self, core: CoreRouter) -> None:
        self._core = core
        self.sinks: tuple[Sink, ...] = ()

    def use(self, sink: Sink, has_subjects: bool) -> None:
        """Add or remove a sink."""
        if has_subjects != (sink in self.sinks):
            self.sinks = (*self.sinks, sink) if has_subjects else tuple(each for each in self.sinks if each is not sink)

    def publish(self, client: Client, message: Publish, wants_echo: bool) -> tuple[int, bool]:
        """Pass on a permitted message. Returns the number of subscribers or INVALID_SUBJECT, and whether a sink has taken it."""
        exclude = None if wants_echo else client
        receivers = self._core.publish(message.subject, message.reply, message.header, message.payload, exclude)
        is_taken = False
        for sink in self.sinks:
            is_taken |= sink.take(client, message)
        return receivers, is_taken

    def takes_run(self, subject: bytes) -> bool:
        """Whether `publish_run` can pass on consecutive messages with this subject."""
        if self.sinks and self.has_reply(subject) and not self._core.has_subscribers(subject):
            return True
        return self._core.takes_run(subject)

    def publish_run(self, client: Client, run: list[Publish], wants_echo: bool) -> bool:
        """`publish` for many messages with one subject. Returns whether a sink has taken them."""
        self._core.publish_run(run, None if wants_echo else client)
        is_taken = False
        for sink in self.sinks:
            is_taken |= sink.take_run(client, run)
        return is_taken

    def has_reply(self, subject: bytes) -> bool:
        """Whether a sink replies to a publication with this subject."""
        return any(sink.replies_to(subject) for sink in self.sinks)
