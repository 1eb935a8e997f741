"""Traffic from stock nats-py, with a ledger of all that the cluster has confirmed."""

import asyncio
import json
import time
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from itertools import count
from typing import Any, Final
from zlib import crc32

import nats

from mq9.common.config.limits import SLOTS
from tests.aged.waiting import PATIENCE_S, wait_for
from tests.cluster.load import pause


def _spread(prefix: str, number: int) -> list[str]:
    """Return addresses whose slots are evenly spaced."""
    by_slot = {crc32(f"{prefix}{n}".encode()) % SLOTS: f"{prefix}{n}" for n in range(9999)}
    return [by_slot[part * SLOTS // number + 4] for part in range(number)]


QUEUES: Final = _spread("jobs.n", 16)  # They are acknowledged at once, so they have the history.
BACKLOGS: Final = _spread("backlog.n", 8)  # Their group never acknowledges a message.


class Stock:
    """Requests that are repeated until they succeed. `errors` has the codes of the failures."""

    def __init__(self, connection: Any) -> None:
        self._connection = connection
        self.errors: list[str] = []

    async def ask(self, command: str, body: Any, msg_id: str = "") -> Any:
        payload = (body if isinstance(body, str) else json.dumps(body)).encode()
        headers = {"mq9-msg-id": msg_id} if msg_id else None
        end_s = time.monotonic() + PATIENCE_S
        while True:
            try:
                message = await self._connection.request(
                    f"$mq9.AI.{command}", payload, 10, headers=headers
                )
                reply = json.loads(message.data)
            except (nats.errors.Error, TimeoutError) as failure:
                reply = {"error": repr(failure), "code": type(failure).__name__}
            if not reply["error"]:
                return reply
            self.errors.append(reply["code"])
            if reply["code"] == "DELIVERY_LOST":
                return reply  # The lease has ended, so a later fetch gets the message again.
            assert time.monotonic() < end_s, f"{command}: {reply}"
            await pause(0.5)

    async def fetch(self, box: str, **fields: Any) -> Any:
        config = {"max_wait_ms": 0, "num_msgs": 1000, "ack_wait_ms": 10_000}
        body = {"deliver": "earliest", "encoding": "text", "config": config, **fields}
        return (await self.ask(f"MSG.FETCH.{box}", body))["messages"]

    async def consume(self, box: str) -> list[str]:
        """Acknowledge the next messages, and return their labels."""
        messages = await self.fetch(box, group_name="workers")
        for each in messages:
            await self.ask(f"MSG.ACK.{box}", {"group_name": "workers", "msg_ids": [each["msg_id"]]})
        return [each["payload"].rstrip() for each in messages]

    async def read(self, box: str) -> list[str]:
        """Return the labels of all stored messages."""
        labels, next_id = [], 1
        while messages := await self.fetch(box, deliver="from_id", from_id=next_id):
            labels += [each["payload"].rstrip() for each in messages]
            next_id = messages[-1]["msg_id"] + 1
        return labels


@asynccontextmanager
async def connected(urls: list[str], token: str) -> AsyncIterator[Stock]:
    async def on_error(_: Exception) -> None:
        """Brokers stop on purpose."""

    connection = await nats.connect(
        urls, token=token, max_reconnect_attempts=-1, reconnect_time_wait=0.5, error_cb=on_error
    )
    try:
        yield Stock(connection)
    finally:
        await connection.close()


class Load:
    """Sends in the background. `stored` has the labels that each mailbox must keep, in order."""

    def __init__(self, stored: dict[str, list[str]]) -> None:
        self.stored = stored
        self.confirmed = 0
        self.errors: list[str] = []
        self._unconsumed: dict[str, str] = {}  # the queue of each label
        self._numbers = count()
        self.is_running = False

    def start(self, urls: list[str], token: str) -> None:
        self.is_running = True
        self._thread = ThreadPoolExecutor(1)
        self._end = self._thread.submit(asyncio.run, self._run(urls, token))
        self.wait_for_progress(1)

    def stop(self) -> None:
        """End the load, once the workers have got every confirmed message."""
        self.is_running = False
        self._thread.shutdown()
        self._end.result()

    def wait_for_progress(self, rounds: int = len(BACKLOGS)) -> None:
        goal = self.confirmed + 2 * rounds
        wait_for("the load to continue", lambda: self.confirmed >= goal or self._end.done(), 0.1)
        assert not self._end.done(), self._end.exception()

    async def _run(self, urls: list[str], token: str) -> None:
        async with connected(urls, token) as client:
            client.errors = self.errors
            while self.is_running:
                await self._send_round(client, next(self._numbers))
                await pause(0.2)
            end_s = time.monotonic() + PATIENCE_S
            while self._unconsumed:
                assert time.monotonic() < end_s, f"never delivered: {self._unconsumed}"
                await self.consume(client, next(iter(self._unconsumed.values())))
                await pause(0.2)

    async def _send_round(self, client: Stock, number: int) -> None:
        label = f"load-{number}"
        queue, backlog = QUEUES[number % len(QUEUES)], BACKLOGS[number % len(BACKLOGS)]
        await client.ask(f"MSG.SEND.{backlog}", label, label)
        self.stored[backlog].append(label)
        self._unconsumed[label] = queue
        await client.ask(f"MSG.SEND.{queue}", label.ljust(30_000), label)
        await self.consume(client, queue)
        self.confirmed += 2

    async def consume(self, client: Stock, queue: str) -> None:
        for label in await client.consume(queue):
            self._unconsumed.pop(label, None)

    def snapshot(self) -> dict[str, list[str]]:
        return {box: list(labels) for box, labels in self.stored.items()}


def check_ledger(urls: list[str], token: str, ledger: dict[str, list[str]]) -> dict[str, list[str]]:
    """Check that each mailbox begins with these labels, and has none twice. Return all labels."""

    async def read_all() -> dict[str, list[str]]:
        async with connected(urls, token) as client:
            return {box: await client.read(box) for box in ledger}

    found = asyncio.run(read_all())
    for box, labels in ledger.items():
        assert found[box][: len(labels)] == labels, f"{box} lacks {set(labels) - set(found[box])}"
        assert len(set(found[box])) == len(found[box]), f"{box} has a message twice"
    return found
