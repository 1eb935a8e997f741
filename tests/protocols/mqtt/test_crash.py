"""kill -9 of a broker while paho clients publish: nothing with an acknowledgement is lost, and QoS 2 is not doubled."""

from contextlib import ExitStack

import pytest

import mq9
from tests.conftest import MakeServer
from tests.protocols.mqtt.load import MAILBOXES, Load


@pytest.mark.parametrize(
    "kills", [pytest.param(2, marks=pytest.mark.slow), pytest.param(9, marks=pytest.mark.long)]
)
def test_acknowledged_messages_survive_kills(start_server: MakeServer, kills: int) -> None:
    server = start_server(mqtt_port=0, embedding="none")
    with mq9.connect_sync(server.url) as client:
        for name in MAILBOXES:
            client.mailbox_create(name)
    with ExitStack() as stack:
        load = Load(stack, [server.mqtt_port])
        for _ in range(kills):
            load.begin(100)
            server.kill()
            server.start()
            load.finish()
        assert load.faults() == []
