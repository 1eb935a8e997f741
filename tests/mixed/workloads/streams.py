"""JetStream with nats-py: watches of a bucket, a stream with a source, and a work queue."""

import json
from contextlib import suppress
from typing import Any, Final, NamedTuple

import nats.errors
from nats.js.api import StreamSource

from tests.mixed.history import now
from tests.mixed.verdict import Kind, Verdict
from tests.mixed.workloads.base import STREAM, Context, Ledger, Workload

TIMEOUT_S: Final = 5
PULL: Final = json.dumps({"batch": 1, "expires": 2_000_000_000}).encode()  # nanoseconds


async def _publish(connection: Any, subject: str, number: int, key: str) -> None:
    await connection.jetstream().publish(
        subject, b"%d" % number, timeout=TIMEOUT_S, headers={"Nats-Msg-Id": key}
    )


class Watch(Workload):
    """Watches get each put once and in order. So does a stream that has the bucket as its source.

    One watch begins again after a restore. The other one continues: it may get puts again, but must miss none.
    """

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._bucket, self._copy = self.named("watched"), self.named("COPY")
        self._put = self.ledger("kv put")
        self._seen: dict[str, list[int]] = {}  # by each watch
        self._is_restored = False

    async def prepare(self) -> None:
        streams, name = self.clients.streams[0].jetstream(), f"KV_{self._bucket}"
        await streams.add_stream(
            name=name,
            subjects=[f"$KV.{self._bucket}.>"],
            max_msgs_per_subject=5,
            allow_direct=True,
            **STREAM,
        )
        await streams.add_stream(name=self._copy, sources=[StreamSource(name=name)])

    async def run(self) -> None:
        self.clients.spawn(self._watch("new watch", self.clients.streams[0]))
        if not self._is_restored:
            self.context.unaware.spawn(
                self._watch("old watch", await self.context.unaware.nats(self.cluster.urls(1)))
            )
        connection = self.clients.streams[2]
        await self.produce(
            self._put,
            0.6,
            lambda number, key: _publish(connection, f"$KV.{self._bucket}.k{number}", number, key),
        )

    async def _watch(self, name: str, connection: Any) -> None:
        async def begin() -> Any:
            return await (await connection.jetstream().key_value(self._bucket)).watchall()

        seen = self._seen[name] = []
        watcher = await self.history.insist("kv watch", begin)
        while True:
            with suppress(nats.errors.TimeoutError):
                if (entry := await watcher.updates(60)) is not None:
                    seen.append(int(entry.value))
                    self.received(name, seen[-1])

    def on_restored(self, since_s: float) -> None:
        super().on_restored(since_s)
        self._is_restored = True

    async def inspect(self, verdict: Verdict) -> None:
        await self.inspect_mailbox(verdict, f"$js.KV_{self._bucket}", self._put)

    async def check(self, verdict: Verdict) -> None:
        stored = await self.numbers_in(f"$js.KV_{self._bucket}")
        copies = {f"{self._bucket}, {name}": seen for name, seen in self._seen.items()}
        if self._is_restored:
            verdict.present(old := f"{self._bucket}, old watch", stored, copies.pop(old))
        for subject, found in (
            copies | {self._copy: await self.numbers_in(f"$js.{self._copy}")}
        ).items():
            verdict.once_in_order(subject, stored, found)
            verdict.report(subject, Kind.WRONG, "not in the bucket", set(found).difference(stored))


class Delivery(NamedTuple):
    number: int
    sequence: int  # in the stream
    asked_s: float  # when the worker has sent its request


def check_deliveries(
    verdict: Verdict,
    subject: str,
    published: Ledger,
    acknowledged: Ledger,
    deliveries: list[Delivery],
) -> None:
    """A delivery that was on its way can arrive after a confirmed acknowledgement. But no later request may get it."""
    verdict.once(
        subject,
        published,
        [number for number, _ in {(each.number, each.sequence) for each in deliveries}],
    )
    late = (
        each
        for each in deliveries
        if each.asked_s > acknowledged.times.get(each.number, each.asked_s)
    )
    verdict.report(subject, Kind.REPEATED, "delivered after a confirmed acknowledgement", late)


class WorkQueue(Workload):
    """Each message of a work queue is stored once and delivered. After a confirmed acknowledgement, it is gone."""

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._stream = self.named("JOBS")
        self._published, self._acknowledged = (
            self.ledger("work queue publish"),
            self.ledger("work queue ack"),
        )
        self._deliveries: list[Delivery] = []

    async def prepare(self) -> None:
        streams = self.clients.streams[0].jetstream()
        await streams.add_stream(
            name=self._stream, subjects=[self.named("jobs")], retention="workqueue", **STREAM
        )
        await streams.add_consumer(
            self._stream, durable_name="crew", ack_policy="explicit", ack_wait=5
        )

    async def run(self) -> None:
        for number in (0, 2):
            self.clients.spawn(self._serve(self.clients.streams[number]))
        connection = self.clients.streams[1]
        await self.produce(
            self._published,
            0.5,
            lambda number, key: _publish(connection, self.named("jobs"), number, key),
        )

    async def _serve(self, connection: Any) -> None:
        async def process() -> None:
            asked_s = now()
            # With the old style, each request has its own inbox, so the message is the reply to this one.
            message = await connection.request(
                f"$JS.API.CONSUMER.MSG.NEXT.{self._stream}.crew", PULL, TIMEOUT_S, old_style=True
            )
            if not message.reply:
                if message.headers["Status"] == "408":  # the queue is empty
                    return
                raise nats.errors.Error(message.headers)
            self._deliveries.append(
                delivery := Delivery(int(message.data), message.metadata.sequence.stream, asked_s)
            )
            self.received(self._stream, delivery[:2])
            begin_s = now()
            reply = await message.ack_sync(timeout=TIMEOUT_S)
            if reply.data or (reply.headers or {}).get("Status"):
                raise nats.errors.Error(reply.data, reply.headers)
            self.confirm(self._acknowledged, delivery.number, begin_s)

        while True:
            await self.history.insist(self._acknowledged.operation, process)

    async def check(self, verdict: Verdict) -> None:
        check_deliveries(
            verdict, self._stream, self._published, self._acknowledged, self._deliveries
        )
        left = await self.numbers_in(f"$js.{self._stream}")
        verdict.report(self._stream, Kind.LOST, "no acknowledgement has removed it", left)
