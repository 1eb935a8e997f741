"""Users of one stream neither borrow the rights of each other, nor take all places, nor stop the deliveries to others."""

import pytest

from broker_node.dispatch.port import Port
from broker_node.protocols.jetstream.streams.host import StreamHost
from broker_node.pubsub.sublist import Subscription
from tests.protocols.jetstream.clients import JsClient
from tests.protocols.jetstream.consumers.conftest import StreamBrokers
from tests.protocols.jetstream.consuming import (
    SECOND,
    create,
    info,
    make_stream,
    publish,
    pull,
    seqs,
    statuses,
    take,
)

READER = "eve may receive $js.S"
AUTHOR = (READER, "eve may publish out")


def test_user_who_changes_a_consumer_becomes_its_author(world: StreamBrokers) -> None:
    world.grant(*AUTHOR)
    boss = world.js("boss")
    make_stream(boss)
    for name, to in (("repeated", "out"), ("C", "other")):
        create(boss, name, deliver_subject=to)
        assert "error" not in create(world.js("eve"), name, deliver_subject="out")
    world.reload()
    world.grant(READER)
    got = boss.listen("out")
    publish(boss, "a")
    assert [each.reply.split(".")[3] for each in got] == ["repeated"]
    assert info(boss)["stopped"] == "eve may not publish out"
    assert "stopped" not in create(boss, deliver_subject="out")
    assert seqs(got) == [1, 1]


def test_reader_cannot_make_a_consumer_publish_for_it(world: StreamBrokers) -> None:
    world.grant(READER)
    boss, eve = world.js("boss"), world.js("eve")
    make_stream(boss, "a")
    create(boss, deliver_subject="out")
    assert create(eve, deliver_subject="out", filter_subject="s.a")["error"]["code"] == 403
    for call in ("RESET", "PAUSE"):
        assert eve.api(f"CONSUMER.{call}.S.C")["error"]["code"] == 403
        assert "error" not in boss.api(f"CONSUMER.{call}.S.C")


@pytest.mark.parametrize("world", ["cluster"], indirect=True)
def test_only_its_own_user_repeats_a_moved_request(world: StreamBrokers) -> None:
    world.grant(*AUTHOR)
    boss, eve = world.js("boss"), world.js("eve")
    make_stream(boss)
    create(boss)
    others, own = boss.listen("out"), pull(eve, batch=5)
    eve.post("$JS.API.CONSUMER.MSG.NEXT.S.C", b"5", reply="out")
    assert info(boss)["num_waiting"] == 2
    world.reload()
    world.host.advance(0.2)
    publish(boss, "a b")
    assert (seqs(own), seqs(others)) == ([1, 2], [])


def test_stopped_request_hinders_nobody_and_expires(world: StreamBrokers) -> None:
    world.grant(READER)
    boss = world.js("boss")
    make_stream(boss)
    create(boss)
    stopped = pull(world.js("eve"), batch=9, expires=SECOND)
    world.grant()
    publish(boss, "a b")
    assert seqs(pull(boss, batch=2, no_wait=True)) == [1, 2]
    world.host.advance(2)
    assert [each.status for each in stopped] == ["408 Request Timeout"]
    assert not any(
        len(part.mailboxes.stops)
        for each in world.brokers
        for part in each.broker.cluster.partitions()
    )


def test_reader_leaves_consumers_to_the_owner(world: StreamBrokers) -> None:
    world.grant(READER)
    boss, eve = world.js("boss"), world.js("eve")
    make_stream(boss, max_consumers=30)
    assert sum("error" not in create(eve, f"e{number}") for number in range(30)) == 27
    world.reload()
    world.grant(READER)
    assert create(eve)["error"]["err_code"] == 10026
    assert sum("error" not in create(boss, f"b{number}") for number in range(4)) == 3
    listed = boss.api("CONSUMER.LIST.S")["consumers"]
    assert [each["created_by"] for each in listed] == ["boss"] * 3 + ["eve"] * 27
    for each in listed:
        assert boss.api(f"CONSUMER.DELETE.S.{each['name']}")["success"]
    assert not any(each.broker.parts[StreamHost].consumer_places.used for each in world.brokers)


def test_reader_leaves_waiting_requests_to_others(world: StreamBrokers) -> None:
    world.grant(READER)
    boss, eve = world.js("boss"), world.js("eve")
    make_stream(boss)
    create(boss, max_waiting=4)
    requests = [pull(client) for client in [eve] * 5 + [boss] * 3 + [eve]]
    publish(boss, "a b c d")
    assert [len(seqs(each)) for each in requests] == [1, 1, 0, 0, 0, 1, 1, 0, 0]
    assert statuses(requests[3]) == ["409 Exceeded MaxWaiting"]


def test_push_continues_when_its_subscriber_gets_the_grant(js: JsClient) -> None:
    world = StreamBrokers(js.broker)
    world.grant()
    make_stream(js, "a")
    eve = world.js("eve")
    got = eve.listen("out")
    create(js, deliver_subject="out")
    assert not got
    world.grant(READER)
    world.log_in(eve)
    js.broker.advance(2)
    assert seqs(got) == [1]


class _Faulty(list[bytes]):
    """Records the subject, and fails."""

    def receive(self, _: Subscription, subject: bytes, *_parts: bytes) -> None:
        self.append(subject)
        raise ValueError


def test_one_receiver_does_not_fail_the_others(
    world: StreamBrokers, caplog: pytest.LogCaptureFixture
) -> None:
    js, slow, port, faulty = world.js(), world.js(), Port(world.host.broker, "other"), _Faulty()
    make_stream(js, "a")
    port.subscribe(Subscription(port, b"out", b"", b""), faulty)
    slow.listen(">", "observers")
    slow.stall()
    got = js.listen("out")
    create(js, "pushed", deliver_subject="out", idle_heartbeat=SECOND)
    create(js)
    world.host.advance(1.5)
    assert seqs(got) == seqs(take(js)) == [1]
    assert (statuses(got), faulty) == (["100 Idle Heartbeat"], [b"out"])
    assert "a bug in a subscriber" in caplog.text
    port.close()
