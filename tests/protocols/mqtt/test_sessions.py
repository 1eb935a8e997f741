"""Sessions, their queues and their wills on one broker."""

from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from broker_node.protocols.mqtt.sessions.session_queue import parts_of
from broker_node.protocols.mqtt.sessions.sessions import MqttSessions, WantedSession
from broker_node.protocols.mqtt.wire.packets import Filter, Properties, Publish, Reason
from broker_node.storage.interface import Batch, Table
from broker_node.storage.memory_store import MemoryStore
from broker_node.storage.verify import verify_directory
from mq9.common.config.limits import MQTT_SESSION_EXPIRY_S_MAX
from mq9.errors import Mq9Error, error
from mq9.nats.frames import Publish as Message
from mq9.protocol.priority import NORMAL
from mq9.testing.broker import InProcessBroker, header_block
from tests.protocols.mqtt.devices import (
    DAY_S,
    Device,
    clean,
    client_of,
    copy,
    offline,
    packet,
    watch_wills,
    will_of,
)


class FillingStore(MemoryStore):
    """A store whose commits fail while `is_full` is set."""

    is_full = False

    def commit(self, batch: Batch) -> None:
        if self.is_full and batch:
            raise error("STORAGE_FULL")
        super().commit(batch)


@pytest.fixture
def store() -> FillingStore:
    return FillingStore()


@pytest.fixture
def broker(store: FillingStore) -> Iterator[InProcessBroker]:
    broker = InProcessBroker(
        store=store, embedding="none", max_mailbox_messages=100, max_mailbox_bytes=1 << 20
    )
    yield broker
    assert broker.broker.counters.errors == 0
    broker.close()


@pytest.fixture
def guarded(tmp_path: Path) -> Iterator[InProcessBroker]:
    grants = (
        "anyone may send, receive, manage, publish, subscribe >\nanyone may manage $mailboxes\n"
    )
    grants += "anyone may send, receive, manage $mqtt.>\nanyone may receive $js.>\nanyone may manage $mailboxes.>\n"
    (tmp_path / "access").write_text(
        grants + "limit small mailboxes=1 bytes=1MiB\nanyone never subscribe home.secret\n"
    )
    broker = InProcessBroker(embedding="none", access_file=str(tmp_path / "access"))
    yield broker
    broker.close()


def rows(broker: InProcessBroker) -> int:
    return len(broker.broker.store.keys(Table.MQTT_SESSION, b"", b"\xff" * 9, 1000))


def stats(broker: InProcessBroker) -> dict[str, int]:
    return broker.broker.parts[MqttSessions].stats()


def skip(broker: InProcessBroker, seconds: float) -> None:
    """Advance the clock without the ticks in between."""
    broker.clock.advance(seconds)
    broker.loop.run()


# --- Sessions -----------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_session_and_queue_survive_a_restart(tmp_path: Path) -> None:
    broker = InProcessBroker(tmp_path, embedding="none")
    device = Device(broker, "edge")
    assert not device.session.has_existed
    wanted = Filter("cmd/#", 2, subscription_id=7)
    assert device.call(partial(device.session.subscribe, [wanted])) == [None]
    device.session.received.add(5)
    device.session.released.add(6)
    assert device.call(device.session.save_packet_ids) == [None]
    assert clean(broker).publish(packet("cmd/a", b"low", "low")) == [None]
    broker.restart()
    assert clean(broker).publish(packet("cmd", b"stop", "critical")) == [None]
    device = Device(broker, "edge")
    session = device.session
    assert (session.has_existed, session.filters, session.received, session.released) == (
        True,
        {"cmd/#": wanted},
        {5},
        {6},
    )
    assert device.payloads() == [b"stop", b"low"]
    broker.close()
    assert verify_directory(tmp_path).ok


def test_clean_session_without_a_will_stores_nothing(broker: InProcessBroker) -> None:
    device = clean(broker)
    assert device.subscribe("a") == [None]
    assert (list(device.session.filters), device.session.is_persistent, rows(broker)) == (
        ["a"],
        False,
        0,
    )
    assert broker.broker.partition.count_mailboxes() == stats(broker)["filters"] == 0


@pytest.mark.parametrize("is_clean", [False, True])
@pytest.mark.parametrize("expiry_s", [0, 60])
def test_new_connection_takes_the_session(
    broker: InProcessBroker, is_clean: bool, expiry_s: int
) -> None:
    first = Device(broker, "edge", expiry_s=expiry_s)
    first.subscribe("a")
    second = Device(broker, "edge", is_clean=is_clean)
    assert (first.lost, second.lost) == ([Reason.SESSION_TAKEN_OVER], [])
    assert first.subscribe("b") != [None]
    first.close(expiry_s=0)
    is_kept = bool(expiry_s) and not is_clean
    assert (second.session.has_existed, list(second.session.filters)) == (is_kept, ["a"] * is_kept)
    clean(broker).publish(packet("a"))
    assert second.payloads() == [b"x"] * is_kept


