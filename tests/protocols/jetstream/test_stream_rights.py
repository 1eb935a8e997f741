"""Streams of several users: stopped streams, rollups, the headers of the broker, shares, and the operator."""

from base64 import b64decode
from collections.abc import Iterator
from pathlib import Path

import pytest

from broker_node.access.rules.policy import OPERATOR
from broker_node.protocols.jetstream.api.entrance import StreamEntrance
from broker_node.protocols.jetstream.streams.directory import Directory
from broker_node.protocols.jetstream.streams.host import StreamHost
from broker_node.pubsub.publisher import PublishOptions
from mq9.nats.frames import Publish
from tests.cli.conftest import Cli
from tests.protocols.jetstream.brokers import Brokers
from tests.protocols.jetstream.clients import JsClient
from tests.protocols.jetstream.later_situations import user
from tests.protocols.jetstream.streams import create, put, stored
from tests.support.later import BrokersWithUsers, open_scene
from tests.support.raw import RawClient
from tests.support.server import HOST, ServerProcess

OWN = "eve may manage, receive $js.S", "eve may publish, subscribe s.>"
BATCHES = {"allow_atomic": True, "allow_batched": True}


@pytest.fixture(params=["server", *(pytest.param(name, marks=pytest.mark.slow) for name in "ab")])
def scene(request: pytest.FixtureRequest) -> Iterator[BrokersWithUsers]:
    with open_scene(request.param) as scene:
        scene.grant(*OWN, "eve may publish $KV.b.>")
        yield scene


def publish_on_each_way(
    js: JsClient, subject: str, lines: bytes = b"", status: bytes = b""
) -> None:
    """Six messages: alone, in a run, in both kinds of batches, and as MQTT publishes."""
    entrance = js.broker.broker.parts[StreamEntrance]

    def message(reply: bytes = b"", more: bytes = b"") -> Publish:
        return Publish(
            subject.encode(), reply, b"NATS/1.0%b\r\n%b%b\r\n" % (status, lines, more), b"m"
        )

    entrance.take(js, message())
    entrance.take_burst(js, [message(), message()])
    entrance.take(
        js, message(more=b"Nats-Batch-Id: b\r\nNats-Batch-Sequence: 1\r\nNats-Batch-Commit: 1\r\n")
    )
    entrance.take(js, message(b"_INBOX.b.10.ok.1.2.$FI"))
    entrance.store(js, message(), PublishOptions(), None)
    js.broker.loop.run()


def header_of(js: JsClient, stream: str, seq: int) -> bytes:
    return b64decode(js.api(f"STREAM.MSG.GET.{stream}", {"seq": seq})["message"].get("hdrs", ""))


def test_a_stream_leaves_out_a_lost_subject(scene: BrokersWithUsers) -> None:
    create(user(scene), "S", subjects=["s.>"], **BATCHES)
    scene.grant(*OWN, "eve never subscribe s.pay")
    boss = user(scene, "boss")
    publish_on_each_way(boss, "s.pay")
    publish_on_each_way(boss, "s.news")
    assert [subject for _, subject in stored(boss, "S")] == ["s.news"] * 6
    assert boss.put("s.pay") == {"status": "503"}
    service = boss.listen("s.pay")
    assert (boss.request("s.pay"), len(service)) == ([], 1)
    boss.api("STREAM.UPDATE.S", {"subjects": ["s.>"]})
    assert boss.put("s.pay")["seq"] == 7
    assert "stopped" not in boss.api("STREAM.INFO.S")


def test_a_stream_stays_stopped_after_a_move() -> None:
    cluster = Brokers()
    scene = BrokersWithUsers(*cluster.brokers.values())
    scene.grant(*OWN)
    create(user(scene), "S", subjects=["s.>"])
    scene.grant(*OWN, has_eve=False)
    for node in "bc":
        cluster.move(cluster.slot("$js.S"), node)
        cluster.advance(1)
        assert user(scene, "boss").put("s.x") == {"status": "503"}
    scene.grant(*OWN)
    assert user(scene, "boss").put("s.x")["seq"] == 1
    cluster.close()


def test_a_bucket_outlives_its_creator(scene: BrokersWithUsers) -> None:
    scene.grant("eve may manage $js.KV_b")
    create(user(scene), "KV_b", subjects=["$KV.b.>"])
    scene.grant(has_eve=False)
    assert user(scene, "boss").put("$KV.b.key")["seq"] == 1


