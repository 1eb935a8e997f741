"""A consumer delivers to a subject of a second stream."""

import pytest

from tests.protocols.jetstream.clients import JsClient
from tests.protocols.jetstream.consumers.conftest import StreamBrokers
from tests.protocols.jetstream.consuming import SECOND, create, info, make_stream, publish, stored

TARGET = {"subjects": ["archive"], "allow_direct": True}


def archived(js: JsClient) -> int:
    return int(js.api("STREAM.INFO.T")["state"]["messages"])


@pytest.mark.parametrize("no_ack", [False, True])
def test_second_stream_stores_the_deliveries(world: StreamBrokers, no_ack: bool) -> None:
    make_stream(js := world.js())
    publish(js, "a b c d", bytes(200_000))
    create(js, deliver_subject="archive", ack_policy="none", idle_heartbeat=SECOND)
    js.api("STREAM.CREATE.T", TARGET | {"no_ack": no_ack})
    world.host.advance(2)
    assert archived(js) == 4
    world.reload()
    publish(js, "e", b"last")
    assert js.request("$JS.API.DIRECT.GET.T", {"last_by_subj": "s.e"})[0].payload == b"last"


def test_pull_into_the_own_stream_ends(js: JsClient) -> None:
    make_stream(js, "a")
    create(js)
    js.post("$JS.API.CONSUMER.MSG.NEXT.S.C", b"50", reply="s.again")
    js.broker.advance(1)
    assert stored(js) == 2


def test_with_grants_no_stream_gets_deliveries(world: StreamBrokers) -> None:
    world.grant()
    make_stream(boss := world.js("boss"), "a")
    create(boss, deliver_subject="archive")
    boss.api("STREAM.CREATE.T", TARGET)
    assert (
        create(boss, "D", deliver_subject="archive")["error"]["description"]
        == info(boss)["stopped"]
    )
    assert (archived(boss), info(boss)["num_pending"]) == (0, 1)
