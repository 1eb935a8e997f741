"""AMQP, Kafka and HTTP, with their usual client libraries."""

import asyncio
import logging
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from itertools import cycle
from typing import Any, Final

import aio_pika
import aiohttp
import confluent_kafka

from tests.cluster.load import pause
from tests.mixed.clients import TIMEOUT_S
from tests.mixed.history import now
from tests.mixed.verdict import Verdict
from tests.mixed.workloads.base import Context, Workload
from tests.mixed.workloads.mailboxes import LEASE_S

POLL_S: Final = 0.1


class Amqp(Workload):
    """An exchange stores each message in all of its three queues, or in none. A consumer gets all messages of the first."""

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._exchange, self._consumed, *self._kept = map(
            self.named, ("fan", "fan.consumed", "fan.left", "fan.right")
        )
        self._published = self.ledger("amqp publish")
        self._brokers = cycle(self.cluster.addresses(0, "amqp_port"))
        self._got: list[int] = []

    @asynccontextmanager
    async def _channel(self) -> AsyncIterator[Any]:
        """On the next broker."""
        host, port = next(self._brokers)
        try:
            async with await aio_pika.connect(
                f"amqp://{host}:{port}/?heartbeat=5", timeout=5
            ) as connection:
                yield await connection.channel(on_return_raises=True)
        except (
            aio_pika.exceptions.AMQPError,
            aio_pika.exceptions.ChannelInvalidStateError,
            asyncio.CancelledError,
        ) as failure:
            if (task := asyncio.current_task()) is not None and task.cancelling():
                raise  # otherwise, the library has canceled the calls of a lost connection
            raise ConnectionError(repr(failure)) from None

    async def prepare(self) -> None:
        async with self._channel() as channel:
            exchange = await channel.declare_exchange(self._exchange, "fanout", durable=True)
            for name in (self._consumed, *self._kept):
                await (await channel.declare_queue(name, durable=True)).bind(exchange)

    async def run(self) -> None:
        self.clients.spawn(self.history.insist("amqp consume", self._consume))
        await self.produce(self._published, 0.7, self._publish)

    async def _publish(self, number: int, _: str) -> None:
        async with self._channel() as channel:
            exchange = await channel.get_exchange(self._exchange, ensure=False)
            await exchange.publish(aio_pika.Message(b"%d" % number), "", timeout=TIMEOUT_S)

    async def _consume(self) -> None:
        async def on_message(message: Any) -> None:
            self._got.append(int(message.body))
            self.received(self._consumed, self._got[-1])
            await message.ack()

        async with self._channel() as channel:
            await channel.set_qos(prefetch_count=4)
            await (await channel.get_queue(self._consumed)).consume(on_message)
            while not channel.is_closed:
                await pause(POLL_S)
        raise ConnectionResetError

    async def check(self, verdict: Verdict) -> None:
        """A repeated publication is another message, so the queues must agree on the number of copies."""
        verdict.present(self._consumed, self._published, self._got)
        found = {name: Counter(await self.numbers_in(name)) for name in self._kept}
        copies = {
            name: {(n, copy) for n, count in each.items() for copy in range(count)}
            for name, each in found.items()
        }
        for name in self._kept:
            verdict.present(
                name,
                {(number, 0) for number in self._published}.union(*copies.values()),
                copies[name],
            )
            verdict.in_order(name, (number for number in found[name] if number in self._published))


class Kafka(Workload):
    """An idempotent producer stores each record once and in order. Only its library repeats requests."""

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._topic = self.named("records")
        self._produced = self.ledger("kafka produce")

    async def prepare(self) -> None:
        await self.create(self._topic)

    async def run(self) -> None:
        brokers = ",".join(
            f"{host}:{port}" for host, port in self.cluster.addresses(1, "kafka_port")
        )
        options: dict[str, Any] = {
            "bootstrap.servers": brokers,
            "enable.idempotence": True,
            "message.timeout.ms": 0,
            "socket.timeout.ms": 10_000,
            "reconnect.backoff.max.ms": 1000,
            "logger": logging.getLogger("librdkafka"),
        }
        producer = confluent_kafka.Producer(options)
        try:
            async for _ in self.ticks(0.4):  # during a fault, several batches are on their way
                number = next(self._produced.numbers)
                for _ in range(1 + self.context.is_sabotaged):
                    producer.produce(
                        self._topic,
                        b"%d" % number,
                        on_delivery=partial(self._on_delivery, number, now()),
                    )
                producer.poll(0)
            while producer.flush(0):
                await pause(POLL_S)
        finally:
            producer.purge(blocking=False)

    def _on_delivery(self, number: int, begin_s: float, failure: object, _: object) -> None:
        if failure is None:
            self.confirm(self._produced, number, begin_s)
        else:
            self.history.failed(self._topic, "the producer has given up", failure)

    async def inspect(self, verdict: Verdict) -> None:
        await self.inspect_mailbox(verdict, self._topic, self._produced)


class Http(Workload):
    """Each request goes to the next broker. A message with an Idempotency-Key is stored once, and has one output."""

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._input, self._output = map(self.named, ("web.in", "web.out"))
        self._sent = self.ledger("http send")
        self._brokers = cycle(self.cluster.addresses(2, "http_port"))

    async def _post(self, operation: str, **request: Any) -> Any:
        host, port = next(self._brokers)
        url, timeout = (
            f"http://{host}:{port}/v1/mailboxes/{self._input}/{operation}",
            aiohttp.ClientTimeout(10, connect=2),
        )
        try:
            async with aiohttp.request(
                "POST", url, timeout=timeout, raise_for_status=True, **request
            ) as response:
                return await response.json()
        except aiohttp.ClientError as failure:
            raise ConnectionError(str(failure)) from None

    async def prepare(self) -> None:
        await self.create(self._input, self._output)

    async def run(self) -> None:
        self.clients.spawn(self.history.insist("http fetch and ack", self._serve))
        await self.produce(
            self._sent,
            0.7,
            lambda n, key: self._post("messages", data=str(n), headers={"Idempotency-Key": key}),
        )

    async def _serve(self) -> None:
        fetch = {
            "group_name": "g",
            "max_wait_ms": 2000,
            "ack_wait_ms": LEASE_S * 1000,
            "encoding": "text",
        }
        while True:
            for message in (await self._post("fetch", json=fetch))["messages"]:
                sends = [{"to": self._output, "payload": message["payload"]}]
                ack = {
                    "group_name": "g",
                    "msg_id": message["msg_id"],
                    "fence": message["fence"],
                    "sends": sends,
                }
                await self._post("ack", json=ack)

    async def inspect(self, verdict: Verdict) -> None:
        await self.inspect_mailbox(verdict, self._input, self._sent)

    async def check(self, verdict: Verdict) -> None:
        verdict.once(
            self._output, await self.numbers_in(self._input), await self.numbers_in(self._output)
        )
