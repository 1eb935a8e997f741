"""Measures how long clients wait after a broker or meta node is killed.

    python -m tests.cluster.failover [--kills 20] [--heartbeat-s .5 --lease-s 2.5 ...]

    owner   from the kill of a broker until the others acknowledge a SEND to each mailbox that it led
    meta    from the kill of the leader of the meta service until the service acknowledges the next write,
            and the longest time of a SEND meanwhile

A SEND that is rejected or has no reply within a second is repeated with the same mq9-msg-id. The program
prints each kill, the median and the longest time. It runs 3 brokers and 3 meta nodes on this machine, with
the default settings except for those in the command.
"""

import argparse
import asyncio
import sys
import tempfile
import time
from pathlib import Path
from statistics import median
from typing import Final

from meta_service.api.v1 import meta_pb2 as meta
from mq9.errors import Mq9Error
from tests.chaos.connection import ClientConnection
from tests.cluster.load import pause
from tests.cluster.processes import DEFAULT_TIMES, Cluster

SLOTS: Final = 256
MAILBOXES: Final = tuple(f"box.{number}" for number in range(24))
REPLY_S: Final = 1.0
# an operator can choose these for a faster failover
TUNED: Final = {"heartbeat_s": 0.25, "lease_s": 1.0, "session_s": 1.8}


async def send(link: ClientConnection, mailbox: str, name: str) -> bool:
    """Send a message once. Returns whether it was acknowledged."""
    reply: asyncio.Future[bytes | None] = asyncio.get_running_loop().create_future()

    def done(payload: bytes | None) -> None:
        if not reply.done():
            reply.set_result(payload)

    link.request(f"MSG.SEND.{mailbox}", b"x", {"mq9-msg-id": name}, done=done)
    try:
        async with asyncio.timeout(REPLY_S):
            payload = await reply
    except TimeoutError:
        return False
    return payload is not None and b'"error":""' in payload


async def until_sent(link: ClientConnection, mailbox: str, name: str) -> float:
    """Repeat a SEND until it is acknowledged. Returns the time."""
    while not await send(link, mailbox, name):
        await pause(0.01)
    return time.monotonic()


async def connect(cluster: Cluster, name: str) -> ClientConnection:
    broker = cluster.brokers[name]
    return await ClientConnection.dial(broker.port, host=broker.host)


async def create(cluster: Cluster) -> None:
    with cluster.brokers["b0"].dial() as client:
        client.connect()
        for mailbox in MAILBOXES:
            assert not client.call(b"$mq9.AI.MAILBOX.CREATE", {"name": mailbox})["error"]


async def kill_owner(cluster: Cluster, number: int) -> list[float]:
    """For each mailbox of one broker, the time from the kill to the next acknowledged SEND, in seconds."""
    owners = {mailbox: await cluster.owner(mailbox) for mailbox in MAILBOXES}
    name = cluster.names[number % len(cluster.names)]
    owned = [mailbox for mailbox, owner in owners.items() if owner == name]
    others = [each for each in cluster.names if each != name]
    links = [await connect(cluster, others[index % len(others)]) for index in range(len(owned))]
    killed_s = time.monotonic()
    cluster.kill(name)
    sent = [
        until_sent(link, mailbox, f"owner.{number}")
        for link, mailbox in zip(links, owned, strict=True)
    ]
    times = [moment_s - killed_s for moment_s in await asyncio.gather(*sent)]
    for link in links:
        link.close()
    await asyncio.to_thread(cluster.start, name)
    await cluster.settled()
    return times


async def kill_meta(cluster: Cluster, number: int) -> tuple[float, float]:
    """The time from the kill of the meta leader to the next write, and the longest SEND."""
    leader = await cluster.metas.leader()
    links = [await connect(cluster, name) for name in cluster.names]
    longest_s = 0.0
    is_over = asyncio.Event()

    async def load(link: ClientConnection, index: int) -> None:
        nonlocal longest_s
        count = 0
        while not is_over.is_set():
            count += 1
            began_s = time.monotonic()
            sent_s = await until_sent(link, MAILBOXES[index], f"meta.{number}.{index}.{count}")
            longest_s = max(longest_s, sent_s - began_s)

    loads = [asyncio.ensure_future(load(link, index)) for index, link in enumerate(links)]
    await pause(0.2)
    killed_s = time.monotonic()
    cluster.kill(leader)
    async with cluster.client(deadline_s=30) as client:
        while True:
            try:
                await client.commit_offsets(
                    meta.CommitOffsetsRequest(slots=[meta.SlotFloors(slot=0, epoch=0)])
                )
                break
            except Mq9Error:
                await pause(0.01)
    took_s = time.monotonic() - killed_s
    await pause(0.5)
    is_over.set()
    await asyncio.gather(*loads)
    for link in links:
        link.close()
    await asyncio.to_thread(cluster.start, leader)
    await cluster.settled()
    return took_s, longest_s


def print_times(what: str, times: list[float]) -> None:
    print(  # noqa: T201  # the result
        f"{what}: median {median(times):.2f} s, longest {max(times):.2f} s, of {len(times)}",
        flush=True,
    )


async def measure(directory: Path, kills: int, settings: dict[str, float]) -> None:
    shown = ", ".join(f"{name} {value:g}" for name, value in settings.items())
    async with Cluster(directory, meta_settings={"slots": SLOTS, **settings}) as cluster:
        await create(cluster)
        owners: list[float] = []
        for number in range(kills):
            times = await kill_owner(cluster, number)
            owners.append(max(times, default=0.0))
            print(f"  kill {number + 1}: {len(times)} mailboxes, {owners[-1]:.2f} s", flush=True)  # noqa: T201  # see above
        metas = [await kill_meta(cluster, number) for number in range(kills)]
    print_times(f"owner killed ({shown}), until its last mailbox takes a SEND", owners)
    print_times("meta leader killed, until the next write", [took_s for took_s, _ in metas])
    print_times("meta leader killed, longest SEND meanwhile", [longest_s for _, longest_s in metas])


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.cluster.failover", description=__doc__)
    parser.add_argument("--kills", type=int, default=20)
    parser.add_argument("--tuned", action="store_true", help=f"as {TUNED}")
    for name, value in DEFAULT_TIMES.items():
        parser.add_argument(
            "--" + name.replace("_", "-"), type=float, default=None, help=f"default {value:g}"
        )
    flags = vars(parser.parse_args())
    base = TUNED if flags["tuned"] else DEFAULT_TIMES
    settings = {
        name: flags[name] if flags[name] is not None else base[name] for name in DEFAULT_TIMES
    }
    with tempfile.TemporaryDirectory(prefix="mq9-failover-") as directory:
        asyncio.run(measure(Path(directory), flags["kills"], settings))
    return 0


if __name__ == "__main__":
    sys.exit(main())
