"""Short visits of real clients to each port of a broker: they connect, work, make a mistake, and leave."""

import asyncio
import socket
import ssl
import struct
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, Final, NamedTuple

import aio_pika
import aiohttp
import aiokafka
import aiomqtt
import nats
import nats.js.api
import nats.js.errors
import pytest

import mq9
from broker_node.monitor.http import PAGES
from mq9.common.config.listeners import LISTENERS
from tests.support.server import HOST

TIMEOUT_S: Final = 60
PORTS: Final = [each.port for each in LISTENERS]


class Door(NamedTuple):
    """The ports of one broker, by the names of their settings."""

    ports: dict[str, Any]
    tls: ssl.SSLContext | None

    def url(self, scheme: str, port: str) -> str:
        return f"{scheme}{'s' if self.tls else ''}://{HOST}:{self.ports[port]}"

    def connect(self, url: str = "") -> Any:
        url = url or f"nats://{HOST}:{self.ports['port']}"
        return mq9.connect(url, tls=self.tls, timeout_s=TIMEOUT_S)


async def _add(task_input: int, task: mq9.RunningTask) -> int:
    return await task.step("add", lambda: task_input + 1)


async def mailboxes_and_tasks(door: Door, name: str) -> None:
    async with door.connect() as client:
        await client.mailbox_create(name)
        await client.fetch(name, group_name="g", max_wait_s=0.01)
        await client.send(name, "hello")
        await client.fetch(name, group_name="g", hold=True)
        with pytest.raises(mq9.NotFound):
            await client.send(f"{name}.missing", "hello")
        async with client.agent(f"{name}.agent", "Adds one") as agent, agent.work(_add):
            task = await client.submit(agent.name, 1)
            assert await task.result(timeout_s=TIMEOUT_S) == 2
            await client.agent_discover("add", pauses=True)
            await client.agent_route("adds one")


async def websocket(door: Door, name: str) -> None:
    async with door.connect(door.url("ws", "ws_port")) as client:
        await client.send(await client.mailbox_create(name), "hello")


async def jetstream(door: Door, name: str) -> None:
    client = await nats.connect(f"nats://{HOST}:{door.ports['port']}", tls=door.tls)
    streams = client.jetstream(timeout=TIMEOUT_S)
    again = nats.js.api.RePublish(src=name, dest=f"{name}.again")
    await streams.add_stream(name=name, subjects=[name], max_age=3600, republish=again)
    await streams.add_stream(name=f"{name}copy", mirror=nats.js.api.StreamSource(name))
    pushed = await streams.subscribe(name)
    pulled = await streams.pull_subscribe(name, "pulled")
    await streams.publish(name, b"hello")
    for message in [await pushed.next_msg(TIMEOUT_S), *await pulled.fetch(1, TIMEOUT_S)]:
        await message.ack()
    with pytest.raises(TimeoutError):
        await pulled.fetch(1, 0.05)
    with pytest.raises(nats.js.errors.NotFoundError):
        await streams.consumer_info(name, "missing")
    await streams.consumers_info(name)
    await streams.streams_info()
    await streams.purge_stream(name)
    await streams.delete_stream(f"{name}copy")
    await streams.delete_stream(name)
    await client.close()


async def http(door: Door, name: str) -> None:
    base = f"{door.url('http', 'http_port')}/v1/mailboxes"
    async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(ssl=door.tls or True)) as web:
        for path, body, is_right in (
            ("", {"name": name}, True),
            (f"/{name}/fetch", {"group_name": "g", "max_wait_ms": 10}, True),
            (f"/{name}/messages", {}, True),
            (f"/{name}/fetch", [], False),
            (f"/{name}.missing/messages", {}, False),
            (f"/{name}/unknown", {}, False),
        ):
            async with web.post(base + path, json=body) as response:
                assert response.ok == is_right, await response.text()
        async with web.post(f"{base}/{name}/tasks", json={}) as response:
            task = (await response.json())["task"]
        async with web.get(f"{base}/{name}/tasks/{task}/events") as response:
            await response.content.readline()


async def monitoring(door: Door, _name: str) -> None:
    base = f"http://{HOST}:{door.ports['monitor_port']}"
    async with aiohttp.ClientSession() as web:
        for path in (*PAGES, "/metrics", "/agents", "/agents?a=b", "/connz?all=1", "/unknown"):
            async with web.get(base + path) as response:
                await response.read()


async def mqtt(door: Door, name: str) -> None:
    for port, transport in (("mqtt_port", "tcp"), ("mqtt_ws_port", "websockets")):
        async with aiomqtt.Client(
            HOST,
            door.ports[port],
            identifier=name,
            clean_session=transport != "tcp",
            transport=transport,
            tls_context=door.tls,
            timeout=TIMEOUT_S,
        ) as client:
            await client.subscribe(name, qos=1)
            await client.publish(name, "hello", qos=2, retain=True)
            await anext(client.messages)


async def amqp(door: Door, name: str) -> None:
    async with await aio_pika.connect(door.url("amqp", "amqp_port"), ssl_context=door.tls) as link:
        channel = await link.channel()
        queue = await channel.declare_queue(name, durable=True)
        exchange = await channel.declare_exchange(name, "fanout")
        await queue.bind(exchange)
        await exchange.publish(aio_pika.Message(b"hello"), "")
        async with queue.iterator() as messages:
            await (await anext(messages)).ack()
        with pytest.raises(aio_pika.exceptions.ChannelNotFoundEntity):
            await channel.declare_queue(f"{name}.missing", passive=True)


async def kafka(door: Door, name: str) -> None:
    async with door.connect() as client:
        await client.mailbox_create(name)
    options = {
        "bootstrap_servers": f"{HOST}:{door.ports['kafka_port']}",
        "security_protocol": "SSL" if door.tls else "PLAINTEXT",
        "ssl_context": door.tls,
    }
    async with aiokafka.AIOKafkaProducer(**options) as producer:
        await producer.send_and_wait(name, b"hello")
    async with aiokafka.AIOKafkaConsumer(
        name, group_id=name, auto_offset_reset="earliest", fetch_max_wait_ms=10, **options
    ) as consumer:
        await consumer.getone()
        await consumer.commit()


async def wrong_clients(door: Door, _name: str) -> None:
    """On each port, one client leaves without a word, one resets, and one has the wrong protocol."""
    for port in filter(None, map(door.ports.get, PORTS)):
        for words, resets in ((b"", False), (b"", True), (b"hello, world\r\n\r\n" * 4, False)):
            reader, writer = await asyncio.open_connection(HOST, port)
            with suppress(OSError):
                if resets:
                    linger = struct.pack("ii", 1, 0)
                    writer.get_extra_info("socket").setsockopt(
                        socket.SOL_SOCKET, socket.SO_LINGER, linger
                    )
                else:
                    writer.write(words)
                    writer.write_eof()
                    await reader.read()
            writer.close()
            with suppress(ConnectionError):
                await writer.wait_closed()


VISITS: Final[list[Callable[[Door, str], Awaitable[None]]]] = [
    mailboxes_and_tasks,
    websocket,
    jetstream,
    http,
    monitoring,
    mqtt,
    amqp,
    kafka,
    wrong_clients,
]
