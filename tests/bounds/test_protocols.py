"""The property of test_readers.py for JetStream, key-value buckets, Kafka, MQTT, AMQP and v1."""

from collections import Counter
from collections.abc import AsyncIterator, Iterator

import nats
import pytest
from nats.js import JetStreamContext

import mq9
from tests.bounds.model import MAIL, WAIT_S, Model, by_priority, new_items, seeded, texts
from tests.bounds.sites import started
from tests.protocols.kafka.clients import ConfluentReader
from tests.protocols.mqtt.raw import RawDevice
from tests.protocols.speakers import Amqp
from tests.support.server import ServerProcess
from tests.v1.mail import member

pytestmark = pytest.mark.anyio


@pytest.fixture(scope="module", params=["server", "cluster"])
def entrance(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[ServerProcess]:
    directory = tmp_path_factory.mktemp(request.param)
    with started(request.param, directory, kafka_port=0, mqtt_port=0, amqp_port=0) as broker:
        yield broker


@pytest.fixture(scope="module")
async def model(entrance: ServerProcess) -> AsyncIterator[Model]:
    async with mq9.connect(entrance.url, timeout_s=WAIT_S) as client:
        model = Model(client, seeded("protocols"))
        await model.fill_messages()
        yield model


@pytest.fixture
async def js(entrance: ServerProcess) -> AsyncIterator[JetStreamContext]:
    async with await nats.connect(entrance.url) as connection:
        yield connection.jetstream(timeout=WAIT_S)


async def test_v1_subscription(entrance: ServerProcess, model: Model) -> None:
    for group in (b"", b"pushed"):
        with member(entrance, MAIL, group)[0] as client:
            found = [client.next_frame().payload.decode() for _ in model.messages]
        assert found == texts(by_priority(model.messages))


async def test_kafka_topic(entrance: ServerProcess, model: Model) -> None:
    reader = ConfluentReader(entrance.kafka_address)
    assert [value.decode() for value in reader.read_all(MAIL)] == texts(model.messages)


async def test_kafka_list_of_topics(entrance: ServerProcess, model: Model) -> None:
    names = {f"topic.n{number}" for number in range(25)}
    for name in names:
        await model.client.mailbox_create(name, public=True)
    assert ConfluentReader(entrance.kafka_address).topics() >= names


async def test_amqp_queue(entrance: ServerProcess, model: Model) -> None:
    found = []
    with Amqp(entrance.amqp_port).connect() as connection:
        channel = connection.channel()
        assert channel.queue_declare(MAIL, passive=True).method.message_count == len(model.messages)
        deliveries = channel.consume(MAIL, inactivity_timeout=WAIT_S)
        for _ in model.messages:
            method, _, body = next(deliveries)
            found.append(body.decode())
            channel.basic_ack(method.delivery_tag)
    assert found == texts(by_priority(model.messages))


def received(device: RawDevice, messages: int) -> list[str]:
    found = []
    for _ in range(messages):
        message = device.message()
        device.ack(message)
        found.append(message.payload.decode())
    return found


async def test_mqtt_mailbox(entrance: ServerProcess, model: Model) -> None:
    for topic in (f"$mq9/{MAIL}", f"$share/devices/$mq9/{MAIL}"):
        with RawDevice(entrance.mqtt_port).connect() as device:
            device.subscribe(topic, qos=1)
            assert received(device, len(model.messages)) == texts(by_priority(model.messages))


async def test_mqtt_queue_and_retained(entrance: ServerProcess) -> None:
    values = texts(new_items("mqtt", 20))
    with RawDevice(entrance.mqtt_port).connect("away", version=4, is_clean=False) as device:
        device.subscribe("state/#", qos=1)
        device.disconnect()
    with RawDevice(entrance.mqtt_port).connect() as device:
        for number, value in enumerate(values):
            device.publish(f"state/{number}/{number % 3}", value.encode(), retain=True)
        device.subscribe("state/+/0", qos=1)
        assert sorted(received(device, len(values[::3]))) == sorted(values[::3])
    with RawDevice(entrance.mqtt_port).connect("away", version=4, is_clean=False) as device:
        assert received(device, len(values)) == values


async def test_stream(js: JetStreamContext) -> None:
    items = new_items("stream", 40)
    subjects = [f"log.{number % 11}.{item.priority}" for number, item in enumerate(items)]
    await js.add_stream(name="LOG", subjects=["log.>"])
    for subject, item in zip(subjects, items, strict=True):
        await js.publish(subject, item.text.encode())
    assert (await js.stream_info("LOG", subjects_filter=">")).state.subjects == Counter(subjects)

    priorities = sorted({item.priority for item in items})
    for priority in priorities:
        expected = [item.text for item in items if item.priority == priority]
        pull = await js.pull_subscribe(f"log.*.{priority}", durable=priority)
        assert (await pull.consumer_info()).num_pending == len(expected)
        assert [each.data.decode() for each in await pull.fetch(len(expected), WAIT_S)] == expected
    names: list[str] = []
    while page := await js.consumers_info("LOG", offset=len(names)):
        names += [each.name for each in page]
    assert sorted(names) == priorities

    await js.purge_stream("LOG", subject="log.*.low")
    left = Counter(subject for subject in subjects if not subject.endswith(".low"))
    assert (await js.stream_info("LOG", subjects_filter=">")).state.subjects == left


async def test_bucket(js: JetStreamContext) -> None:
    bucket, rng = await js.create_key_value(bucket="state", history=3), seeded("keys")
    histories: dict[str, list[bytes]] = {}
    for item in new_items("bucket", 50):
        key = f"key.{rng.randrange(15)}"
        await bucket.put(key, item.text.encode())
        histories.setdefault(key, []).append(item.text.encode())
    for key in rng.sample(sorted(histories), 3):
        await bucket.purge(key)
        del histories[key]
    assert sorted(await bucket.keys()) == sorted(histories)
    for key, values in histories.items():
        assert [entry.value for entry in await bucket.history(key)] == values[-3:]
