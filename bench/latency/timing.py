"""Times messages in an open loop, and tasks one at a time."""

import asyncio
import math
import struct
import time
from typing import Final

from bench.broker import LoadFailed
from bench.latency.clients import Clients

_MESSAGE: Final = struct.Struct("d248x")  # 256 bytes, which begin with the planned time of the send
_LATE_S: Final = 15.0  # A message that has not arrived so long after the last send counts as lost.
_POLL_S: Final = 0.1
_WARM_UP_TASKS: Final = 10
_TASK_PAUSE_S: Final = 0.01  # so that each task finds the system idle


class OpenLoop:
    """Sends at a fixed rate, whether or not earlier messages have a reply.

    A stall therefore counts for each message that it delays, and not only for one.
    """

    def __init__(self, rate: int) -> None:
        self._rate = rate
        self._arrivals_s: dict[float, float] = {}  # by the planned time of the send

    def on_message(self, payload: bytes) -> None:
        [planned_s] = _MESSAGE.unpack(payload)
        self._arrivals_s.setdefault(planned_s, time.monotonic())

    async def measure(self, clients: Clients, seconds: float) -> list[float]:
        """Return the latency of each message. That of a lost one is infinite."""
        first_s, count = time.monotonic() + _POLL_S, max(1, int(seconds * self._rate))
        plan_s = [first_s + number / self._rate for number in range(count)]
        sends = []
        for planned_s in plan_s:
            await asyncio.sleep(planned_s - time.monotonic())
            sends.append(asyncio.create_task(clients.send(_MESSAGE.pack(planned_s))))
        await asyncio.gather(*sends, return_exceptions=True)  # A failed send shows as a lost one.
        while time.monotonic() < plan_s[-1] + _LATE_S:
            if self._arrivals_s.keys() >= set(plan_s):
                break
            await asyncio.sleep(_POLL_S)
        return [self._arrivals_s.get(planned_s, math.inf) - planned_s for planned_s in plan_s]


async def time_tasks(clients: Clients, count: int) -> list[float]:
    """Return the round trip of each of `count` tasks."""
    times_s = []
    for number in range(_WARM_UP_TASKS + count):
        await asyncio.sleep(_TASK_PAUSE_S)
        began_s = time.monotonic()
        result = await clients.double(number)
        times_s.append(time.monotonic() - began_s)
        if result != 2 * number:
            raise LoadFailed(f"the task {number} has the wrong result {result}")
    return times_s[_WARM_UP_TASKS:]


def format_percentiles(times_s: list[float]) -> str:
    """Return the median, the 99th percentile and the maximum, in milliseconds."""
    ordered = sorted(times_s)
    chosen = (ordered[len(ordered) // 2], ordered[len(ordered) * 99 // 100], ordered[-1])
    return " / ".join(f"{1000 * time_s:,.1f}" for time_s in chosen)
