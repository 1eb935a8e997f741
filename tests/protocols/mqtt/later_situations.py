"""The queues and the wills of MQTT sessions, for tests/access/test_later.py."""

import itertools

from broker_node.protocols.mqtt.sessions.session_queue import COLLECTING
from broker_node.protocols.mqtt.sessions.session_wills import WILL
from broker_node.protocols.mqtt.sessions.sessions import MqttSessions
from broker_node.protocols.mqtt.wire.packets import Properties, Publish
from tests.protocols.mqtt.simulated import SimulatedDevice
from tests.support.later import BrokersWithUsers, Running, Situation


def _mqtt_queue(scene: BrokersWithUsers) -> Running:
    def visit(*patterns: str) -> object:
        device = SimulatedDevice(scene.host, user="eve")
        try:
            assert not patterns or device.subscribe(*patterns) == [1]
        finally:
            device.close()
        return device.packets[0]

    def copies() -> int:
        return sum(each.broker.parts[MqttSessions].host.copies for each in scene.brokers)

    def acts() -> bool:
        before = copies()
        assert boss.publish("hr/pay") == 0
        return copies() > before

    visit("hr/#")
    boss = SimulatedDevice(scene.host, user="boss")
    scene.exits.callback(boss.close)
    return Running(acts, visit)


def _wills(scene: BrokersWithUsers, topic: str, delay_s: int) -> Running:
    """Each call of `acts` breaks the connection of another device."""
    will, numbers = (
        Publish(topic, b"gone", 1, True, properties=Properties(will_delay_s=delay_s)),
        itertools.count(),
    )

    def connect() -> SimulatedDevice:
        device = SimulatedDevice(scene.host, f"device{next(numbers)}", user="eve", will=will)
        scene.exits.callback(device.close)
        return device

    def acts() -> bool:
        devices.pop().close()
        scene.host.loop.run()
        scene.host.advance(delay_s)
        return bool(boss.drain())

    def shown() -> object:
        """A removed user cannot connect, so only the operator reads its reason."""
        partitions = [
            partition for each in scene.brokers for partition in each.broker.cluster.partitions()
        ]
        return connect().closed_for or [
            stop.reason for each in partitions for stop in each.mailboxes.stops
        ]

    scene.client("boss").command("MAILBOX.CREATE", {"name": "hr.in"})
    devices = [connect() for _ in range(5)]
    assert not devices[0].closed_for
    boss = SimulatedDevice(scene.host, user="boss")
    scene.exits.callback(boss.close)
    assert boss.subscribe(topic) == [1]
    return Running(acts, shown)


def _delayed_will(scene: BrokersWithUsers) -> Running:
    return _wills(scene, "hr/gone", 1)


def _will_to_mailbox(scene: BrokersWithUsers) -> Running:
    return _wills(scene, "$mq9/hr.in", 0)


SITUATIONS = [
    Situation(COLLECTING, _mqtt_queue, ("subscribe hr.>",)),
    Situation(WILL, _delayed_will, ("publish hr.gone",)),
    Situation(WILL, _will_to_mailbox, ("send hr.in",)),
]
