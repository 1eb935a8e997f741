"""The Kafka client libraries for Python behind one interface, so that all of them run the same tests."""

import asyncio
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from threading import Event
from typing import Any, Protocol

import aiokafka
import confluent_kafka
import kafka
import pytest

TIMEOUT_S = 20
_NO_PAUSES = {"fetch.wait.max.ms": 20}  # a commit, and the end of a client, wait for its last fetch


class KafkaReader(Protocol):
    """Each call uses a new client."""

    def __init__(self, address: str, **options: Any) -> None: ...

    def topics(self) -> set[str]:
        """All topics that the client can list."""

    def read(self, topic: str, offset: int, count: int) -> list[tuple[int, bytes | None, bytes]]:
        """(offset, key, value) of the next messages, without a group."""

    def read_all(self, topic: str) -> list[bytes]:
        """Read until the client is at the end of the topic."""

    def find(self, topic: str, time_ms: int) -> int | None:
        """The offset of the first message at this time or later; None if there is none."""

    def consume(self, topic: str, group: str, count: int) -> list[bytes]:
        """Subscribe as a member of a group, read messages from its position on, commit the offsets, and leave."""

    def follow(
        self, topics: list[str], on_message: Callable[[bytes], None], is_done: Event
    ) -> None:
        """Subscribe as a member of a group of its own, and read until `is_done` is set."""


class ConfluentReader:
    """confluent-kafka, which uses librdkafka, like kcat and the clients of many languages."""

    def __init__(self, address: str, **options: Any) -> None:
        self.options = {
            "bootstrap.servers": address,
            "group.id": "unused",
            "auto.offset.reset": "earliest",
            **_NO_PAUSES,
            **options,
        }

    def _consumer(self, **options: Any) -> confluent_kafka.Consumer:
        return confluent_kafka.Consumer({**self.options, "enable.auto.commit": False, **options})

    def topics(self) -> set[str]:
        consumer = self._consumer()
        found = consumer.list_topics(timeout=TIMEOUT_S).topics
        consumer.close()
        return set(found)

    def leaders(self, topic: str) -> list[int]:
        """The broker of each partition."""
        consumer = self._consumer()
        found = consumer.list_topics(topic, timeout=3 * TIMEOUT_S).topics[topic]
        consumer.close()
        return [partition.leader for partition in found.partitions.values()]

    def read(self, topic: str, offset: int, count: int) -> list[tuple[int, bytes | None, bytes]]:
        consumer = self._consumer()
        consumer.assign([confluent_kafka.TopicPartition(topic, 0, offset)])
        messages = self._take(consumer, count)
        consumer.close()
        return [(message.offset(), message.key(), message.value()) for message in messages]

    def read_all(self, topic: str) -> list[bytes]:
        consumer = self._consumer(**{"enable.partition.eof": True})
        consumer.assign([confluent_kafka.TopicPartition(topic, 0, 0)])
        messages: list[Any] = []
        while (message := consumer.poll(TIMEOUT_S)) is not None and message.error() is None:
            messages.append(message.value())
        consumer.close()
        failure = message.error() if message is not None else None
        assert failure is not None
        assert failure.code() == confluent_kafka.KafkaError._PARTITION_EOF
        return messages

    @staticmethod
    def _take(consumer: confluent_kafka.Consumer, count: int) -> list[Any]:
        messages: list[Any] = []
        while len(messages) < count:
            some = consumer.consume(count - len(messages), timeout=TIMEOUT_S)
            assert some, f"only {len(messages)} messages"
            assert not any(message.error() for message in some), [
                str(message.error()) for message in some
            ]
            messages += some
        return messages

    def find(self, topic: str, time_ms: int) -> int | None:
        consumer = self._consumer()
        (found,) = consumer.offsets_for_times(
            [confluent_kafka.TopicPartition(topic, 0, time_ms)], timeout=TIMEOUT_S
        )
        consumer.close()
        return found.offset if found.offset >= 0 else None

    def consume(self, topic: str, group: str, count: int) -> list[bytes]:
        return self.consume_all([topic], group, count)

    def consume_all(self, topics: list[str], group: str, count: int) -> list[bytes]:
        """`consume` for several topics."""
        with self.subscribed(group, *topics) as consumer:
            messages = self._take(consumer, count)
            for message in messages:
                consumer.store_offsets(message)
            consumer.commit(asynchronous=False)
        return [message.value() for message in messages]

    def follow(
        self, topics: list[str], on_message: Callable[[bytes], None], is_done: Event
    ) -> None:
        with self.subscribed("confluent", *topics) as consumer:
            while not is_done.is_set():
                message = consumer.poll(0.1)
                if message is not None and message.error() is None:
                    on_message(message.value() or b"")

    @contextmanager
    def subscribed(self, group: str, *topics: str) -> Iterator[confluent_kafka.Consumer]:
        """A member of a group."""
        consumer = self._consumer(**{"group.id": group, "enable.auto.offset.store": False})
        consumer.subscribe(list(topics))
        try:
            yield consumer
        finally:
            consumer.close()


