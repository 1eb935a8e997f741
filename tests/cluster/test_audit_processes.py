"""Brokers of a cluster are killed under load: each slot has the events of its messages, with offsets without gaps."""

import asyncio
from collections import Counter
from pathlib import Path
from typing import Any, Final

import pytest

import mq9
from mq9.access import operator_key
from tests.cluster.audit_events import read_log
from tests.cluster.processes import SLOTS, Cluster

BOXES: Final = [f"box{number}" for number in range(12)]
SENDS_PER_KILL: Final = 600


class Senders:
    """One client for each mailbox."""

    def __init__(self, urls: list[str]) -> None:
        self.sent = 0
        self.stopped = False
        self._urls = urls

    async def run(self, box: str) -> None:
        async with mq9.connect(self._urls, timeout_s=30) as client:
            await client.mailbox_create(box, exist_ok=True)
            while not self.stopped:
                self.sent += len(await asyncio.gather(*(client.send(box, "x") for _ in range(5))))


async def stored_ids(client: mq9.Client, box: str) -> list[int]:
    ids = [0]
    while found := await client.fetch(
        box, deliver="from_id", from_id=ids[-1] + 1, num_msgs=1000, max_wait_s=0
    ):
        ids += [message.msg_id for message in found]
    return ids[1:]


@pytest.mark.slow
@pytest.mark.anyio
@pytest.mark.timeout(300)
async def test_next_leader_has_the_same_log(tmp_path: Path) -> None:
    async with Cluster(tmp_path, audit_retention_s=86_400) as cluster:
        senders = Senders([broker.url for broker in cluster.brokers.values()])
        tasks = [asyncio.create_task(senders.run(box)) for box in BOXES]
        for count, name in enumerate(cluster.names[:2], 1):
            while senders.sent < count * SENDS_PER_KILL:
                done, _ = await asyncio.wait(tasks, timeout=0.05)
                assert not done, "a client has failed"
            cluster.kill(name)
            await asyncio.to_thread(cluster.start, name)
            await cluster.settled()
        senders.stopped = True
        # a SEND without its reply could be stored after the log was read
        await asyncio.gather(*tasks)
        broker = cluster.brokers["b0"]
        async with mq9.connect(
            broker.url, token=operator_key.read_or_create(broker.data_dir), timeout_s=30
        ) as client:
            events = []
            for partition in range(SLOTS):
                found = await read_log(client, partition)
                assert [event["offset"] for event in found] == list(range(len(found)))
                events += found
            for box in BOXES:
                assert sent_ids(events, box) == Counter(await stored_ids(client, box))


@pytest.mark.long  # needs an idle machine: a broker that stops waits only a second for the others
@pytest.mark.anyio
async def test_cluster_that_stops_keeps_its_last_events(tmp_path: Path) -> None:
    """A QUERY changes nothing, so its event still waits for a commit when the brokers stop."""
    async with Cluster(tmp_path, metas=1, audit_retention_s=86_400) as cluster:
        broker = cluster.brokers["b0"]
        async with mq9.connect(broker.url) as client:
            for box in BOXES:
                await client.mailbox_create(box)
                await client.send(box, "x")
            await asyncio.gather(*(client.query(box) for box in BOXES))
        await asyncio.to_thread(cluster.stop_brokers)
        await asyncio.to_thread(cluster.start, *cluster.names)
        await cluster.settled()
        async with mq9.connect(
            broker.url, token=operator_key.read_or_create(broker.data_dir), timeout_s=30
        ) as client:
            events = [
                event for partition in range(SLOTS) for event in await read_log(client, partition)
            ]
    assert sorted(
        event["mailbox"] for event in events if event["command"] == "MSG.QUERY"
    ) == sorted(BOXES)


def sent_ids(events: list[dict[str, Any]], box: str) -> Counter[int]:
    """How many successful SENDs contain each message."""
    ranges = [
        each["msg_ids"]
        for each in events
        if (each["command"], each.get("mailbox"), each["result"], each.get("detail"))
        == ("MSG.SEND", box, "ok", None)
    ]
    return Counter(
        msg_id for event in ranges for first, last in event for msg_id in range(first, last + 1)
    )