def test_session_belongs_to_the_user(guarded: InProcessBroker) -> None:
    own = Device(guarded, "edge", user="alice")
    other = Device(guarded, "edge", user="mallory")
    assert (own.lost, other.session.has_existed) == ([], False)


def test_session_expires_only_while_offline(broker: InProcessBroker) -> None:
    device = Device(broker, "edge", expiry_s=10)
    device.subscribe("a")
    skip(broker, 100)
    device.close(expiry_s=20)
    skip(broker, 15)
    broker.restart()
    assert (stats(broker)["stored"], stats(broker)["offline"]) == (1, 1)
    skip(broker, 6)
    assert (
        rows(broker) == broker.broker.partition.count_mailboxes() == stats(broker)["filters"] == 0
    )
    assert broker.broker.parts[MqttSessions].host.filter_bytes.used == 0
    assert Device(broker, "edge", expiry_s=0xFFFFFFFF).session.expiry_s == MQTT_SESSION_EXPIRY_S_MAX


def test_session_continued_without_expiry_ends_with_it(broker: InProcessBroker) -> None:
    offline(broker, "edge", "a")
    clean(broker).publish(packet("a"))
    device = Device(broker, "edge", expiry_s=0)
    assert device.payloads() == [b"x"]
    device.close()
    assert rows(broker) == 0


def test_end_of_a_session_removes_its_groups(broker: InProcessBroker) -> None:
    agent = broker.client()
    agent.command("MAILBOX.CREATE", {"name": "box"})
    group = offline(broker, "edge", "$mq9/box").decode()
    agent.command("MSG.FETCH.box", {"group_name": group, "config": {"max_wait_ms": 0}})
    assert len(agent.command("MAILBOX.INFO.box")["groups"]) == 1
    skip(broker, DAY_S)
    assert agent.command("MAILBOX.INFO.box")["groups"] == []


def test_failed_commits_change_nothing(broker: InProcessBroker, store: FillingStore) -> None:
    device = Device(broker, "edge")
    device.subscribe("a")
    publisher = clean(broker)
    store.is_full = True
    results: list[Any] = [
        *device.subscribe("b"),
        *publisher.publish(packet("a")),
        *Device(broker, "edge", is_clean=True).opened,
    ]
    assert [failure.code for failure in results] == ["STORAGE_FULL"] * 3
    device.close()
    store.is_full = False
    broker.advance(2)
    assert stats(broker)["offline"] == 1
    assert publisher.publish(packet("a", b"later")) == publisher.publish(packet("b")) == [None]
    device = Device(broker, "edge")
    assert (list(device.session.filters), device.payloads()) == (["a"], [b"later"])


def test_filters_of_one_user_leave_space_for_others(guarded: InProcessBroker) -> None:
    guarded.broker.parts[MqttSessions].host.filter_bytes.limit = 10_000
    greedy = Device(guarded, "edge", user="mallory")
    assert greedy.subscribe("/" * 33) == [None]
    [failure] = greedy.subscribe("a/b")
    assert failure is not None
    assert (failure.code, greedy.lost, len(greedy.session.filters)) == ("LIMIT_EXCEEDED", [], 1)
    assert Device(guarded, "edge", user="alice").subscribe("a/b") == [None]


# --- Copies -------------------------------------------------------------------------------------------------------------


def test_one_copy_has_the_highest_qos_of_the_filters(broker: InProcessBroker) -> None:
    device = Device(broker, "edge")
    device.subscribe("a/+")
    device.subscribe("a/#", qos=2)
    device.subscribe("b", qos=0)
    device.subscribe("own", no_local=True)
    publisher = clean(broker)
    for topic, qos in [("a/v1.2", 2), ("a", 1), ("b", 1), ("own", 2)]:
        assert publisher.publish(Publish(topic, b"x", qos, packet_id=1)) == [None]
    device.publish(packet("own"))
    assert device.call(partial(device.session.unsubscribe, ["a/#"])) == [None]
    publisher.publish(packet("a"))
    headers = [each.message.header for each in device.fetch()]
    assert [parts_of(header)[:2] for header in headers] == [(2, b"a.v1//2"), (1, b"a"), (1, b"own")]


def test_wildcards_collect_no_replies_of_others(broker: InProcessBroker) -> None:
    offline(broker, "edge", "#", "+/x", "$SYS/named")
    counts = [
        copy(broker, Message(subject, b"", b"", b""))
        for subject in (b"_INBOX.x", b"$SYS.x", b"$SYS.named", b"a.x")
    ]
    assert counts == [0, 0, 1, 1]


