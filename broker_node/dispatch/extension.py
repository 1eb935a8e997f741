"""How a protocol or an optional feature attaches to a broker (docs/design/core.md#extensions).

    Extension          one for each broker: commands, subjects, clients
    PartitionPart      one for each open partition: the rows of the extension (partition_part.py)
    ClusterExtension   adds requests between brokers (cluster/extension.py)
    ServerExtension    adds ports and monitoring (server_extension.py)

installed.py lists the extensions. Every broker has all of them, even if their ports are off,
because it may become the leader of their rows.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, ClassVar, Protocol

from broker_node.storage.interface import Table

if TYPE_CHECKING:
    from broker_node.commands.request import Command, Request, Route
    from broker_node.dispatch.broker import Broker
    from broker_node.mailbox.model import Definition
    from broker_node.partitions.partition import Partition
    from broker_node.partitions.partition_part import PartitionPart
    from broker_node.pubsub.client import Client, ReplyToBurst
    from mq9.nats.frames import Publish


class Api(Protocol):
    """Serves requests of NATS clients whose subjects do not begin with `$mq9.AI.`."""

    @property
    def prefixes(self) -> tuple[bytes, ...]:
        """The prefixes of the subjects that this API serves. Each begins with `$`."""

    def on_request(self, client: Client, message: Publish, *, wants_echo: bool) -> None:
        """Check the grants, and process the request. Never raises."""

    def process_burst(self, client: Client, reply: ReplyToBurst, burst: list[Publish]) -> int:
        """Process the first publications of a list together. Returns how many. Never raises.

        The list can have any subjects, also those of no API.
        """

    def may_wait(self, subject: bytes) -> bool:
        """Return whether the reply to a request depends on other clients, as in a long poll."""

    def resolve(self, subject: bytes) -> Route | None:
        """Return the route of a request from another broker, or None if it is not for this API."""


class Rewriter(Protocol):
    """Lets commands use further forms of addresses. A broker has at most one rewriter."""

    def resolve(self, subject: bytes) -> Route:
        """Return the route of a subject, in place of the lookup in the table of commands."""

    def normalize(self, request: Request) -> None:
        """Rewrite a request before the gate sees it. Raises an Mq9Error if it is invalid."""

    def may_change(self, header: bytes) -> bool:
        """Return whether a SEND with this header needs `normalize`."""


class SlotChange(Protocol):
    """The renumbering of slots when a backup from a cluster with another slot count is restored.

    A restore gives all rows the keys that they have with SLOTS slots.
    """

    step: int  # the old and the new slot of a name differ by a multiple of it

    def new_id(self, old: int) -> int:
        """Return the new id of a mailbox. It changes because an id begins with its slot."""

    def addresses(self) -> Iterator[bytes]:
        """Yield the addresses of all mailboxes."""


# For each table, a function that returns the new keys of the row with an old key.
KeyRules = Mapping[Table, Callable[[bytes], Iterable[bytes]]]


class Extension:
    """The base class of protocols and features. A subclass overrides only the methods it needs.

    The broker creates its extensions before its cluster and its partitions. To receive the
    publications of clients, an extension gives a `Sink` to `broker.publisher`.
    """

    # Further rows for the table of commands (commands/table.py).
    commands: ClassVar[Mapping[tuple[bytes, bytes], Command]] = {}
    # The help texts of the metrics in `Counters.of_extensions`, by name.
    counters: ClassVar[Mapping[str, str]] = {}
    # The help texts of the metrics whose values `measure` returns, by name.
    gauges: ClassVar[Mapping[str, str]] = {}
    api: Api | None = None
    rewriter: Rewriter | None = None

    def __init__(self, broker: Broker) -> None:
        self.broker = broker

    def open(self, partition: Partition) -> PartitionPart | None:
        """Return the extension's state for an opening partition, whose core components exist."""
        return None

    def start(self) -> None:
        """Start background work, because the broker begins to serve."""

    def resolve(self, subject: bytes) -> Route | None:
        """Return the route of a request of `Port.submit` or of another broker.

        Returns None if the subject does not belong to this extension.
        """
        return None if self.api is None else self.api.resolve(subject)

    def on_client_writable(self, client: Client) -> None:
        """The socket of a client has accepted queued bytes."""

    def on_client_closed(self, client: Client) -> None:
        """A connection has closed."""

    def measure(self, gauge: str) -> float:
        """Return the present value of one of `gauges`."""
        raise KeyError(gauge)

    def waiting_bytes(self) -> int:
        """Return how many bytes of input wait in this extension.

        If too many wait in the whole broker, it stops reading from its clients.
        """
        return 0

    def close(self) -> None:
        """Stop all work, because the broker closes. The partitions close afterwards."""

    @classmethod
    def key_rules(cls, change: SlotChange) -> KeyRules:  # noqa: ARG003  # for subclasses
        """Return how a restore, which runs without a broker, changes the keys of rows.

        A row whose key begins with the id of a mailbox needs no rule.
        """
        return {}

    @classmethod
    def may_skip_ids(cls, definition: Definition) -> bool:  # noqa: ARG003  # for subclasses
        """Return whether the ids in a mailbox of this extension may have a gap after a restore."""
        return False

    def defines(self, method: Callable[..., object]) -> bool:
        """Return whether this extension overrides a method of `Extension`."""
        return getattr(type(self), method.__name__) is not method
