"""The queues of sessions in the report about waiting messages."""

from pathlib import Path

from broker_node.mailbox.reports.unread import ROUND_S, UNREAD_MS
from broker_node.protocols.mqtt.sessions.sessions import MqttSessions
from mq9.testing.broker import InProcessBroker
from tests.protocols.mqtt.devices import Device, clean, offline, packet


def test_queues_of_offline_devices_are_no_backlog(tmp_path: Path) -> None:
    """They would cause alerts, and KEDA would start workers for them. Only one of the two has a group."""
    broker = InProcessBroker(tmp_path, embedding="none", sync=False)
    offline(broker, "new", "news")
    reader = Device(broker, "reader")
    assert (reader.subscribe("news"), reader.fetch()) == ([None], [])
    reader.close()
    assert clean(broker).publish(packet("news")) == [None]
    broker.clock.advance(UNREAD_MS / 1000)
    for _ in range(3):
        broker.advance(ROUND_S)
    backlog = broker.broker.lag_reporter.report()
    assert broker.broker.parts[MqttSessions].stats()["copies"] == 2
    assert (backlog.unread, backlog.lag, backlog.oldest_ms, backlog.groups) == ({}, 0, 0, [])
    broker.close()
