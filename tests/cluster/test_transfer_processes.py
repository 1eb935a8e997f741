"""Dead letters cross slots while brokers are killed: every message arrives in the other mailbox, once."""

import asyncio
import sys
from collections import Counter
from collections.abc import Iterable
from pathlib import Path
from typing import Final

import lmdb
import nats
import pytest
from nats.aio.client import Client

from broker_node.storage.interface import TABLE_COUNT, Table
from broker_node.storage.layout import Direction, slot_of, unpack_transfer_key
from tests.chaos.result import report
from tests.cluster import faults
from tests.cluster.faulty_brokers import CRASH_AT_ARRIVAL
from tests.cluster.processes import Cluster
from tests.cluster.replicas import wait_until_equal
from tests.meta.cluster import until
from tests.support.nats_py import succeed

pytestmark = pytest.mark.anyio

BOXES: Final = 16
MESSAGES: Final = 150  # for each mailbox
KILLS: Final = 6
FETCH: Final = {
    "group_name": "g",
    "deliver": "earliest",
    "config": {"num_msgs": 5, "max_wait_ms": 0},
}


class CorrectCluster(Cluster):
    """The brokers only have the fault point."""

    command = [sys.executable, "-m", "tests.cluster.faulty_brokers", "correct"]  # noqa: RUF012  # as in the base class


class ForgetfulCluster(Cluster):
    """The brokers do not remember which messages they have received from other slots."""

    command = [sys.executable, "-m", "tests.cluster.faulty_brokers", "numbers"]  # noqa: RUF012  # as in the base class


def waiting(directory: Path) -> int:
    """Messages in the store of a broker that are on their way to another slot."""
    with lmdb.open(str(directory), readonly=True, max_dbs=TABLE_COUNT + 8) as env:
        table = env.open_db(Table.TRANSFER.name.encode(), create=False)
        with env.begin() as txn:
            return sum(
                unpack_transfer_key(key)[1] == Direction.OUT for key, _ in txn.cursor(db=table)
            )


class Exchange:
    """Senders fill mailboxes whose messages may be delivered once. Workers fetch them and acknowledge nothing."""

    def __init__(self, cluster: Cluster, client: Client) -> None:
        self.cluster = cluster
        self.client = client
        self.sent = 0
        self.filled: set[int] = set()
        self.delivered: Counter[str] = Counter()

    async def create(self, box: int) -> None:
        assert slot_of(b"in%d" % box, self.cluster.slots) != slot_of(
            b"dead%d" % box, self.cluster.slots
        )
        definition = {
            "name": f"in{box}",
            "max_deliver": 1,
            "dead_letter": f"dead{box}",
            "exist_ok": True,
        }
        await succeed(self.client, "MAILBOX.CREATE", definition)

    async def fill(self, box: int) -> None:
        for number in range(MESSAGES):
            await succeed(
                self.client,
                f"MSG.SEND.in{box}",
                b"%d.%d" % (box, number),
                **{"mq9-msg-id": str(number)},
            )
            self.sent += 1
        self.filled.add(box)

    async def drain(self, box: int) -> None:
        """Fetch until the mailbox is empty. The second FETCH makes dead letters of the messages of the first one.

        If a broker is killed, the reply of a FETCH may be lost, and its messages are never delivered again.
        """
        while (
            box not in self.filled
            or (await succeed(self.client, f"MAILBOX.INFO.in{box}", {}))["messages"]
        ):
            messages = (await succeed(self.client, f"MSG.FETCH.in{box}", FETCH))["messages"]
            self.delivered.update(message["payload"] for message in messages)

    async def run(self) -> Counter[str]:
        """Kill brokers while messages are moved. Returns the messages in the dead-letter mailboxes."""
        for box in range(BOXES):
            await self.create(box)
        work = [
            asyncio.ensure_future(each(box))
            for box in range(BOXES)
            for each in (self.fill, self.drain)
        ]
        for kill in range(KILLS):
            goal = BOXES * MESSAGES * (kill + 1) // (KILLS + 1)

            async def is_reached(goal: int = goal) -> bool:
                return self.delivered.total() >= goal

            await until(f"{goal} deliveries", is_reached, 60)
            name = self.cluster.names[kill % 3]
            self.cluster.kill(name)
            if kill % 2:
                await self.cluster.settled()
            await faults.start(self.cluster, name)
            await self.cluster.settled()
        await asyncio.gather(*work)
        # INFO also counts changes that a killed broker has not stored, so a mailbox can have messages again.
        await asyncio.gather(*(self.drain(box) for box in range(BOXES)))

        async def has_each_letter() -> bool:
            return len(await self._query(range(BOXES))) >= BOXES * MESSAGES

        # `waiting` can miss the last transfers, because LMDB gets commits later than the journal.
        await until("a dead letter of each message", has_each_letter, pause_s=0.2)
        return await self.dead_letters(range(BOXES))

    async def dead_letters(self, boxes: Iterable[int]) -> Counter[str]:
        async def all_arrived() -> bool:
            return not any(waiting(broker.data_dir) for broker in self.cluster.brokers.values())

        await until("all messages to arrive", all_arrived)
        return await self._query(boxes)

    async def _query(self, boxes: Iterable[int]) -> Counter[str]:
        found: Counter[str] = Counter()
        for box in boxes:
            letters = await succeed(
                self.client, f"MSG.QUERY.dead{box}", {"limit": 1000, "encoding": "text"}
            )
            found.update(message["payload"] for message in letters["messages"])
        return found


