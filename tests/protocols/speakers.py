"""One client for each protocol behind one interface. Each call has a new connection to a port on 127.0.0.1.

The priority of a letter is its header `mq9-priority`. A protocol with priorities of its own translates it.
"""

import asyncio
import base64
import json
from contextlib import closing
from http.client import HTTPConnection
from importlib import import_module
from typing import Any, Final, NamedTuple

import mq9
from broker_node.installed import FOLDERS
from tests.support.server import HOST

TIMEOUT_S: Final = 60
PRIORITY: Final = "mq9-priority"
GROUP: Final = "default"


class Letter(NamedTuple):
    payload: bytes
    headers: dict[str, str]


class Refused(Exception):
    """The broker has not confirmed a letter."""


class Speaker:
    """Each protocol has a subclass. It imports its library late, so that other tests do not wait for it."""

    def __init__(self, port: int, token: str = "") -> None:
        self.port, self.token = port, token

    def write(self, box: str, *letters: Letter) -> None:
        """Return when all are confirmed."""
        raise NotImplementedError

    def read(self, box: str, count: int) -> list[Letter]:
        raise NotImplementedError

    def take_and_return(self, box: str) -> None:
        """One failed attempt of a worker, in the protocols that have this."""
        raise NotImplementedError


class Nats(Speaker):
    def call(self, method: str, *arguments: Any, **options: Any) -> Any:
        async def call() -> Any:
            async with mq9.connect(
                f"nats://{HOST}:{self.port}", token=self.token, timeout_s=TIMEOUT_S
            ) as client:
                return await getattr(client, method)(*arguments, **options)

        return asyncio.run(call())

    def write(self, box: str, *letters: Letter) -> None:
        for payload, headers in letters:
            self.call("send", box, payload, headers=headers)

    def read(self, box: str, count: int) -> list[Letter]:
        messages = self.call("fetch", box, group_name=GROUP, num_msgs=count)
        return [
            Letter(each.payload, {**each.headers, PRIORITY: str(each.priority)})
            for each in messages
        ]


class Mqtt(Speaker):
    def _connect(self) -> Any:
        device = import_module("tests.protocols.mqtt.raw").RawDevice(self.port)
        return device.connect(user="token", password=self.token.encode())

    def write(self, box: str, *letters: Letter) -> None:
        with self._connect() as device:
            for payload, headers in letters:
                others = tuple(each for each in headers.items() if each[0] != PRIORITY)
                assert (
                    device.publish(f"$mq9/{box}/{headers[PRIORITY]}", payload, user=others).reason
                    == 0
                )

    def read(self, box: str, count: int) -> list[Letter]:
        with self._connect() as device:
            device.subscribe(f"$mq9/{box}/+")
            messages = [device.message() for _ in range(count)]
        return [
            Letter(each.payload, {**dict(each.properties.user), PRIORITY: each.topic.split("/")[2]})
            for each in messages
        ]


class Kafka(Speaker):
    def options(self) -> dict[str, Any]:
        login = {
            "security.protocol": "SASL_PLAINTEXT",
            "sasl.mechanism": "PLAIN",
            "sasl.username": "token",
        }
        return {"bootstrap.servers": f"{HOST}:{self.port}", "sasl.password": self.token, **login}

    def write(self, box: str, *letters: Letter) -> None:
        producer = import_module("confluent_kafka").Producer(self.options())
        failures: list[object] = []
        for payload, headers in letters:
            producer.produce(
                box,
                payload,
                headers=headers,
                on_delivery=lambda failure, _: failures.append(failure),
            )
        producer.flush(TIMEOUT_S)
        assert failures == [None] * len(letters)

    def read(self, box: str, count: int) -> list[Letter]:
        kafka = import_module("confluent_kafka")
        with closing(
            kafka.Consumer(self.options() | {"group.id": GROUP, "enable.auto.commit": False})
        ) as consumer:
            consumer.assign([kafka.TopicPartition(box, 0, kafka.OFFSET_BEGINNING)])
            records = consumer.consume(count, TIMEOUT_S)
        return [
            Letter(each.value(), {name: value.decode() for name, value in each.headers()})
            for each in records
        ]


