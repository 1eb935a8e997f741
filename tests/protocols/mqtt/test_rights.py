"""No client gets the rights or the secrets of another one, writes the headers of the broker, or harms a subscriber."""

import urllib.request

import pytest

from broker_node.protocols.mqtt.sessions.sessions import MqttSessions
from broker_node.protocols.mqtt.wire.codec import encode
from broker_node.protocols.mqtt.wire.messages import packet_of
from broker_node.protocols.mqtt.wire.packets import V5, Properties, Publish, Reason
from mq9.nats.frames import Publish as Message
from tests.conftest import MakeServer
from tests.protocols.mqtt.raw import Dial
from tests.protocols.mqtt.simulated import SimulatedDevice
from tests.support.later import BrokersWithUsers


def _create(scene: BrokersWithUsers, *names: str) -> None:
    for name in names:
        assert not scene.client("boss").command("MAILBOX.CREATE", {"name": name})["error"]


def _publish(
    scene: BrokersWithUsers, subject: bytes, reply: bytes = b"", lines: bytes = b""
) -> None:
    scene.host.broker.publisher.publish(
        scene.host.client(), Message(subject, reply, b"NATS/1.0\r\n%b\r\n" % lines, b"x"), True
    )


# --- Present rights -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("event", "count"), [("none", 1), ("connection", 0), ("day", 0)])
def test_stopped_will_waits_until_it_is_outdated(
    scene: BrokersWithUsers, event: str, count: int
) -> None:
    scene.grant("eve may publish gone")
    boss = SimulatedDevice(scene.host, user="boss")
    boss.subscribe("gone")
    device = SimulatedDevice(
        scene.host, user="eve", will=Publish("gone", b"x", 1), session_expiry_s=0
    )
    scene.grant()
    device.close()
    assert boss.drain() == []
    if event == "connection":
        assert SimulatedDevice(scene.host, user="eve").packets
    elif event == "day":
        scene.host.clock.advance(86_401)
        scene.host.loop.run()
    scene.grant("eve may publish gone")
    assert len(boss.drain()) == count


@pytest.mark.parametrize("pattern", ["hr", "$share/g/hr", "$mq9/hr", "$share/g/$mq9/hr"])
def test_filter_follows_its_grant(scene: BrokersWithUsers, pattern: str) -> None:
    scene.grant("eve may subscribe, receive hr")
    _create(scene, "hr")
    boss, device = SimulatedDevice(scene.host, user="boss"), SimulatedDevice(scene.host, user="eve")
    assert device.subscribe(pattern) == [1]
    for lines in ([], ["eve may subscribe, receive hr"]):
        scene.grant(*lines)
        assert scene.host.broker.access.policy is not None
        device.change_access(scene.host.broker.access.policy.text)
        boss.publish(pattern.removeprefix("$share/g/"))
        assert bool(device.drain()) == bool(lines)


def test_wills_of_one_user_leave_space_for_others(scene: BrokersWithUsers) -> None:
    shares = scene.brokers[-1].broker.parts[MqttSessions].host.filter_bytes
    shares.limit = 100_000
    will = Publish("gone", b"x" * 9000, properties=Properties(will_delay_s=5))
    refusals = []
    for number, user in enumerate(["eve"] * 10 + ["boss"]):
        device = SimulatedDevice(scene.host, str(number), user=user, will=will, session_expiry_s=5)
        refusals.append("too much room" in device.closed_for)
        device.close()
    assert refusals == [False] * 9 + [True, False]
    scene.host.advance(6)
    assert shares.used == 0


# --- Response topics ----------------------------------------------------------------------------------------------------