@pytest.mark.parametrize("lost", ["publish", "subscribe"])
def test_an_atomic_batch_needs_the_rights_at_its_end(scene: BrokersWithUsers, lost: str) -> None:
    create(user(scene), "S", subjects=["s.>"], **BATCHES)
    user(scene).put("s.a", b"", {"Nats-Batch-Id": "b", "Nats-Batch-Sequence": 1})
    scene.grant(*OWN, f"eve never {lost} s.a")
    assert "error" in user(scene).put(
        "s.b", b"", {"Nats-Batch-Id": "b", "Nats-Batch-Sequence": 2, "Nats-Batch-Commit": 1}
    )


def test_a_writer_of_keys_cannot_empty_the_bucket(scene: BrokersWithUsers) -> None:
    eve, boss = user(scene), user(scene, "boss")
    create(boss, "KV_b", subjects=["$KV.b.>"], allow_msg_schedules=True, **BATCHES)
    put(boss, "$KV.b.other", "$KV.b.own")
    publish_on_each_way(eve, "$KV.b.own", b"Nats-Rollup: ALL\r\n")
    publish_on_each_way(eve, "$KV.b.*", b"Nats-Rollup: sub\r\n")
    publish_on_each_way(
        eve, "$KV.b.>", b"Nats-Schedule: @every 1h\r\nNats-Schedule-Target: $KV.b.own\r\n"
    )
    eve.put("$KV.b.own", b"", {"Nats-Rollup": "sub", "KV-Operation": "PURGE"})
    assert stored(boss, "KV_b") == [(1, "$KV.b.other"), (3, "$KV.b.own")]
    boss.put("$KV.b.last", b"", {"Nats-Rollup": "all"})
    assert stored(boss, "KV_b") == [(4, "$KV.b.last")]


@pytest.mark.parametrize("way", ["republish", "source"])
def test_a_rollup_does_not_empty_the_next_stream(scene: BrokersWithUsers, way: str) -> None:
    eve, boss = user(scene), user(scene, "boss")
    republish = {"src": "s.>", "dest": "$KV.b.>"} if way == "republish" else None
    create(eve, "S", subjects=["s.>"], allow_rollup_hdrs=True, republish=republish)
    create(
        boss,
        "KV_b",
        subjects=["$KV.b.>"],
        allow_rollup_hdrs=True,
        sources=[{"name": "S"}] * (way == "source"),
    )
    create(boss, "M", mirror={"name": "KV_b"}, allow_rollup_hdrs=True)
    put(boss, "$KV.b.other")
    eve.put("s.own", b"", {"Nats-Rollup": "all"})
    eve.put("s.*", b"", {"Nats-Rollup": "sub"})
    assert len(stored(boss, "KV_b")) == len(stored(boss, "M")) == 3
    assert b"\r\nNats-Stream" in header_of(boss, "KV_b", 2)


def test_a_publisher_writes_no_header_of_the_broker(scene: BrokersWithUsers) -> None:
    eve = user(scene)
    create(eve, "S", subjects=["s.>"], **BATCHES)
    for name in (
        b"Nats-Marker-Reason",
        b"nats-pin-id",
        b" Nats-Last-Consumer ",
        b"Nats-Scheduler",
        b"nats-scheduler",
    ):
        publish_on_each_way(eve, "s.x", name + b": forged\r\n")
    publish_on_each_way(eve, "s.x", status=b" 409 forged")
    assert [b"forged" in header_of(eve, "S", seq) for seq, _ in stored(eve, "S")] == [False] * 24


@pytest.mark.parametrize(
    "name",
    [b"Nats-Sequence", b"nats-stream", b" Nats-Subject ", b"Nats-Time-Stamp", b"Nats-Msg-Size"],
)
def test_a_publisher_keeps_the_place_of_a_copy(js: JsClient, name: bytes) -> None:
    """Where the broker writes such a header, a client finds only that of the broker."""
    create(
        js,
        "S",
        subjects=["s.>"],
        republish={"src": "s.>", "dest": "t.>", "headers_only": True},
        **BATCHES,
    )
    create(js, "T", subjects=["t.>"])
    publish_on_each_way(js, "s.x", name + b": own\r\n")
    assert [name + b": own" in header_of(js, "S", seq) for seq, _ in stored(js, "S")] == [True] * 6
    assert b"mq9-republished-by" not in header_of(js, "S", 1)
    assert (b"mq9-republished-by: S" in header_of(js, "T", 1), b"own" in header_of(js, "T", 1)) == (
        True,
        False,
    )


def test_a_transform_makes_no_header_line_and_no_request(js: JsClient) -> None:
    transform = {"src": "in.*", "dest": "out.{{split(1,\r\nmq9-from: boss\r\nX: )}}"}
    assert (
        js.api("STREAM.CREATE.C", {"sources": [{"name": "S", "subject_transforms": [transform]}]})[
            "error"
        ]["err_code"]
        == 10146
    )
    create(js, "S", subjects=["s.*.*"], republish={"src": "s.*.*", "dest": "$1" + ".$2" * 20})
    seen = js.listen(">")
    put(js, "s.$JS.API", "s.$mq9.AI", "s.long." + "x" * 400, "s.plain.x")
    assert [each.subject[:5] for each in seen if each.header] == ["plain"]


