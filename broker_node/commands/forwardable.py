"""Requests that a broker can forward to the broker that serves their slot."""

from collections.abc import Callable
from typing import Final, Protocol

from broker_node.access.control import ClientAccess
from broker_node.access.rules.principal import NO_ACCOUNT, NO_ACTOR, Actor, Author, Principal
from broker_node.base.dialect import Dialect
from broker_node.base.loops import BurstReplies
from broker_node.pubsub.client import Client
from broker_node.pubsub.sublist import Subscription
from broker_node.registry.clients import DISCONNECTED
from mq9.errors import Mq9Error, from_reply
from mq9.nats.frames import Publish
from mq9.protocol.message import Fetched

NO_SLOT: Final = (1 << 32) - 1  # The slot of a request to one broker, whatever that leads.


class Forwardable(Protocol):
    """A client's request (commands/request.py) or an `InternalRequest`."""

    client: Client
    subject: bytes
    reply_to: bytes
    header: bytes
    payload: bytes
    owner_hash: bytes | None  # With None, the request needs no owner token.
    author: Author | None  # The client, if there is access control.
    slot: int
    # The end of the wait for a broker that serves the slot; 0 if the request has not waited.
    deadline_s: float

    @property
    def account(self) -> Principal: ...

    @property
    def actor(self) -> Actor | None: ...

    @property
    def size(self) -> int: ...

    @property
    def is_long_poll(self) -> bool: ...

    @property
    def needs_client(self) -> bool: ...

    @property
    def is_repeatable(self) -> bool: ...

    def respond(self, payload: bytes, header: bytes = b"") -> None:
        """Pass on the reply of the other broker."""

    def reply_error(self, failure: Mq9Error) -> None:
        """Reject the request, without another attempt."""


class NullClient:
    """The client of a request that no client waits for.

    The broker itself has sent the request, or the connection of the client has closed.
    """

    def __init__(self) -> None:
        self.id = 0
        self.name = self.lang = self.version = ""
        self.dialect = Dialect.V2
        self.access: ClientAccess | None = None
        self.actor = NO_ACTOR
        self.account = NO_ACCOUNT
        self.presence = DISCONNECTED

    def receive(
        self, sub: Subscription, subject: bytes, reply: bytes, header: bytes, payload: bytes
    ) -> None:
        """Drop the message."""

    def reply(self, subject: bytes, header: bytes, payload: bytes) -> None:
        """Drop the reply."""

    def reply_with_messages(
        self, subject: bytes, messages: list[Fetched], fence: str, done: bytes = b""
    ) -> int:
        """Drop the messages."""
        return 0

    def reply_to_sends(self, sends: list[Publish], ids: BurstReplies) -> None:
        """Drop the replies."""

    def queue_replies(self, sends: list[Publish], ids: list[int]) -> None:
        """Reply at once, because there is no socket whose writes could be combined."""
        self.reply_to_sends(sends, ids)

    def reject_publish(self, subject: bytes) -> None:
        """Do nothing, because the client's own broker has checked the permission."""

    def is_ready(self) -> bool:
        return False

    def flush(self) -> None:
        """Do nothing, because there is no socket."""

    def queued_offset(self) -> int:
        return 0

    def flushed_offset(self) -> int:
        return 0

    def limit_send_buffer(self) -> None:
        """Do nothing, because there is no socket."""


class ClosedClient(NullClient):
    """Replaces a client that has disconnected, and keeps its identity for audit log and quotas."""

    def __init__(self, client: Client) -> None:
        super().__init__()
        self.actor, self.account = client.actor, client.account


class InternalRequest:
    """A request of this broker itself. `done` gets an error or the payload of the reply."""

    __slots__ = ("client", "deadline_s", "done", "payload", "slot", "subject")

    reply_to = header = b""
    author: Author | None = None
    owner_hash: bytes | None = None
    account = NO_ACCOUNT
    actor = None
    is_long_poll = needs_client = False
    is_repeatable = True

    def __init__(
        self,
        subject: bytes,
        payload: bytes,
        done: Callable[[Mq9Error | None, bytes], None],
        slot: int = NO_SLOT,
    ) -> None:
        self.client: Client = NullClient()
        self.subject = subject
        self.payload = payload
        self.done = done
        self.slot = slot
        self.deadline_s = 0.0

    @property
    def size(self) -> int:
        return len(self.payload) + len(self.subject)

    def respond(self, payload: bytes, header: bytes = b"") -> None:
        """Pass on the other broker's reply. For an error, the header is its code."""
        if header:
            self.done(from_reply(header.decode(), payload.decode("utf-8", "replace")), b"")
        else:
            self.done(None, payload)

    def reply_error(self, failure: Mq9Error) -> None:
        self.done(failure, b"")
