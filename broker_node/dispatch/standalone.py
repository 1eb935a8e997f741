"""The `Cluster` of a single server: everything is local, and nothing is forwarded."""

from collections.abc import Callable, Collection, Iterable
from typing import Any, Protocol

from broker_node.access.control import AccessControl
from broker_node.base.callbacks import Done
from broker_node.base.scans import Scan, ScanQueue
from broker_node.commands.all_brokers import OnRenewed, OnUses
from broker_node.commands.handlers.msg_send import MixedSendBurst, SendBurst
from broker_node.commands.names import uses_of
from broker_node.commands.request import Request
from broker_node.commands.routing.in_flight import RoutedInFlight
from broker_node.mailbox.host import PartitionHost, PartitionOwner
from broker_node.mailbox.listing import Listed, Page
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.reports.description import summarize
from broker_node.mailbox.reports.search import find_mailboxes
from broker_node.mailbox.shared.flows import OnFlows
from broker_node.mailbox.writing.mixed_sends import MixedSends
from broker_node.partitions.partition import Partition, PartOpener
from broker_node.pubsub.client import Client
from broker_node.pubsub.sublist import Subscription
from broker_node.registry.clients import OnMailboxOwner
from broker_node.registry.pulses import Renewal
from broker_node.registry.registry import Registry
from broker_node.registry.watching import AgentQuery, OnAgentItems, read_agents
from broker_node.storage.commit import GroupCommit, when_all_settled
from broker_node.storage.interface import Store
from broker_node.v1.directory import PublicDirectory
from mq9.common.config.features import FEATURE_LEVEL
from mq9.errors import Mq9Error, StorageError
from mq9.nats.frames import Publish


class SingleBroker(Protocol):
    """The part of the `Broker` that `Standalone` uses."""

    access: AccessControl
    commit: GroupCommit
    directory: PublicDirectory
    registry: Registry
    scans: ScanQueue
    store: Store

    @property
    def extensions(self) -> Iterable[PartOpener]: ...

    def partition_host(self, owner: PartitionOwner) -> PartitionHost: ...


class Standalone:
    """Keeps the mailboxes of all slots in one partition.

    It is the `Cluster` of the broker, and the `PartitionOwner` of that partition. These two
    interfaces document the methods.
    """

    feature_level = FEATURE_LEVEL
    holders = None

    def __init__(self, broker: SingleBroker) -> None:
        self._broker = broker
        self.agents = broker.registry
        self.routed = RoutedInFlight()
        host = broker.partition_host(self)
        self.only_partition = Partition(host, broker.store, broker.commit, broker.extensions)
        self.mixed_sends = MixedSends(host, broker.commit)

    # --- For the broker ---------------------------------------------------------------------------

    @property
    def load_bytes(self) -> int:
        return self._broker.commit.staged_bytes

    @property
    def staged_bytes(self) -> int:
        return self._broker.commit.staged_bytes

    def locate(self, request: Request) -> Partition:
        return self.only_partition

    def find_partition(self, address: bytes) -> tuple[int, Partition]:
        return -1, self.only_partition

    def forward_sends(self, sends: SendBurst, burst: list[Publish]) -> int:
        return 0  # there is no other broker

    def forward_mixed(
        self, sends: MixedSendBurst, burst: list[Publish]
    ) -> tuple[int, list[Publish], Partition]:
        return len(burst), burst, self.only_partition

    def final_error(self, request: Request, failure: Mq9Error) -> Mq9Error:
        return failure

    def partitions(self) -> Collection[Partition]:
        return (self.only_partition,)

    def subscribe(self, client: Client, sub: Subscription) -> None:
        self.only_partition.subscribe(client, sub)

    def unsubscribe(self, sub: Subscription) -> None:
        self.only_partition.unsubscribe(sub)

    def end_waits(self, client: Client) -> None:
        self.only_partition.end_waits(client.id)

    def client_closed(self, client: Client) -> None:
        self.only_partition.client_closed(client)

    def client_writable(self, client: Client) -> None:
        self.only_partition.client_writable(client)

    def has_unflushed_messages(self, client: Client) -> bool:
        return self.only_partition.push_dispatcher.has_unflushed_messages(client)

    def read_flows(self, done: OnFlows) -> None:
        done(self.only_partition.mailboxes.flows.report(self.only_partition.clock.wall_ms()))

    def look_up(self, text: str, done: OnUses) -> None:
        done(uses_of(text, self.only_partition.mailboxes, self.agents))

    def keep_alive(self, renewal: Renewal, account: str, done: OnRenewed) -> None:
        done(self.agents.keep_alive([renewal])[0])

    def read_agents(self, query: AgentQuery, done: OnAgentItems) -> None:
        read_agents(self.agents, query, done)

    def announce_agents(self, names: list[str] | None) -> None:
        """Do nothing, because there is no other broker to tell."""

    def list_public(self, page: Page, done: Listed) -> None:
        def scan() -> Scan:
            found: list[tuple[bytes, dict[str, Any]]] = []
            next_page = yield from find_mailboxes(self.only_partition, page, found)
            mailboxes = [mailbox for _, mailbox in found]
            when_all_settled(
                [self._broker.commit], lambda failure: done(failure, mailboxes, next_page)
            )

        self._broker.scans.run(
            page.owner, scan(), lambda failure: done(failure, [], b""), page.account
        )

    def change_access(self, document: str, previous: bytes, done: Done) -> None:
        self._broker.access.change_file(document, previous)
        done(None)

    def close(self) -> None:
        self.only_partition.close()

    # --- For the partition ------------------------------------------------------------------------

    def on_public_change(self, mailbox: Mailbox, event: str) -> None:
        self._broker.directory.on_change(summarize(mailbox), event)

    def on_corruption(self, slot: int | None, failure: StorageError) -> None:
        """Do nothing: the reader of the record has logged it, and there is no other copy."""

    def may_serve(self) -> bool:
        return True

    def has_intact_replica(self, slot: int | None) -> bool:
        return False

    def count_mailboxes(self) -> int:
        return self.only_partition.mailboxes.count()

    def is_name_of_agent(self, address: str) -> bool:
        return self.agents.leads_elsewhere(address)

    def find_mailbox_owner(
        self, address: str, done: OnMailboxOwner, on_unknown: Callable[[], None] | None = None
    ) -> None:
        self.agents.find_mailbox_owner(address, done, on_unknown)

    def request_slot(
        self, slot: int, subject: bytes, body: bytes, done: Callable[[Mq9Error | None, bytes], None]
    ) -> None:
        raise AssertionError("every mailbox is in the same partition")
