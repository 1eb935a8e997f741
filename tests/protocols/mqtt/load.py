"""Devices that publish while brokers are killed, and the check that nothing with an acknowledgement is lost or doubled.

paho repeats only what has no acknowledgement. So if the broker loses an acknowledged message, it is missing at the end.
"""

from collections import Counter
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from typing import Final, NamedTuple

from tests.protocols.mqtt.paho_device import Device

END: Final = b"end"
ALREADY_RELEASED: Final = 0x92  # the PUBCOMP for a repeated PUBREL


class Flow(NamedTuple):
    """One publisher, and the subscriber that must get its messages."""

    name: str
    topic: str
    qos: int
    version: str
    is_online: bool = False  # otherwise the subscriber reads only at the end
    retain: bool = False  # each message has a topic of its own

    @property
    def pattern(self) -> str:
        return f"{self.topic}/#" if self.retain else self.topic


MAILBOXES: Final = ("load.one", "load.two")
FLOWS: Final = (
    Flow("mailbox-1", "$mq9/load.one", 1, "3.1.1"),
    Flow("mailbox-2", "$mq9/load.two", 2, "5.0"),
    Flow("offline-1", "load/offline/1", 1, "5.0"),
    Flow("offline-2", "load/offline/2", 2, "3.1.1"),
    Flow("online-1", "load/online/1", 1, "3.1.1", is_online=True),
    Flow("online-2", "load/online/2", 2, "5.0", is_online=True),
    Flow("retained", "load/state", 1, "3.1.1", retain=True),
)


class Load:
    """The devices of all flows. They begin at different ports. The mailboxes must exist."""

    def __init__(
        self, stack: ExitStack, ports: Sequence[int], flows: Sequence[Flow] = FLOWS
    ) -> None:
        self._stack = stack
        self._sent = 0
        self._publishers: dict[Flow, Device] = {}
        self._subscribers: dict[Flow, Device] = {}
        for number, flow in enumerate(flows):
            rotated = [ports[(number + step) % len(ports)] for step in range(len(ports))]
            subscriber = Device(
                f"to-{flow.name}",
                *reversed(rotated),
                version=flow.version,
                is_persistent=not flow.retain,
            )
            if not flow.retain:
                with subscriber:
                    assert subscriber.subscribe(flow.pattern, flow.qos) in (1, flow.qos)
            self._subscribers[flow] = (
                stack.enter_context(subscriber) if flow.is_online else subscriber
            )
            self._publishers[flow] = stack.enter_context(
                Device(f"from-{flow.name}", *rotated, version=flow.version, is_persistent=True)
            )

    def begin(self, count: int) -> None:
        """Give each publisher more messages. Returns while they are busy: when each has a new acknowledgement."""
        before = self._sent
        self._publish(count // 2)
        for device in self._publishers.values():
            self._wait(device, before + 1)
        self._publish(count - count // 2)

    def _publish(self, count: int) -> None:
        for number in range(self._sent, self._sent + count):
            for flow, device in self._publishers.items():
                topic = f"{flow.topic}/{number}" if flow.retain else flow.topic
                device.client.publish(topic, str(number), flow.qos, flow.retain)
        self._sent += count

    def finish(self) -> None:
        """Wait until each message has an acknowledgement."""
        for device in self._publishers.values():
            self._wait(device, self._sent)

    @staticmethod
    def _wait(device: Device, count: int) -> None:
        device.wait(f"{count} acknowledgements", lambda: len(device.answers) >= count)

    def faults(self) -> list[str]:
        """Read all messages, and describe what is wrong."""
        self.finish()
        return [
            f"{flow.name}: {fault}" for flow in self._publishers for fault in self._faults(flow)
        ]

    def _faults(self, flow: Flow) -> list[str]:
        publisher, subscriber = self._publishers[flow], self._subscribers[flow]
        refused = {
            code for code in publisher.answers.values() if code >= 0x80 and code != ALREADY_RELEASED
        }
        wanted = set(range(self._sent))
        if not flow.is_online:
            self._stack.enter_context(subscriber)
        if flow.retain:
            subscriber.subscribe(flow.pattern, flow.qos)
            with suppress(AssertionError):  # the result names the missing ones
                subscriber.wait(
                    "the retained messages", lambda: len(subscriber.messages) >= len(wanted)
                )
        else:
            assert publisher.publish(flow.topic, END, flow.qos) < 0x80
            subscriber.wait(
                "the last message",
                lambda: any(message.payload == END for message in subscriber.messages[-50:]),
            )
        counts = Counter(
            int(message.payload) for message in subscriber.messages[:] if message.payload != END
        )
        found = {
            "lost": sorted(wanted - counts.keys()),
            "doubled": [number for number, count in counts.items() if count > 1 and flow.qos == 2],
            "reason codes": sorted(refused),
            "sessions lost": [
                each.name
                for each in (publisher, subscriber)
                if not all(has for code, has in each.connects[1:] if not code)
            ],
        }
        return [f"{kind} {numbers}" for kind, numbers in found.items() if numbers]
