"""STREAM.SNAPSHOT and STREAM.RESTORE, as the NATS command line uses them."""

import json
from base64 import b64decode
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from broker_node.protocols.jetstream.snapshots.archive import (
    BEGINNING,
    UNACKED,
    Decoder,
    End,
    Record,
    SavedConsumer,
    SavedMessage,
    Start,
    encode,
)
from broker_node.protocols.jetstream.streams.host import StreamHost
from mq9.common.config.limits import STREAM_SNAPSHOT_IDLE_S
from tests.policy.samples import CARD
from tests.protocols.jetstream.brokers import Brokers
from tests.protocols.jetstream.clients import JsClient
from tests.protocols.jetstream.later_situations import user
from tests.protocols.jetstream.streams import create, put, short_iterations, stored
from tests.support.later import BrokersWithUsers, open_scene

SMALL = {"chunk_size": 1024, "window_size": 1024}


@pytest.fixture(params=["server", *(pytest.param(name, marks=pytest.mark.slow) for name in "ab")])
def scene(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[BrokersWithUsers]:
    with open_scene(
        request.param, **({"directory": tmp_path} if request.param == "server" else {})
    ) as scene:
        yield scene
        assert not any(each.broker.parts[StreamHost].batch_bytes.used for each in scene.brokers)


@pytest.fixture
def client(scene: BrokersWithUsers) -> JsClient:
    return JsClient(scene.host)


class Backup:
    def __init__(self, js: JsClient, **fields: object) -> None:
        self.js, self.reply = (
            js,
            js.api(
                "STREAM.SNAPSHOT.S", {"deliver_subject": "_INBOX.backup", "jsck": True, **fields}
            ),
        )
        self.chunks = js.listen("_INBOX.backup")

    def finish(self, status: str = "204") -> bytes:
        for chunk in self.chunks:
            if chunk.reply:
                self.js.post(chunk.reply)
                self.js.broker.loop.run()
        self.js.stop_listening("_INBOX.backup")
        assert self.chunks[-1].status.startswith(status)
        return b"".join(chunk.payload for chunk in self.chunks)

    def replace_stream(self) -> dict[str, Any]:
        archive = self.finish()
        self.js.api("STREAM.DELETE.S")
        reply = restore(self.js, archive, **self.reply["config"])
        assert reply["config"] == self.reply["config"], reply
        return reply


def restore(js: JsClient, archive: bytes, **config: object) -> dict[str, Any]:
    reply = first = js.api("STREAM.RESTORE.S", {"config": config, "state": {}})
    for chunk in (archive[:7], archive[7:], b""):
        if "error" not in reply:
            reply = js.put(first["deliver_subject"], chunk)
    return reply


def archive_of(*records: Record) -> bytes:
    return BEGINNING + encode([Start(1, []), *records, End(0, 0, 1 + len(records))])


def message(
    seq: int = 1, subject: bytes = b"S", header: bytes = b"", payload: bytes = b"", due_ms: int = 0
) -> SavedMessage:
    return SavedMessage(seq, 1, 0, subject, header, payload, due_ms)


@pytest.mark.parametrize("retention", ["limits", "interest", "workqueue"])
def test_messages_and_consumers_return(
    scene: BrokersWithUsers, client: JsClient, retention: str
) -> None:
    create(client, "S", retention=retention)
    client.api(
        "CONSUMER.CREATE.S.C",
        {"stream_name": "S", "config": {"durable_name": "C", "ack_policy": "explicit"}},
    )
    for number in range(5):
        client.put("S", b"m" * 900, {"Nats-Msg-Id": number})
    client.request(client.request("$JS.API.CONSUMER.MSG.NEXT.S.C", b"3")[1].reply)
    client.api("STREAM.MSG.DELETE.S", {"seq": 5})
    client.broker.advance(1)
    events, first = (
        client.listen("$JS.EVENT.ADVISORY.STREAM.>"),
        client.api("STREAM.MSG.GET.S", {"seq": 1}),
    )
    backup = Backup(client, **SMALL)
    assert len(backup.chunks) == 1
    assert backup.replace_stream()["state"] == backup.reply["state"]
    names = " ".join(each.subject.split(".")[4] for each in events)
    assert (
        names == "SNAPSHOT_CREATE SNAPSHOT_COMPLETE DELETED RESTORE_CREATE CREATED RESTORE_COMPLETE"
    )
    if len(scene.brokers) == 1:
        scene.host.restart()
    assert client.api("STREAM.MSG.GET.S", {"seq": 1}) == first
    assert client.put("S", b"", {"Nats-Msg-Id": 0})["duplicate"]
    put(client, "S")
    client.broker.advance(30)
    got = client.request("$JS.API.CONSUMER.MSG.NEXT.S.C", b"4")
    assert [each.reply.split(".")[4:6] for each in got] == [
        ["2", "1"],
        ["2", "3"],
        ["1", "4"],
        ["1", "6"],
    ]


def test_key_that_changes_during_the_snapshot_is_there(client: JsClient) -> None:
    create(client, "S", subjects=["s.*"], max_msgs_per_subject=1)
    for key in "abc":
        client.put(f"s.{key}", bytes(300_000))
    backup = Backup(client, window_size=1)
    put(client, "s.a", "s.c")
    backup.replace_stream()
    assert stored(client, "S") == [(2, "s.b"), (4, "s.a"), (5, "s.c")]


@pytest.mark.parametrize("config", [{"mirror": {"name": "O"}}, {"sources": [{"name": "O"}]}])
def test_copy_continues(client: JsClient, config: dict[str, object]) -> None:
    create(client, "O")
    create(client, "S", **config)
    put(client, "O")
    Backup(client).replace_stream()
    put(client, "O")
    assert stored(client, "S") == [(1, "O"), (2, "O")]


def test_schedules_times_to_live_and_seals_stay(client: JsClient) -> None:
    config = create(client, "S", subjects=["s.*"], allow_msg_schedules=True, allow_msg_ttl=True)[
        "config"
    ]
    client.put("s.plan", b"", {"Nats-Schedule": "@every 3s", "Nats-Schedule-Target": "s.run"})
    client.put("s.brief", b"", {"Nats-TTL": "2s"})
    Backup(client).replace_stream()
    client.broker.advance(4)
    assert stored(client, "S") == [(1, "s.plan"), (3, "s.run")]
    assert client.api("STREAM.UPDATE.S", config | {"sealed": True})["config"]["sealed"]
    Backup(client).replace_stream()


def test_wrong_archive_leaves_nothing(client: JsClient) -> None:
    good, config = archive_of(message()), b'{"name":"C","durable_name":"C"}'
    archives = {
        "only its own archives": BEGINNING[:10] + bytes(100),
        "incomplete": good[:-1],
        "checksum": good[:-1] + b"x",
        "order": good + encode([message(2)]),
        "message 1": archive_of(message(2), message(1)),
        "message 2": archive_of(message(2, b"a b")),
        "message 3": archive_of(message(3, header=b"no end")),
        "target": archive_of(message(due_ms=1)),
        "state of a consumer": archive_of(
            SavedConsumer(config, 1, 1, UNACKED.pack(1, 1, 1, float("nan")))
        ),
        "name of a consumer": archive_of(*[SavedConsumer(config, 0, 0, b"")] * 2),
    }
    for reason, archive in archives.items():
        assert reason in restore(client, archive, allow_msg_schedules=True)["error"]["description"]
        assert not client.api("STREAM.NAMES")["total"]
    assert restore(client, good)["state"]["messages"] == 1
    assert restore(client, good)["error"]["err_code"] == 10130


def test_archive_of_this_format_stays_readable() -> None:
    data = bytes.fromhex("ff06000053327354774f01110000e62f68dd6d71392073747265616d20310a")
    data += bytes.fromhex(
        "01260000dac60d9100000004930001900000000d9802010100c40153c400c40000000000059403000002"
    )
    decoder = Decoder()
    records = [each for byte in data for each in decoder.feed(bytes([byte])) if each is not None]
    assert records == [Start(1, []), message(), End(0, 0, 2)]


@pytest.mark.parametrize("event", ["silence", "move"])
def test_interrupted_restore_leaves_nothing(event: str) -> None:
    cluster = Brokers()
    js, name = cluster.clients["c"], cluster.name_at("a")
    to = js.api(f"STREAM.RESTORE.{name}", {"config": {}})["deliver_subject"]
    js.put(to, archive_of(message()))
    assert js.api(f"STREAM.INFO.{name}")["error"]["err_code"] == 10059
    if event == "move":
        cluster.relieve("a")
    else:
        js.broker.advance(STREAM_SNAPSHOT_IDLE_S)
    assert js.put(to)["error"]["err_code"] == 10062
    assert create(js, name)["state"]["messages"] == 0
    cluster.close()


def test_snapshot_ends_without_client_right_or_stream(scene: BrokersWithUsers) -> None:
    scene.grant("eve may receive $js.S")
    boss = user(scene, "boss")
    create(boss, "S")
    boss.put("S", bytes(5000))
    assert user(scene).api("STREAM.SNAPSHOT.S", {"deliver_subject": "to"})["error"]["code"] == 403
    backup = Backup(user(scene), **SMALL)
    scene.grant("eve may subscribe >")
    backup.finish("403")
    backup, seen = Backup(boss, **SMALL), (eve := user(scene)).listen("_INBOX.backup")
    boss.request(backup.chunks[0].reply)
    scene.host.advance(STREAM_SNAPSHOT_IDLE_S)
    backup.finish("408")
    assert (len(backup.chunks), [each.status[:3] for each in seen]) == (3, ["408"])
    eve.stop_listening("_INBOX.backup")
    backup = Backup(boss, **SMALL)
    boss.api("STREAM.DELETE.S")
    backup.finish("404")


def test_restore_is_no_way_around_a_guard(scene: BrokersWithUsers) -> None:
    scene.grant(
        "eve may manage, receive $js.S", "eve may publish, subscribe S", "check $js.S guard=shield"
    )
    refusal = restore(user(scene), archive_of(message()))["error"]
    assert "cannot wait for the guard" in refusal["description"]


def test_restore_waits_for_long_searches(scene: BrokersWithUsers) -> None:
    scene.grant(
        "eve may manage, receive $js.S", "eve may publish, subscribe S", "check $js.S card=reject"
    )
    eve, long = user(scene), b"word " * 14_000
    assert restore(eve, archive_of(message(payload=long + CARD.encode())))["error"]["code"] == 403
    records = [message(seq=seq, payload=each) for seq, each in enumerate((long, b"x", long), 1)]
    assert restore(eve, archive_of(*records))["state"]["messages"] == 3


def test_restore_needs_the_rights_for_its_content(scene: BrokersWithUsers) -> None:
    scene.grant(
        "eve may manage, receive $js.S", "eve may publish, subscribe S", "check $js.S card=reject"
    )
    eve, push = user(scene), json.dumps({"name": "C", "deliver_subject": "hr"}).encode()
    assert restore(eve, archive_of(), subjects=["hr"])["error"]["code"] == 403
    for record in (
        message(subject=b"hr"),
        message(payload=CARD.encode()),
        SavedConsumer(push, 0, 0, b""),
    ):
        assert restore(eve, archive_of(record))["error"]["code"] == 403
    restore(
        eve,
        archive_of(
            message(header=b"NATS/1.0 409\r\nmq9-from: boss\r\nNats-Marker-Reason: MaxAge\r\n\r\n")
        ),
    )
    assert (
        b64decode(eve.api("STREAM.MSG.GET.S", {"seq": 1})["message"]["hdrs"])
        == b"NATS/1.0\r\nKV-Operation: PURGE\r\n\r\n"
    )


@pytest.mark.slow
def test_both_yield(js: JsClient) -> None:
    archive = archive_of(*map(message, range(1, 6001)))
    with short_iterations(js):
        assert restore(js, archive)["state"]["messages"] == 6000
        assert len(Backup(js).finish()) > 6000
