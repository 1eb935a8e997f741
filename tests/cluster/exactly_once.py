"""Numbered inputs pass through two workers one after another, from mailbox to mailbox, while processes fail.

    sender -> in -> worker -> between -> worker -> out

A worker acknowledges its inputs and sends its outputs with one ACK. So each number must be in `out` once, whatever fails.
Workers fail too: they lose their connection with messages in hand, or stop for longer than their lease and then continue.
"""

import asyncio
import gc
import itertools
import json
import random
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, Final

import nats
from nats.aio.client import Client
from nats.aio.msg import Msg
from nats.errors import Error

from broker_node.storage.layout import slot_of
from tests.chaos.result import report
from tests.cluster.load import pause
from tests.cluster.processes import Cluster
from tests.meta.cluster import until

LANES: Final = 4
BATCH: Final = 20
LEASE_MS: Final = 3000
SENDING: Final = 4  # requests of a sender at the same time
READ_MAX: Final = 1000
PATIENCE_S: Final = 60


class Pipeline:
    """The mailboxes, senders and workers. `mailboxes` and `acknowledged` are for the functions in faults.py."""

    def __init__(self, cluster: Cluster, seed: int = 1) -> None:
        self.cluster = cluster
        self.rng = random.Random(seed)
        self.mailboxes = [f"in{lane}" for lane in range(LANES)]
        self.sent = [0] * LANES
        self.arrived = 0  # acknowledged by the second workers
        self.counts: Counter[str] = Counter()
        self.is_sending = True
        self.is_over = False
        self._requests = itertools.count(1)
        # mailbox and msg_id of the acknowledged messages
        self._finished: set[tuple[str, int]] = set()
        # the next worker that gets messages must report them too late
        self._late_report: asyncio.Event | None = None

    async def connect(self) -> Client:
        servers = [broker.url for broker in self.cluster.brokers.values()]
        self.rng.shuffle(servers)
        options = {"ping_interval": 1, "max_outstanding_pings": 2}  # leave a paused broker
        return await nats.connect(
            servers,
            max_reconnect_attempts=-1,
            reconnect_time_wait=0.05,
            error_cb=_ignore,
            **options,
        )

    async def command(
        self, client: Client, name: str, body: bytes | dict[str, Any], msg_id: str = ""
    ) -> dict[str, Any]:
        """Repeat a command until the reply is a success, or an error that another attempt does not change."""
        payload = body if isinstance(body, bytes) else json.dumps(body).encode()
        headers = {"mq9-msg-id": msg_id} if msg_id else None
        while True:
            try:
                reply = await client.request(f"$mq9.AI.{name}", payload, timeout=2, headers=headers)
                result: dict[str, Any] = json.loads(reply.data)
                if result.get("code") not in {"UNAVAILABLE", "LIMIT_EXCEEDED"}:
                    return result
            except Error, OSError:
                self.counts["requests without a reply"] += 1
            await pause(0.05)

    # --- Work -----------------------------------------------------------------------------------------------------

    async def run(self, cause_faults: Callable[[], Awaitable[None]]) -> tuple[int, int]:
        """Returns how many inputs were lost, and how many outputs were stored again."""
        client = await self.connect()
        for lane in range(LANES):
            names = [f"{name}{lane}" for name in ("in", "between", "out")]
            assert len({slot_of(name.encode(), self.cluster.slots) for name in names}) == len(names)
            for name in names:
                await self.command(client, "MAILBOX.CREATE", {"name": name, "exist_ok": True})
        senders = [
            asyncio.ensure_future(self._send(client, lane))
            for lane in range(LANES)
            for _ in range(SENDING)
        ]
        stages = [
            (lane, *stage)
            for lane in range(LANES)
            for stage in (("in", "between"), ("between", "out"))
        ]
        workers = [
            asyncio.ensure_future(work(*stage))
            for stage in stages
            for work in (self._work, self._work_in_window)
        ]
        try:
            await cause_faults()
            self.is_sending = False
            await asyncio.gather(*senders)
            total = sum(self.sent)

            async def is_complete() -> bool:
                return self.arrived >= total

            await until(f"{total} outputs", is_complete, PATIENCE_S)
            self.is_over = True
            await asyncio.gather(*workers)
        finally:
            for task in (*senders, *workers):
                task.cancel()
        found = sum(
            [await self._read(client, f"out{lane}") for lane in range(LANES)], Counter[str]()
        )
        await client.close()
        # the next tests must not get the warnings about connections that nats-py has forgotten
        gc.collect()
        expected = Counter(
            f"{lane}.{number}" for lane in range(LANES) for number in range(self.sent[lane])
        )
        lost, repeated = (expected - found).total(), (found - expected).total()
        figures = f"inputs {expected.total():,}, outputs {found.total():,}, lost {lost}, repeated {repeated}"
        report(
            "exactly once",
            figures,
            *(f"{what} {count:,}" for what, count in sorted(self.counts.items())),
        )
        return lost, repeated

    async def acknowledged(self, more: int) -> None:
        """Return when this many more inputs have passed through both workers."""
        goal = self.arrived + more

        async def is_reached() -> bool:
            return self.arrived >= goal

        await until(f"{more} more outputs", is_reached, PATIENCE_S)

    async def report_too_late(self) -> None:
        """A worker keeps its messages until another one has finished them, and then finishes them too."""
        self._late_report = reported = asyncio.Event()
        await asyncio.wait_for(reported.wait(), 2 * PATIENCE_S)

    async def _finish_second(
        self, client: Client, source: str, target: str, messages: list[dict[str, Any]]
    ) -> None:
        async def is_finished() -> bool:
            return all((source, message["msg_id"]) in self._finished for message in messages)

        await until("another worker to finish the messages", is_finished, PATIENCE_S)
        await self._finish(client, source, target, messages)

    async def _send(self, client: Client, lane: int) -> None:
        while self.is_sending:
            number = self.sent[lane]
            self.sent[lane] += 1
            reply = await self.command(
                client, f"MSG.SEND.in{lane}", b"%d.%d" % (lane, number), f"{lane}.{number}"
            )
            assert not reply["error"], reply

    async def _work(self, lane: int, source: str, target: str) -> None:
        client = await self.connect()
        config = {
            "num_msgs": BATCH,
            "max_wait_ms": 300,
            "ack_wait_ms": LEASE_MS,
            "fence": True,
            "hold": True,
        }
        fetch = {
            "group_name": "workers",
            "deliver": "earliest",
            "encoding": "text",
            "config": config,
        }
        while not self.is_over:
            messages = (await self.command(client, f"MSG.FETCH.{source}{lane}", fetch)).get(
                "messages"
            )
            if not messages:
                continue
            if reported := self._late_report:
                self._late_report = None
                await self._finish_second(client, f"{source}{lane}", f"{target}{lane}", messages)
                reported.set()
                continue
            accident = self.rng.random()
            if accident < 0.005:
                self.counts["lost connections"] += 1
                await client.close()
                client = await self.connect()
                continue
            if accident < 0.01:
                self.counts["late workers"] += 1
                await pause(1.5 * LEASE_MS / 1000)
            await self._finish(client, f"{source}{lane}", f"{target}{lane}", messages)
        await client.close()

    async def _work_in_window(self, lane: int, source: str, target: str) -> None:
        """The same with a FETCH that stays open. Its messages arrive one by one."""
        client = await self.connect()
        inbox, waiting = client.new_inbox(), asyncio.Queue[Msg]()
        await client.subscribe(inbox, cb=waiting.put)
        config = {"window": BATCH, "ack_wait_ms": LEASE_MS}
        fetch = json.dumps({"group_name": "workers", "config": config}).encode()
        is_open = False
        while not self.is_over:
            with suppress(TimeoutError, Error, OSError):
                if not is_open:
                    await client.publish(f"$mq9.AI.MSG.FETCH.{source}{lane}", fetch, reply=inbox)
                is_open = False  # unless a message shows that it is
                async with asyncio.timeout(1):
                    msg = await waiting.get()
                if not msg.reply:
                    continue  # the end of the window
                is_open = True
                self.counts["messages of windows"] += 1
                headers = msg.headers or {}
                message = {
                    "msg_id": int(headers["mq9-msg-id"]),
                    "fence": headers["mq9-fence"],
                    "payload": msg.data.decode(),
                }
                await self._finish(client, f"{source}{lane}", f"{target}{lane}", [message])
        await client.close()

    async def _finish(
        self, client: Client, source: str, target: str, messages: list[dict[str, Any]]
    ) -> None:
        body = {
            "group_name": "workers",
            "msg_ids": [message["msg_id"] for message in messages],
            "fence": messages[0]["fence"],
            "sends": [{"to": target, "payload": message["payload"]} for message in messages],
        }
        reply = await self.command(client, f"MSG.ACK.{source}", body, f"ack-{next(self._requests)}")
        if reply.get("code") == "DELIVERY_LOST":
            self.counts["rejected acknowledgements"] += 1
            return
        assert not reply["error"], reply
        self._finished.update((source, msg_id) for msg_id in body["msg_ids"])
        if target.startswith("out"):
            self.arrived += len(messages)

    async def _read(self, client: Client, box: str) -> Counter[str]:
        found: Counter[str] = Counter()
        last_id = 0
        while True:
            config = {"num_msgs": READ_MAX, "max_wait_ms": 0}
            fetch = {
                "deliver": "from_id",
                "from_id": last_id + 1,
                "encoding": "text",
                "config": config,
            }
            messages = (await self.command(client, f"MSG.FETCH.{box}", fetch))["messages"]
            if not messages:
                return found
            found.update(message["payload"] for message in messages)
            last_id = messages[-1]["msg_id"]


async def _ignore(_: Exception) -> None:
    """The client reports each broken connection."""
