"""Gives a tenant its own copy of the subjects that libraries prescribe.

A client cannot put its tenant's prefix before such a subject. So the broker adds a prefix when a
message or a subscription enters the router, and removes it on delivery. See
docs/design/access.md#tenants.
"""

from typing import Final

from broker_node.base.subjects import INBOX_PREFIX
from broker_node.pubsub.client import Client
from broker_node.pubsub.router import CoreRouter
from broker_node.pubsub.sublist import NO_MATCH, Subscription
from mq9.nats.frames import Publish

_PRESCRIBED: Final = (b"agents.", b"$SRV.", INBOX_PREFIX)


def space_of(tenant: str) -> bytes:
    """Return the prefix that a tenant's copies of these subjects have in the router."""
    return b"$TENANT.%b." % tenant.encode()


class TenantSubjects:
    """Translates the subjects of one connection.

    For each subscription of the client, the router has a prefixed copy whose receiver is this
    object.
    """

    def __init__(self, client: Client, core: CoreRouter, tenant: str) -> None:
        self.space = space_of(tenant)
        self._client = client
        self._core = core
        self._in_router: dict[Subscription, Subscription] = {}  # the copies, by their originals
        self._of_client: dict[Subscription, Subscription] = {}  # the originals, by their copies

    def has(self, operation: str, subject: bytes) -> bool:
        """Return whether the client uses its tenant's copy of a subject.

        It does unless a line of the access document permits or forbids the subject itself.
        """
        access = self._client.access
        return (
            access is not None
            and subject.startswith(_PRESCRIBED)
            and access.decide(operation, subject).line is None
        )

    def subscribe(self, sub: Subscription) -> None:
        copy = Subscription(self, self.space + sub.subject, sub.queue, sub.sid)
        self._in_router[sub] = copy
        self._of_client[copy] = sub
        sub.is_active = True
        self._core.subscribe(copy)

    def unsubscribe(self, sub: Subscription) -> bool:
        """End the copy of a subscription. Returns False if it has none."""
        copy = self._in_router.pop(sub, None)
        if copy is None:
            return False
        del self._of_client[copy]
        sub.is_active = False
        self._core.unsubscribe(copy)
        return True

    def subscriptions(self, subject: bytes) -> list[Subscription]:
        """Return the subscriptions of the client that get the tenant's copy of a subject."""
        match = self._core.sublist.match(self.space + subject) or NO_MATCH
        return [self._of_client[each] for each in match.candidates() if each.client is self]

    def publish(self, message: Publish, *, wants_echo: bool) -> int:
        """Publish within the tenant. Returns the number of receivers, or INVALID_SUBJECT."""
        exclude = None if wants_echo else self
        return self._core.publish(
            self.space + message.subject, message.reply, message.header, message.payload, exclude
        )

    def receive(
        self, sub: Subscription, subject: bytes, reply: bytes, header: bytes, payload: bytes
    ) -> None:
        if (own := self._of_client.get(sub)) is not None:
            self._client.receive(own, subject.removeprefix(self.space), reply, header, payload)
