"""The clients and the faults of a `LaggingCluster`, on the test clock."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Coroutine
from itertools import count, pairwise
from typing import Any, Final

from tests.cluster.consistency.lagging_cluster import LaggingCluster
from tests.cluster.consistency.recorder import OPERATOR, REPLY_S, Call
from tests.cluster.in_process_cluster import SLOTS
from tests.support.nats_in_process import Listener, NatsClient

_TICK_S: Final = 0.005


def _resolve(future: asyncio.Future[Any], result: object = None) -> None:
    if not future.done():
        future.set_result(result)


class InProcessTarget:
    names = "abc"

    def __init__(self, seed: int) -> None:
        self.cluster = LaggingCluster(seed, token=OPERATOR, webhook_networks="127.0.0.0/8")
        self._random = self.cluster.random
        self._listeners = {name: Listener(self.cluster[name]) for name in self.names}
        self._clients: dict[tuple[str, str], NatsClient] = {}
        self._replies: dict[bytes, asyncio.Future[bytes | None]] = {}
        self._numbers = count(1)
        self._webhook = socket.create_server(("127.0.0.1", 0))
        self.webhook_url = f"http://127.0.0.1:{self._webhook.getsockname()[1]}"

    def close(self) -> None:
        self._webhook.close()
        for listener in self._listeners.values():
            listener.close()
        self.cluster.advance(REPLY_S)
        self.cluster.close()

    def run(self, job: Coroutine[Any, Any, None]) -> None:
        """Move the test clock until the job has ended."""
        asyncio.run(self._drive(job))

    async def _drive(self, job: Coroutine[Any, Any, None]) -> None:
        task, loop = asyncio.create_task(job), asyncio.get_running_loop()
        while not task.done():
            self.cluster.advance(_TICK_S)
            for client in self._clients.values():
                for reply in client.take() if client.wire.flushed else ():
                    _resolve(self._replies.pop(reply.subject), reply.payload)
            resumed = loop.create_future()
            loop.call_soon(_resolve, resumed)
            await resumed
        await task

    # --- Clients ----------------------------------------------------------------------------------

    def now_s(self) -> float:
        """Each call gets a later time, so that the events of one tick keep their order."""
        return self.cluster.clock.monotonic_s() + next(self._numbers) * 1e-8

    def _timer(self, seconds: float) -> asyncio.Future[Any]:
        future = asyncio.get_running_loop().create_future()
        self.cluster.loop.call_later(seconds, lambda: _resolve(future))
        return future

    async def pause(self, seconds: float) -> None:
        await self._timer(seconds)

    async def request(self, broker: str, call: Call) -> bytes | None:
        client = self._clients.get((broker, call.token))
        if client is None:
            client = self._clients[broker, call.token] = self._listeners[broker].connect(call.token)
            client.subscribe(f"{client.inbox}.*")
        inbox = f"{client.inbox}.{next(self._numbers)}"
        reply = self._replies[inbox.encode()] = self._timer(REPLY_S)
        lines = "".join(f"{name}: {value}\r\n" for name, value in call.headers.items())
        header = f"NATS/1.0\r\n{lines}\r\n".encode() if lines else b""
        client.publish(call.full_subject, call.payload, inbox, header)
        return await reply

    # --- Faults -----------------------------------------------------------------------------------

    async def strike(self, rounds: int = 3) -> None:
        faults = [self.fail_over, self.fail_over, self.cut_one_way, self.hand_over, self.reshape]
        faults = [*faults * rounds, self.lose_meta_service]
        self._random.shuffle(faults)
        for fault in faults:
            await self.pause(self._random.uniform(0.2, 0.6))
            await fault()

    async def fail_over(self) -> None:
        """A leader loses its replicas, goes on for a moment, and is replaced."""
        shard = self._random.choice(self.cluster.shards)
        self.cluster.leader_of(shard).is_stalled = True
        await self.pause(self._random.uniform(0, 0.6))
        self.cluster.remove_leader(shard.start)
        await self.pause(self._random.uniform(0, 0.2))
        self.cluster.elect(shard.start, self._random.choice(self.names))

    async def cut_one_way(self) -> None:
        """Requests arrive, but their replies are lost."""
        pair = tuple(self._random.sample(self.names, 2))
        self.cluster.network.dialed[pair].other.is_held = True
        await self.pause(0.6)
        self.cluster.network.connect(*pair)

    async def hand_over(self) -> None:
        slot = self._random.randrange(SLOTS)
        if self.cluster[self.cluster.leaders[slot][0]].partition(slot).prepare_hand_over():
            self.cluster.move(slot, self._random.choice(self.names))

    async def reshape(self) -> None:
        """Split and merge the shards at new borders."""
        for shard in self.cluster.shards:
            self.cluster.remove_leader(shard.start)
        borders = [0, *sorted(self._random.sample(range(1, SLOTS), 2)), SLOTS]
        self.cluster.shards = tuple(range(*pair) for pair in pairwise(borders))
        for shard, name in zip(self.cluster.shards, self.names, strict=True):
            self.cluster.elect(shard.start, name)

    async def lose_meta_service(self) -> None:
        """A broker loses its lease and its shards, and misses changes of the ACL."""
        name, heir = self._random.sample(self.names, 2)
        broker = self.cluster[name]
        broker.lease = False
        for slot in list(broker.commits):
            self.cluster.move(slot, heir)
        await self.pause(8)
        broker.router.load_access(self.cluster.document)
        broker.lease = True
