"""How a protocol or an optional feature attaches to a broker (docs/design/core.md#extensions). installed.py lists them.

    Extension          one for each broker: commands, subjects, clients
    PartitionPart      one for each open partition: the rows of the extension (partition_part.py)
    ClusterExtension   adds requests between brokers (cluster/extension.py)
    ServerExtension    adds ports and monitoring (server_extension.py)

All methods are optional. Every broker has all extensions, also without their ports, because it may lead their rows.
"""

from __future__ import annotations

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
    """Requests of NATS clients whose subjects do not begin with `$mq9.AI.`."""

    @property
    def prefixes(self) -> tuple[bytes, ...]:
        """Of their subjects. Each begins with `$`."""

    def on_request(self, client: Client, message: Publish, *, wants_echo: bool) -> None:
        """Check the grants, and process the request. Never raises."""

    def process_burst(self, client: Client, reply: ReplyToBurst, burst: list[Publish]) -> int:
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


class SlotChange(Protocol):
    """A restore gives the rows of a cluster with another number of slots the keys that they have with SLOTS slots."""

    step: int  # the old and the new slot of a name differ by a multiple of it

    def new_id(self, old: int) -> int:
        """The id of a mailbox, which begins with its slot."""

    def addresses(self) -> Iterator[bytes]:
        """Those of all mailboxes."""


# the new keys of the row with an old key
KeyRules = Mapping[Table, Callable[[bytes], Iterable[bytes]]]


class Extension:
    """The broker creates it when everything except its cluster and its partitions exists.

    To get the publications of clients, it gives a `Sink` to `broker.publisher`.
    """

    # more rows for commands/table.py
    commands: ClassVar[Mapping[tuple[bytes, bytes], Command]] = {}
    # the texts of the metrics in `Counters.of_extensions`, by their names
    counters: ClassVar[Mapping[str, str]] = {}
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

    @classmethod
    def key_rules(cls, change: SlotChange) -> KeyRules:  # noqa: ARG003  # for subclasses
        """For a restore, which has no broker. A row whose key begins with the id of a mailbox needs no rule."""
        return {}

    @classmethod
    def may_skip_ids(cls, definition: Definition) -> bool:  # noqa: ARG003  # for subclasses
        """Whether the ids of a mailbox of this extension may have a gap after a restore."""
        return False

    def defines(self, method: Callable[..., object]) -> bool:
        """Whether it replaces this method of `Extension`. Frequent events go only to extensions that do."""
        return getattr(type(self), method.__name__) is not method
