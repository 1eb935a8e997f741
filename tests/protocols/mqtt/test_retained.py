"""Retained messages, and the grants for topics."""

import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import pytest

from broker_node.access.rules.identities import new_api_key
from broker_node.protocols.mqtt.wire.packets import (
    V3,
    Ack,
    Filter,
    Publish,
    Reason,
    SubAck,
    Subscribe,
)
from tests.conftest import MakeServer
from tests.policy.samples import CARD
from tests.protocols.mqtt.raw import Dial, RawDevice
from tests.support.server import ServerProcess


def retain_all(device: RawDevice, topics: list[str], payload: bytes) -> None:
    device.send(
        *(
            Publish(topic, payload, 1, retain=True, packet_id=number)
            for number, topic in enumerate(topics, 1)
        )
    )
    assert not any(device.next_of(Ack).reason for _ in topics)


def retained(device: RawDevice, pattern: str, last: str, **options: Any) -> list[Publish]:
    """The messages for a new filter with few of them. `last` is another topic with a retained message."""
    device.subscribe(pattern, **options)
    device.subscribe(last)
    found = []
    while (message := device.message()).topic != last:
        found.append(message)
    return found


def test_the_newest_message_is_retained(
    shared_mqtt: ServerProcess, dial: Dial, own_name: str
) -> None:
    device, last = dial(shared_mqtt).connect(), f"end/{own_name}"
    for topic, payload in (
        ("", b"old"),
        ("", b"new"),
        ("/a", b"a"),
        ("/b", b"b"),
        ("/b", b""),
        ("x", b"other"),
    ):
        device.publish(own_name + topic, payload, retain=True, user=(("k", "v"),))
    device.publish(last, b".", retain=True)
    found = retained(device, f"{own_name}/#", last, qos=2, subscription_id=4)
    assert [(each.payload, each.qos, each.retain) for each in found] == [
        (b"new", 1, True),
        (b"a", 1, True),
    ]
    assert (found[0].properties.user, found[0].properties.subscription_ids) == ((("k", "v"),), (4,))
    counts = [
        len(retained(device, f"{own_name}/+", last, retain_handling=handling))
        for handling in (1, 1, 0, 2)
    ]
    assert counts == [1, 0, 1, 0]


@pytest.mark.parametrize("as_published", [False, True])
def test_the_flag_of_a_live_message(
    shared_mqtt: ServerProcess, dial: Dial, own_name: str, as_published: bool
) -> None:
    device = dial(shared_mqtt).connect()
    device.subscribe(own_name, retain_as_published=as_published)
    device.publish(own_name, b"x", retain=True)
    assert device.message().retain is as_published


@pytest.mark.slow
def test_thousands_arrive_under_one_wildcard(
    shared_mqtt: ServerProcess, dial: Dial, own_name: str
) -> None:
    """As Home Assistant starts: configurations under a wildcard, and then one filter for each state."""
    states = [f"{own_name}/state/{number:04}" for number in range(1200)]
    configs = [f"{own_name}/{number:04}/config" for number in range(1200)]
    retain_all(dial(shared_mqtt).connect(), configs + states, b"x" * 1500)
    home = dial(shared_mqtt).connect(version=V3)
    home.subscribe(f"{own_name}/+/config")
    assert [home.message().topic for _ in configs] == configs
    home.send(
        *(
            Subscribe(1 + start, [Filter(topic) for topic in states[start : start + 400]])
            for start in (0, 400, 800)
        )
    )
    assert [home.next_of(SubAck).results for _ in range(3)] == [[0] * 400] * 3
    assert [home.message().topic for _ in states] == states


def test_an_old_state_never_follows_a_new_one(
    shared_mqtt: ServerProcess, dial: Dial, own_name: str
) -> None:
    device = dial(shared_mqtt).connect()
    retain_all(device, [f"{own_name}/a", f"{own_name}/z"], b"old")
    change = Publish(f"{own_name}/a", b"new", retain=True)
    device.send(
        Publish(f"end/{own_name}", b".", retain=True),
        Subscribe(1, [Filter(f"{own_name}/+")]),
        change,
    )
    states: dict[str, bytes] = {}
    while len(states) < 2 or states[change.topic] == b"old":
        message = device.message()
        states[message.topic] = message.payload
    assert b"old" not in [each.payload for each in retained(device, "none", f"end/{own_name}")]


