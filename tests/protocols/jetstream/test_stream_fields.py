"""Each field of a request about streams works, or is refused. Conditions with wildcards work with any number of subjects."""

from collections.abc import Iterator

import pytest

from mq9.common.config.limits import STREAM_CONDITION_STEPS_MAX, STREAM_STEP_ROWS
from tests.protocols.jetstream.brokers import body
from tests.protocols.jetstream.clients import JsClient
from tests.protocols.jetstream.streams import create, put
from tests.support.later import open_scene

MISSPELLED: list[tuple[str, dict[str, object]]] = [
    ("STREAM.UPDATE.S", {"consumer_limits": {"max_ack_pendng": 1}}),
    ("STREAM.UPDATE.S", {"placement": {"clustr": "x"}}),
    ("STREAM.UPDATE.S", {"republish": {"dest": "to.>", "header_only": True}}),
    ("STREAM.UPDATE.S", {"subject_transform": {"source": "S", "dest": "to.>"}}),
    ("STREAM.UPDATE.S", {"sources": [{"name": "O", "subject_transforms": [{"scr": "x"}]}]}),
    (
        "STREAM.UPDATE.S",
        {
            "sources": [
                {"name": "O", "consumer": {"name": "c", "deliver_subject": "d", "filter": "x"}}
            ]
        },
    ),
    ("STREAM.INFO.S", {"subject_filter": ">"}),
    ("STREAM.MSG.GET.S", {"seq": 1, "next_by_subject": "x"}),
    ("STREAM.MSG.DELETE.S", {"seq": 1, "erase": True}),
    ("STREAM.NAMES", {"subjects": "x"}),
    ("STREAM.LIST", {"ofset": 1}),
]


def test_misspelled_fields_are_refused(js: JsClient) -> None:
    create(js, "S", allow_direct=True)
    put(js, "S")
    for call, fields in MISSPELLED:
        assert js.api(call, fields)["error"]["err_code"] == 10025, fields
    assert js.api("DIRECT.GET.S", {"seq": 1, "bach": 2}) == {"status": "408 Malformed Request"}
    assert js.api("DIRECT.GET.S", {"seq": 1, "batch": 2, "up_to_seq": 1}) == {
        "status": "408 Bad Request"
    }
    assert js.api("DIRECT.GET.S", {"multi_last": ["S"], "start_time": "2200-01-01T00:00:00Z"}) == {
        "status": "404 No Results"
    }
    assert js.api("STREAM.MSG.DELETE.S", {"seq": 1, "no_erase": True})["success"]


def test_pedantic_request_gets_no_corrections(js: JsClient) -> None:
    implicit = {
        "subjects": ["a.>"],
        "subject_transform": {"src": "a.>", "dest": "b.>"},
        "republish": {"src": ">", "dest": ">"},
    }
    for fields in ({"max_age": 10**9}, {"republish": {"dest": "b.>"}}, implicit):
        assert js.api("STREAM.CREATE.S", {**fields, "pedantic": True})["error"]["err_code"] == 10157
    assert create(js, "S", **implicit)["config"]["republish"] == {"src": "b.>", "dest": "b.>"}


def test_account_shows_reserved_bytes(js: JsClient) -> None:
    create(js, "A", max_bytes=100)
    create(js, "B", max_bytes=20, storage="memory")
    create(js, "C")
    assert js.api("INFO").items() >= {"reserved_storage": 100, "reserved_memory": 20}.items()


def expect(seq: int, pattern: str) -> dict[str, object]:
    return {
        "Nats-Expected-Last-Subject-Sequence": seq,
        "Nats-Expected-Last-Subject-Sequence-Subject": pattern,
    }


@pytest.fixture(params=["server", *(pytest.param(name, marks=pytest.mark.long) for name in "ab")])
def client(request: pytest.FixtureRequest) -> Iterator[JsClient]:
    with open_scene(request.param) as scene:
        js = JsClient(scene.host)
        create(js, "S", subjects=["s.>"], allow_atomic=True)
        yield js


@pytest.mark.slow
def test_condition_with_many_subjects(client: JsClient) -> None:
    count = (STREAM_CONDITION_STEPS_MAX + 2) * STREAM_STEP_ROWS
    put(client, *(f"s.{number}.{number % 2}" for number in range(1, count + 1)))
    first, second = (client.begin("s.0.1", b"", expect(count - 1, "s.*.1")) for _ in range(2))
    client.broker.loop.run()
    assert (body(first)["seq"], body(second)["error"]["description"]) == (
        count + 1,
        f"wrong last sequence: {count + 1}",
    )
    overtaken = client.begin("s.x.0", b"", expect(count, "s.*.0"))
    put(client, "s.0.0")  # the search has passed this subject
    assert body(overtaken)["error"]["description"] == f"wrong last sequence: {count + 2}"
    put(client, "s.other")
    removed = client.begin("s.x.0", b"", expect(count + 2, "s.*.0"))
    client.api("STREAM.MSG.DELETE.S", {"seq": count + 2})
    assert body(removed)["error"]["description"] == f"wrong last sequence: {count}"


def test_wildcards_in_the_own_subject_apply(client: JsClient) -> None:
    put(client, "s.a")
    assert [
        client.put("s.*", b"", {"Nats-Expected-Last-Subject-Sequence": seq})["seq"]
        for seq in (0, 1)
    ] == [0, 2]


def test_each_message_of_a_batch_can_have_wildcards(client: JsClient) -> None:
    count = 2 * STREAM_CONDITION_STEPS_MAX
    put(client, *(f"s.{number}.old" for number in range(1, count + 1)))

    def send(wrong: int) -> int:
        for number in range(1, count + 1):
            batch = {
                "Nats-Batch-Id": "b",
                "Nats-Batch-Sequence": number,
                "Nats-Batch-Commit": "1" * (number == count),
            }
            reply = client.put(
                f"s.{number}.new", b"", expect(number + (number == wrong), f"s.{number}.*") | batch
            )
        return reply["seq"]

    assert (send(wrong=7), send(wrong=0)) == (0, 2 * count)