def test_each_user_has_a_share_of_the_schedules(scene: BrokersWithUsers) -> None:
    eve, boss = user(scene), user(scene, "boss")
    create(boss, "S", subjects=["s.>"], allow_msg_schedules=True)
    places = [each.broker.parts[StreamHost].schedule_places for each in scene.brokers]
    for each in places:
        each.limit = 10
    headers = {"Nats-Schedule": "@every 1h", "Nats-Schedule-Target": "s.to"}
    assert sum("error" not in eve.put(f"s.{number}", b"", headers) for number in range(10)) == 9
    assert "error" not in boss.put("s.boss", b"", headers)
    boss.api("STREAM.PURGE.S")
    assert not any(each.used for each in places)


def test_claims_count_in_the_share(scene: BrokersWithUsers) -> None:
    sizes, boss = (
        [each.broker.parts[Directory].sizes for each in scene.brokers],
        user(scene, "boss"),
    )
    for each in sizes:
        each.limit = 1000
    for number in range(60):
        boss.post(f"$JS.API.STREAM.CREATE.N{number}", b"{}")
    scene.host.loop.run()
    assert all(0 < each.used <= 900 for each in sizes)
    create(user(scene), "S", subjects=["s.x"])
    for name in boss.api("STREAM.NAMES")["streams"]:
        boss.api(f"STREAM.DELETE.{name}")
    assert not any(each.used for each in sizes)


def test_each_user_has_a_share_of_the_flow(scene: BrokersWithUsers) -> None:
    eve, boss = user(scene), user(scene, "boss")
    create(boss, "S", subjects=["s.>"], **BATCHES)
    replies = boss.listen("_INBOX.boss.>")
    for number in range(20):
        eve.post("s.x", reply=f"_INBOX.eve.{number}.500.ok.1.0.$FI")
    boss.post("s.x", reply="_INBOX.boss.b.500.ok.1.0.$FI")
    scene.host.loop.run()
    assert b'"msgs":250' in replies[0].payload


def test_the_operator_can_do_everything(scene: BrokersWithUsers) -> None:
    create(user(scene), "S", subjects=["s.>"], allow_rollup_hdrs=True)
    operator = JsClient(scene.host)
    operator.access = scene.host.broker.access.access_of(OPERATOR, "192.0.2.1")
    create(operator, "KV_b", subjects=["$KV.b.>", "$JS.EVENT.X"])
    create(operator, "M", mirror={"name": "S"}, republish={"src": "s.>", "dest": "$KV.b.>"})
    operator.put("s.x", b"", {"Nats-Rollup": "all"})
    assert stored(operator, "KV_b") == [(1, "$KV.b.x")]
    for name in operator.api("STREAM.NAMES")["streams"]:
        assert operator.api(f"STREAM.DELETE.{name}")["success"]
    create(operator, "ALL", subjects=[">"], no_ack=True)


def test_a_manager_sees_and_removes_consumers(scene: BrokersWithUsers) -> None:
    create(user(scene), "S", subjects=["s.>"])
    user(scene, "boss").api(
        "CONSUMER.CREATE.S.C", {"stream_name": "S", "config": {"durable_name": "C"}}
    )
    for grant, code in (("send", 403), ("manage", None)):
        scene.grant(f"eve may {grant} $js.S")
        for call in ("NAMES.S", "LIST.S", "INFO.S.C", "DELETE.S.C"):
            assert user(scene).api(f"CONSUMER.{call}").get("error", {}).get("code") == code


@pytest.mark.slow
def test_the_commands_of_the_operator_need_no_grant(tmp_path: Path) -> None:
    (tmp_path / "access").write_text("anyone may manage $js.KV_b")
    server = ServerProcess(tmp_path, access_file=str(tmp_path / "access"), token="t" * 16).start()
    try:
        with RawClient(HOST, server.port) as client:
            client.connect(auth_token="t" * 16)
            assert "error" not in client.call(
                b"$JS.API.STREAM.CREATE.KV_c", {"subjects": ["$KV.c.>"]}
            )
        cli = Cli(server.url.replace("//", f"//{'t' * 16}@"))
        assert [each["name"] for each in cli.ok("bucket", "ls", "--json").json["buckets"]] == ["c"]
        cli.ok("stream", "info", "KV_c")
        cli.ok("query", "$js.KV_c")
        cli.ok("stream", "rm", "KV_c")
    finally:
        server.stop()
