"""`watch`, `query` and `query_all` return every message, whichever bound cuts a reply."""

from collections.abc import AsyncIterator
from typing import Any

import pytest

import mq9
from mq9.common.config.limits import FETCH_BYTES_MAX
from sdk.conformance.broker import ScriptedBroker
from sdk.conformance.driver import Driver
from sdk.conformance.scripted_calls import broker
from tests.support.nats_server import NatsServer
from tests.support.server import ServerProcess

__all__ = ["broker"]  # a fixture

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(120, func_only=True)]

TIME_MS = 1_700_000_000_000
LARGE_IDS = list(range(1, 21))  # A reply has space for eight of these messages.


async def take(loop: Any, count: int) -> list[int]:
    ids = [(await loop.next()).msg_id for _ in range(count)]
    await loop.leave()
    return ids


async def rest_of(loop: Any) -> list[int]:
    ids = []
    while (message := await loop.next()) is not None:
        ids.append(message.msg_id)
    return ids


def ids_of(messages: list[Any]) -> list[int]:
    return [message.msg_id for message in messages]


@pytest.fixture
async def large(shared_server: ServerProcess, box: str) -> AsyncIterator[str]:
    """A mailbox with large messages. Each fifth one is urgent, and each second has a tag."""
    async with mq9.connect(shared_server.url) as sender:
        for msg_id in LARGE_IDS:
            await sender.send(
                box,
                bytes(FETCH_BYTES_MAX // 8),
                priority="normal" if msg_id % 5 else "urgent",
                tags=["odd"] if msg_id % 2 else [],
                key=f"k{msg_id}",
            )
        yield box
        await sender.mailbox_remove(box)


async def test_watch_resumes_among_large_messages(client: Any, large: str) -> None:
    """K12: the urgent messages of a cut reply do not move the position."""
    resumed = await client.watch(large, deliver="from_id", from_id=10)
    assert await take(resumed, 11) == LARGE_IDS[9:]
    tagged = await client.watch(large, deliver="from_time", from_time=TIME_MS, tags=["odd"])
    assert await take(tagged, 10) == LARGE_IDS[::2]


async def test_query_follows_the_cursor(client: Any, large: str) -> None:
    """K23: only the limit shortens the result, and the loop ends although new messages arrive."""
    assert ids_of(await client.query(large, from_id=2, limit=9)) == LARGE_IDS[1:10]
    assert await rest_of(await client.query_all(large, key="k7")) == [7]
    assert await rest_of(await client.query_all(large, tags=["odd"], limit=2)) == [1, 3]
    loop = await client.query_all(large, from_id=11)
    assert (await loop.next()).msg_id == 11
    await client.send(large, "later")
    assert await rest_of(loop) == LARGE_IDS[11:]


async def test_loop_has_a_key_that_is_replaced_between_its_pages(client: Any, large: str) -> None:
    """K23: the loop gets the old message, because it ends before the new one."""
    loop = await client.query_all(large, from_id=11)
    assert (await loop.next()).msg_id == 11
    await client.send(large, "later", key="k20")
    assert await rest_of(loop) == LARGE_IDS[11:]


async def test_loop_follows_a_later_end(
    sdk: Driver, nats_server: NatsServer, broker: ScriptedBroker
) -> None:
    """K23: a new leader does not have the replaced messages, and moves the end."""
    cursors = {
        (1, None): {"next": 2, "last_msg_id": 2},
        (2, 2): {"next": 3, "last_msg_id": 3, "end_id": 3},
        (3, 3): {"last_msg_id": 9, "end_id": 3},
    }

    def answer(request: dict[str, Any]) -> dict[str, Any]:
        from_id, end_id = request["body"]["from_id"], request["body"].get("end_id")
        message = {"msg_id": from_id, "payload": "", "priority": "normal"}
        return {"error": "", "messages": [message], **cursors[from_id, end_id]}

    broker.answer = answer
    client = await sdk.connect(nats_server.url)
    assert await rest_of(await client.query_all("box")) == [1, 2, 3]


class SparseMailbox:
    """Answers for a mailbox in which few messages have the wanted tag.

    A reply has space for three. The first message is older, and all others have the same time.
    """

    IDS = (1, 2, 3, 4, 5, 6, 7, 8, 250_000, 250_001, 250_002, 250_003, 600_000)
    URGENT = (5, 600_000)
    PAGE = 3
    SCAN = 100_000

    def __init__(self) -> None:
        self.info_id = 3  # The messages after this id arrive after the reply to an INFO.

    def answer(self, request: dict[str, Any]) -> dict[str, Any]:
        body = request["body"]
        if "MAILBOX.INFO" in request["subject"]:
            return {"error": "", "mail_address": "box", "last_msg_id": self.info_id}
        assert body["tags"] == ["rare"]
        has_time = body.get("since") or body.get("from_time")
        first_id = max(body.get("from_id", 1), 2 if has_time else 1)
        ids = [msg_id for msg_id in self.IDS if msg_id >= first_id]
        if "MSG.FETCH" in request["subject"]:
            return self._reply(sorted(ids, key=lambda each: each not in self.URGENT)[: self.PAGE])
        page = [msg_id for msg_id in ids if msg_id < first_id + self.SCAN][: self.PAGE]
        next_id = page[-1] + 1 if len(page) == self.PAGE else first_id + self.SCAN
        reply = self._reply(page)
        if next_id <= self.IDS[-1]:
            reply["next"] = next_id
        if body.get("paged"):
            reply["last_msg_id"] = self.IDS[-1]
        return reply

    def _reply(self, ids: list[int]) -> dict[str, Any]:
        messages = [
            {
                "msg_id": msg_id,
                "payload": "",
                "priority": "urgent" if msg_id in self.URGENT else "normal",
                "create_time_ms": TIME_MS - 1 if msg_id == 1 else TIME_MS,
                "task": "t1",
            }
            for msg_id in ids
        ]
        return {"error": "", "messages": messages}


async def test_equal_times_and_empty_pages(
    sdk: Driver, nats_server: NatsServer, broker: ScriptedBroker
) -> None:
    """K12, K23: each start position gives all later messages."""
    mailbox = SparseMailbox()
    broker.answer = mailbox.answer
    client = await sdk.connect(nats_server.url)
    ids = list(SparseMailbox.IDS)
    starts: list[tuple[dict[str, Any], list[int]]] = [
        ({}, ids),
        ({"deliver": "from_time", "from_time": TIME_MS}, ids[1:]),
        ({"deliver": "latest"}, ids[3:]),
        ({"deliver": "from_id", "from_id": 9}, ids[8:]),
    ]
    for start, expected in starts:
        loop = await client.watch("box", tags=["rare"], **start)
        seen = [await loop.next() for _ in expected]
        await loop.leave()
        assert ids_of(seen) == expected, start
        assert {message.task for message in seen} == {"box/t1"}
    mailbox.info_id = ids[-1]
    assert await rest_of(await client.query_all("box", tags=["rare"])) == ids
    assert await rest_of(await client.query_all("box", tags=["rare"], since=TIME_MS)) == ids[1:]
    assert ids_of(await client.query("box", tags=["rare"])) == ids


async def test_watch_with_tags_reads_each_message_once(
    sdk: Driver, nats_server: NatsServer, broker: ScriptedBroker
) -> None:
    """K12: a complete reply needs no QUERY. After large messages, a client may ask for a stream."""
    for msg_id in (3, 7):
        headers = {
            "mq9-msg-id": str(msg_id),
            "mq9-priority": "normal",
            "mq9-create-time": str(TIME_MS),
            "mq9-deliveries": "0",
        }
        message = {"payload": "x" * 10_000, "headers": headers}
        broker.replies.append({"stream": [message], "last_msg_id": msg_id})
    client = await sdk.connect(nats_server.url)
    assert await take(await client.watch("box", tags=["odd"]), 2) == [3, 7]
    assert {each["subject"] for each in broker.requests} == {"$mq9.AI.MSG.FETCH.box"}
    assert broker.requests[1]["body"]["from_id"] == 4


async def test_watch_keeps_a_message_that_is_deleted_meanwhile(
    sdk: Driver, nats_server: NatsServer, broker: ScriptedBroker
) -> None:
    """K12: the QUERY that fills the gaps of a FETCH loses none of its messages."""
    two, three = ({"msg_id": msg_id, "payload": ""} for msg_id in (2, 3))
    broker.replies.append({"error": "", "messages": [three]})
    broker.replies.append({"error": "", "messages": [two], "last_msg_id": 3})
    client = await sdk.connect(nats_server.url)
    assert await take(await client.watch("box"), 2) == [2, 3]
