"""Every kind of subscriber gets the messages of every kind of publisher, while all the other kinds subscribe too."""

from collections.abc import Callable

import pytest

from tests.support.extensions import needs
from tests.support.later import BrokersWithUsers

pytestmark = needs("protocols.mqtt")

SUBJECT = "news.x"
Received = Callable[[], list[bytes]]


def _device(
    scene: BrokersWithUsers, name: str, *, is_far: bool = False, is_persistent: bool = False
):
    from tests.protocols.mqtt.simulated import SimulatedDevice  # noqa: PLC0415  # a broker can be without MQTT

    device = SimulatedDevice(
        scene.brokers[-is_far], name, is_clean=True, session_expiry_s=60 * is_persistent
    )
    scene.exits.callback(device.close)
    return device


def _subscribers(scene: BrokersWithUsers, subject: str) -> dict[str, Received]:
    """On each broker."""
    found: dict[str, Received] = {}
    topic = subject.replace(".", "/").replace(">", "#")
    for is_far in (False, True):
        for queue in ("", f"group{is_far}"):
            client = scene.connect(is_far=is_far)
            client.subscribe(subject, queue)
            found[f"NATS {queue} {is_far}"] = lambda client=client: [
                each.payload for each in client.take()
            ]
        for name, pattern, qos in (
            ("live", topic, 0),
            ("shared", f"$share/g{is_far}/{topic}", 1),
            ("session", topic, 1),
        ):
            device = _device(
                scene, f"{name}{is_far}", is_far=is_far, is_persistent=name == "session"
            )
            assert device.subscribe(pattern, qos=qos) == [qos]
            found[f"MQTT {name} {is_far}"] = device.drain
    return found


def _api(scene: BrokersWithUsers, call: str, body: object) -> None:
    assert "error" not in scene.connect().request(f"$JS.API.{call}", body)


def _stream(scene: BrokersWithUsers, **config: object) -> None:
    _api(scene, "STREAM.CREATE.S", {"subjects": ["in.x"], **config})
    scene.connect().publish("in.x", b"hello", times=2)


def _nats(scene: BrokersWithUsers) -> None:
    for _ in range(2):
        scene.connect().publish(SUBJECT, b"hello", "_INBOX.x", b"NATS/1.0\r\na: b\r\n\r\n")


def _nats_run(scene: BrokersWithUsers) -> None:
    scene.connect().publish(SUBJECT, b"hello", times=2)


def _mqtt(scene: BrokersWithUsers) -> None:
    from broker_node.protocols.mqtt.wire.packets import Publish  # noqa: PLC0415  # as above

    _device(scene, "sender").conversation.on_publications(
        [Publish("news/x", b"hello", qos, packet_id=qos) for qos in (0, 1)]
    )


def _republishing(scene: BrokersWithUsers) -> None:
    _stream(scene, republish={"src": "in.x", "dest": SUBJECT})


def _push_consumer(scene: BrokersWithUsers) -> None:
    _stream(scene)
    _api(
        scene,
        "CONSUMER.CREATE.S.c",
        {"stream_name": "S", "config": {"durable_name": "c", "deliver_subject": SUBJECT}},
    )


def _pull_consumer(scene: BrokersWithUsers) -> None:
    _stream(scene)
    _api(
        scene,
        "CONSUMER.CREATE.S.c",
        {"stream_name": "S", "config": {"durable_name": "c", "ack_policy": "explicit"}},
    )
    scene.connect().publish("$JS.API.CONSUMER.MSG.NEXT.S.c", {"batch": 2}, SUBJECT)


@pytest.mark.parametrize(
    "publish", [_nats, _nats_run, _mqtt, _republishing, _push_consumer, _pull_consumer]
)
def test_all_subscribers_get_the_messages(
    scene: BrokersWithUsers, publish: Callable[[BrokersWithUsers], None]
) -> None:
    subscribers = _subscribers(scene, SUBJECT)
    publish(scene)
    scene.host.advance(1)
    assert {name: received() for name, received in subscribers.items()} == {
        name: [b"hello"] * 2 for name in subscribers
    }


def test_all_subscribers_get_an_advisory(scene: BrokersWithUsers) -> None:
    subscribers = _subscribers(scene, "$JS.EVENT.ADVISORY.STREAM.CREATED.>")
    _stream(scene)
    scene.host.advance(1)
    assert {name: len(received()) for name, received in subscribers.items()} == dict.fromkeys(
        subscribers, 1
    )
