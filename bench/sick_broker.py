"""What one sick broker of three costs the clients of all mailboxes.

    python -m bench.sick_broker [FAULT ...]

Each fault gets a new cluster whose fsync takes 4 ms longer, as on cloud volumes. A client of a
healthy broker sends to one mailbox of each broker, four times a second. Needs Linux and `cc`.
"""

import asyncio
import sys
import tempfile
import time
from contextlib import suppress
from itertools import count, pairwise
from pathlib import Path
from statistics import median
from typing import Final, NamedTuple

import mq9
from tests.cluster.processes import Cluster
from tests.cluster.relays import HOST, Relays
from tests.support.machine import Machine
from tests.support.ports import free_ports

SICK: Final = "b0"
SYNC_MS: Final = 4
SYNC_FAULTS_MS: Final = {"hung": 3_600_000, "5s": 5000, "50ms": SYNC_MS + 50}
FAULTS: Final = (*SYNC_FAULTS_MS, "freezes", "distant")
ROUND_TRIP_S: Final = 0.6  # of the links that the other brokers open to the distant one
HEALTHY_S: Final = 5.0
FAULT_S: Final = 60.0
END_S: Final = 20.0  # the last part of the fault, in which it should delay nobody


class Send(NamedTuple):
    """A confirmed message."""

    confirmed_s: float
    latency_s: float


class Traffic:
    """The confirmed messages of each mailbox."""

    def __init__(self, client: mq9.Client, boxes: list[str]) -> None:
        self._client = client
        self._sends: dict[str, list[Send]] = {box: [] for box in boxes}

    async def run(self) -> None:
        """Send until cancelled, without waiting for earlier messages."""
        async with asyncio.TaskGroup() as group:
            while True:
                for box in self._sends:
                    group.create_task(self._send(box))
                await asyncio.sleep(0.25)

    async def _send(self, box: str) -> None:
        began_s = time.monotonic()
        with suppress(mq9.UnavailableError):
            await self._client.send(box, "order", timeout_s=5)
            self._sends[box].append(Send(time.monotonic(), time.monotonic() - began_s))

    def longest_gap_s(self, since_s: float) -> float:
        """Return the longest time in which one mailbox has confirmed nothing."""
        gaps_s = []
        for sends in self._sends.values():
            times_s = [each.confirmed_s for each in sends if each.confirmed_s > since_s]
            gaps_s += [
                end - start for start, end in pairwise([since_s, *times_s, time.monotonic()])
            ]
        return max(gaps_s)

    def median_ms(self, since_s: float) -> float:
        """Return the median latency of the slowest mailbox."""
        return 1000 * max(
            median([each.latency_s for each in sends if each.confirmed_s > since_s] or [FAULT_S])
            for sends in self._sends.values()
        )


async def _box_of_each_broker(cluster: Cluster, client: mq9.Client) -> list[str]:
    boxes: dict[str, str] = {}
    for box in map("box{}".format, count()):
        boxes.setdefault(await cluster.owner(box), box)
        if len(boxes) == len(cluster.names):
            break
    return [await client.mailbox_create(box) for box in boxes.values()]


async def _freeze_often(cluster: Cluster) -> None:
    for _ in range(round(FAULT_S / 10)):
        cluster.pause(SICK)
        await asyncio.sleep(3)
        cluster.resume(SICK)
        await asyncio.sleep(7)


async def _time_until_left_out(cluster: Cluster) -> float:
    """Return when the sick broker has last been in an in-sync set, during the fault."""
    began_s = last_s = time.monotonic()
    while time.monotonic() < began_s + FAULT_S:
        if any(SICK in slot.isr for slot in (await cluster.view()).slots):
            last_s = time.monotonic()
        await asyncio.sleep(0.5)
    return last_s - began_s


async def measure(fault: str, directory: Path, relays: Relays) -> str:
    """Return one row of the table."""
    cluster = Cluster(directory, metas=1, brokers=0)
    machines = {
        name: Machine(directory / f"disk-{name}", sync_ms=SYNC_MS) for name in ("b0", "b1", "b2")
    }
    link_port, peer_port = free_ports(2)
    behind_relay = {"peer_port": peer_port, "peer_advertise": f"{HOST}:{link_port}"}
    link = relays.long_link(link_port, peer_port, 0.0)
    for name, machine in machines.items():
        is_distant = name == SICK and fault == "distant"
        cluster.add(name, environment=machine.environment, **behind_relay if is_distant else {})

    async with cluster, mq9.connect(cluster.brokers["b1"].url) as client:
        traffic = Traffic(client, await _box_of_each_broker(cluster, client))
        sending = asyncio.create_task(traffic.run())
        await asyncio.sleep(2 * HEALTHY_S)
        began_s = time.monotonic()
        healthy_ms = traffic.median_ms(began_s - HEALTHY_S)

        machines[SICK].set(sync_ms=SYNC_FAULTS_MS.get(fault))
        link.round_trip_s = ROUND_TRIP_S
        freezes = [_freeze_often(cluster)] if fault == "freezes" else []
        left_out_s, *_ = await asyncio.gather(_time_until_left_out(cluster), *freezes)
        end_s = time.monotonic() - END_S
        cells = (
            fault,
            f"{traffic.longest_gap_s(began_s):.1f} s",
            f"{left_out_s:.0f} s",
            f"{traffic.longest_gap_s(end_s):.1f} s",
            f"{traffic.median_ms(end_s):.1f} ms",
            f"{healthy_ms:.1f} ms",
        )
        sending.cancel()
        cluster.kill(SICK)  # With a hung disk, it cannot stop.
    return f"| {' | '.join(cells)} |"


def main() -> None:
    """Print the table."""
    print("| fault | longest gap | left out after | last 20 s: gap | median | healthy median |")
    for fault in sys.argv[1:] or FAULTS:
        with tempfile.TemporaryDirectory() as directory, Relays() as relays:
            print(asyncio.run(measure(fault, Path(directory), relays)), flush=True)


if __name__ == "__main__":
    main()
