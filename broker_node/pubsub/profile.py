"""`Profile`: lets a feature give a meaning to some topics of a protocol.

The interface is in the core, so that neither extension imports the other.
"""

from collections.abc import Callable
from typing import Final, Protocol

from broker_node.base.callbacks import Done
from broker_node.pubsub.client import Client
from broker_node.pubsub.sublist import Subscription
from mq9.nats.frames import Publish

# Begins the header of a message for one connection, of which no queue has a copy.
LIVE_START: Final = b"NATS/1.0\r\nmqtt-live: 1\r\n"


class Profile(Protocol):
    """Handles the subjects with one first token, which is its key in `Publisher.profiles`.

    No method raises.
    """

    def takes(self, client: Client, message: Publish) -> bool:
        """Return whether a message is a reply to the feature itself. Then it is not published."""

    def on_published(self, client: Client, message: Publish, done: Done) -> None:
        """Act on a permitted publication or will. Its confirmation waits for `done`."""

    def on_subscribed(
        self,
        client: Client,
        client_id: str,
        sub: Subscription,
        deliver: Callable[[Publish], None] | None,
    ) -> None:
        """Act on a permitted subscription that has begun.

        If the client wants retained messages, `deliver` sends it one.
        """
