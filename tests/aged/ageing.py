"""Lets the previous release write a cluster as it is after a long time."""

import asyncio
import json
import shutil
from pathlib import Path
from typing import Final

from tests.aged.cluster import DISK_MIB, AgedCluster
from tests.aged.load import BACKLOGS, QUEUES, connected
from tests.aged.waiting import wait_for
from tests.cluster.load import pause

ARCHIVED: Final = "contracts"
_ARCHIVED_BLOCKS: Final = 6
_MESSAGE_BYTES: Final = 500_000  # Large messages fill a disk with little work.
_RECLAIMED: Final = "mq9_disk_reclaimed_bytes_total"
_FACTS: Final = "facts.json"


def prepare(cluster: AgedCluster, kept: Path | None) -> None:
    """Start the aged cluster on the previous release. `kept` saves its data for later runs."""
    for name in cluster.brokers:
        cluster.data(name)
    if kept is not None and (kept / _FACTS).exists():
        shutil.copytree(kept, cluster.state, dirs_exist_ok=True)
        ports, cluster.load.stored = json.loads((kept / _FACTS).read_text())
        cluster.ports.update(ports)
    else:
        _age(cluster)
        if kept is not None:
            shutil.copytree(cluster.state, kept, dirs_exist_ok=True)
            (kept / _FACTS).write_text(json.dumps((cluster.ports, cluster.load.stored)))
    cluster.s3.start()
    cluster.start_all()


def _age(cluster: AgedCluster) -> None:
    cluster.s3.start()
    later_metas, cluster.metas = cluster.metas, ["meta1"]
    cluster.start_all()
    cluster.run_orders("begin")

    cluster.start(*later_metas)
    cluster.shell(f"mq9 cluster meta add {cluster.member('meta2')} {cluster.member('meta3')}")
    cluster.processes["meta1"].kill()
    cluster.metas = later_metas
    cluster.shell(f"mq9 cluster meta replace meta1 {cluster.member('meta4')}")
    cluster.wipe("meta1")
    cluster.settle()

    asyncio.run(_write_messages(cluster))
    fill_with_history(cluster)
    wait_for("the uploads", lambda: len(cluster.s3.keys("history")) >= _ARCHIVED_BLOCKS)
    cluster.settle()
    cluster.stop_all()
    cluster.s3.process.stop()


async def _write_messages(cluster: AgedCluster) -> None:
    stored = cluster.load.stored
    async with connected(cluster.urls, cluster.token) as client:
        await client.ask(
            "MAILBOX.CREATE", {"name": ARCHIVED, "storage": "archive", "exist_ok": True}
        )
        for box in (*QUEUES, *BACKLOGS):
            await client.ask("MAILBOX.CREATE", {"name": box, "exist_ok": True})
            await client.consume(box)  # This creates the group.
        for box in (ARCHIVED, *BACKLOGS):
            count = 10 * _ARCHIVED_BLOCKS if box == ARCHIVED else 10
            stored[box] = [f"old-{number}" for number in range(count)]
            for label in stored[box]:
                await client.ask(f"MSG.SEND.{box}", label.ljust(10_000), label)


def fill_with_history(cluster: AgedCluster) -> None:
    """Send and acknowledge messages until every leader deletes history to make space."""
    before = cluster.metric(_RECLAIMED)

    async def fill() -> None:
        async with connected(cluster.urls, cluster.token) as client:
            for _ in range(3 * (DISK_MIB << 20) // (_MESSAGE_BYTES * len(QUEUES))):
                for box in QUEUES:
                    await client.ask(f"MSG.SEND.{box}", " " * _MESSAGE_BYTES)
                    await asyncio.gather(cluster.load.consume(client, box), pause(0.02))
                if all(map(float.__gt__, cluster.metric(_RECLAIMED), before)):
                    return
        raise AssertionError(f"no watermark is reached: {cluster.metric(_RECLAIMED)}")

    asyncio.run(fill())
