"""A client that is busy with one mailbox, so that its connection moves to the leader of this mailbox."""

import asyncio
from contextlib import suppress
from functools import partial
from typing import Final

import mq9
from tests.mixed.history import FAILURES, now
from tests.mixed.verdict import Verdict
from tests.mixed.workloads.base import Context, Workload

MORE_REQUESTS: Final = 20  # with each message. They store nothing, so the checks stay small
MESSAGES_MAX: Final = 60  # of one client. It may have begun at the leader


class Moving(Workload):
    """The messages of a client that moves are stored once and in order, and its consumer gets them all.

    A client moves only once in a minute, so a new one replaces it after its move.
    """

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._address = self.named("moving")
        self._sent = self.ledger("send while moving")
        self._received: set[int] = set()
        self._client: mq9.Client
        self._began_at = 0  # the number of its first message

    async def prepare(self) -> None:
        await self.create(self._address)

    async def run(self) -> None:
        await self._replace_client(0)
        await self.produce(self._sent, 0.2, self._send)

    async def _replace_client(self, number: int) -> None:
        self._client = await self.history.insist(
            "connect", partial(self.clients.connect, self.cluster.urls(number))
        )
        self._began_at = number
        self._consumer = self.clients.spawn(
            self._client.work(self._address, self._on_message, ack_wait_s=8)
        )

    async def _on_message(self, number: int) -> None:
        self._received.add(number)

    async def _send(self, number: int, key: str) -> None:
        client = self._client
        has_moved = client._connection._moving is not None and client.generation > 1
        if has_moved or number >= self._began_at + MESSAGES_MAX:
            if has_moved:
                self.history.confirmed("connection move", now())
            self._consumer.cancel()
            with suppress(*FAILURES):
                await client.close()
            await self._replace_client(number)
        reads = (self._client.query(self._address, key="none") for _ in range(MORE_REQUESTS))
        sent, *_ = await asyncio.gather(
            self._client.send(self._address, number, msg_id=key), *reads, return_exceptions=True
        )
        if isinstance(sent, BaseException):
            raise sent

    async def inspect(self, verdict: Verdict) -> None:
        await self.inspect_mailbox(verdict, self._address, self._sent)

    async def check(self, verdict: Verdict) -> None:
        verdict.present(f"{self._address}, received", self._sent, self._received)