def test_only_priority_and_ttl_control_a_queue(broker: InProcessBroker) -> None:
    offline(broker, "edge", "a")
    options = header_block(
        task="t1",
        key="k",
        delay=60,
        msg_id="1",
        storage="archive",
        max_deliver=1,
        priority="x",
        ttl="?",
    )
    for header in (
        options,
        options,
        header_block(ttl=5),
        b"NATS/1.0 503\r\nmqtt-copy: 2 forged\r\n\r\n",
    ):
        copy(broker, Message(b"a", b"_INBOX.r", header, b"x"))
    clean(broker).publish(
        Publish("a", b"expired", 1, packet_id=1, properties=Properties(message_expiry_s=5))
    )
    skip(broker, 6)
    found = Device(broker, "edge").fetch()
    assert [
        (each.tier, each.message.reply, parts_of(each.message.header)[1]) for each in found
    ] == [(NORMAL, b"_INBOX.r", b"a")] * 3
    assert (
        found[0].message.header
        == b"NATS/1.0\r\nmqtt-copy: 1 a\r\nmq9-priority: x\r\nmq9-ttl: ?\r\n\r\n"
    )


def test_full_queue_drops_oldest_of_lowest_priority(
    broker: InProcessBroker, caplog: pytest.LogCaptureFixture
) -> None:
    offline(broker, "forgotten", "a")
    publisher = clean(broker)
    publisher.publish(packet("a", b"stop", "critical"))
    publisher.publish(packet("a", b"old"))
    publisher.publish(packet("a", b"low", "low"))
    for number in range(100):
        assert publisher.publish(packet("a", b"%d" % number)) == [None]
        if number == 97:
            assert stats(broker)["dropped"] == 1
            broker.advance(1)
            assert "have dropped 1 messages" in caplog.text
    assert Device(broker, "forgotten").payloads() == [
        b"stop",
        *(b"%d" % number for number in range(1, 100)),
    ]


def test_burst_above_the_limit_leaves_the_newest(broker: InProcessBroker) -> None:
    offline(broker, "edge", "a")
    for number in range(2500):  # several batches
        copy(broker, Message(b"a", b"", b"", b"%d" % number))
    broker.loop.run()
    assert Device(broker, "edge").payloads() == [b"%d" % number for number in range(2400, 2500)]
    assert broker.broker.parts[MqttSessions].copies.waiting_bytes == 0


def test_full_queue_first_removes_acknowledged_ones(broker: InProcessBroker) -> None:
    device, publisher = Device(broker, "edge"), clean(broker)
    device.subscribe("a")
    publisher.publish(packet("a", b"low", "low"))
    for _ in range(250):
        publisher.publish(packet("a"))
        assert device.payloads(1) == [b"x"]
    assert (device.payloads(), stats(broker)["dropped"]) == ([b"low"], 0)


def test_queue_has_a_limit_of_bytes(broker: InProcessBroker) -> None:
    offline(broker, "edge", "a")
    for letter in b"abcde":
        assert clean(broker).publish(packet("a", bytes([letter]) * 400_000)) == [None]
    assert [payload[:1] for payload in Device(broker, "edge").payloads()] == [b"d", b"e"]


def test_repeated_qos_2_message_is_copied_once(broker: InProcessBroker) -> None:
    offline(broker, "edge", "a", qos=2)
    Device(broker, "sensor").publish(Publish("a", b"x", 2, packet_id=9))
    broker.restart()  # before `received` is stored
    sensor, again = Device(broker, "sensor"), Publish("a", b"x", 2, is_duplicate=True, packet_id=9)
    assert sensor.publish(again) == [None]
    edge = Device(broker, "edge")
    assert edge.payloads() == [b"x"]
    for change in (sensor.session.received.add, sensor.session.received.remove):
        change(9)
        sensor.call(sensor.session.save_packet_ids)
    broker.restart()
    # a new message with the same id, whose first attempt has not arrived
    Device(broker, "sensor").publish(again)
    assert Device(broker, "edge").payloads() == [b"x"]


# --- Access -------------------------------------------------------------------------------------------------------------


def test_queue_collects_only_what_its_user_may_read(guarded: InProcessBroker) -> None:
    offline(guarded, "edge", "home/#", user="alice")
    publisher = Device(guarded, "sensor", user="bob")
    for topic in ("home/secret", "home/door"):
        assert publisher.publish(packet(topic, topic.encode())) == [None]
    assert Device(guarded, "edge", user="alice").payloads() == [b"home/door"]


def test_sessions_count_for_the_quotas(guarded: InProcessBroker) -> None:
    offline(guarded, "edge", "a", user="small")
    [refusal] = Device(guarded, "second", user="small").opened
    assert isinstance(refusal, Mq9Error)
    assert refusal.code == "LIMIT_EXCEEDED"
    publisher = Device(guarded, "sensor", user="bob")
    for letter in b"abcdefgh":
        assert publisher.publish(packet("a", bytes([letter]) * 400_000)) == [None]
        guarded.advance(1)
    assert [payload[:1] for payload in Device(guarded, "edge", user="small").payloads()] == [
        b"f",
        b"g",
        b"h",
    ]


