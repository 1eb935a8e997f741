"""The usual patterns with aio-pika. test_patterns.py describes the arguments and the output."""

# ruff: noqa: T201  # the test compares the output
import asyncio
import sys

from aio_pika import DeliveryMode, Message, connect_robust
from aio_pika.abc import AbstractChannel, AbstractConnection, AbstractIncomingMessage
from aio_pika.exceptions import PublishError

name = sys.argv[3]


async def consume(
    channel: AbstractChannel, queue: str, *, no_ack: bool
) -> asyncio.Queue[AbstractIncomingMessage]:
    inbox: asyncio.Queue[AbstractIncomingMessage] = asyncio.Queue()
    await (await channel.get_queue(queue, ensure=False)).consume(inbox.put, no_ack=no_ack)
    return inbox


async def hello(out: AbstractChannel, receiver: AbstractConnection) -> None:
    queue = await out.declare_queue(f"{name}_hello")
    await out.default_exchange.publish(Message(b"world"), queue.name)
    inbox = await consume(await receiver.channel(), queue.name, no_ack=True)
    print("hello", (await inbox.get()).body.decode())


async def work(out: AbstractChannel, receiver: AbstractConnection) -> None:
    queue = await out.declare_queue(f"{name}_work", durable=True)
    for body in (b"1", b"2", b"3"):
        await out.default_exchange.publish(
            Message(body, delivery_mode=DeliveryMode.PERSISTENT), queue.name
        )
    stuck, busy = await receiver.channel(), await receiver.channel()
    for channel in (stuck, busy):
        await channel.set_qos(prefetch_count=1)
    await (await consume(stuck, queue.name, no_ack=False)).get()
    inbox = await consume(busy, queue.name, no_ack=False)
    for number in range(3):
        if number == 2:
            await stuck.close()
        async with (await inbox.get()).process() as job:
            print("work", job.body.decode(), str(job.redelivered).lower())


async def route(
    out: AbstractChannel, receiver: AbstractConnection, kind: str, *subscribers: list[str]
) -> None:
    exchange, channel, inboxes = (
        await out.declare_exchange(f"{name}_{kind}", kind),
        await receiver.channel(),
        [],
    )
    for keys in subscribers:
        queue = await channel.declare_queue(exclusive=True)
        for key in (*keys, "end"):
            await queue.bind(exchange.name, key)
        inboxes.append(await consume(channel, queue.name, no_ack=True))
    for key in ("eu", "eu.paid", "us.paid", "us.paid.late", "end"):
        await exchange.publish(Message(b"order"), key, mandatory=False)
    for inbox in inboxes:
        seen = []
        while (message := await inbox.get()).routing_key != "end":
            seen.append(message.routing_key)
        print(kind, *seen)


async def rpc(out: AbstractChannel, receiver: AbstractConnection, reply_to: str) -> None:
    async with receiver.channel() as server:
        queue = await server.declare_queue(f"{name}_rpc")
        requests, replies = (
            await consume(server, queue.name, no_ack=False),
            await consume(out, reply_to, no_ack=True),
        )
        await out.default_exchange.publish(
            Message(b"ping", reply_to=reply_to, correlation_id="7"), queue.name
        )
        async with (await requests.get()).process() as asked:
            answer = Message(asked.body.upper(), correlation_id=asked.correlation_id)
            await server.default_exchange.publish(answer, str(asked.reply_to))
        reply = await replies.get()
        print("rpc", reply.correlation_id, reply.body.decode())


async def confirms(out: AbstractChannel) -> None:
    queue, publish = (
        await out.declare_queue(f"{name}_confirms", durable=True),
        out.default_exchange.publish,
    )
    await asyncio.gather(
        *(
            publish(Message(b"order", delivery_mode=DeliveryMode.PERSISTENT), queue.name)
            for _ in range(100)
        )
    )
    print("confirmed", (await queue.delete(if_empty=False)).message_count)
    try:
        await publish(Message(b"order"), queue.name)
    except PublishError as error:
        print("returned", dict(error.frame)["reply_code"])


async def main() -> None:
    async with (
        await connect_robust(sys.argv[1]) as sender,
        await connect_robust(sys.argv[2]) as receiver,
    ):
        out = await sender.channel(on_return_raises=True)
        await hello(out, receiver)
        await work(out, receiver)
        await route(out, receiver, "fanout", [], [])
        await route(out, receiver, "direct", ["eu"], ["eu", "us.paid"])
        await route(out, receiver, "topic", ["*.paid", "eu.#"], ["#.late"])
        await rpc(out, receiver, (await out.declare_queue(exclusive=True)).name)
        await rpc(out, receiver, "amq.rabbitmq.reply-to")
        await confirms(out)


asyncio.run(main())
