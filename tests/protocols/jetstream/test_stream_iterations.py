"""No request about streams, and nothing that streams do later, holds the event loop for long."""

from collections.abc import Iterator

import pytest

from broker_node.protocols.jetstream.streams.directory import Directory
from broker_node.protocols.jetstream.streams.host import StreamHost
from mq9.common.config.limits import (
    DIRECT_SUBJECTS_MAX,
    STREAM_BATCH_MESSAGES_MAX,
    STREAM_SOURCES_MAX,
    STREAM_SUBJECTS_MAX,
)
from mq9.testing.work import ATOMIC_CALLS_MAX, WorkCounter
from tests.protocols.jetstream.clients import JsClient
from tests.protocols.jetstream.later_situations import user
from tests.protocols.jetstream.streams import create, put, short_iterations
from tests.support.later import open_scene

pytestmark = pytest.mark.slow


@pytest.fixture(params=["server", *(pytest.param(name, marks=pytest.mark.long) for name in "ab")])
def boss(request: pytest.FixtureRequest) -> Iterator[JsClient]:
    with open_scene(request.param) as scene:
        scene.grant()
        yield user(scene, "boss")


def messages(js: JsClient, name: str) -> int:
    return js.api(f"STREAM.INFO.{name}")["state"]["messages"]


def test_many_subjects_and_filters(boss: JsClient) -> None:
    subjects = [f"s.{'*.' * 25}{number}" for number in range(STREAM_SUBJECTS_MAX)]
    filters = [{"src": f"o.*.{number}", "dest": "x"} for number in range(STREAM_SOURCES_MAX)]
    create(boss, "O", subjects=["o.>"])
    put(boss, *["o.x.127"] * 250)
    with short_iterations(boss, ATOMIC_CALLS_MAX):
        create(boss, "S", subjects=subjects)
    with short_iterations(boss, ATOMIC_CALLS_MAX):
        create(boss, "C", sources=[{"name": name, "subject_transforms": filters} for name in "OPQ"])
    assert messages(boss, "C") == 250


def test_a_large_directory(boss: JsClient) -> None:
    for number in range(6000):
        boss.broker.broker.parts[Directory].route(f"N{number}", (b"s.%d.a.b.c" % number,))
    with short_iterations(boss):
        create(boss, "S", subjects=["s.*.*.*.d"])
        assert boss.api("STREAM.NAMES", {"subject": ">"})["total"] == 6001


def test_many_sources(boss: JsClient) -> None:
    for name in range(10):
        create(
            boss,
            f"C{name}",
            sources=[
                {"name": "O", "filter_subject": f"o.{each}"} for each in range(STREAM_SOURCES_MAX)
            ],
        )
    with short_iterations(boss):
        create(boss, "O", subjects=["o.*"])
        put(boss, "o.1")
        create(boss, "ALL", sources=[{"name": f"C{name}"} for name in range(10)])
        assert len(boss.api("STREAM.LIST")["streams"]) == 12
    assert messages(boss, "ALL") == 10


def test_a_source_pauses_longer_each_time(js: JsClient) -> None:
    create(js, "C", sources=[{"name": "O"}])
    partition = js.broker.broker.partition
    js.broker.advance(100)
    assert partition.timers.next_deadline_s() > partition.clock.monotonic_s() + 20
    create(js, "O")
    put(js, "O")
    assert messages(js, "C") == 1


def test_many_streams_remove_old_messages(boss: JsClient) -> None:
    for name in "ABCDEF":
        create(boss, name, max_age=10**9)
        put(boss, *[name] * 900)
    with short_iterations(boss):
        boss.broker.advance(2)
    assert boss.api("INFO")["storage"] == 0


def test_the_largest_batch_in_a_chain_of_streams(boss: JsClient) -> None:
    for name, following in ("ab", "bc"):
        republish = {"src": f"{name}.>", "dest": f"{following}.>"}
        create(
            boss,
            name,
            subjects=[f"{name}.>"],
            republish=republish,
            allow_atomic=True,
            allow_direct=True,
            max_msgs_per_subject=1,
        )
    put(boss, *(f"a.{number}" for number in range(DIRECT_SUBJECTS_MAX)))
    for number in range(1, STREAM_BATCH_MESSAGES_MAX):
        boss.post(f"a.{number}", b"", {"Nats-Batch-Id": "b", "Nats-Batch-Sequence": number})
    boss.broker.loop.run()
    # an atomic batch is staged in one iteration, with the messages that it replaces
    with short_iterations(boss, ATOMIC_CALLS_MAX):
        boss.put(
            "a.0",
            b"",
            {
                "Nats-Batch-Id": "b",
                "Nats-Batch-Sequence": STREAM_BATCH_MESSAGES_MAX,
                "Nats-Batch-Commit": 1,
            },
        )
    assert (
        boss.api("STREAM.INFO.b")["state"]["last_seq"]
        == DIRECT_SUBJECTS_MAX + STREAM_BATCH_MESSAGES_MAX
    )
    with short_iterations(boss, ATOMIC_CALLS_MAX):
        replies = boss.request(
            "$JS.API.DIRECT.GET.b",
            {"multi_last": [f"b.{each}" for each in range(DIRECT_SUBJECTS_MAX)]},
        )
    assert len(replies) == DIRECT_SUBJECTS_MAX + 1


def test_many_schedules_load_and_run_in_steps(js: JsClient) -> None:
    create(js, "S", subjects=["s.*"], allow_msg_schedules=True)
    for number in range(1000):
        js.post(f"s.{number}", b"", {"Nats-Schedule": "@every 2s", "Nats-Schedule-Target": "s.to"})
    js.broker.loop.run()
    js.broker.broker.partition.mailboxes.lookup(b"$js.S").stream.scheduler.load()
    assert js.broker.broker.parts[StreamHost].schedule_places.used < 1000
    assert "error" not in js.put(
        "s.end", b"", {"Nats-Scheduler": "s.999", "Nats-Schedule-Next": "purge"}
    )
    with short_iterations(js):
        js.broker.advance(3)
    assert messages(js, "S") == 1000 + 999


def test_a_request_with_too_many_values_is_not_decoded(js: JsClient) -> None:
    assert js.api("STREAM.NAMES", {"x": [[]] * 20_000})["error"]["err_code"] == 10025


def test_publisher_waits_for_a_chain_of_republishing() -> None:
    with open_scene("server") as scene:
        client, loop, most_bytes = scene.connect(), scene.host.loop, 0
        for name in range(4):
            client.request(
                f"$JS.API.STREAM.CREATE.S{name}",
                {"republish": {"src": f"S{name}", "dest": f"S{name + 1}"}},
            )
        with WorkCounter(loop):
            client.connection.data_received(b"PUB S0 1\r\nx\r\nPING\r\n" * 3000)
            while loop.turn():
                most_bytes = max(
                    most_bytes, scene.host.broker.parts[StreamHost].republishing.held_bytes.used
                )
        assert most_bytes < 1500 * 1024  # half of the messages
        assert client.request("$JS.API.STREAM.INFO.S3")["state"]["messages"] == 3000
