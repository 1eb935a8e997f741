"""How a protocol or an optional feature attaches to a broker (decision 0012). installed.py lists them.

    Extension          one for each broker: commands, subjects, clients
    PartitionPart      one for each open partition: the rows of the extension
    ClusterExtension   adds requests between brokers (cluster/extension.py)
    ServerExtension    adds ports and monitoring (server_extension.py)

All methods are optional. Every broker has all extensions, also without their ports, because it may lead their rows.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, ClassVar, Protocol, TypeVar

if TYPE_CHECKING:
    from broker_node.broker import Broker
    from broker_node.client import Client, ReplyToRun
    from broker_node.commands.request import Command, Request, Route
    from broker_node.mailbox.model import Mailbox
    from broker_node.mailbox.reports.waiting import Obstacle
    from broker_node.partition import Partition
    from broker_node.tenant_state import Owner, State
    from mq9.nats.frames import Publish

T = TypeVar("T")


class Parts(dict[type, Any]):
    """The state of the extensions in a broker or a partition. Handlers find it by its class: `partition.parts[Webhooks]`."""

    __slots__ = ()

    def add(self, part: T) -> T:
        self[type(part)] = part
        return part

    if TYPE_CHECKING:

        def __getitem__(self, kind: type[T]) -> T: ...


class PartitionPart:
    """It stages its rows in the commit of its partition, so they are atomic with all others, and replicated."""

    def start(self) -> None:
        """The part is in `partition.parts`, and gets events from now on. The partition serves no client yet."""

    def on_active(self, mailbox: Mailbox) -> None:
        """A mailbox was created or loaded."""

    def on_removed(self, mailbox: Mailbox) -> None:
        """A mailbox is removed with the open batch."""

    def on_alarm(self, mailbox: Mailbox) -> None:
        """An EXPIRY row of the kind ALARM is due, and is deleted with the open batch. It is a timer that survives a restart."""

    def obstacle_of(self, mailbox: Mailbox) -> Obstacle | None:
        """Why the part cannot wake a worker for this mailbox, if that is its job."""
        return None

    def fields_of(self, mailbox: Mailbox) -> dict[str, Any]:
        """More fields for the reply to MAILBOX.INFO."""
        return {}

    def search(self, address: bytes, has_text: Callable[[bytes], bool]) -> dict[str, Any]:
        """Fields for MAILBOX.LS, if this is a hidden mailbox of the part, and the name of its owner has the text."""
        return {}

    def listed(self, having: str, mailbox: Mailbox) -> object:
        """The value for MAILBOX.LS, if `having` names what this part keeps. It contains no secret."""
        return None

    def state_of(self, tenant: Owner) -> State:
        """All that the part keeps for a tenant, except for rows that end with a mailbox of the tenant."""
        return iter(())

    def has_moving_clients(self) -> bool:
        """Whether a broker that stops should wait a moment, until clients have connected to another one."""
        return False

    def prepare_hand_over(self) -> None:
        """Stage what the next partition needs: that of another broker, or one after a split or a merge."""

    def close(self) -> None:
        """The partition closes. Return all places and shares."""


class Api(Protocol):
    """Requests of NATS clients whose subjects do not begin with `$mq9.AI.`."""

    @property
    def prefixes(self) -> tuple[bytes, ...]:
        """Of their subjects. Each begins with `$`."""

    def on_request(self, client: Client, message: Publish, *, wants_echo: bool) -> None:
        """Check the grants, and process the request. Never raises."""

    def process_run(self, client: Client, reply: ReplyToRun, run: list[Publish]) -> int:
        """Process the first of any publications together, if that is possible. Returns how many. Never raises."""

    def may_wait(self, subject: bytes) -> bool:
        """Whether the reply to a request depends on other clients."""

    def resolve(self, subject: bytes) -> Route | None:
        """The route of a request that another broker has forwarded; None if it is not one of these."""


class Rewriter(Protocol):
    """Gives commands more forms of addresses. A broker has at most one."""

    def resolve(self, subject: bytes) -> Route:
        """Replaces the lookup in the table of commands."""

    def normalize(self, request: Request) -> None:
        """Change a request before the gate sees it. Raises an Mq9Error."""

    def may_change(self, header: bytes) -> bool:
        """Whether a SEND with this header needs `normalize`."""


class Extension:
    """The broker creates it when everything except its cluster and its partitions exists.

    To get the publications of clients, it gives a `Sink` to `broker.publisher`.
    """

    commands: ClassVar[Mapping[tuple[bytes, bytes], Command]] = {}  # more rows for commands/table.py
    api: Api | None = None
    rewriter: Rewriter | None = None

    def __init__(self, broker: Broker) -> None:
        self.broker = broker

    def open(self, partition: Partition) -> PartitionPart | None:
        """A partition opens, and has all components of the core."""
        return None

    def start(self) -> None:
        """The broker begins to serve."""

    def resolve(self, subject: bytes) -> Route | None:
        """The route of a request of `Port.submit`, or of one that another broker has forwarded; None if it is not its own."""
        return None if self.api is None else self.api.resolve(subject)

    def on_client_writable(self, client: Client) -> None:
        """The socket of a client has accepted queued bytes."""

    def on_client_closed(self, client: Client) -> None:
        """A connection has closed."""

    def waiting_bytes(self) -> int:
        """Bytes of clients that wait in this extension. If too many wait in the broker, it stops reading its clients."""
        return 0

    def close(self) -> None:
        """The broker closes. Its partitions close next."""

    def defines(self, method: Callable[..., object]) -> bool:
        """Whether it replaces this method of `Extension`. Frequent events go only to extensions that do."""
        return getattr(type(self), method.__name__) is not method