# --- With access control ------------------------------------------------------------------------------------------------

KEYS: Final = {name: new_api_key(name) for name in ("anna", "ben", "eve")}
LINES: Final = [
    *(line for _, line in KEYS.values()),
    "anna may publish, subscribe >",
    "ben may publish, subscribe home.>",
    "ben never publish, subscribe home.secret",
    "eve may send, receive, manage $js.>",
    "eve may send, receive, manage >",
    "limit ben bytes=10KiB",
    "check $js.$mqtt card=reject",
]


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ServerProcess]:
    directory = tmp_path_factory.mktemp("retained")
    (directory / "access").write_text("\n".join([*LINES, "ben may subscribe, publish garden.>"]))
    server = ServerProcess(
        directory,
        mqtt_port=0,
        access_file=str(directory / "access"),
        audit_retention_s=3600,
        mqtt_max_keep_alive_s=600,
    ).start()
    with RawDevice(server.mqtt_port) as anna:
        retain_all(
            log_in(anna, "anna"), ["home/secret", "home/open", "home/end/x", "_INBOX/x"], b"hello"
        )
    yield server
    server.close_clients()
    assert server.stop() == 0
    server.check_log()


def log_in(device: RawDevice, user: str, client_id: str = "", **values: Any) -> RawDevice:
    return device.connect(client_id, user="token", password=KEYS[user][0].encode(), **values)


def reason_of(reply: Ack | None) -> int:
    assert reply is not None
    return reply.reason


def test_grants_apply_to_each_topic(site: ServerProcess, dial: Dial) -> None:
    anna, ben = log_in(dial(site), "anna"), log_in(dial(site), "ben")
    assert ben.subscribe("#", "home/secret", "$share/g/office/+") == [Reason.NOT_AUTHORIZED] * 3
    assert retained(ben, "_INBOX/#", "home/end/x") == retained(anna, "+/x", "home/end/x") == []
    assert [each.topic for each in retained(ben, "home/+", "home/end/x")] == ["home/open"]
    assert reason_of(ben.publish("home/secret", retain=True)) == Reason.NOT_AUTHORIZED
    assert len(retained(anna, "home/secret", "home/end/x")) == 1
    anna.publish("home/secret", b"live")
    assert ben.flush() == []
    assert (
        log_in(dial(site), "ben", will=Publish("home/secret", b"")).connack.reason
        == Reason.NOT_AUTHORIZED
    )


def test_a_removed_grant_ends_messages_and_will(site: ServerProcess, dial: Dial) -> None:
    anna, ben = (
        log_in(dial(site), "anna"),
        log_in(dial(site), "ben", "live", will=Publish("garden/will", b"gone")),
    )
    away = log_in(dial(site), "ben", "away", session_expiry_s=60)
    assert ben.subscribe("garden/#") == [0]
    away.subscribe("garden/#", "home/after/+", qos=1)
    away.disconnect()
    anna.publish("garden/a", b"queued")
    anna.subscribe("garden/will")
    Path(site.values["access_file"]).write_text("\n".join(LINES))
    site.process.signal(signal.SIGHUP)
    while not reason_of(ben.publish("garden/probe")):
        pass  # until the broker has read the file
    ben.flush()
    anna.publish("garden/a", b"live")
    assert ben.flush() == []
    anna.publish("home/after/x", b"permitted")
    assert log_in(dial(site), "ben", "away", is_clean=False).message().payload == b"permitted"
    log_in(dial(site), "ben", "live")
    assert anna.flush() == []


