"""What handlers need beyond their own partition.

The `Cluster` (dispatch/cluster_interface.py) provides these interfaces, also on a single server.
"""

from collections.abc import Callable
from typing import Protocol

import msgspec

from broker_node.base.callbacks import Done
from broker_node.commands.routing.in_flight import RoutedInFlight
from broker_node.mailbox.listing import Listed, Page
from broker_node.mailbox.shared.flows import OnFlows
from broker_node.mailbox.writing.mixed_sends import MixedSends
from broker_node.mailbox.writing.transfers import ReplyDone
from broker_node.registry.clients import OnMailboxOwner, Registrant
from broker_node.registry.discovery import OnReply
from broker_node.registry.fit.query import FitQuery, OnFit
from broker_node.registry.pulses import Renewal
from broker_node.registry.registry import OnRegistered
from broker_node.registry.visibility import Visibility
from broker_node.registry.watching import AgentQuery, OnAgentItems
from mq9.errors import Mq9Error


class Uses(msgspec.Struct, array_like=True):
    """The mailbox that has a text as its address, and the agent that has it as its name.

    Brokers send this to each other, so new fields must come last and have defaults. An *order* is
    a number that grows with time, and decides which of several claims is the oldest.
    """

    order: int | None = None  # The order of the mailbox's creation; None if there is no mailbox.
    # The broker has created the mailbox, or a client did so after an agent had this name.
    is_implicit: bool = False
    agent: str = ""  # See `Definition.agent`.
    # For a registered agent: the order since which it has its address, and this address.
    registered: tuple[int, str] | None = None
    # For a stopped agent: the same two values, and the time at which it stopped.
    held: tuple[int, str, int] | None = None
    # The mailbox on the card of the agent, also of a stopped one, and `Agent.absent_ms`.
    card: tuple[str, int | None] | None = None
    successor: str = ""  # See `Exclusion.successor`.

    def claims(self, text: str) -> list[tuple[int, str]]:
        """Return the order and the address of each mailbox to which the text could lead."""
        of_mailbox = [] if self.order is None else [(self.order, text)]
        return of_mailbox if self.registered is None else [*of_mailbox, self.registered]


OnUses = Callable[[Uses | Mq9Error], None]
# It gets the number of renewed instances, or None if a shard has not replied.
OnRenewed = Callable[[int | None], None]


class Agents(Protocol):
    """The commands about agents, for this broker's registry, or for all registries of a cluster."""

    def register(self, payload: bytes, done: OnRegistered, client: Registrant) -> str: ...

    def report(self, payload: bytes, done: Done, *, client: Registrant) -> None: ...

    def unregister(self, payload: bytes, done: Done, *, client: Registrant) -> None: ...

    def discover(
        self, payload: bytes, owner: int, done: OnReply, account: str, visibility: Visibility
    ) -> None:
        """Find agents on all brokers. Raises an Mq9Error for an invalid request.

        It calls `done(None, reply)` or `done(error, b"")`, at once or later. The reply has
        `partial` if some brokers did not reply. `owner` is the id of the client.
        """

    def fit(self, query: FitQuery, done: OnFit) -> None:
        """Find the agents that fit a capability. It calls `done` once, also after an error."""

    def find_mailbox_owner(
        self, address: str, done: OnMailboxOwner, on_unknown: Callable[[], None] | None = None
    ) -> None:
        """Find the owner of a mailbox that an agent has registered, but that does not exist yet.

        `done` gets None if no agent has this address. If the agents of some slots are out of reach,
        `on_unknown`, if given, is called in place of `done(None)`.
        """


class AllBrokers(Protocol):
    """The part of the `Cluster` that handlers use."""

    @property
    def only_partition(self) -> object | None:
        """The one partition of a single server; None in a cluster."""

    @property
    def mixed_sends(self) -> MixedSends:
        """Stores bursts in the mailboxes of all partitions."""

    @property
    def agents(self) -> Agents:
        """The commands about agents."""

    @property
    def routed(self) -> RoutedInFlight:
        """The messages for which this broker has chosen an agent, and that are not stored yet."""

    def request_slot(self, slot: int, subject: bytes, body: bytes, done: ReplyDone) -> None:
        """Send a request to the leader of a slot, and again if a link breaks. Needs a cluster."""

    def read_flows(self, done: OnFlows) -> None:
        """Sum the flows of tasks of all brokers."""

    def look_up(self, text: str, done: OnUses) -> None:
        """Ask the leader of the text's slot which mailbox or agent has it as address or name."""

    def keep_alive(self, renewal: Renewal, account: str, done: OnRenewed) -> None:
        """Renew the instances of a lease on all brokers. Raises LIMIT_EXCEEDED."""

    def read_agents(self, query: AgentQuery, done: OnAgentItems) -> None:
        """Read agents on all brokers. The result is UNAVAILABLE unless every slot has replied."""

    def announce_agents(self, names: list[str] | None) -> None:
        """Send a result of `AgentTable.take_changed` to the other brokers."""

    def list_public(self, page: Page, done: Listed) -> None:
        """Find public mailboxes on all brokers."""

    def change_access(self, document: str, previous: bytes, done: Done) -> None:
        """Store a new access document, and load it on all brokers.

        `previous` is the SHA-256 of the document that it replaces.
        """
