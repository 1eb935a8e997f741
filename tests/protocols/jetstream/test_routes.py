"""From a subject to its handler on one broker: names, errors, lists, and the outlet."""

from itertools import product

import pytest
from nats.aio.client import Client
from nats.errors import NoRespondersError

from broker_node.access.rules.principal import Principal
from broker_node.protocols.jetstream.api.calls import KINDS, UNKNOWN, ParsedSubject, parse
from broker_node.protocols.jetstream.streams.directory import Directory
from broker_node.protocols.jetstream.streams.host import StreamHost
from broker_node.protocols.jetstream.streams.overlaps import first_overlap, has_included
from broker_node.protocols.jetstream.streams.subjects import is_valid
from mq9.common.base.shares import share_of_one
from mq9.common.config.limits import STREAM_DIRECTORY_BYTES_MAX
from mq9.nats.subjects import matches, overlap
from tests.protocols.jetstream.clients import JsClient, Message


def test_subjects_name_their_call() -> None:
    calls = {
        b"$JS.API.INFO": ParsedSubject("INFO"),
        b"$JS.API.STREAM.MSG.GET.S": ParsedSubject("STREAM.MSG.GET", "S"),
        b"$JS.API.DIRECT.GET.S.$KV.b.key": ParsedSubject("DIRECT.GET", "S", "", b"$KV.b.key"),
        b"$JS.API.CONSUMER.CREATE.S": ParsedSubject("CONSUMER.CREATE", "S"),
        b"$JS.API.CONSUMER.CREATE.S.C.a.*.>": ParsedSubject("CONSUMER.CREATE", "S", "C", b"a.*.>"),
        b"$JS.ACK.S.C.1.2.3.4.5": ParsedSubject("ACK", "S", "C", b"1.2.3.4.5"),
    }
    assert {subject: parse(subject) for subject in calls} == calls
    for tail in (
        b"",
        b"INFO.x",
        b"STREAM.INFO",
        b"STREAM.INFO.a.b",
        b"STREAM.INFO.\xff",
        b"CONSUMER.INFO.S.",
        b"PUBLISH.S.a",
    ):
        assert parse(b"$JS.API." + tail) == UNKNOWN


def test_unknown_requests_get_an_error(js: JsClient) -> None:
    for call in ("NO.SUCH", "STREAM.LEADER.STEPDOWN.S", "STREAM.INFO.a.b"):
        error = js.api(call)["error"]
        assert (error["code"], error["err_code"]) == (400, 10003)
        assert call in error["description"]


def test_no_request_is_met_with_silence(js: JsClient) -> None:
    for body in (
        b"",
        b"{",
        b"[]",
        b"null",
        b'{"offset":-1,"config":7,"subjects":7}',
        b'{"subject":"\xff"}',
        b"[" * 5000,
    ):
        for name, kind in KINDS.items():
            subject = f"$JS.{'' if name in {'ACK', 'FC'} else 'API.'}{name}" + ".X" * kind.names
            assert len(js.request(subject, body)) == 1, (name, body)
    assert js.broker.broker.counters.errors == 0


def test_lists_have_pages_and_a_filter(js: JsClient) -> None:
    for name in "CAB":
        js.api(f"STREAM.CREATE.{name}", {"name": name, "subjects": [f"{name}.>"]})
    js.put("B.x", b"hello")
    assert js.api("STREAM.NAMES")["streams"] == ["A", "B", "C"]
    assert js.api("STREAM.NAMES", {"subject": "B.*"})["streams"] == ["B"]
    assert js.api("STREAM.NAMES", {"subject": "other"})["streams"] is None
    page = js.api("STREAM.LIST", {"offset": 1})
    assert (page["total"], page["offset"]) == (3, 1)
    assert [(each["config"]["name"], each["state"]["messages"]) for each in page["streams"]] == [
        ("B", 1),
        ("C", 0),
    ]
    account = js.api("INFO")
    assert (account["streams"], account["storage"]) == (3, page["streams"][0]["state"]["bytes"])


def test_subjects_follow_their_stream(js: JsClient) -> None:
    js.api("STREAM.CREATE.S", {"name": "S", "subjects": ["a.*"]})
    js.api("STREAM.UPDATE.S", {"name": "S", "subjects": ["b.*"]})
    js.broker.restart()
    assert js.put("a.1") == {"status": "503"}
    assert js.put("b.1")["seq"] == 1
    js.api("STREAM.DELETE.S")
    assert js.put("b.1") == {"status": "503"}


def test_one_of_two_overlapping_streams_in_a_commit(js: JsClient) -> None:
    replies = [
        js.begin(f"$JS.API.STREAM.CREATE.{name}", {"name": name, "subjects": ["a.>"]})
        for name in "BA"
    ]
    js.broker.advance(1)
    assert [b"10065" in reply.payload for [reply] in replies] == [False, True]


def test_directory_finds_every_overlap(js: JsClient) -> None:
    joined = (
        b".".join(tokens)
        for count in (1, 2, 3)
        for tokens in product((b"a", b"b", b"*", b">"), repeat=count)
    )
    patterns = list(filter(is_valid, joined))
    directory = js.broker.broker.parts[Directory]
    for pattern in patterns:
        directory.route(pattern.decode(), (pattern,))
    for asked in zip(patterns, patterns[7:] + patterns[:7], strict=True):
        for some in (asked[:1], asked):
            with pytest.raises(StopIteration) as end:
                next(directory.names(some))
            assert end.value.value == {
                each.decode() for each in patterns if any(overlap(each, one) for one in some)
            }
    for a, b in product(patterns, repeat=2):
        assert first_overlap([a, b]) == ((a, b) if overlap(a, b) else None)
        assert has_included([a, b]) == (matches(a, b) or matches(b, a))


