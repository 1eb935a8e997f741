"""`Profile`: a feature that gives some topics of a protocol a meaning. Neither imports the other."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, Protocol

from broker_node.base.callbacks import Done
from broker_node.pubsub.client import Client
from broker_node.pubsub.sublist import Subscription
from mq9.nats.frames import Publish

# of a message for one connection, of which no queue has a copy
LIVE_START: Final = b"NATS/1.0\r\nmqtt-live: 1\r\n"


class Profile(Protocol):
    """It is in `Publisher.profiles`, under the first token of its subjects. No method raises."""

    def takes(self, client: Client, message: Publish) -> bool:
        """Whether this is a reply to the feature itself. Then it is not published."""

    def on_published(self, client: Client, message: Publish, done: Done) -> None:
        """A permitted publication or will. Its confirmation waits for `done`."""

    def on_subscribed(
        self,
        client: Client,
        client_id: str,
        sub: Subscription,
        deliver: Callable[[Publish], None] | None,
    ) -> None:
        """A permitted subscription has begun. If the client wants retained messages, `deliver` sends it one."""
