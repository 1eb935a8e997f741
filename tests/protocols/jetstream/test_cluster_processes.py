"""A counter in a bucket, which ten clients raise with conditional updates while brokers are killed."""

import asyncio
from collections import Counter
from functools import partial
from itertools import count
from pathlib import Path
from typing import Final

import pytest
from nats.js.errors import KeyWrongLastSequenceError, NoStreamResponseError, ServiceUnavailableError
from nats.js.kv import KeyValue

from tests.chaos.result import report
from tests.cluster import faults
from tests.cluster.processes import Cluster
from tests.meta.cluster import until
from tests.protocols.jetstream.retrying import FAILURES, TIMEOUT_S, connect, repeated

pytestmark = [pytest.mark.anyio, pytest.mark.timeout(900)]

CLIENTS: Final = 10
UPDATES_PER_STEP: Final = 30


class Count:
    """The value names each update that it contains, so its length is the counter."""

    def __init__(self) -> None:
        self.confirmed: dict[bytes, int] = {}  # the revision of each update
        self.rejected: set[bytes] = set()
        self.unknown: set[bytes] = set()
        self.stale_reads = 0
        self.is_over = False
        self._newest = 0
        self._numbers = count()

    async def work(self, bucket: KeyValue) -> None:
        while not self.is_over:
            await until("an update", partial(self._attempt, bucket), 600)

    async def _attempt(self, bucket: KeyValue) -> bool:
        """Read the counter, and raise it. Returns False after a failure."""
        newest, name = self._newest, b"%d" % next(self._numbers)
        try:
            entry = await bucket.get("counter")
        except FAILURES:
            return self.is_over
        assert entry.revision is not None
        self.stale_reads += entry.revision < newest
        try:
            self.confirmed[name] = await bucket.update(
                "counter", b"%b %b" % (entry.value or b"", name), entry.revision
            )
            self._newest = max(self._newest, self.confirmed[name])
        except KeyWrongLastSequenceError, NoStreamResponseError:  # a program would apply it again
            self.rejected.add(name)
        except FAILURES:
            self.unknown.add(name)
        return name in self.confirmed or self.is_over

    async def step(self) -> None:
        goal = len(self.confirmed) + UPDATES_PER_STEP

        async def is_reached() -> bool:
            return len(self.confirmed) >= goal

        await until(f"{goal} updates", is_reached, 60)


async def _kill_brokers(cluster: Cluster, counter: Count, kills: int) -> None:
    for kill in range(kills):
        await counter.step()
        leader = await cluster.owner("$js.KV_state")
        others = [name for name in cluster.names if name != leader]
        name = leader if leader and kill % 3 != 2 else others[0]
        cluster.kill(name)
        if kill % 2 == 0:  # otherwise it returns at once
            await counter.step()
        await faults.start(cluster, name)
        await cluster.settled()
    await counter.step()


@pytest.mark.parametrize(
    "kills", [pytest.param(1, marks=pytest.mark.slow), pytest.param(15, marks=pytest.mark.long)]
)
async def test_no_update_is_lost_or_applied_twice(tmp_path: Path, kills: int) -> None:
    counter = Count()
    async with Cluster(tmp_path, metas=1) as cluster:
        clients = [await connect(cluster, number) for number in range(CLIENTS)]
        contexts = [client.jetstream(timeout=TIMEOUT_S) for client in clients]
        buckets = [
            await repeated(partial(each.create_key_value, bucket="state", replicas=3))
            for each in contexts
        ]
        await repeated(
            partial(
                contexts[0].publish, "$KV.state.counter", b"start", headers={"Nats-Msg-Id": "first"}
            )
        )
        shown = (await repeated(partial(contexts[0].stream_info, "KV_state"))).cluster
        assert {shown.leader, *(each.name for each in shown.replicas)} == set(cluster.names)
        workers = asyncio.gather(*map(counter.work, buckets))
        try:
            await _kill_brokers(cluster, counter, kills)
        finally:
            counter.is_over = True
            await workers
        entry = await repeated(partial(buckets[0].get, "counter"))
        for client in clients:
            await client.close()
    applied = (entry.value or b"").split()[1:]
    numbers = f"confirmed {len(counter.confirmed)}, rejected {len(counter.rejected)}, unknown {len(counter.unknown)}"
    report("counter in a bucket", f"kills {kills}, {numbers}, applied {len(applied)}")
    revisions = {name: revision for revision, name in enumerate(applied, 2)}
    assert counter.confirmed.items() <= revisions.items(), "an update is lost"
    assert max(Counter(applied).values()) == 1
    assert entry.revision == 1 + len(applied), "an update has replaced another one"
    assert revisions.keys() - counter.confirmed.keys() <= counter.unknown, (
        "a rejected update was applied"
    )
    assert counter.rejected
    assert not counter.stale_reads


async def test_nats_py_gets_no_short_list(tmp_path: Path) -> None:
    one_copy = {"replication_factor": 1, "min_in_sync": 1}
    async with Cluster(tmp_path, metas=1, brokers=2, meta_settings=one_copy) as cluster:
        async with await connect(cluster, 0) as client:
            await repeated(partial(client.jetstream().add_stream, name="S"))
        leader = await cluster.owner("$js.S")
        await asyncio.to_thread(cluster.kill, leader)
        async with await connect(cluster, 0) as client:
            with pytest.raises(ServiceUnavailableError):
                await client.jetstream(timeout=60).streams_info()
        cluster.start(leader)