class KafkaPythonReader:
    """kafka-python."""

    def __init__(self, address: str, **options: Any) -> None:
        self.options = {"bootstrap_servers": address, **options}

    def _consumer(self, **options: Any) -> kafka.KafkaConsumer:
        return kafka.KafkaConsumer(
            auto_offset_reset="earliest",
            enable_auto_commit=False,
            consumer_timeout_ms=TIMEOUT_S * 1000,
            **self.options,
            **options,
        )

    def topics(self) -> set[str]:
        consumer = self._consumer()
        found: set[str] = consumer.topics()
        consumer.close()
        return found

    def read(self, topic: str, offset: int, count: int) -> list[tuple[int, bytes | None, bytes]]:
        consumer = self._consumer()
        place = kafka.TopicPartition(topic, 0)
        consumer.assign([place])
        consumer.seek(place, offset)
        messages = [next(consumer) for _ in range(count)]
        consumer.close()
        return [(message.offset, message.key, message.value) for message in messages]

    def read_all(self, topic: str) -> list[bytes]:
        consumer = self._consumer()
        place = kafka.TopicPartition(topic, 0)
        consumer.assign([place])
        consumer.seek(place, 0)
        end = consumer.end_offsets([place])[place]
        messages = []
        while consumer.position(place) < end:
            found = consumer.poll(timeout_ms=100)
            messages += [message.value for message in found.get(place, [])]
        consumer.close()
        return messages

    def find(self, topic: str, time_ms: int) -> int | None:
        consumer = self._consumer()
        place = kafka.TopicPartition(topic, 0)
        found = consumer.offsets_for_times({place: time_ms})[place]
        consumer.close()
        return found.offset if found is not None else None

    def consume(self, topic: str, group: str, count: int) -> list[bytes]:
        # else `commit` includes messages that were not returned
        consumer = self._consumer(group_id=group, max_poll_records=1)
        consumer.subscribe([topic])
        messages = [next(consumer).value for _ in range(count)]
        consumer.commit()
        consumer.close()
        return messages

    def follow(
        self, topics: list[str], on_message: Callable[[bytes], None], is_done: Event
    ) -> None:
        consumer = self._consumer(group_id="kafka-python")
        consumer.subscribe(topics)
        # If kafka-python 3.0 gets its topics only after it has joined, and `poll` ends while it joins again, it never continues.
        consumer.beginning_offsets([kafka.TopicPartition(topic, 0) for topic in topics])
        while not is_done.is_set():
            try:
                polled = consumer.poll(timeout_ms=100)
            except kafka.errors.KafkaConnectionError:
                # kafka-python 3.0 raises this if it asks a dead broker for metadata while it
                # looks for its coordinator. The next poll asks another broker.
                continue
            for messages in polled.values():
                for message in messages:
                    on_message(message.value)
        consumer.close()


