"""Searches and removals by subject that need several steps, or that skip rows of the index."""

from itertools import product

import pytest

from broker_node.protocols.jetstream.streams.streams import Streams
from broker_node.protocols.jetstream.streams.subjects import Filter
from mq9.nats.subjects import matches
from mq9.testing.work import WorkCounter
from tests.protocols.jetstream.clients import JsClient
from tests.protocols.jetstream.stream_model import result_of
from tests.protocols.jetstream.streams import CONFIG, create, fill, put, state

pytestmark = pytest.mark.slow


def test_a_search_skips_no_subject_that_matches(js: JsClient) -> None:
    create(js, "S", **CONFIG)
    subjects = sorted(
        ".".join(("s", *each))
        for size in (1, 2, 3)
        for each in product(("a", "b", "b-", "b/", "c"), repeat=size)
    )
    put(js, *subjects)
    stream = js.broker.broker.partition.parts[Streams].find("S")
    for pattern, rows in product(
        (b"s.*.b", b"*.b.>", b"s.*.b.*", b"s.*.*.b-", b"*.b/.*.a", b"s.*", b"s.*.bb"), (1, 2, 7)
    ):
        found = [
            summary.subject.decode()
            for summaries in stream.summaries(Filter([pattern]), rows)
            for summary in summaries
        ]
        assert found == [each for each in subjects if matches(pattern, each.encode())]


def test_gets_and_counts_do_not_read_the_whole_stream(js: JsClient) -> None:
    create(js, "S", **CONFIG)
    fill(js, "s.a.old", 10_000)
    put(js, *(f"s.b.{number}" for number in range(2000)), "s.b.new", *["s.a.old"] * 300)
    stream = js.broker.broker.partition.parts[Streams].find("S")
    with WorkCounter(js.broker.loop) as work:
        for get in ("next_by_subj", "last_by_subj"):
            assert js.api("STREAM.MSG.GET.S", {get: "s.*.new"})["message"]["seq"] == 12_001
        counts = ((b"s.>", 301), (b"s.a.*", 0), (b"s.a.old", 9900))
        assert [result_of(stream.count(Filter([pattern]), after)) for pattern, after in counts] == [
            12_000,
            10_300,
            400,
        ]
    assert work.total < 15_000


def test_a_count_begins_again_after_a_cut(js: JsClient) -> None:
    create(js, "S", **CONFIG)
    fill(js, "s.a", 1000)
    put(js, "s.b")
    scan = js.broker.broker.partition.parts[Streams].find("S").count(Filter([b"s.a"]), 5)
    next(scan)
    js.api("STREAM.PURGE.S", {"keep": 8})
    assert result_of(scan) == 7


def test_removals_by_subject_take_exactly_their_messages(js: JsClient) -> None:
    create(js, "S", **CONFIG)
    for subject in ("s.a.x", "s.b.x", "s.c.y"):
        fill(js, subject, 750)
    put(js, *(f"s.{number % 300}.x" for number in range(600)), "s.a.x")
    assert js.api("STREAM.PURGE.S", {"filter": "s.*.x", "seq": 2849})["purged"] == 2098
    js.api("STREAM.UPDATE.S", CONFIG | {"max_msgs_per_subject": 2})
    assert state(js)[::2] == (2249, {"s.a.x": 1, "s.c.y": 2, "s.298.x": 1, "s.299.x": 1})


@pytest.mark.parametrize(
    ("seqs", "summary"), [([1, 3], (4, 2)), ([4, 3, 9], (2, 2)), ([1, 2, 3, 4], (0, 0))]
)
def test_a_removal_of_several_messages_leaves_the_right_last_one(
    js: JsClient, seqs: list[int], summary: tuple[int, int]
) -> None:
    create(js, "S", **CONFIG)
    fill(js, "s.a", 4)
    stream = js.broker.broker.partition.parts[Streams].find("S")
    stream.remove(seqs)
    js.broker.loop.run()
    assert (stream.summary(b"s.a"), stream.messages) == (summary, summary[1])
