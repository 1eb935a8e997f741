"""Batches and schedules when the leader changes, and when a real server is killed."""

import json

import nats
import pytest

from tests.protocols.jetstream.batches import EVERY, create, part, stored
from tests.protocols.jetstream.brokers import Brokers
from tests.support.server import ServerProcess


def test_a_new_leader_has_schedules_and_no_batches() -> None:
    cluster = Brokers()
    slot, client = cluster.slot("$js.S"), cluster.clients["c"]
    cluster.move(slot, "a")
    create(client, allow_atomic=True, allow_batched=True, allow_msg_schedules=True)
    client.put("s.a", b"a", part(1))
    assert client.put("s.every", b"tick", part(2, "1") | EVERY)["count"] == 2
    received = client.listen("_INBOX.f.>")
    for number, operation in ((1, 0), (2, 1), (3, 3)):
        client.post("s.f", b"f", reply=f"_INBOX.f.1.fail.{number}.{operation}.$FI")
    cluster.run()
    assert [json.loads(each.payload)["seq"] for each in received] == [0, 1, 2, 4]
    client.put("s.a", b"lost", part(1))
    cluster.move(slot, "b")
    assert client.put("s.a", b"lost", part(2, "1"))["error"]["err_code"] == 10176
    cluster.advance(11)
    assert [payload for _, payload in stored(client)] == [b"a", b"tick", b"f", b"f", b"tick"]
    assert not any(broker.broker.counters.errors for broker in cluster.brokers.values())
    cluster.close()


@pytest.mark.slow
@pytest.mark.anyio
async def test_a_kill_leaves_only_complete_batches(server: ServerProcess) -> None:
    size, client = 300, await nats.connect(server.url, allow_reconnect=False)
    await client.request(
        "$JS.API.STREAM.CREATE.S", b'{"name":"S","subjects":["s"],"allow_atomic":true}', 30
    )
    replies = await client.subscribe("replies")
    for batch in "abcdef":
        for number in range(1, size + 1):
            headers = {
                name: str(value)
                for name, value in part(number, "1" * (number == size), batch).items()
            }
            await client.publish("s", bytes(1000), "replies" * (number == size), headers)
    assert json.loads((await replies.next_msg(30)).data)["count"] == size
    server.kill()
    await client.close()
    server.restart()
    async with await nats.connect(server.url, allow_reconnect=False) as client:
        messages = (await client.jetstream(timeout=30).stream_info("S")).state.messages
    assert messages in range(size, 7 * size, size)