class AiokafkaReader:
    """aiokafka."""

    def __init__(self, address: str, **options: Any) -> None:
        self.options = {"bootstrap_servers": address, **options}

    def _run[T](
        self,
        work: Callable[[aiokafka.AIOKafkaConsumer], Coroutine[Any, Any, T]],
        *topics: str,
        **options: Any,
    ) -> T:
        async def run() -> T:
            consumer = aiokafka.AIOKafkaConsumer(
                *topics,
                auto_offset_reset="earliest",
                enable_auto_commit=False,
                **self.options,
                **options,
            )
            await consumer.start()
            try:
                async with asyncio.timeout(3 * TIMEOUT_S):
                    return await work(consumer)
            finally:
                await consumer.stop()

        return asyncio.run(run())

    def topics(self) -> set[str]:
        async def list_topics(consumer: aiokafka.AIOKafkaConsumer) -> set[str]:
            found: set[str] = await consumer.topics()
            return found

        return self._run(list_topics)

    def read(self, topic: str, offset: int, count: int) -> list[tuple[int, bytes | None, bytes]]:
        async def read(
            consumer: aiokafka.AIOKafkaConsumer,
        ) -> list[tuple[int, bytes | None, bytes]]:
            place = aiokafka.TopicPartition(topic, 0)
            consumer.assign([place])
            consumer.seek(place, offset)
            messages = [await consumer.getone() for _ in range(count)]
            return [(message.offset, message.key, message.value) for message in messages]

        return self._run(read)

    def read_all(self, topic: str) -> list[bytes]:
        async def read(consumer: aiokafka.AIOKafkaConsumer) -> list[bytes]:
            place = aiokafka.TopicPartition(topic, 0)
            consumer.assign([place])
            consumer.seek(place, 0)
            end = (await consumer.end_offsets([place]))[place]
            messages = []
            while await consumer.position(place) < end:
                found = await consumer.getmany(timeout_ms=100)
                messages += [message.value for message in found.get(place, [])]
            return messages

        return self._run(read)

    def find(self, topic: str, time_ms: int) -> int | None:
        async def find(consumer: aiokafka.AIOKafkaConsumer) -> int | None:
            place = aiokafka.TopicPartition(topic, 0)
            found = (await consumer.offsets_for_times({place: time_ms}))[place]
            return found.offset if found is not None else None

        return self._run(find)

    def consume(self, topic: str, group: str, count: int) -> list[bytes]:
        async def consume(consumer: aiokafka.AIOKafkaConsumer) -> list[bytes]:
            messages = [(await consumer.getone()).value for _ in range(count)]
            await consumer.commit()
            return messages

        return self._run(consume, topic, group_id=group)

    def follow(
        self, topics: list[str], on_message: Callable[[bytes], None], is_done: Event
    ) -> None:
        async def follow(consumer: aiokafka.AIOKafkaConsumer) -> None:
            while not is_done.is_set():
                for messages in (await consumer.getmany(timeout_ms=100)).values():
                    for message in messages:
                        on_message(message.value)

        self._run(follow, *topics, group_id="aiokafka")


READERS: list[type[KafkaReader]] = [ConfluentReader, KafkaPythonReader, AiokafkaReader]
# kafka-python does not close the socket of a connection that has failed. Without this filter, a later test would fail.
leaves_sockets = [
    pytest.mark.filterwarnings("ignore:unclosed <socket:ResourceWarning"),
    pytest.mark.usefixtures("collect_garbage"),
]
# `make test` runs these tests with one client, and `make slow` with the others.
each_client_slowly = pytest.mark.parametrize(
    "kind",
    [
        pytest.param(kind, id=kind.__name__, marks=[pytest.mark.slow] if index else [])
        for index, kind in enumerate(READERS)
    ],
)