@pytest.mark.parametrize("has_grants", [False, True])
def test_no_command_reaches_a_queue(
    broker: InProcessBroker, guarded: InProcessBroker, has_grants: bool
) -> None:
    broker, user = (guarded, "alice") if has_grants else (broker, "")
    address = offline(broker, "edge", "a", user=user).decode()
    Device(broker, "sensor", user=user).publish(packet("a", b"secret"))
    client = client_of(broker, user)
    client.command("MAILBOX.CREATE", {"name": "box"})
    client.send("box", b"work")
    client.command("MSG.FETCH.box", {"group_name": "g"})
    commands: list[tuple[str, dict[str, Any]]] = [
        (f"{name}.{address}", {})
        for name in (
            "MSG.SEND",
            "MSG.FETCH",
            "MSG.QUERY",
            "MAILBOX.INFO",
            "MAILBOX.REMOVE",
            "MAILBOX.LIST",
        )
    ]
    commands += [
        (f"MSG.FETCH.{address}", {"group_name": address}),
        (f"MSG.ACK.{address}", {"group_name": address, "msg_id": 1}),
        (f"MSG.DELETE.{address}.1", {}),
        ("MAILBOX.CREATE", {"name": address, "public": True}),
        (
            "MSG.ACK.box",
            {"group_name": "g", "msg_id": 1, "sends": [{"to": address, "payload": "forged"}]},
        ),
    ]
    replies = [client.command(name, body) for name, body in commands]
    replies += client.send_run(address, [(b"", b"forged")] * 3)
    replies += client.send_mixed([("box", b"", b"x"), (address, b"", b"forged")])[1:]
    replies.append(client.send("box", b"forged", session=address))
    assert [reply for reply in replies if not reply.get("error")] == []
    client.subscribe(f"MAILBOX.MSG.{address}.>".encode())
    assert client.received == []
    assert Device(broker, "edge", user=user).payloads() == [b"secret"]


def test_operator_ends_a_session_by_its_mailbox_id(guarded: InProcessBroker) -> None:
    device = Device(guarded, "edge", user="alice")
    device.subscribe("a")
    queue = guarded.broker.partition.mailboxes.lookup_hidden(device.session.address)
    assert queue is not None
    assert client_of(guarded, "admin").command(f"MAILBOX.REMOVE.$mailboxes.{queue.id}") == {
        "error": ""
    }
    assert (len(device.lost), rows(guarded), stats(guarded)["filters"]) == (1, 0, 0)


# --- Wills --------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("keeps_will", [False, True])
def test_will_is_published_unless_the_client_cancels_it(
    broker: InProcessBroker, keeps_will: bool
) -> None:
    wills = watch_wills(broker)
    # the session ends before the delay
    clean(broker, "edge", will_of(delay_s=60)).close(keeps_will=keeps_will)
    assert (len(wills), rows(broker)) == (keeps_will, 0)


@pytest.mark.parametrize(
    ("action", "count"), [("none", 1), ("continue", 0), ("clean start", 1), ("restart", 1)]
)
def test_delayed_will(broker: InProcessBroker, action: str, count: int) -> None:
    wills = watch_wills(broker)
    Device(broker, "edge", will=will_of(delay_s=10)).close(keeps_will=True)
    skip(broker, 9)
    assert wills == []
    if action == "restart":
        broker.restart()
        wills = watch_wills(broker)
    elif action != "none":
        Device(broker, "edge", is_clean=action == "clean start")
        assert len(wills) == count
    skip(broker, 2)
    assert len(wills) == count


@pytest.mark.parametrize(("delay_s", "count"), [(0, 1), (10, 0)])
def test_takeover_publishes_a_will_without_delay(
    broker: InProcessBroker, delay_s: int, count: int
) -> None:
    wills, seen = watch_wills(broker), list[int]()
    Device(broker, "edge", will=will_of(delay_s))
    broker.broker.parts[MqttSessions].open(
        broker.client(),
        "",
        WantedSession("edge", False, 60, None),
        on_lost=print,
        done=lambda _: seen.append(len(wills)),
    )
    skip(broker, 0)
    skip(broker, 11)
    assert (seen, len(wills), rows(broker)) == ([count], count, 1)


def test_will_is_published_after_a_crash_of_the_broker(broker: InProcessBroker) -> None:
    offline(broker, "monitor", "status")
    clean(broker, "edge", Publish("status", b"gone", 1))
    broker.restart()
    broker.restart()
    assert Device(broker, "monitor").payloads() == [b"gone"]
