"""Runs in a pod: `protocols.py HOST TOKEN COUNT` sends a quarter of the messages with each of MQTT, Kafka, AMQP and HTTP. Then it
reads all of them with each protocol, and prints what it has read."""

import asyncio
import itertools
import json
import queue
import sys
from collections.abc import Callable
from contextlib import closing
from http import HTTPStatus
from http.client import HTTPConnection
from typing import Any, Final, NamedTuple

import kafka
import pika
from paho.mqtt import client as mqtt
from paho.mqtt.enums import CallbackAPIVersion

import mq9

# each gets messages of all protocols
MAILBOXES: Final = [f"devices.{number}" for number in range(5)]
WAIT_S: Final = 60


class Server(NamedTuple):
    host: str
    token: str


def mailbox_of(number: int) -> str:
    return MAILBOXES[number % len(MAILBOXES)]


async def create(server: Server) -> None:
    async with mq9.connect(f"nats://{server.host}:4222", token=server.token) as client:
        for name in MAILBOXES:
            await client.mailbox_create(name)


# --- MQTT -------------------------------------------------------------------------------------------------------------


def connect_mqtt(server: Server) -> mqtt.Client:
    client = mqtt.Client(CallbackAPIVersion.VERSION2)
    client.username_pw_set("token", server.token)
    client.connect(server.host, 1883)
    client.loop_start()
    return client


def send_mqtt(server: Server, numbers: range) -> None:
    client = connect_mqtt(server)
    for number in numbers:
        sent = client.publish(f"$mq9/{mailbox_of(number)}/normal", str(number), qos=1)
        sent.wait_for_publish(WAIT_S)
        assert sent.is_published()
    client.disconnect()
    client.loop_stop()


def read_mqtt(server: Server, count: int) -> list[int]:
    received: queue.Queue[int] = queue.Queue()
    client = connect_mqtt(server)
    client.on_message = lambda _client, _data, message: received.put(int(message.payload))
    client.subscribe([(f"$mq9/{name}/+", 1) for name in MAILBOXES])
    payloads = [received.get(timeout=WAIT_S) for _ in range(count)]
    client.disconnect()
    client.loop_stop()
    return payloads


# --- Kafka ------------------------------------------------------------------------------------------------------------


def kafka_options(server: Server) -> dict[str, str]:
    login = {
        "sasl_mechanism": "PLAIN",
        "sasl_plain_username": "token",
        "sasl_plain_password": server.token,
    }
    return {
        "bootstrap_servers": f"{server.host}:9092",
        "security_protocol": "SASL_PLAINTEXT",
        **login,
    }


def send_kafka(server: Server, numbers: range) -> None:
    with closing(kafka.KafkaProducer(acks="all", **kafka_options(server))) as producer:
        for number in numbers:
            producer.send(mailbox_of(number), str(number).encode()).get(WAIT_S)


def read_kafka(server: Server, count: int) -> list[int]:
    group = {
        "group_id": "readers",
        "auto_offset_reset": "earliest",
        "consumer_timeout_ms": WAIT_S * 1000,
    }
    with closing(kafka.KafkaConsumer(*MAILBOXES, **group, **kafka_options(server))) as consumer:
        return [int(record.value) for record in itertools.islice(consumer, count)]


# --- AMQP -------------------------------------------------------------------------------------------------------------


def connect_amqp(server: Server) -> Any:
    credentials = pika.PlainCredentials("token", server.token)
    return pika.BlockingConnection(pika.ConnectionParameters(server.host, credentials=credentials))


def send_amqp(server: Server, numbers: range) -> None:
    with connect_amqp(server) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        for number in numbers:
            channel.basic_publish("", mailbox_of(number), str(number).encode(), mandatory=True)


def read_amqp(server: Server, count: int) -> list[int]:
    payloads = []
    with connect_amqp(server) as connection:
        for name in MAILBOXES:
            channel = connection.channel()
            for method, _, body in itertools.islice(
                channel.consume(name, inactivity_timeout=WAIT_S), count // len(MAILBOXES)
            ):
                payloads.append(int(body))
                channel.basic_ack(method.delivery_tag)
    return payloads


# --- HTTP -------------------------------------------------------------------------------------------------------------


def post(server: Server, path: str, body: object) -> Any:
    """Each request has its own connection, so the Service selects another broker."""
    with closing(HTTPConnection(server.host, 8081, timeout=WAIT_S)) as connection:
        connection.request(
            "POST",
            f"/v1/mailboxes/{path}",
            json.dumps(body),
            {"Authorization": f"Bearer {server.token}"},
        )
        reply = connection.getresponse()
        assert reply.status < HTTPStatus.MULTIPLE_CHOICES, reply.read()
        return json.load(reply)


def send_http(server: Server, numbers: range) -> None:
    for number in numbers:
        post(server, f"{mailbox_of(number)}/messages", number)


def read_http(server: Server, count: int) -> list[int]:
    request = {"group_name": "http", "num_msgs": count // len(MAILBOXES)}
    return [
        int(message["payload"])
        for name in MAILBOXES
        for message in post(server, f"{name}/fetch", request)["messages"]
    ]


SENDERS: Final = (send_mqtt, send_kafka, send_amqp, send_http)
READERS: Final[dict[str, Callable[[Server, int], list[int]]]] = {
    "mqtt": read_mqtt,
    "kafka": read_kafka,
    "amqp": read_amqp,
    "http": read_http,
}


def main(server: Server, count: int) -> None:
    asyncio.run(create(server))
    for first, send in enumerate(SENDERS):
        send(server, range(first, count, len(SENDERS)))
    json.dump({name: read(server, count) for name, read in READERS.items()}, sys.stdout)


if __name__ == "__main__":
    main(Server(sys.argv[1], sys.argv[2]), int(sys.argv[3]))
