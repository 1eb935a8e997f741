"""What the rest of the broker uses of one connected client."""

from collections.abc import Callable
from typing import Protocol

from broker_node.access.control import ClientAccess
from broker_node.access.rules.principal import Actor, Principal
from broker_node.base.dialect import Dialect
from broker_node.base.loops import BurstReplies
from broker_node.pubsub.sublist import Subscription
from broker_node.registry.clients import Presence
from mq9.nats.frames import Publish
from mq9.protocol.message import Fetched

# Sends the replies to a burst. It takes their subjects, their headers and their payloads.
ReplyToBurst = Callable[[list[bytes], list[bytes], list[bytes]], None]


class Client(Protocol):
    """The session of a connection, without its socket. `id` is unique within the process."""

    id: int
    name: str  # from CONNECT; empty when absent
    lang: str
    version: str
    dialect: Dialect
    access: ClientAccess | None  # what the client may do; None: everything
    actor: Actor  # for the audit log
    account: Principal  # whose quotas apply to the client
    presence: Presence  # for the agents that the client registers, and for its waiting requests

    def receive(
        self, sub: Subscription, subject: bytes, reply: bytes, header: bytes, payload: bytes
    ) -> None:
        """Send one message to the client."""

    def reply(self, subject: bytes, header: bytes, payload: bytes) -> None:
        """Send the reply to a command. Only subscriptions of this client can receive it."""

    def reply_with_messages(
        self, subject: bytes, messages: list[Fetched], fence: str, done: bytes = b""
    ) -> int:
        """Send each message of a streamed FETCH as a reply.

        `fence` is the token of their lease, or empty. In a window, the reply subject of each
        message is `done` followed by its id. Returns for how many messages the client had a
        subscription.
        """

    def reply_to_sends(self, sends: list[Publish], ids: BurstReplies, /) -> None:
        """Send the replies to a burst of requests. `BurstReplies` lists the forms of `ids`."""

    def queue_replies(self, sends: list[Publish], ids: list[int], /) -> None:
        """Queue the replies to SENDs. They may wait for the next other output, or for `flush`."""

    def reject_publish(self, subject: bytes) -> None:
        """Tell the client that it may not publish to this subject."""

    def is_ready(self) -> bool:
        """Return whether the socket has accepted everything, so that more can be pushed."""

    def flush(self) -> None:
        """Write queued bytes now, not at the end of the event loop's iteration."""

    def queued_offset(self) -> int:
        """Return the total bytes that were queued for the client, including protocol lines."""

    def flushed_offset(self) -> int:
        """Return how many of the queued bytes the socket has accepted."""

    def limit_send_buffer(self) -> None:
        """Keep the socket's send buffer small: bytes in it are lost when the connection breaks."""