def test_response_topic_lends_no_rights(scene: BrokersWithUsers) -> None:
    scene.grant("eve may publish, send time", "eve may receive own")
    _create(scene, "time", "own")
    service, device = (
        SimulatedDevice(scene.host, user="boss"),
        SimulatedDevice(scene.host, user="eve"),
    )
    service.subscribe("time", "$mq9/time")
    for topic in ("time", "$mq9/time"):
        for response in (
            "$mq9/hr.in",
            "$mq9/hr/low",
            "$mq9/AI/MAILBOX/REMOVE/own",
            "$JS/API/STREAM/DELETE/S",
            "door/open",
        ):
            assert (
                device.publish(topic, retain=True, response_topic=response) == Reason.NOT_AUTHORIZED
            )
            will = Publish(topic, b"x", properties=Properties(response_topic=response))
            assert (
                "response topic"
                in SimulatedDevice(scene.host, "other", user="eve", will=will).closed_for
            )
        assert device.publish(topic, retain=True, response_topic="$mq9/own/urgent") == 0
    service.subscribe("time")  # for the retained message
    assert [each.properties.response_topic for each in service.take()] == ["$mq9/own/urgent"] * 3


def test_header_of_a_nats_client_is_no_response_topic(scene: BrokersWithUsers) -> None:
    scene.grant("eve may send time")
    _create(scene, "time")
    service, line = SimulatedDevice(scene.host, user="boss"), b"mqtt-response-topic: $mq9/hr.in\r\n"
    service.subscribe("time", "$share/live/time", "$mq9/time")
    _publish(scene, b"time", lines=line)
    scene.client().send_run("time", [(b"NATS/1.0\r\n%b\r\n" % line, b"x")])
    assert [each.properties.response_topic for each in service.take()] == [None] * 3


# --- Secrets ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("form", ["$mq9/{}", "$share/g/$mq9/{}/+"])
def test_resumed_session_shows_no_owner_token(scene: BrokersWithUsers, form: str) -> None:
    owner = scene.host.client()
    address = owner.command("MAILBOX.CREATE", {})["mail_address"]
    public, token = address.split("~")
    SimulatedDevice(scene.host).subscribe(form.format(address))
    owner.send(public, b"mail")
    resumed = SimulatedDevice(scene.host)
    scene.host.advance(1)
    assert token not in str(resumed.packets)
    assert [each.topic.split("/")[1] for each in resumed.take()] == [public]
    device = SimulatedDevice(scene.host)
    device.subscribe(form.format(address))
    assert [each.topic.split("/")[1] for each in device.take()] == [address]


@pytest.mark.slow
def test_monitoring_shows_no_key_of_a_session(start_server: MakeServer, dial: Dial) -> None:
    server = start_server(mqtt_port=0, monitor_port=0)
    dial(server).connect("visible")
    for _ in range(2):  # the log has a line for the takeover
        dial(server).connect("top-secret", session_expiry_s=60).subscribe(
            "_INBOX/top-secret", qos=1
        )
    shown = server.log
    for path in ("/connz?subs=1", "/subsz?subs=1", "/mailz", "/varz", "/metrics"):
        with urllib.request.urlopen(server.monitor_url + path) as page:  # noqa: S310  # the broker of this test
            shown += page.read().decode()
    assert ("visible" in shown, "top-secret" in shown) == (True, False)


# --- Odd messages -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("of_mailbox", [False, True])
@pytest.mark.parametrize(
    "line",
    [b'mqtt-user: [["mq9-from","x"],[" MQ9-To","x"]]', b"mq\xff9-from: x", b"mq9-fr\xffom: x"],
)
def test_no_property_imitates_a_header_of_the_broker(line: bytes, of_mailbox: bool) -> None:
    packet = packet_of("a", b"", b"NATS/1.0\r\n%b\r\n\r\n" % line, b"", 0, of_mailbox=of_mailbox)
    assert packet is not None
    assert packet.properties.user == ()


@pytest.mark.parametrize("qos", [0, 1])
def test_subscriber_copes_with_odd_messages(scene: BrokersWithUsers, qos: int) -> None:
    device = SimulatedDevice(scene.host)
    device.subscribe("#", qos=qos)
    for subject in (b"a\0b", b"a\rb", b"\xff", b"a.+", b"a" * 70_000):
        _publish(scene, subject)
    _publish(scene, b"large", lines=b"a: b\r\n" * 20_000)
    _publish(scene, b"pushed", b"$JS.ACK.S.c.1.1.1.1.0")
    _publish(scene, b"reply", b"a\0b")
    packets = device.take()
    assert [each.topic for each in packets] == ["large", "pushed", "reply"]
    assert packets[-1].properties.response_topic is None
    assert max(len(encode(each, V5)) for each in packets) < 10_000
