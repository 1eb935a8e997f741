"""The addresses that a broker remembers: of the meta nodes, and of the other brokers."""

from collections.abc import Collection
from pathlib import Path

from meta_service.api.nodes import MetaNodes
from meta_service.api.v1 import meta_pb2 as meta
from mq9.common.config.settings import Settings, meta_addresses
from mq9.common.net.address_book import AddressBook, host_of


class KnownAddresses:
    """The address book and the meta nodes of one broker. Only `update` writes their files."""

    def __init__(self, book: AddressBook, meta_nodes: MetaNodes) -> None:
        self.book = book
        self.meta_nodes = meta_nodes

    @classmethod
    def load(cls, settings: Settings) -> KnownAddresses:
        """Load the addresses in the data directory. A broker without storage has none."""
        directory = Path(settings.data_dir) if settings.weight else None
        book = AddressBook(directory)
        return cls(book, MetaNodes(meta_addresses(settings), book, directory))

    def update(self, brokers: Collection[meta.Broker]) -> None:
        """Prepare for a failure of the name server. `brokers` are those of the present view.

        After it, this broker may need a host that it does not dial now: a meta node that becomes
        the leader, or a stopped broker that returns. So their names are looked up in advance.
        """
        meta_hosts = self.meta_nodes.hosts
        stopped_hosts = {
            host_of(broker.peer_address)
            for broker in brokers
            if broker.state == meta.FENCED and not broker.without_storage
        }
        for host in sorted((meta_hosts | stopped_hosts) - {""}):
            self.book.refresh(host)
        self.book.keep_only(meta_hosts | {host_of(broker.peer_address) for broker in brokers})
        self.book.save()
        self.meta_nodes.save()
