"""Runs in a pod: `protocols.py HOST TOKEN COUNT` sends with MQTT, and reads with MQTT and with Kafka. Prints what it read."""

from __future__ import annotations

import asyncio
import itertools
import json
import queue
import sys
from typing import Final

import kafka
from paho.mqtt import client as mqtt
from paho.mqtt.enums import CallbackAPIVersion

import mq9

MAILBOXES: Final = [f"devices.{number}" for number in range(8)]  # enough to have a leader on each broker
WAIT_S: Final = 60


async def create(host: str, token: str) -> None:
    async with mq9.connect(f"nats://{host}:4222", token=token) as client:
        for name in MAILBOXES:
            await client.mailbox_create(name)


def send_and_read_mqtt(host: str, token: str, count: int) -> list[int]:
    received: queue.Queue[int] = queue.Queue()
    client = mqtt.Client(CallbackAPIVersion.VERSION2)
    client.username_pw_set("token", token)
    client.on_message = lambda _client, _data, message: received.put(int(message.payload))
    client.connect(host, 1883)
    client.loop_start()
    for number in range(count):
        sent = client.publish(f"$mq9/{MAILBOXES[number % len(MAILBOXES)]}/normal", str(number), qos=1)
        sent.wait_for_publish(WAIT_S)
        assert sent.is_published()
    client.subscribe([(f"$mq9/{name}/+", 1) for name in MAILBOXES])
    payloads = [received.get(timeout=WAIT_S) for _ in range(count)]
    client.disconnect()
    client.loop_stop()
    return payloads


def read_kafka(host: str, token: str, count: int) -> list[int]:
    consumer = kafka.KafkaConsumer(
        *MAILBOXES, bootstrap_servers=f"{host}:9092", group_id="readers", auto_offset_reset="earliest",
        security_protocol="SASL_PLAINTEXT", sasl_mechanism="PLAIN", sasl_plain_username="token", sasl_plain_password=token,
        consumer_timeout_ms=WAIT_S * 1000,
    )  # fmt: skip
    payloads = [int(record.value) for record in itertools.islice(consumer, count)]
    consumer.close()
    return payloads


def main(host: str, token: str, count: int) -> None:
    asyncio.run(create(host, token))
    json.dump({"mqtt": send_and_read_mqtt(host, token, count), "kafka": read_kafka(host, token, count)}, sys.stdout)


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], int(sys.argv[3]))
