"""aio-pika connects again by itself while brokers are killed."""

import asyncio
from pathlib import Path

import pytest
from aio_pika import Message, connect_robust
from aio_pika.abc import AbstractIncomingMessage

from tests.cluster.processes import Cluster
from tests.support.server import HOST

pytestmark = [pytest.mark.anyio, pytest.mark.long]
WAIT_S = 40


async def test_exclusive_queue_and_delayed_messages_outlast_kills(tmp_path: Path) -> None:
    """The reports metricq/metricq-python 25 and rabbitmq/rabbitmq-server 37. Only the first kill ends the connection."""
    inbox: asyncio.Queue[AbstractIncomingMessage] = asyncio.Queue()
    async with (
        Cluster(tmp_path, metas=1, amqp_port=0) as cluster,
        await connect_robust(
            f"amqp://{HOST}:{cluster.running[0].amqp_port}/?reconnect_interval=0.2"
        ) as connection,
    ):

        async def arrival(text: str) -> None:
            """Earlier messages can come again."""
            while (await asyncio.wait_for(inbox.get(), WAIT_S)).body != text.encode():
                pass

        channel = await connection.channel()
        await channel.declare_queue(
            "waiting", durable=True, arguments={"x-dead-letter-exchange": "amq.direct"}
        )
        exchange = await channel.get_exchange("amq.direct")
        for key, queue in (
            ("waiting", await channel.declare_queue("due")),
            ("own", await channel.declare_queue(exclusive=True)),
        ):
            await queue.bind(exchange, key)
            await queue.consume(inbox.put)
        for name in cluster.names:
            await channel.default_exchange.publish(
                Message(f"before {name}".encode(), expiration=0.5), "waiting"
            )
            cluster.kill(name)
            await cluster.settled()
            cluster.start(name)
            await cluster.settled()
            await arrival(f"before {name}")
            await channel.ready()  # type: ignore[attr-defined]  # the channel is a RobustChannel
            await exchange.publish(Message(f"after {name}".encode()), "own")
            await arrival(f"after {name}")