def test_directory_has_a_limit(js: JsClient) -> None:
    directory = js.broker.broker.parts[Directory]
    directory.route("LARGE", (b"x" * STREAM_DIRECTORY_BYTES_MAX,))
    assert js.api("STREAM.CREATE.S", {"name": "S"})["error"]["err_code"] == 10027
    directory.route("LARGE", ())
    assert "error" not in js.api("STREAM.CREATE.S", {"name": "S"})


def test_an_account_leaves_space_in_the_directory(js: JsClient) -> None:
    directory, config = js.broker.broker.parts[Directory], {"subjects": ["a.b.c"]}
    greedy, other = JsClient(js.broker), JsClient(js.broker)
    greedy.account, other.account = Principal("greedy"), Principal("other")
    assert "error" not in greedy.api("STREAM.CREATE.A", config)
    directory.route("LARGE", (b"x" * share_of_one(STREAM_DIRECTORY_BYTES_MAX, 0),), "greedy")
    assert greedy.api("STREAM.CREATE.B", {"name": "B"})["error"]["err_code"] == 10027
    assert greedy.api("STREAM.UPDATE.A", {"subjects": ["a.b.c", "d"]})["error"]["err_code"] == 10027
    assert "error" not in greedy.api("STREAM.UPDATE.A", config | {"max_msgs": 5})
    assert "error" not in other.api("STREAM.CREATE.B", {"name": "B"})


def test_outlet_reports_interest_and_capacity(js: JsClient) -> None:
    outlet, calls = js.broker.broker.parts[StreamHost].outlet, []
    outlet.watch(
        b"to.x", lambda: calls.append((outlet.has_interest(b"to.x"), outlet.is_ready(b"to.x")))
    )
    assert not outlet.send(b"to.x", b"a", b"", b"", b"lost")
    messages = js.listen("to.*")
    assert outlet.send(b"to.x", b"a", b"r", b"", b"1")
    assert messages == [Message("a", "r", b"", b"1")]
    js.stall()
    assert not outlet.is_ready(b"to.x")
    js.unstall()
    js.stop_listening("to.*")
    assert calls == [(True, True), (True, True), (False, True)]


def test_slow_observer_does_not_stop_a_consumer(js: JsClient) -> None:
    observer = JsClient(js.broker)
    observer.listen(">")
    js.listen("to")
    observer.stall()
    assert js.broker.broker.parts[StreamHost].outlet.is_ready(b"to")


def test_stream_stores_advisories(js: JsClient) -> None:
    js.api(
        "STREAM.CREATE.DEAD",
        {"name": "DEAD", "subjects": ["$JS.EVENT.ADVISORY.CONSUMER.MSG_TERMINATED.>"]},
    )
    js.api("STREAM.CREATE.S", {"name": "S"})
    js.api(
        "CONSUMER.CREATE.S.C",
        {"stream_name": "S", "config": {"durable_name": "C", "ack_policy": "explicit"}},
    )
    js.put("S", b"m")
    [message] = js.request("$JS.API.CONSUMER.MSG.NEXT.S.C", b"1")
    js.request(message.reply, b"+TERM")
    assert js.api("STREAM.MSG.GET.DEAD", {"seq": 1})["message"]["subject"].endswith(
        "MSG_TERMINATED.S.C"
    )


@pytest.mark.anyio
async def test_subscribers_get_publications_too(nc: Client) -> None:
    stream = nc.jetstream(timeout=30)
    await stream.add_stream(name="ROUTES", subjects=["routes.in.>"])
    subscription = await nc.subscribe("routes.in.x")
    for number in range(50):  # the broker reads them as a run
        await nc.publish("routes.in.x", b"%d" % number)
    assert (await stream.publish("routes.in.x", b"50")).seq == 51
    assert [int((await subscription.next_msg(30)).data) for _ in range(51)] == list(range(51))
    for subject in ("routes.other", "$JS.PUB.ROUTES.routes.in.x"):
        with pytest.raises(NoRespondersError):
            await nc.request(subject, timeout=30)
    await stream.delete_stream("ROUTES")


@pytest.mark.anyio
async def test_subscribers_see_requests(nc: Client) -> None:
    subscription = await nc.subscribe("$JS.API.CONSUMER.CREATE.SEEN.>")
    for subject in ("$JS.API.CONSUMER.CREATE.SEEN.C", "$JS.API.CONSUMER.CREATE.SEEN.C.a.*.>"):
        assert b"error" in (await nc.request(subject, b"{}", timeout=30)).data
        assert (await subscription.next_msg(30)).subject == subject


def test_publication_with_a_wildcard_gets_a_reply(js: JsClient) -> None:
    js.api("STREAM.CREATE.S", {"name": "S", "subjects": ["a.>", "b.c"]})
    assert js.put("a.*")["stream"] == "S"
    assert js.put("b.*") == {"status": "503"}
