"""A workload for pushed messages: each confirmed message must reach a worker and a subscriber.

The workloads of ../consistency only ask and get replies. Windows and subscriptions are state that
the brokers keep for each other, and must restore after each fault.
"""

import asyncio
import json
from collections.abc import Callable
from contextlib import suppress
from itertools import count
from random import Random
from typing import Final

from mq9.nats.replies import Delivery
from tests.cluster.consistency.recorder import OPERATOR, Call
from tests.cluster.whole.clients import Connection
from tests.cluster.whole.cluster import Cluster

_WINDOW: Final = json.dumps(
    {"group_name": "g", "deliver": "earliest", "config": {"window": 4, "ack_wait_ms": 3000}}
).encode()
_REOPEN_S: Final = 1.0  # A worker repeats its FETCH so often.
_DELIVERY_S_MAX: Final = 20.0  # after the last fault; a failover can extend a lease by 10 s


class Consumers:
    """One mailbox with a producer, two workers with windows, and a plain subscriber."""

    def __init__(self, cluster: Cluster, random: Random, box: str) -> None:
        self._cluster, self._random, self._box = cluster, random, box
        self._confirmed: set[bytes] = set()
        self._done: set[bytes] = set()  # by the workers
        self._seen: set[bytes] = set()  # by the subscriber
        self._news: set[bytes] = set()  # the subjects of core NATS that the subscriber has got
        readers = (self._work(), self._work(), self._subscribe())
        self._tasks = [asyncio.create_task(each) for each in readers]

    async def produce(self, is_stopping: Callable[[], bool]) -> None:
        async with asyncio.TaskGroup() as sends:
            for number in count():
                sends.create_task(self._send(b"%d" % number))
                await self._cluster.pause(self._random.uniform(0, 0.6))
                if is_stopping():
                    return

    async def _send(self, payload: bytes) -> None:
        broker = self._random.choice(self._cluster.clients.names)
        reply = await self._cluster.request(broker, Call(f"MSG.SEND.{self._box}", payload))
        if not reply["error"]:
            self._confirmed.add(payload)

    async def _connect(self) -> Connection:
        clients = self._cluster.clients
        while True:
            with suppress(ConnectionError):
                return await clients.connect(self._random.choice(clients.names), OPERATOR)
            await self._cluster.pause(0.2)

    def _is_usable(self, connection: Connection) -> bool:
        """A real client would notice by its pings that a broker is gone for ever."""
        is_member = connection.broker in self._cluster.clients.names
        return is_member and not connection.transport.is_closing()

    async def _work(self) -> None:
        def on_message(message: Delivery) -> None:
            if message.reply:  # The final reply of a window has none.
                self._done.add(message.payload)
                connection.publish(message.reply, b"+ACK")

        while True:
            connection = await self._connect()
            inbox = connection.inbox + b".window.1"
            connection.subscribe(inbox, on_message)
            while self._is_usable(connection):
                connection.publish(f"$mq9.AI.MSG.FETCH.{self._box}".encode(), _WINDOW, inbox)
                await self._cluster.pause(_REOPEN_S)

    async def _subscribe(self) -> None:
        subject = f"$mq9.AI.MAILBOX.MSG.{self._box}.*".encode()
        while True:
            connection = await self._connect()
            connection.subscribe(subject, lambda message: self._seen.add(message.payload))
            connection.subscribe(b"news.*", lambda message: self._news.add(message.subject))
            while self._is_usable(connection):
                connection.publish(b"alive", b"")  # The reset reveals a broker that has rebooted.
                await self._cluster.pause(_REOPEN_S)

    async def check(self) -> None:
        """Call this after the faults."""

        def workers_have_all() -> bool:
            return self._confirmed <= self._done

        def subscriber_has_all() -> bool:
            return self._confirmed <= self._seen

        await self._cluster.until(workers_have_all, _DELIVERY_S_MAX)
        await self._cluster.until(subscriber_has_all, _DELIVERY_S_MAX)
        for broker in self._cluster.clients.names:
            await self._check_core_nats(broker)
        for task in self._tasks:
            task.cancel()

    async def _check_core_nats(self, broker: str) -> None:
        """Each broker must know the subscription again. Core NATS may lose a message meanwhile."""
        subject = f"news.{broker}".encode()
        publisher = await self._cluster.clients.connect(broker, OPERATOR)

        def news_arrive() -> bool:
            publisher.publish(subject, b"")
            return subject in self._news

        await self._cluster.until(news_arrive, _DELIVERY_S_MAX)
