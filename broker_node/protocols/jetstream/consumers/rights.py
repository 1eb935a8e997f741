"""The rights with which a consumer delivers (docs/design/jetstream.md#consumers).

They are the present rights of the author of a push consumer, or of the sender of a pull request.
A missing right does not remove the consumer. It causes a *stop* (access/stops.py), and the
deliveries continue when the right returns.
"""

from typing import TYPE_CHECKING, Final

from broker_node.core import INBOX_PREFIX, Activity, Author, Need

if TYPE_CHECKING:
    from broker_node.protocols.jetstream.consumers.consumer import Consumer

PUSH_CONSUMER: Final = Activity("push consumer")
PULL_REQUEST: Final = Activity("pull request")


def delivery_needs(address: bytes, to: bytes) -> list[Need]:
    """Return the rights that a delivery needs: to read the stream, and to publish to `to`.

    An inbox needs no grant, because only its client knows the name.
    """
    to_read = Need("receive", address)
    if to.startswith(INBOX_PREFIX):
        return [to_read]
    return [to_read, Need("publish", to, is_unconditional=True)]


class DeliveryPermit:
    """Whether a consumer may deliver to one subject for one user."""

    __slots__ = ("_consumer", "_key", "_needs", "_stops", "author")

    def __init__(
        self, consumer: Consumer, activity: Activity, name: str, author: Author, to: bytes
    ) -> None:
        address = consumer.stream.mailbox.address
        self.author = author
        self._consumer = consumer
        self._stops = consumer.partition.mailboxes.stops
        self._key = activity, address, name  # It identifies the stop.
        self._needs = delivery_needs(address, to)

    def check(self) -> bool:
        """Whether the consumer may deliver now.

        If not, the consumer has a stop, and wakes when the rights return.
        """
        consumer = self._consumer
        if consumer.is_closed:  # It must leave the stops alone: a new consumer can have its name.
            return consumer.partition.mailboxes.access.refusal(self.author, self._needs) is None
        if self._stops.permits(*self._key, self.author, self._needs, self._resume):
            consumer.stopped.pop(self, None)
            return True
        consumer.stopped[self] = self._stops.reason(*self._key)
        return False

    def _resume(self) -> None:
        self._consumer.stopped.pop(self, None)
        self._consumer.wake()

    def close(self) -> None:
        """Forget the stop of this permit.

        The stops of a closed stream have ended with the stream.
        """
        reason = self._consumer.stopped.pop(self, None)
        if reason and not self._consumer.stream.is_closed:
            self._stops.forget(*self._key)
