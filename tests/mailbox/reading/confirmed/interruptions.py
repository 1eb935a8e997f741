"""The events that end the broker of a mailbox, for brokers in this process."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final, NamedTuple

from broker_node.storage.interface import Batch, Table
from broker_node.storage.memory_store import MemoryStore
from mq9.errors import error
from mq9.testing.broker import InProcessBroker
from tests.cluster.in_process_cluster import SLOTS, InProcessCluster


class Disk(MemoryStore):
    """A store that outlives its broker."""

    is_reachable = True

    def commit(self, batch: Batch) -> None:
        if not self.is_reachable:
            raise error("STORAGE_FULL")
        super().commit(batch)

    def close(self) -> None:
        """The next broker needs the rows."""

    @contextmanager
    def crashing(self) -> Iterator[None]:
        """A broker that closes in this block loses all that it has not committed."""
        self.is_reachable = False
        yield
        self.is_reachable = True

    def count(self, table: Table) -> int:
        return len(self.keys(table, b"", b"\xff" * 64, 1 << 30))


class Server:
    """A single server. `host` serves the mailbox."""

    def __init__(self) -> None:
        self.disk = Disk()
        self.host = InProcessBroker(store=self.disk, embedding="none")

    def address(self, name: str, *, is_elsewhere: bool = False) -> str:
        return name

    def restart(self, _address: str) -> None:
        self.host.restart()

    def kill(self, _address: str) -> None:
        with self.disk.crashing():
            self.host.close()
        self.host.restart()

    def close(self) -> None:
        self.host.close()


class TwoBrokers(InProcessCluster):
    """Broker `a` leads the mailbox, and `b` follows it. `host` is the present leader."""

    has_interest = True

    def __init__(self) -> None:
        self.disk = Disk()
        super().__init__("ab", self.disk, {range(4): "a", range(4, SLOTS): "b"})
        self.host = self["a"]

    def address(self, name: str, *, is_elsewhere: bool = False) -> str:
        return self.address_at("b" if is_elsewhere else "a", name)

    def transfer(self, address: str) -> None:
        slot = self.slot(address)
        self.host.partition(slot).stage_hand_over()
        self.move(slot, "b")
        self.host = self["b"]

    def fail_over(self, address: str) -> None:
        slot = self.slot(address)
        with self.disk.crashing():
            self.remove_leader(slot)
        self.elect(slot, "b")
        self.host = self["b"]


Deployment = Server | TwoBrokers


def pass_time(host: InProcessBroker, seconds: float) -> None:
    """Move the clock in one step. `advance` would run thousands of periodic timers."""
    host.loop.run()
    host.clock.advance(seconds)
    host.loop.run()


def run_until_reply(host: InProcessBroker, has_reply: Callable[[], bool]) -> None:
    """Run no iteration after that of the reply, so that a crash can follow it at once."""
    while not has_reply():
        assert host.loop.turn() or has_reply()


class Interruption(NamedTuple):
    deployment: type[Deployment]
    cause: Callable[[Deployment, str], None]  # gets the address of the mailbox
    is_planned: bool


INTERRUPTIONS: Final = {
    "restart": Interruption(Server, Server.restart, is_planned=True),
    "kill": Interruption(Server, Server.kill, is_planned=False),
    "transfer": Interruption(TwoBrokers, TwoBrokers.transfer, is_planned=True),
    "failover": Interruption(TwoBrokers, TwoBrokers.fail_over, is_planned=False),
}
