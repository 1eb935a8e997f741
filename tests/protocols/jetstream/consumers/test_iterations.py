"""Many consumers, filters and requests: the results are exact, and no iteration of the event loop is long."""

import random
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import product
from typing import Any

import pytest

from broker_node.protocols.jetstream.consumers.changes import FEW_CONSUMERS, SUBJECTS_MAX
from broker_node.protocols.jetstream.consumers.filter_tree import FilterTree
from broker_node.protocols.jetstream.streams.host import StreamHost
from broker_node.protocols.jetstream.streams.subjects import Filter
from mq9.nats.subjects import matches, overlap
from mq9.testing.work import ITERATION_CALLS_MAX, WorkCounter
from tests.protocols.jetstream.clients import JsClient
from tests.protocols.jetstream.consumers.conftest import StreamBrokers
from tests.protocols.jetstream.consuming import (
    SECOND,
    ack,
    create,
    info,
    make_stream,
    numbers,
    publish,
    pull,
    seqs,
    statuses,
    stored,
    take,
)

LARGE = pytest.mark.parametrize(
    "world",
    [
        pytest.param("server", marks=pytest.mark.slow),
        pytest.param("cluster", marks=pytest.mark.long),
    ],
    indirect=True,
)


@contextmanager
def short_iterations(js: JsClient) -> Iterator[WorkCounter]:
    with WorkCounter(js.broker.loop) as work:
        yield work
        js.broker.loop.run()
    assert work.most <= ITERATION_CALLS_MAX


def subjects(form: str, count: int) -> str:
    return " ".join(map(form.format, range(count)))


class _Owner:
    def __init__(self, patterns: list[bytes]) -> None:
        self.filter = Filter(patterns)


def test_filters_and_their_tree_agree_with_single_patterns() -> None:
    starts = [start for size in range(3) for start in product((b"a", b"b", b"*"), repeat=size)]
    patterns = [b".".join((*start, last)) for start in starts for last in (b"a", b"b", b"*", b">")]
    chance, tree = random.Random(1), FilterTree()
    owners: list[Any] = [_Owner(chance.sample(patterns, chance.randint(1, 3))) for _ in range(60)]
    for owner in owners:
        tree.add(owner)
    for _ in range(20):
        tree.remove(owners.pop())
    for asked in patterns:
        for search, fits in ((tree.overlapping, overlap), (tree.including, matches)):
            expected = {
                owner
                for owner in owners
                if any(fits(each, asked) for each in owner.filter.patterns)
            }
            assert {owner for node in search(asked) for owner in node.consumers} == expected
        assert {owner for owner in owners if owner.filter.matches(asked)} == expected


def test_publication_does_not_pay_for_other_filters(world: StreamBrokers) -> None:
    js, costs = world.js(), []
    make_stream(js)
    for count in (1, 256):
        for number in range(FEW_CONSUMERS + 1):
            with short_iterations(js):
                assert "error" not in create(
                    js, f"c{number}", filter_subjects=subjects(f"s.*.{number}-{{}}", count).split()
                )
        with short_iterations(js) as work:
            publish(js, subjects("{}.0-0", 50))
        costs.append(work.total)
    assert costs[1] < 1.2 * costs[0]
    assert (info(js, "c0")["num_pending"], info(js, "c1")["num_pending"]) == (100, 0)


@pytest.mark.parametrize("iterations", range(5))
def test_requests_during_a_round_miss_no_key(js: JsClient, iterations: int) -> None:
    make_stream(js, "a b", max_msgs_per_subject=1)
    for name in "CDEFG":
        create(js, name, filter_subject="s.*")
    confirmed = js.begin("s.a")
    js.post("s.c")
    for _ in range(iterations):
        js.broker.loop.turn()
    expected = [2, 3, 4] if confirmed else [1, 2]
    described = js.begin("$JS.API.CONSUMER.INFO.S.D")
    got = pull(js, batch=9, no_wait=True)
    assert seqs(got) == expected
    assert [numbers(each).pending for each in got[:-1]] == list(reversed(range(len(expected))))
    assert b'"num_pending":%d' % len(expected) in described[0].payload


@LARGE
@pytest.mark.parametrize("capacity", [SUBJECTS_MAX, 10])
def test_different_filters_that_all_match(world: StreamBrokers, capacity: int) -> None:
    js = world.js()
    make_stream(js, retention="interest")
    for number, tokens in enumerate(product("a*", repeat=7)):
        create(js, f"c{number}", filter_subject=f"s.{'.'.join(tokens)}.*")
    shares = [each.broker.parts[StreamHost].consumer_items for each in world.brokers]
    for items in shares:
        items.add("$changes", SUBJECTS_MAX - capacity)
    with short_iterations(js):
        publish(js, subjects("a.a.a.a.a.a.a.{}", 50) + " unwanted")
    for items in shares:
        items.add("$changes", capacity - SUBJECTS_MAX)
    assert (
        {each["num_pending"] for each in js.api("CONSUMER.LIST.S")["consumers"]}
        == {stored(js)}
        == {50}
    )


