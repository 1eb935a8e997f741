"""Publishers that wait for a confirmation, with the usual libraries of each protocol, and without idempotency ids."""

import asyncio
import json
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from functools import partial
from typing import Any, Final, NamedTuple

import aio_pika
import aiohttp
import amqp
import confluent_kafka
import nats
import pika
from aiokafka import AIOKafkaProducer
from paho.mqtt.client import Client as MqttClient
from paho.mqtt.enums import CallbackAPIVersion

import mq9
from tests.support.server import HOST, ServerProcess

PORTS: Final = dict.fromkeys(("ws_port", "mqtt_port", "amqp_port", "kafka_port", "http_port"), 0)
TIMEOUT_S: Final = 60
Send = Callable[[bytes], Awaitable[object]]  # raises an error unless the message is confirmed


def _port(server: ServerProcess, name: str) -> int:
    return int(str(server.values[name]))


async def _ignore(_: Exception) -> None:
    """nats-py would log each error."""


@asynccontextmanager
async def _nats_client(url: str) -> AsyncIterator[Any]:
    client = await nats.connect(
        url, error_cb=_ignore, connect_timeout=TIMEOUT_S, reconnect_time_wait=1
    )
    try:
        yield client
    finally:
        with suppress(Exception):
            await client.close()
        # of a WebSocket that failed to connect again
        if (session := getattr(client._transport, "_client", None)) is not None:
            await session.close()


@asynccontextmanager
async def _nats(
    server: ServerProcess, box: str, *, is_websocket: bool = False
) -> AsyncIterator[Send]:
    async with _nats_client(
        f"ws://{HOST}:{_port(server, 'ws_port')}" if is_websocket else server.url
    ) as client:

        async def send(body: bytes) -> None:
            reply = await client.request(f"$mq9.AI.MSG.SEND.{box}", body, timeout=TIMEOUT_S)
            if text := json.loads(reply.data)["error"]:
                raise ConnectionError(text)

        yield send


@asynccontextmanager
async def _jetstream(server: ServerProcess, box: str) -> AsyncIterator[Send]:
    async with _nats_client(server.url) as client:
        streams = client.jetstream(timeout=TIMEOUT_S)
        await streams.add_stream(name=box, subjects=[box])
        yield partial(streams.publish, box)


@asynccontextmanager
async def _mqtt(server: ServerProcess, box: str) -> AsyncIterator[Send]:
    client = MqttClient(CallbackAPIVersion.VERSION2, reconnect_on_failure=False)
    client.connect(HOST, _port(server, "mqtt_port"))
    client.loop_start()

    async def send(body: bytes) -> None:
        sent = client.publish(f"$mq9/{box}", body, qos=1)
        while not sent.is_published():
            # briefly, because no cancellation ends a thread
            await asyncio.to_thread(sent.wait_for_publish, 0.01)

    try:
        yield send
    finally:
        client.disconnect()
        client.loop_stop()


@asynccontextmanager
async def _pika(server: ServerProcess, box: str) -> AsyncIterator[Send]:
    with suppress(pika.exceptions.AMQPError):
        parameters = pika.ConnectionParameters(HOST, _port(server, "amqp_port"))
        with await asyncio.to_thread(pika.BlockingConnection, parameters) as connection:
            channel = connection.channel()
            channel.confirm_delivery()
            yield partial(asyncio.to_thread, channel.basic_publish, "", box)


@asynccontextmanager
async def _py_amqp(server: ServerProcess, box: str) -> AsyncIterator[Send]:
    connection = amqp.Connection(f"{HOST}:{_port(server, 'amqp_port')}", confirm_publish=True)
    await asyncio.to_thread(connection.connect)
    channel = connection.channel()
    try:
        yield lambda body: asyncio.to_thread(
            channel.basic_publish, amqp.Message(body), routing_key=box
        )
    finally:
        connection.collect()


@asynccontextmanager
async def _aio_pika(server: ServerProcess, box: str) -> AsyncIterator[Send]:
    async with await aio_pika.connect(host=HOST, port=_port(server, "amqp_port")) as connection:
        exchange = (await connection.channel()).default_exchange
        yield lambda body: exchange.publish(aio_pika.Message(body), box)


@asynccontextmanager
async def _librdkafka(server: ServerProcess, box: str) -> AsyncIterator[Send]:
    address = f"{HOST}:{_port(server, 'kafka_port')}"
    producer = confluent_kafka.Producer(
        {"bootstrap.servers": address, "linger.ms": 0, "batch.num.messages": 1, "log_level": 0}
    )

    async def send(body: bytes) -> None:
        results: list[object] = []
        producer.produce(box, body, on_delivery=lambda failure, _: results.append(failure))
        while not results:
            await asyncio.to_thread(producer.poll, 0.01)
        if results[0] is not None:
            raise ConnectionError(results[0])

    try:
        yield send
    finally:
        producer.purge()


@asynccontextmanager
async def _aiokafka(server: ServerProcess, box: str) -> AsyncIterator[Send]:
    producer = AIOKafkaProducer(bootstrap_servers=f"{HOST}:{_port(server, 'kafka_port')}")
    await producer.start()
    try:
        yield partial(producer.send_and_wait, box)
    finally:
        with suppress(TimeoutError):
            await asyncio.wait_for(_abort(producer), 1)


async def _abort(producer: Any) -> None:
    """`stop` would wait for the messages that have no broker."""
    producer._closed = True
    await producer._sender.close()
    await producer.client.close()


@asynccontextmanager
async def _http(server: ServerProcess, box: str) -> AsyncIterator[Send]:
    async with aiohttp.ClientSession(
        f"http://{HOST}:{_port(server, 'http_port')}", raise_for_status=True
    ) as session:

        async def send(body: bytes) -> None:
            async with session.post(f"/v1/mailboxes/{box}/messages", data=body) as response:
                await response.read()

        yield send


class Publisher(NamedTuple):
    connect: Callable[[ServerProcess, str], AbstractAsyncContextManager[Send]]
    is_concurrent: bool = True  # a connection can wait for several confirmations


PUBLISHERS: Final = {
    "nats": Publisher(_nats),
    "websocket": Publisher(partial(_nats, is_websocket=True)),
    "jetstream": Publisher(_jetstream),
    "mqtt": Publisher(_mqtt),
    "pika": Publisher(_pika, is_concurrent=False),
    "pyamqp": Publisher(_py_amqp, is_concurrent=False),
    "aiopika": Publisher(_aio_pika),
    "librdkafka": Publisher(_librdkafka),
    "aiokafka": Publisher(_aiokafka),
    "http": Publisher(_http),
}


async def stored(client: mq9.Client, box: str) -> list[bytes]:
    """The first 20 bytes of each message of the publisher whose name begins the name of the mailbox."""
    address = f"$js.{box}" if box.startswith("jetstream") else box
    found: list[bytes] = []
    from_id = 1
    while page := await client.fetch(
        address, deliver="from_id", from_id=from_id, num_msgs=1000, max_wait_s=0
    ):
        found += [message.payload[:20] for message in page]
        from_id = page[-1].msg_id + 1
    return found
