"""UNSUB and drain during a replay that is much larger than all buffers between server and client."""

import asyncio
from collections.abc import Iterator

import nats
import pytest
from nats.aio.msg import Msg

from tests.support.server import ServerProcess
from tests.v1.mail import PUSHED, fill, make, member, numbers, read

COUNT = 16_384
SIZE_BYTES = 1024
ALL = list(range(1, COUNT + 1))


@pytest.fixture(scope="module")
def large(session_server: ServerProcess) -> Iterator[str]:
    """A mailbox of 16 MiB that all tests read and no test changes."""
    make(session_server, "replay.large")
    fill(session_server, "replay.large", ALL, SIZE_BYTES)
    yield "replay.large"
    session_server.raw().call(b"$mq9.AI.MAILBOX.REMOVE.replay.large")


def test_replay_is_complete_and_in_order(shared_server: ServerProcess, large: str) -> None:
    client, _ = member(shared_server, large)
    assert read(client, COUNT) == ALL
    assert client.flush() == []


def test_unsub_ends_a_replay(shared_server: ServerProcess, large: str) -> None:
    client, sid = member(shared_server, large, is_slow=True)
    received = read(client, 100)
    client.send(b"UNSUB " + sid + b"\r\n")
    received += numbers(client.flush())  # the server had already sent these messages
    assert len(received) < COUNT
    assert received == ALL[: len(received)]
    assert client.flush() == []


def test_unsub_with_a_maximum_ends_a_replay_there(shared_server: ServerProcess, large: str) -> None:
    client = shared_server.raw()
    client.send(b"SUB " + PUSHED + large.encode() + b".* 7\r\nUNSUB 7 100\r\n")
    assert numbers(client.flush()) + numbers(client.flush()) == ALL[:100]


def test_group_keeps_messages_not_sent_before_unsub(
    shared_server: ServerProcess, large: str
) -> None:
    first, sid = member(shared_server, large, b"unsub", is_slow=True)
    received = read(first, 100)
    first.send(b"UNSUB " + sid + b"\r\n")
    received += numbers(first.flush())
    assert len(received) < COUNT
    second, _ = member(shared_server, large, b"unsub")
    received += read(second, COUNT - len(received))
    assert sorted(received) == ALL
    assert first.flush() == second.flush() == []


def test_group_keeps_messages_above_a_members_maximum(
    shared_server: ServerProcess, large: str
) -> None:
    first = shared_server.raw()
    first.send(b"SUB " + PUSHED + large.encode() + b".* limited 7\r\nUNSUB 7 100\r\n")
    received = read(first, 100)
    second, _ = member(shared_server, large, b"limited")
    received += read(second, COUNT - 100)
    assert sorted(received) == ALL
    assert first.flush() == second.flush() == []


def test_member_that_returns_continues_where_it_was(
    shared_server: ServerProcess, large: str
) -> None:
    client, sid = member(shared_server, large, b"back", is_slow=True)
    received = read(client, 10)
    for _ in range(20):
        client.send(b"UNSUB " + sid + b"\r\n")
        received += numbers(client.flush())
        sid = client.sub(PUSHED + large.encode() + b".*", b"back")
        received += read(client, min(10, COUNT - len(received)))
    received += read(client, COUNT - len(received))
    assert sorted(received) == ALL
    assert client.flush() == []


@pytest.mark.anyio
@pytest.mark.parametrize("by", ["subscription", "connection"])
async def test_drain_leaves_the_rest_to_the_group(
    by: str, shared_server: ServerProcess, large: str
) -> None:
    """A drain of nats-py sends UNSUB, and then handles the messages that have already arrived.

    nats-py writes the PING of a drain before its UNSUB. Messages can therefore follow the PONG, and nats-py
    drops them (docs/protocol/v1.md). It counts them, and for the group they are received.
    """
    handled: list[int] = []
    has_hundred = asyncio.Event()

    async def handle(message: Msg) -> None:
        handled.append(int(message.data))
        if len(handled) == 100:
            has_hundred.set()

    connection = await nats.connect(shared_server.url)
    subscription = await connection.subscribe(
        f"$mq9.AI.MAILBOX.MSG.{large}.*", queue=f"drain.{by}", cb=handle
    )
    await has_hundred.wait()
    if by == "subscription":
        await subscription.drain()  # type: ignore[no-untyped-call]
        await connection.flush()  # the server processes this after the UNSUB
    else:
        await connection.drain()
    received_count = connection.stats["in_msgs"]
    assert 100 <= len(handled) <= received_count <= COUNT
    other, _ = member(shared_server, large, f"drain.{by}".encode())
    rest = read(other, COUNT - received_count)
    assert handled == ALL[: len(handled)]
    assert sorted(rest) == ALL[received_count:]
    assert other.flush() == []
    await connection.close()
