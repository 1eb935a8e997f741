"""Mailboxes in different slots that store messages for each other."""

from collections import Counter

from broker_node.mailbox.model import Mailbox, Transfer
from broker_node.mailbox.writing.transfers import Transfers
from broker_node.storage.interface import Batch, Table
from broker_node.storage.layout import Direction, unpack_transfer_key
from mq9.errors import Mq9Error
from tests.cluster.in_process_cluster import SLOTS, ClusterBroker, InProcessCluster


class Exchange:
    """One mailbox in each slot. They send messages to each other."""

    def __init__(self, **settings: object) -> None:
        self.cluster = InProcessCluster("abc", **settings)
        names = (f"box{number}" for number in range(1000))
        by_slot: dict[int, str] = {}
        for name in names:
            by_slot.setdefault(self.cluster.slot(name), name)
            if len(by_slot) == SLOTS:
                break
        self.boxes = list(by_slot.values())
        self.client = self.cluster["a"].client()
        for box in self.boxes:
            self.client.command("MAILBOX.CREATE", {"name": box})
        # payload -> the code of the error, or nothing if the message was committed
        self.results: dict[str, str] = {}
        self.expected: Counter[tuple[str, str]] = Counter()  # mailbox and payload

    def leader(self, box: str) -> ClusterBroker | None:
        return self.cluster.brokers.get(self.cluster.leaders[self.cluster.slot(box)][0])

    def transfers(self, box: str) -> tuple[Transfers, Mailbox]:
        leader = self.leader(box)
        partition = leader.partition(self.cluster.slot(box)) if leader is not None else None
        assert partition is not None
        return partition.transfers, partition.mailboxes.find(box.encode(), None)

    def send(self, source: str, targets: list[str], payload: str, size: int = 0) -> None:
        """Send one message from a mailbox to others, if all of them accept it."""
        transfers, mailbox = self.transfers(source)
        addresses = [target.encode() for target in targets]

        def on_checked(failure: Mq9Error | None) -> None:
            if failure is not None:
                self.results[payload] = failure.code
                return
            with mailbox.backend.commit.atomic():
                for address in addresses:
                    transfers.stage(
                        mailbox, Transfer(address, b"", b"", payload.encode().ljust(size))
                    )
                mailbox.backend.commit.then(on_committed)

        def on_committed(failure: Mq9Error | None) -> None:
            self.results[payload] = failure.code if failure is not None else ""
            if failure is None:
                self.expected.update((target, payload) for target in targets)

        transfers.check(mailbox, addresses, on_checked)

    def stored(self) -> Counter[tuple[str, str]]:
        found: Counter[tuple[str, str]] = Counter()
        for box in self.boxes:
            reply = self.client.command(f"MSG.QUERY.{box}", {"encoding": "text", "limit": 1000})
            found.update((box, message["payload"].rstrip()) for message in reply["messages"])
        return found

    def forget_numbers(self) -> None:
        """Delete the LAST_IN rows, and what the partitions know of them."""
        batch = Batch()
        for key in self.cluster.store.keys(Table.TRANSFER, b"", b"\xff" * 20, 1 << 30):
            if unpack_transfer_key(key)[1] == Direction.LAST_IN:
                batch.delete(Table.TRANSFER, key)
        self.cluster.store.commit(batch)
        for broker in self.cluster.brokers.values():
            for slot in range(SLOTS):
                partition = broker.partition(slot)
                if partition is not None:
                    partition.transfers._last_in.clear()

    def rows(self) -> int:
        """Messages that are still on their way."""
        keys = self.cluster.store.keys(Table.TRANSFER, b"", b"\xff" * 20, 1 << 30)
        return sum(key[2] == 0 for key in keys)
