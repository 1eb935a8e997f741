"""Real processes: the setting of replica rebuilds, and a broker that never returns."""

import asyncio
import itertools
import json
import subprocess
import sys
from contextlib import suppress
from functools import partial

import pytest

import mq9
from mq9.common.config.limits import REBUILD_AFTER_S
from mq9.errors import Mq9Error
from tests.cluster.processes import Cluster
from tests.meta.cluster import until
from tests.support.server import environment
from tests.support.small_disk import mounted_disk

pytestmark = [pytest.mark.long, pytest.mark.anyio, pytest.mark.timeout(300)]

MAILBOXES = [f"box{number}" for number in range(16)]


async def run(cluster, *words):
    """Run a command of mq9 against the meta service."""
    values = cluster.brokers["b0"].values
    shared = {name: values[name] for name in values if name.startswith(("meta", "cluster_"))}
    return await asyncio.to_thread(
        subprocess.run,
        [sys.executable, "-m", "mq9.cli", *words, "--timeout", "60"],
        env=environment(shared),
        capture_output=True,
        text=True,
    )


async def send_until(stop, client, sent):
    """Add each confirmed message to `sent`. One whose outcome is unknown may be stored or not."""
    for number, mailbox in enumerate(itertools.cycle(MAILBOXES)):
        if stop.is_set():
            return
        try:
            await client.send(mailbox, str(number))
        except Mq9Error as failure:
            if failure.code not in {"UNAVAILABLE", "TIMEOUT"}:
                raise
        else:
            sent[mailbox].add(str(number))


async def read_all(client, mailbox):
    """Without a group, a FETCH leases nothing and reads from the given message."""
    found, options = set(), {"deliver": "earliest"}
    while page := await client.fetch(mailbox, num_msgs=1000, max_wait_s=0, **options):
        found.update(message.text for message in page)
        options = {"deliver": "from_id", "from_id": page[-1].msg_id + 1}
    return found


async def test_broker_that_never_returns_is_replaced(tmp_path):
    async with Cluster(tmp_path, metas=1, brokers=4) as cluster:
        assert (await cluster.view()).config.rebuild_after_s == REBUILD_AFTER_S
        changed = await run(cluster, "cluster", "rebuild-after", "5s")
        assert changed.stdout == "the replicas of a missing broker are rebuilt after 5s\n"

        async def is_rebuilt():
            view = await cluster.view()
            return all({*slot.isr} == {*slot.replicas} == {"b0", "b1", "b2"} for slot in view.slots)

        sent, stop = {mailbox: set() for mailbox in MAILBOXES}, asyncio.Event()
        async with mq9.connect(cluster.brokers["b0"].url, timeout_s=60) as client:
            for mailbox in MAILBOXES:
                await client.mailbox_create(mailbox)
                await client.send(mailbox, "first")
                sent[mailbox].add("first")
            async with asyncio.TaskGroup() as group:
                group.create_task(send_until(stop, client, sent))
                cluster.kill("b3")
                await until("all replicas to be rebuilt", is_rebuilt, 120)
                stop.set()

            status = json.loads((await run(cluster, "cluster", "status", "--json")).stdout)
            [missing] = status["missing_brokers"]
            assert (missing["node"], missing["rebuild"]) == ("b3", "done")
            assert missing["text"] in status["problems"]
            assert missing["text"] in (await run(cluster, "check", "cluster")).stdout
            assert missing["text"] in cluster.metas.log()
            assert (await run(cluster, "cluster", "forget", "b3")).returncode == 0

            # Without the rebuild, some shards would have one replica after this second failure.
            cluster.kill("b2")
            await cluster.settled()
            for mailbox in MAILBOXES:
                await client.send(mailbox, "last")
                assert sent[mailbox] | {"last"} <= await read_all(client, mailbox)


async def test_flag_of_the_meta_nodes_fixes_the_time(tmp_path):
    settings = {"rebuild_after_s": 77, "replication_factor": 1, "min_in_sync": 1}
    async with Cluster(tmp_path, metas=1, brokers=1, meta_settings=settings) as cluster:

        async def is_applied():
            return (await cluster.view()).config.rebuild_after_s == 77

        await until("the flag to be applied", is_applied)
        refused = await run(cluster, "cluster", "rebuild-after", "off")
        assert "run with --rebuild-after-s 77" in refused.stderr
        assert "at most 30d" in (await run(cluster, "cluster", "rebuild-after", "5w")).stderr
        assert await is_applied()


async def test_broker_whose_disk_stays_full_is_replaced(tmp_path):
    cluster = Cluster(tmp_path, metas=1, brokers=3, meta_settings={"rebuild_after_s": 5})

    async def replicas_are_on(*names):
        slots = (await cluster.view()).slots
        are_in_sync = all(len(slot.isr) == len(slot.replicas) == 3 for slot in slots)
        return are_in_sync and {name for slot in slots for name in slot.isr} == set(names)

    with mounted_disk(tmp_path / "disk", "24m") as disk:
        cluster.add("b3", data_dir=str(disk / "data"), disk_reserve=8 << 20)
        async with cluster, mq9.connect(cluster.brokers["b0"].url, timeout_s=60) as client:
            await until("b3 to get replicas", lambda: replicas_are_on(*cluster.names), 120)

            async def send(mailbox, text):
                with suppress(mq9.CapacityError):  # until the full leader has handed over
                    return await client.send(mailbox, text)

            texts = {str(number).ljust(400_000) for number in range(6)}
            for mailbox in MAILBOXES:
                await client.mailbox_create(mailbox)
            for text, mailbox in itertools.product(texts, MAILBOXES):
                await until("room for a message", partial(send, mailbox, text), 120)
            await until("the rebuild", lambda: replicas_are_on("b0", "b1", "b2"), 120)
            assert "because its disk was full" in (await run(cluster, "check", "cluster")).stdout
            async with mq9.connect(cluster.brokers["b3"].url) as reader:
                assert all([await read_all(reader, mailbox) == texts for mailbox in MAILBOXES])