@pytest.mark.parametrize(
    ("world", "count"),
    [
        pytest.param("server", 800, marks=pytest.mark.slow),
        pytest.param("cluster", 5000, marks=pytest.mark.long),
    ],
    indirect=["world"],
)
def test_life_of_many_consumers(world: StreamBrokers, count: int) -> None:
    js = world.js()
    make_stream(js, retention="interest")
    for number in range(count):
        create(
            js,
            f"c{number}",
            deliver_subject="out",
            max_ack_pending=1,
            inactive_threshold=number % 2 * 100 * SECOND,
        )
    with short_iterations(js):
        publish(js, subjects("{}", 100))
        if len(world.brokers) > 1:
            world.reload()
        assert info(js, "c0")["num_pending"] == 100
        got = js.listen("out")
        assert seqs(got)[:count] == [1] * count
        assert ack(js, got[0])
        js.stop_listening("out")
        assert js.api("STREAM.PURGE.S", {"keep": 10})["purged"] == 90
        assert {each["num_pending"] for each in js.api("CONSUMER.LIST.S")["consumers"]} == {10}
        js.broker.advance(110)
        assert (js.api("CONSUMER.NAMES.S")["total"], stored(js)) == (count // 2, 10)
        assert js.api("STREAM.DELETE.S")["success"]
    assert not any(each.broker.parts[StreamHost].consumer_items.used for each in world.brokers)


def test_consumers_of_users_alternate(world: StreamBrokers) -> None:
    world.grant("eve may receive $js.S")
    boss, eve = world.js("boss"), world.js("eve")
    make_stream(boss)
    got = boss.listen("_INBOX.out")
    for number in range(11):
        create(boss if number == 5 else eve, f"c{number}", deliver_subject="_INBOX.out")
    publish(boss, "a")
    assert "c5" in [each.reply.split(".")[3] for each in got[:2]]


@LARGE
def test_interest_stream_asks_only_matching_consumers(world: StreamBrokers) -> None:
    js = world.js()
    make_stream(js, retention="interest")
    for number in range(300):
        create(js, f"c{number}", filter_subject=f"s.{number}")
    publish(js, subjects("{}", 300) + " 299" * 300)
    with short_iterations(js):
        js.api("CONSUMER.DELETE.S.c0")
        assert ack(js, take(js, name="c1")[0])
    assert stored(js) == 598


@LARGE
def test_work_queue_compares_filters_in_slices(world: StreamBrokers) -> None:
    js = world.js()
    make_stream(js, retention="workqueue")
    create(js, filter_subjects=subjects("s.{}.x", 256).split())
    body = {
        "stream_name": "S",
        "config": {"ack_policy": "explicit", "filter_subjects": subjects("s.*.{}", 50).split()},
    }
    with short_iterations(js):
        replies = [world.js().begin("$JS.API.CONSUMER.CREATE.S", body) for _ in range(2)]
    assert sorted(b'"err_code":10100' in each[0].payload for each in replies) == [False, True]


@LARGE
def test_filtered_consumer_does_not_read_the_whole_history(world: StreamBrokers) -> None:
    js, costs = world.js(), []
    make_stream(js)
    for name in "CD":
        publish(js, subjects("{0}.new {0}.paid", 750))
        start = {"deliver_policy": "by_start_sequence", "opt_start_seq": stored(js) - 299}
        with short_iterations(js) as work:
            assert create(js, name, filter_subject="s.*.paid", **start)["num_pending"] == 150
        costs.append(work.total)
    assert costs[1] < 1.2 * costs[0]


@LARGE
@pytest.mark.parametrize("end", ["deleted", "abandoned", "expired"])
def test_many_requests_end_together(world: StreamBrokers, end: str) -> None:
    js = world.js()
    make_stream(js)
    create(js, max_waiting=4096)
    got = js.listen("_INBOX.own.*")
    for number in range(4096):
        js.post(
            "$JS.API.CONSUMER.MSG.NEXT.S.C", {"expires": 9 * SECOND}, reply=f"_INBOX.own.{number}"
        )
        js.broker.loop.run()
    with short_iterations(js):
        if end == "deleted":
            js.api("CONSUMER.DELETE.S.C")
        elif end == "abandoned":
            js.stop_listening("_INBOX.own.*")
        else:
            js.broker.advance(10)
    assert len(statuses(got)) == (0 if end == "abandoned" else 4096)
    assert not any(each.broker.parts[StreamHost].consumer_items.used for each in world.brokers)


@LARGE
def test_large_ack_is_confirmed_when_it_is_durable(world: StreamBrokers) -> None:
    js = world.js()
    make_stream(js, "a " * 12_000)
    got = js.listen("out")
    create(js, deliver_subject="out", ack_policy="all", max_ack_pending=-1)
    js.broker.advance(1)
    with short_iterations(js):
        confirmed = js.begin(got[-2].reply)
        while not confirmed:
            assert js.broker.loop.turn() or confirmed
    world.reload()
    assert info(js)["num_ack_pending"] == 1


def test_change_of_a_consumer_examines_only_its_own_messages(js: JsClient) -> None:
    make_stream(js, retention="interest")
    create(js, "other", filter_subject="s.b")
    costs = []
    for count in (1, 500):
        create(js, filter_subject="s.a")
        publish(js, "a a " + "b " * count)
        take(js, 1)
        with short_iterations(js) as work:
            js.api("CONSUMER.RESET.S.C")
            take(js, 1)
            js.api("CONSUMER.DELETE.S.C")
        costs.append(work.total)
    assert stored(js) == 501
    assert costs[1] < 1.5 * costs[0]
