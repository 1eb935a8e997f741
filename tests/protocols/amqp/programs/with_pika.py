"""The usual patterns with pika. test_patterns.py describes the arguments and the output."""

# ruff: noqa: T201  # the test compares the output
import sys
from itertools import takewhile

import pika

sender, receiver = (pika.BlockingConnection(pika.URLParameters(url)) for url in sys.argv[1:3])
name = sys.argv[3]
out = sender.channel()
PERSISTENT = pika.BasicProperties(delivery_mode=2)


def hello() -> None:
    queue = out.queue_declare(f"{name}_hello").method.queue
    out.basic_publish("", queue, b"world")
    print("hello", next(receiver.channel().consume(queue, auto_ack=True))[2].decode())


def work() -> None:
    queue = out.queue_declare(
        f"{name}_work", durable=True, arguments={"x-queue-type": "quorum"}
    ).method.queue
    for body in "123":
        out.basic_publish("", queue, body, PERSISTENT)
    stuck, busy = receiver.channel(), receiver.channel()
    for channel in (stuck, busy):
        channel.basic_qos(prefetch_count=1)
    next(stuck.consume(queue))
    for number in range(3):
        if number == 2:
            stuck.close()
        method, _, job = next(busy.consume(queue))
        busy.basic_ack(method.delivery_tag)
        print("work", job.decode(), str(method.redelivered).lower())


def route(kind: str, *subscribers: list[str]) -> None:
    exchange, inboxes = f"{name}_{kind}", []
    out.exchange_declare(exchange, kind)
    for keys in subscribers:
        channel = receiver.channel()
        queue = channel.queue_declare("", exclusive=True).method.queue
        for key in (*keys, "end"):
            channel.queue_bind(queue, exchange, key)
        inboxes.append(channel.consume(queue, auto_ack=True))
    for key in ("eu", "eu.paid", "us.paid", "us.paid.late", "end"):
        out.basic_publish(exchange, key, b"order")
    for inbox in inboxes:
        print(
            kind,
            *takewhile(lambda key: key != "end", (method.routing_key for method, _, _ in inbox)),
        )


def rpc(reply_to: str) -> None:
    with sender.channel() as client, receiver.channel() as server:
        queue = server.queue_declare(f"{name}_rpc").method.queue

        def on_reply(
            _channel: object, _method: object, properties: pika.BasicProperties, body: bytes
        ) -> None:
            print("rpc", properties.correlation_id, body.decode())
            client.stop_consuming()

        client.basic_consume(reply_to, on_reply, auto_ack=True)
        client.basic_publish(
            "", queue, b"ping", pika.BasicProperties(reply_to=reply_to, correlation_id="7")
        )
        method, asked, body = next(server.consume(queue))
        server.basic_publish(
            "",
            asked.reply_to,
            body.upper(),
            pika.BasicProperties(correlation_id=asked.correlation_id),
        )
        server.basic_ack(method.delivery_tag)
        client.start_consuming()


def confirms() -> None:
    queue = out.queue_declare(f"{name}_confirms", durable=True).method.queue
    out.confirm_delivery()
    for _ in range(100):
        out.basic_publish("", queue, b"order", PERSISTENT)
    print("confirmed", out.queue_delete(queue).method.message_count)
    try:
        out.basic_publish("", queue, b"order", mandatory=True)
    except pika.exceptions.UnroutableError as error:
        print("returned", error.messages[0].method.reply_code)


with sender, receiver:
    hello()
    work()
    route("fanout", [], [])
    route("direct", ["eu"], ["eu", "us.paid"])
    route("topic", ["*.paid", "eu.#"], ["#.late"])
    rpc(out.queue_declare("", exclusive=True).method.queue)
    rpc("amq.rabbitmq.reply-to")
    confirms()