class RawKafka(Speaker):
    """It neither asks for the topic first, nor repeats a request."""

    def write(self, box: str, *letters: Letter, key: str = "") -> None:
        raw = import_module("tests.protocols.kafka.raw")
        with raw.RawKafka(f"{HOST}:{self.port}") as client:
            for payload, headers in letters:
                record = raw.Record(
                    0,
                    0,
                    key.encode() or None,
                    payload,
                    [(name, value.encode()) for name, value in headers.items()],
                )
                if (result := raw.produce(client, box, [record])).error:
                    raise Refused(result)


class Amqp(Speaker):
    _NUMBERS: Final = {"critical": 9, "urgent": 5}

    def connect(self) -> Any:
        pika = import_module("pika")
        login = pika.PlainCredentials("token", self.token)
        return pika.BlockingConnection(
            pika.ConnectionParameters(HOST, self.port, credentials=login, stack_timeout=TIMEOUT_S)
        )

    def bind(self, exchange: str, *boxes: str) -> None:
        with self.connect() as connection:
            for box in boxes:
                connection.channel().queue_bind(box, exchange)

    def write(self, box: str, *letters: Letter, exchange: str = "") -> None:
        pika = import_module("pika")
        with self.connect() as connection:
            channel = connection.channel()
            channel.confirm_delivery()
            for payload, headers in letters:
                number = self._NUMBERS.get(headers.get(PRIORITY, ""))
                table = {
                    name: value
                    for name, value in headers.items()
                    if not (number and name == PRIORITY)
                }
                try:
                    channel.basic_publish(
                        exchange,
                        box,
                        payload,
                        pika.BasicProperties(headers=table, priority=number),
                        True,
                    )
                except pika.exceptions.AMQPChannelError as failure:
                    raise Refused(repr(failure)) from None

    def read(self, box: str, count: int) -> list[Letter]:
        with self.connect() as connection:
            deliveries = connection.channel().consume(box, inactivity_timeout=TIMEOUT_S)
            messages = [next(deliveries) for _ in range(count)]
        names = {number: {PRIORITY: name} for name, number in self._NUMBERS.items()}
        assert all(
            each.priority or each.headers.get(PRIORITY) not in self._NUMBERS
            for _, each, _ in messages
        )
        return [
            Letter(body, each.headers | names.get(each.priority, {})) for _, each, body in messages
        ]

    def take_and_return(self, box: str) -> None:
        with self.connect() as connection:
            channel = connection.channel()
            channel.basic_nack(channel.basic_get(box)[0].delivery_tag)


class Http(Speaker):
    def _post(self, path: str, body: Any, headers: dict[str, str] | None = None) -> Any:
        headers = (headers or {}) | (
            {"Authorization": f"Bearer {self.token}"} if self.token else {}
        )
        data = body if isinstance(body, bytes) else json.dumps({"group_name": GROUP, **body})
        with closing(HTTPConnection(HOST, self.port, timeout=TIMEOUT_S)) as connection:
            connection.request(
                "POST",
                f"/v1/mailboxes/{path}",
                data,
                {name: value.encode() for name, value in headers.items()},
            )
            reply = json.load(connection.getresponse())
        if reply["error"]:
            raise Refused(reply)
        return reply

    def write(self, box: str, *letters: Letter) -> None:
        for payload, headers in letters:
            named = {
                name if name.startswith("mq9-") else f"mq9-header-{name}": value
                for name, value in headers.items()
            }
            self._post(f"{box}/messages", payload, named)

    def read(self, box: str, count: int) -> list[Letter]:
        messages = self._post(f"{box}/fetch", {"num_msgs": count, "encoding": "base64"})["messages"]
        return [
            Letter(
                base64.b64decode(each["payload"]), {**each["headers"], PRIORITY: each["priority"]}
            )
            for each in messages
        ]

    def take_and_return(self, box: str) -> None:
        [message] = self._post(f"{box}/fetch", {})["messages"]
        self._post(
            f"{box}/ack",
            {"msg_id": message["msg_id"], "fence": message["fence"], "outcome": "retry"},
        )


_ALL: Final[dict[str, type[Speaker]]] = {"mqtt": Mqtt, "kafka": Kafka, "amqp": Amqp, "http": Http}
# beside NATS
SPEAKERS: Final = {name: kind for name, kind in _ALL.items() if f"protocols.{name}" in FOLDERS}
