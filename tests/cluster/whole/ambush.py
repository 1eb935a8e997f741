"""Aims requests at the moment and the place of a fault.

A change is uncommitted for milliseconds, and few of the steady requests are for the shards of the
broker that fails. So a fault would seldom meet one. An ambush prepares objects in these shards,
changes them just when the fault begins, and reads them before the cluster has noticed it.
"""

import asyncio
from contextlib import suppress
from itertools import islice
from typing import Final

from tests.cluster.consistency.recorder import Recorder, Script, UnpreparedError, Workload
from tests.cluster.whole.cluster import Cluster

_OBJECTS: Final = 4
_KEYS_TRIED: Final = 50  # The victim may lead nothing.
_CALLS: Final = 6  # for each object, after its first change
_UNNOTICED_S: Final = 0.2  # between two of them, at most


class Ambush:
    """The objects for one fault of one broker."""

    def __init__(self, cluster: Cluster, recorder: Recorder, victim: str) -> None:
        self._cluster, self._recorder, self.victim = cluster, recorder, victim
        self.commit_s = 0.001 + 1.5 * cluster[victim].disk.fsync_s  # about how long a change takes
        self._scripts: dict[str, Script] = {}

    async def prepare(self, workload: Workload) -> None:
        """Create the objects."""
        keys = (self._recorder.new_key(workload) for _ in range(_KEYS_TRIED))
        led = (key for key in keys if self._cluster.slot(key).primary == self.victim)
        await asyncio.gather(*(self._prepare(workload, key) for key in islice(led, _OBJECTS)))

    async def _prepare(self, workload: Workload, key: str) -> None:
        recorder = self._recorder
        with suppress(UnpreparedError):
            script = await recorder.add_object(workload, key)
            # The later changes of a script need the earlier ones.
            changes = [call for call in script(next(recorder.numbers)) if call.effect is not None]
            for call in changes[: recorder.random.randrange(len(changes))]:
                await recorder.record(key, call)
            self._scripts[key] = script

    async def spring(self) -> None:
        """Send the requests. The fault should begin within `commit_s`."""
        await asyncio.gather(*(self._attack(key, script) for key, script in self._scripts.items()))

    async def _attack(self, key: str, script: Script) -> None:
        recorder, random = self._recorder, self._recorder.random
        async with asyncio.TaskGroup() as requests:
            await self._cluster.pause(random.uniform(0, self.commit_s))
            for number in range(1 + _CALLS):
                calls = script(next(recorder.numbers))
                is_change = number == 0 or random.random() < 0.25
                call = random.choice([each for each in calls if bool(each.effect) == is_change])
                broker = random.choice((self.victim, ""))  # Empty: any broker.
                requests.create_task(recorder.record(key, call, broker))
                await self._cluster.pause(random.uniform(0, _UNNOTICED_S))