async def connect(cluster: Cluster) -> Client:
    servers = [broker.url for broker in cluster.brokers.values()]
    return await nats.connect(
        servers, max_reconnect_attempts=-1, reconnect_time_wait=0.05, error_cb=_ignore
    )


async def _ignore(_: Exception) -> None:
    """The client reports each broken connection."""


async def test_dead_letters_arrive_once_while_brokers_are_killed(tmp_path: Path) -> None:
    async with Cluster(tmp_path, metas=1) as cluster, await connect(cluster) as client:
        exchange = Exchange(cluster, client)
        found = await exchange.run()
        expected = Counter(f"{box}.{number}" for box in range(BOXES) for number in range(MESSAGES))
        lost, repeated = (expected - found).total(), (found - expected).total()
        report(
            "transfers",
            f"sent {exchange.sent}, found {found.total()}, lost {lost}, repeated {repeated}",
        )
        assert (exchange.sent, lost, repeated) == (expected.total(), 0, 0)
        await wait_until_equal(cluster)


async def copies_after_a_crash_at_the_arrival(cluster: Cluster) -> int:
    """Only a kill between the arrival of a dead letter and its confirmation can repeat it."""
    remote = [
        box
        for box in range(BOXES)
        if await cluster.owner(f"in{box}") != await cluster.owner(f"dead{box}")
    ]
    box = remote[0]
    async with await connect(cluster) as client:
        exchange = Exchange(cluster, client)
        await exchange.create(box)
        await succeed(client, f"MSG.SEND.in{box}", b"letter", **{"mq9-msg-id": "1"})
        exchange.filled.add(box)
        (cluster.directory / CRASH_AT_ARRIVAL).touch()
        await asyncio.gather(exchange.drain(box), faults.return_from_fault_point(cluster))
        return (await exchange.dead_letters([box]))["letter"]


async def test_dead_letter_without_a_confirmation_arrives_once(tmp_path: Path) -> None:
    async with CorrectCluster(tmp_path, metas=1) as cluster:
        assert await copies_after_a_crash_at_the_arrival(cluster) == 1


async def test_repeated_dead_letters_are_detected(tmp_path: Path) -> None:
    async with ForgetfulCluster(tmp_path, metas=1) as cluster:
        assert await copies_after_a_crash_at_the_arrival(cluster) > 1