def test_the_stream_is_no_way_around_the_grants(site: ServerProcess) -> None:
    eve = site.raw(auth_token=KEYS["eve"][0])
    for command in (b"MSG.QUERY", b"MSG.FETCH", b"MAILBOX.INFO", b"MAILBOX.REMOVE", b"WEBHOOK.SET"):
        reply = eve.call(
            b"$mq9.AI.%b.$js.$mqtt" % command,
            {"url": "http://127.0.0.1:9"} if b"HOOK" in command else {},
        )
        assert reply["code"] in {"MAILBOX_NOT_FOUND", "FORBIDDEN"}, command
    for request in (
        b"STREAM.INFO",
        b"STREAM.PURGE",
        b"STREAM.DELETE",
        b"STREAM.CREATE",
        b"STREAM.MSG.GET",
        b"CONSUMER.CREATE",
    ):
        assert eve.call(b"$JS.API.%b.$mqtt" % request, {})["error"]["code"] == 403, request
    assert (
        eve.call(b"$JS.API.STREAM.CREATE.copy", {"mirror": {"name": "$mqtt"}})["error"]["code"]
        == 403
    )
    assert eve.call(b"$JS.API.STREAM.NAMES")["streams"] is None
    eve.call(b"$mq9.AI.MAILBOX.CREATE", {"name": "box"})
    options = {"mq9-session": "$js.$mqtt", "mq9-context": "4096"}
    assert eve.call(b"$mq9.AI.MSG.SEND.box", b"hello", headers=options)["error"]
    eve.sub(b"$mq9.AI.MAILBOX.MSG.$js.$mqtt.*")
    eve.call(b"$mq9.AI.MSG.SEND.box", b"a commit")
    assert not any(b"hello" in frame.payload for frame in eve.flush())


def test_the_broker_can_shorten_the_keep_alive(site: ServerProcess, dial: Dial) -> None:
    replies = [log_in(dial(site), "anna", keep_alive_s=asked).connack for asked in (0, 600, 601)]
    assert [reply.properties.server_keep_alive_s for reply in replies] == [600, None, 600]


def test_the_content_policy_applies(site: ServerProcess, dial: Dial) -> None:
    anna = log_in(dial(site), "anna")
    assert (
        reason_of(anna.publish("office/card", f"card {CARD}".encode(), retain=True))
        == Reason.NOT_AUTHORIZED
    )
    assert retained(anna, "office/card", "home/end/x") == []


@pytest.mark.slow
def test_the_quota_of_a_user_survives_a_crash(site: ServerProcess, dial: Dial) -> None:
    ben = log_in(dial(site), "ben")
    topics = ["home/large/1", "home/large/2", "home/large/1"]
    assert [reason_of(ben.publish(topic, bytes(6000), retain=True)) for topic in topics] == [
        0,
        Reason.QUOTA_EXCEEDED,
        0,
    ]
    site.kill()
    ben = log_in(dial(site.start()), "ben")
    assert reason_of(ben.publish(topics[1], bytes(6000), retain=True)) == Reason.QUOTA_EXCEEDED
    assert (
        reason_of(log_in(dial(site), "anna").publish("office/large", bytes(60_000), retain=True))
        == 0
    )
    assert [each.topic for each in retained(ben, "home/large/+", "home/end/x")] == topics[:1]
    ben.publish(topics[0], b"", retain=True)
    assert reason_of(ben.publish(topics[1], bytes(6000), retain=True)) == 0


@pytest.mark.slow
def test_a_purge_frees_the_quota(start_server: MakeServer, tmp_path: Path, dial: Dial) -> None:
    """As `mq9 tenant rm` does it."""
    (tmp_path / "access").write_text("\n".join([*LINES, "eve may publish home.>"]))
    server = start_server(mqtt_port=0, access_file=str(tmp_path / "access"))
    ben, eve = log_in(dial(server), "ben"), server.raw(auth_token=KEYS["eve"][0])
    for number in range(2):  # first all messages of the stream, then a part
        assert reason_of(ben.publish(f"home/{number}", bytes(6000), retain=True)) == 0
        assert eve.call(b"$JS.API.STREAM.PURGE.$mqtt", {"filter": "home.>"})["purged"] == 1
        retain_all(log_in(dial(server), "anna"), ["office/x"], b"stays")
    assert eve.call(b"$JS.API.STREAM.PURGE.$mqtt", {"filter": "office.>"})["error"]["code"] == 403
