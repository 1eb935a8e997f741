"""The clients and the faults of a cluster of real processes, each in a network namespace."""

import asyncio
import signal
import time
from collections import defaultdict
from collections.abc import Iterable
from contextlib import suppress
from itertools import product
from random import Random
from typing import Final

import nats
from nats.aio.client import Client

from meta_service.api.shards import shards_in
from tests.cluster.consistency.recorder import REPLY_S, Call
from tests.cluster.faults import AFTER_SESSION_S, start
from tests.cluster.load import pause
from tests.cluster.processes import SETTLE_S, Cluster, cluster_command
from tests.meta.cluster import until

SPARE: Final = "b3"
_CUT_S: Final = 8.0  # longer than a session, and ends while requests still wait for a leader
_CALM_S: Final = 3.0


async def _ignore(_: Exception) -> None:
    """Broken connections are expected."""


class ProcessTarget:
    """Each connection stays with its broker, also while that one is cut off."""

    webhook_url = "http://127.0.0.1:9"  # in the namespace of a broker
    now_s = staticmethod(time.monotonic)
    pause = staticmethod(pause)

    def __init__(self, cluster: Cluster, seed: int) -> None:
        self.names = cluster.names
        self._cluster = cluster
        self._random = Random(seed)
        self._clients: dict[tuple[str, str], Client] = {}
        self._dialing: dict[tuple[str, str], asyncio.Lock] = defaultdict(asyncio.Lock)

    async def aclose(self) -> None:
        for client in self._clients.values():
            await client.close()

    async def connect(self, broker: str, token: str) -> Client:
        """Raises ConnectionError if the broker accepts no connection now."""
        client, dialing = self._clients.get((broker, token)), self._dialing[broker, token]
        if client is not None and client.is_connected:
            return client
        if not dialing.locked():
            values = self._cluster.brokers[broker].values
            client = Client()
            with suppress(nats.errors.Error, OSError):
                async with dialing:
                    await client.connect(
                        f"nats://{values['host']}:{values['port']}",
                        token=token,
                        error_cb=_ignore,
                        allow_reconnect=False,
                        max_reconnect_attempts=1,
                        reconnect_time_wait=0.2,
                    )
                self._clients[broker, token] = client
                return client
            await client.close()
        raise ConnectionError(broker)

    async def request(self, broker: str, call: Call) -> bytes | None:
        client = await self.connect(broker, call.token)
        try:
            reply = await client.request(
                call.full_subject, call.payload, REPLY_S, headers=dict(call.headers) or None
            )
        except nats.errors.Error, OSError:
            return None
        return reply.data

    # --- Faults -----------------------------------------------------------------------------------

    async def strike(self) -> None:
        """Let each fault hit a broker that leads a shard, twice, and then split the shards."""
        faults = 2 * [
            self.kill,
            self.stop,
            self.freeze,
            self.mute,
            self.deafen,
            self.cut_from_peers,
            self.cut_from_one_peer,
            self.cut_from_meta,
            self.kill_with_meta_leader,
            self.hand_over,
        ]
        self._random.shuffle(faults)
        for fault in (*faults, self.split, self.kill):
            await pause(_CALM_S)
            slots = (await self._cluster.view()).slots
            name = self._random.choice([slot.primary for slot in slots if slot.primary])
            print(f"{self.now_s():.3f}: {fault.__name__} {name}", flush=True)  # noqa: T201
            await fault(name)
            await self._cluster.settled()

    async def kill(self, name: str) -> None:
        self._cluster.kill(name)
        await pause(self._random.choice((0, AFTER_SESSION_S)))
        await start(self._cluster, name)

    async def stop(self, name: str) -> None:
        self._cluster.process(name).signal(signal.SIGTERM)
        await asyncio.to_thread(self._cluster.process(name).wait)
        await start(self._cluster, name)

    async def freeze(self, name: str) -> None:
        self._cluster.pause(name)
        await pause(_CUT_S)
        self._cluster.resume(name)

    async def _cut(self, senders: Iterable[str], receivers: Iterable[str]) -> None:
        pairs = [pair for pair in product(senders, receivers) if pair[0] != pair[1]]
        for pair in pairs:
            self._cluster.network.block(*pair)
        await pause(_CUT_S)
        for pair in pairs:
            self._cluster.network.unblock(*pair)

    async def mute(self, name: str) -> None:
        await self._cut([name], [*self.names, *self._cluster.metas.names])

    async def deafen(self, name: str) -> None:
        await self._cut([*self.names, *self._cluster.metas.names], [name])

    async def cut_from_peers(self, name: str) -> None:
        await self._cut([name], self.names)

    async def cut_from_one_peer(self, name: str) -> None:
        await self._cut([name], [self._other_than(name)])

    async def cut_from_meta(self, name: str) -> None:
        await self._cut(self._cluster.metas.names, [name])

    async def kill_with_meta_leader(self, name: str) -> None:
        await asyncio.gather(self.kill(await self._cluster.metas.leader()), self.kill(name))

    def _other_than(self, name: str) -> str:
        return self._random.choice([each for each in self.names if each != name])

    async def hand_over(self, name: str) -> None:
        for shard in shards_in((await self._cluster.view()).slots):
            if shard.primary == name:
                await self._transfer(shard.slot, self._other_than(name))

    async def _transfer(self, slot: int, heir: str) -> None:
        async def is_accepted() -> bool:
            return not (
                await cluster_command(self._cluster, "transfer", str(slot), heir)
            ).returncode

        await until(f"{heir} to lead slot {slot}", is_accepted, SETTLE_S)

    async def split(self, _: str) -> None:
        """A new broker joins, and gets a part of each shard."""
        before = len(list(shards_in((await self._cluster.view()).slots)))

        async def is_split() -> bool:
            shards = list(shards_in((await self._cluster.view()).slots))
            return len(shards) > before and any(each.primary == SPARE for each in shards)

        self._cluster.add(SPARE)
        await start(self._cluster, SPARE)
        self.names = self._cluster.names
        await until("the shards to split", is_split, 3 * SETTLE_S, pause_s=0.5)
