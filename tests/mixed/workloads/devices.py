"""MQTT: devices publish to persistent sessions, a stream, a mailbox and a retained message."""

import asyncio
from collections import defaultdict
from functools import partial

from broker_node.protocols.mqtt.wire.packets import Publish
from tests.mixed.device import Device
from tests.mixed.verdict import Kind, Verdict
from tests.mixed.workloads.base import STREAM, Context, Workload


class Mqtt(Workload):
    """Persistent sessions get every confirmed message in order, and those with QoS 2 once.

    One device stays connected, one is offline until the round ends, and a late one subscribes only then.
    """

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._topic, self._stream, self._mailbox = map(self.named, ("q", "DEVICES", "robot"))
        self._published = {qos: self.ledger(f"mqtt publish, QoS {qos}") for qos in (1, 2)}
        self._mailed = self.ledger("mqtt publish to a mailbox")
        # By device and QoS. A new table begins after a restore, which repeats messages.
        self._got: list[dict[tuple[str, int], list[int]]] = [defaultdict(list)]
        self._devices = {
            role: Device(
                self.named(role),
                self.cluster.addresses(place % 3, "mqtt_port"),
                self.history,
                partial(self._on_message, role),
            )
            for place, role in enumerate(("online", "sender1", "sender2", "offline", "late"))
        }

    def _on_message(self, role: str, message: Publish) -> None:
        qos, number = map(int, message.payload.split())
        self._got[-1][role, qos].append(number)
        self.received(role, [qos, number])

    async def prepare(self) -> None:
        await self.create(self._mailbox)
        await (
            self.clients.streams[0]
            .jetstream()
            .add_stream(name=self._stream, subjects=[f"{self._topic}.*"], **STREAM)
        )
        for role in ("online", "offline"):
            running = self.clients.spawn(self._devices[role].run())
            await self._devices[role].subscribe(f"{self._topic}/+", 2)
            running.cancel()
            await asyncio.wait([running])

    async def run(self) -> None:
        for role in ("online", "sender1", "sender2"):
            self.clients.spawn(self._devices[role].run())
        await asyncio.gather(
            *(
                self.produce(ledger, 0.6, partial(self._publish, qos))
                for qos, ledger in self._published.items()
            ),
            self.produce(
                self._mailed,
                0.6,
                lambda n, _: self._devices["sender2"].publish(
                    f"$mq9/{self._mailbox}", b"%d" % n, 2
                ),
            ),
        )
        for role in ("offline", "late"):
            self.clients.spawn(self._devices[role].run())
        await self._devices["late"].subscribe(f"{self._topic}/1", 1)

    async def _publish(self, qos: int, number: int, _: str) -> None:
        await self._devices[f"sender{qos}"].publish(
            f"{self._topic}/{qos}", b"%d %d" % (qos, number), qos, retain=qos == 1
        )

    def on_restored(self, since_s: float) -> None:
        super().on_restored(since_s)
        self._got.append(defaultdict(list))
        for device in self._devices.values():
            device.forget_packets()

    async def inspect(self, verdict: Verdict) -> None:
        await self.inspect_mailbox(verdict, self._mailbox, self._mailed)
        expected = [
            f"{qos} {number}" for qos, ledger in self._published.items() for number in ledger
        ]
        verdict.present(
            self._stream,
            expected,
            [message.text for message in await self.read(f"$js.{self._stream}")],
        )
        lost = (device.name for device in self._devices.values() if device.sessions_lost)
        verdict.report(self._topic, Kind.LOST, "CONNACK without the session", lost)

    async def check(self, verdict: Verdict) -> None:
        for role in ("online", "offline"):
            for qos, ledger in self._published.items():
                check_session(
                    verdict,
                    f"{self.named(role)}, QoS {qos}",
                    qos,
                    list(ledger),
                    [got[role, qos] for got in self._got],
                )
        retained = self._got[-1]["late", 1][:1]
        verdict.present(f"{self._topic}, retained", [max(self._published[1])], retained)


def check_session(
    verdict: Verdict, subject: str, qos: int, published: list[int], received: list[list[int]]
) -> None:
    """`received` has one list for each time between two restores."""
    verdict.present(subject, published, [number for numbers in received for number in numbers])
    for numbers in received:
        verdict.in_order(subject, numbers)
        if qos == 2:
            verdict.once(subject, (), numbers)
