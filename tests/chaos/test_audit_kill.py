"""kill -9 under load: the store has the event of a change if and only if it has the change."""

import asyncio
from collections import Counter
from typing import Any, Final

import pytest

import mq9
from mq9.access import operator_key
from tests.conftest import MakeServer
from tests.support.raw import RawClient
from tests.support.server import ServerProcess

BOX: Final = "box"
GROUP: Final = "workers"
ROUNDS: Final = 3
SENDS_PER_ROUND: Final = 2000
RESTART_S_MAX: Final = 60  # On a busy machine, a start can outlast the default timeout.


class Load:
    """Clients that send, delete, fetch and acknowledge messages, and connect again after each crash."""

    def __init__(self, url: str) -> None:
        self.sent = 0
        self._url = url

    async def send(self) -> None:
        """Single messages. Every tenth is deleted."""
        async with mq9.connect(self._url, timeout_s=RESTART_S_MAX) as client:
            while True:
                msg_id = await client.send(BOX, "single")
                self.sent += 1
                if msg_id % 10 == 0:
                    await client.delete(BOX, msg_id)

    async def send_runs(self) -> None:
        """Many messages at once, which the broker stores together."""
        async with mq9.connect(self._url, timeout_s=RESTART_S_MAX) as client:
            while True:
                self.sent += len(
                    await asyncio.gather(*(client.send(BOX, "run") for _ in range(100)))
                )

    async def work(self) -> None:
        async with mq9.connect(self._url, timeout_s=RESTART_S_MAX) as client:
            while True:
                messages = await client.fetch(
                    BOX, group_name=GROUP, deliver="earliest", num_msgs=50, max_wait_s=1
                )
                if messages:
                    await client.ack(BOX, GROUP, [message.msg_id for message in messages])

    async def run(self, server: ServerProcess) -> None:
        """Kill the server again and again."""
        tasks = [
            asyncio.create_task(job()) for job in (self.send, self.send, self.send_runs, self.work)
        ]
        for count in range(1, ROUNDS + 1):
            while self.sent < count * SENDS_PER_ROUND:
                done, _ = await asyncio.wait(tasks, timeout=0.01)
                assert not done, "a client has failed"
            server.kill()
            await asyncio.to_thread(server.start)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


def read_log(client: RawClient) -> list[dict[str, Any]]:
    events: list[dict[str, Any]] = []
    while found := client.call(b"$mq9.AI.AUDIT.READ.0", {"offset": len(events)})["events"]:
        events += found
    return events


def ids(events: list[dict[str, Any]], command: str) -> Counter[int]:
    """How many events of this command contain each message."""
    ranges = [
        each.get("msg_ids", [])
        for each in events
        if each["command"] == command and each.get("detail") != "duplicate"
    ]
    return Counter(
        msg_id for event in ranges for first, last in event for msg_id in range(first, last + 1)
    )


def stored_ids(client: RawClient, **options: object) -> set[int]:
    """The messages that a reader or a group gets."""
    found: set[int] = set()
    last = 0
    config = {"num_msgs": 1000, "max_wait_ms": 0, "hold": True}
    while True:
        body = {"deliver": "from_id", "from_id": last + 1, "config": config, **options}
        messages = client.call(b"$mq9.AI.MSG.FETCH.%b" % BOX.encode(), body)["messages"]
        if not messages:
            return found
        found.update(message["msg_id"] for message in messages)
        last = max(found)


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_kill_keeps_changes_and_events_together(start_server: MakeServer) -> None:
    server = start_server(audit_retention_s=86_400)
    server.raw().call(b"$mq9.AI.MAILBOX.CREATE", {"name": BOX})
    asyncio.run(Load(server.url).run(server))
    client = server.raw(auth_token=operator_key.read_or_create(server.data_dir))
    client.flush()
    events = [event for event in read_log(client) if event["result"] == "ok"]
    assert [event["offset"] for event in events] == sorted({event["offset"] for event in events})
    sent, deleted, acknowledged = (
        ids(events, command) for command in ("MSG.SEND", "MSG.DELETE", "MSG.ACK")
    )
    assert len(sent) >= ROUNDS * SENDS_PER_ROUND
    assert set(sent.values()) == set(deleted.values()) == {1}, "no event is there twice"
    messages = stored_ids(client)
    assert messages == sent.keys() - deleted.keys()
    assert stored_ids(client, group_name=GROUP) == messages - acknowledged.keys()
