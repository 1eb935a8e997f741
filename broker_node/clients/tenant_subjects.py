"""Gives a tenant its own copy of the subjects that libraries prescribe. docs/design/access.md#tenants has the reasons."""

from __future__ import annotations

from typing import Final

from broker_node.base.subjects import INBOX_PREFIX
from broker_node.pubsub.client import Client
from broker_node.pubsub.router import CoreRouter
from broker_node.pubsub.sublist import NO_MATCH, Subscription
from mq9.nats.frames import Publish

_PRESCRIBED: Final = (b"agents.", b"$SRV.", INBOX_PREFIX)


def space_of(tenant: str) -> bytes:
    """What begins these subjects of a tenant in the router."""
    return b"$TENANT.%b." % tenant.encode()


class TenantSubjects:
    """Of one connection. In the router, it has a subscription in place of each one of the client."""

    def __init__(self, client: Client, core: CoreRouter, tenant: str) -> None:
        self.space = space_of(tenant)
        self._client = client
        self._core = core
        self._in_router: dict[Subscription, Subscription] = {}
        self._of_client: dict[Subscription, Subscription] = {}  # the inverse

    def has(self, operation: str, subject: bytes) -> bool:
        """Whether the client uses the copy of its tenant: no line permits or forbids the subject itself."""
        access = self._client.access
        return (
            access is not None
            and subject.startswith(_PRESCRIBED)
            and access.decide(operation, subject).line is None
        )

    def subscribe(self, sub: Subscription) -> None:
        copy = self._in_router[sub] = Subscription(
            self, self.space + sub.subject, sub.queue, sub.sid
        )
        self._of_client[copy] = sub
        sub.is_active = True
        self._core.subscribe(copy)

    def unsubscribe(self, sub: Subscription) -> bool:
        """Returns whether it had the subscription."""
        copy = self._in_router.pop(sub, None)
        if copy is not None:
            del self._of_client[copy]
            sub.is_active = False
            self._core.unsubscribe(copy)
        return copy is not None

    def subscriptions(self, subject: bytes) -> list[Subscription]:
        """Those of the client that get this subject."""
        match = self._core.sublist.match(self.space + subject) or NO_MATCH
        return [self._of_client[each] for each in match.candidates() if each.client is self]

    def publish(self, message: Publish, *, wants_echo: bool) -> int:
        """Like `CoreRouter.publish`."""
        exclude = None if wants_echo else self
        return self._core.publish(
            self.space + message.subject, message.reply, message.header, message.payload, exclude
        )

    def receive(
        self, sub: Subscription, subject: bytes, reply: bytes, header: bytes, payload: bytes
    ) -> None:
        if (own := self._of_client.get(sub)) is not None:
            self._client.receive(own, subject.removeprefix(self.space), reply, header, payload)
