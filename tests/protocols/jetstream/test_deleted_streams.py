"""A deleted stream is freed without a collection, but not before its late work has ended."""

import weakref

import pytest

from broker_node.protocols.jetstream.streams.streams import Streams
from tests.protocols.jetstream.clients import JsClient
from tests.protocols.jetstream.streams import create, fill
from tests.support.cycles import collector_off


@pytest.mark.slow
@pytest.mark.parametrize("retention", ["limits", "interest"])
def test_deletion_in_the_middle_of_long_work(
    js: JsClient, retention: str, caplog: pytest.LogCaptureFixture
) -> None:
    create(js, "S", subjects=["s.>"], retention=retention, max_age=10**12)
    [partition] = js.broker.broker.cluster.partitions()
    stream = weakref.ref(partition.parts[Streams].find("S"))
    for number in range(100):
        config = {"durable_name": f"c{number}", "ack_policy": "explicit"}
        js.api(f"CONSUMER.CREATE.S.c{number}", {"stream_name": "S", "config": config})
    fill(js, "s.a", 2000)
    fill(js, "s.b", 1)
    with collector_off():
        replies = [
            js.begin("$JS.API.STREAM.PURGE.S", {"filter": "s.a"}),
            js.begin("s.b", b"m"),
            js.begin("$JS.API.CONSUMER.MSG.NEXT.S.c0", {"no_wait": True}),
            js.begin("$JS.API.CONSUMER.LIST.S"),
            js.begin("$JS.API.CONSUMER.DELETE.S.c1"),
            js.begin("$JS.API.STREAM.DELETE.S"),
        ]
        js.broker.advance(5)
        assert all(replies)
        assert stream() is None
    assert [each for each in caplog.records if each.exc_info] == []
