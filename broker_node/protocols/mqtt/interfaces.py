"""What the parts of the MQTT interface need of each other.

    connection.py (ClientLink) -> conversation.py -> sessions.py (Session)
                                                  -> feeds.py (Feeds) -> outbox.py -> ClientLink

A `Done` is called once, at once or later, when the change is durable or has failed.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Protocol

from broker_node.core import AccessControl, Done, Port, Subscription
from broker_node.core.listeners import SessionAccess
from broker_node.protocols.mqtt.wire.packets import (
    Ack,
    Disconnect,
    Filter,
    Outgoing,
    Publish,
    Reason,
)


def has_users(control: AccessControl) -> bool:
    """Whether sessions belong to users. If not, anyone with its client id can continue one."""
    return control.policy is not None and bool(control.policy.identities)


class ClientLink(Protocol):
    """The socket of a client that has logged in."""

    caller: Port
    user: str  # empty without access control
    version: int
    packet_bytes_max: int
    permissions: SessionAccess

    @property
    def keep_alive_s(self) -> int:
        """The keep-alive interval that the broker has granted."""

    def add_subscription(self, sub: Subscription) -> bool:
        """Count a subscription. Return False if a limit is reached."""

    def remove_subscription(self, sub: Subscription) -> None: ...

    def on_violation(self, command: str, subject: bytes) -> None:
        """Report that the client may not publish (PUB) or subscribe (SUB) to this subject."""

    def send(self, packet: Outgoing) -> None:
        """Queue a packet. If too many bytes wait, the connection closes."""

    def is_ready(self) -> bool:
        """Whether the socket takes more. After False, `Conversation.on_writable` follows."""

    def pause(self) -> None:
        """Pass on no packets until `resume` was called as often as `pause`."""

    def resume(self) -> None: ...

    def close(self, reason: Reason | None, text: str) -> None:
        """End the connection. A client of 5.0 gets the reason, unless it is None."""


class Conversation(Protocol):
    """Everything after the login. It begins with the CONNECT, and sends the CONNACK."""

    def on_publications(self, packets: Iterable[Publish]) -> None:
        """Handle consecutive publications of the client."""

    def on_confirmations(self, acks: Iterable[Ack]) -> None:
        """Handle consecutive PUBACKs of the client."""

    def on_packet(self, packet: Any) -> None:
        """Handle an Ack, Subscribe, Unsubscribe or Disconnect.

        Raises MqttError, as `on_publications` does.
        """

    def on_writable(self) -> None: ...

    def on_access_changed(self) -> None:
        """Apply the client's new grants, which are in `Port.access`."""

    def on_closed(self, last: Disconnect | None) -> None:
        """Handle the end of the connection. `last` is the client's DISCONNECT, if it sent one.

        The conversation closes `ClientLink.caller`.
        """


class Session(Protocol):
    """The session of one connection. After a takeover, its changes fail."""

    address: bytes  # of its queue; also the name of its consumer groups
    stamp: tuple[int, int]  # a later connection of the session has a higher one
    is_persistent: bool
    has_existed: bool
    last_id: int  # of the messages that were in its queue before this connection; 0: none
    stop_reason: str  # the right that its queue lacks; empty if it has not stopped
    expiry_s: int  # as the broker has granted it
    filters: Mapping[str, Filter]  # by pattern
    received: set[int]  # QoS 2 from the client: stored, and not released yet
    released: set[int]  # QoS 2 to the client: PUBREL is due, or not completed yet

    def subscribe(self, filters: Sequence[Filter], done: Done) -> None:
        """Add or replace filters. After `done`, publications on every broker reach the queue."""

    def unsubscribe(self, patterns: Sequence[str], done: Done) -> None: ...

    def once_id(self, packet: Publish) -> bytes:
        """Return the idempotency id of a publication with QoS 2.

        It is the same for each repetition, also after a crash, and empty if the session is not
        stored.
        """

    def save_packet_ids(self, done: Done) -> None:
        """Store `received` and `released` as they are now."""

    def close(self, *, keeps_will: bool, expiry_s: int | None) -> None:
        """Leave the session, because the connection has ended.

        `expiry_s` replaces the expiry that `MqttSessions.open` has set.
        """


class Feeds(Protocol):
    """The mailboxes that one client reads: its session's queue, and its filters below `$mq9/`."""

    def check(self, wanted: Filter, done: Done) -> None:
        """Check whether the client may subscribe to this mailbox. `done` gets the refusal."""

    def start(self, filters: Sequence[Filter]) -> None:
        """Begin to read the queue, and the mailboxes of these filters, after the CONNACK."""

    def add(self, wanted: Filter) -> None:
        """Begin to read the mailbox of a new filter, after the SUBACK."""

    def remove(self, pattern: str) -> None: ...

    def on_capacity(self) -> None: ...

    def on_access_changed(self) -> None: ...

    def close(self) -> None:
        """End all feeds, because the connection has ended."""
