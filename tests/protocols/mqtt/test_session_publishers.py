"""Each way on which a NATS client publishes reaches the queue of a persistent session."""

import pytest

from tests.protocols.mqtt.raw import Dial
from tests.support.raw import publication
from tests.support.server import ServerProcess


@pytest.mark.parametrize("way", ["core", "subscriber", "stream", "republish"])
def test_offline_device_gets_messages_of_nats_clients(
    shared_mqtt: ServerProcess, dial: Dial, own_name: str, way: str
) -> None:
    device = dial(shared_mqtt).connect(own_name, is_clean=False, session_expiry_s=600)
    assert device.subscribe(f"{own_name}/+", qos=2) == [2]
    device.disconnect()
    agent, prefix = shared_mqtt.raw(), f"in.{own_name}" if way == "republish" else own_name
    if way == "subscriber":  # then consecutive messages are a run
        agent.sub(b"%b.*" % prefix.encode())
    elif way != "core":
        config = (
            {"republish": {"src": f"{prefix}.*", "dest": own_name + ".{{wildcard(1)}}"}}
            if way == "republish"
            else {}
        )
        body = {"name": own_name, "subjects": [f"{prefix}.*"], **config}
        assert "error" not in agent.call(b"$JS.API.STREAM.CREATE." + own_name.encode(), body)
    sent = [(level, b"%d" % number) for number, level in enumerate("aaaabcbc")]
    agent.send(
        b"".join(publication(f"{prefix}.{level}".encode(), payload) for level, payload in sent)
    )
    agent.flush()
    device = dial(shared_mqtt).connect(own_name, is_clean=False, session_expiry_s=0)
    received = [device.message() for _ in sent]
    assert [(each.topic, each.payload, each.qos) for each in received] == [
        (f"{own_name}/{at}", text, 1) for at, text in sent
    ]
