"""Only the leader of a mailbox replies, and only when its replicas have stored the change.

The same steps run against faulty brokers, which must fail. This proves that the tests detect a violation.
"""

import asyncio
import json
import sys
from collections.abc import Iterable
from pathlib import Path

import pytest

from meta_service.api.v1 import meta_pb2 as meta
from tests.cluster import faults
from tests.cluster.load import pause
from tests.cluster.processes import Cluster
from tests.support.raw import RawClient

pytestmark = pytest.mark.anyio

BOX = "the.box"
FETCH = b"$mq9.AI.MSG.FETCH." + BOX.encode()
FETCH_ALL = {
    "group_name": "g",
    "deliver": "earliest",
    "config": {"num_msgs": 100, "max_wait_ms": 0},
}
COUNT = 20
# Longer than a busy machine takes to start all brokers. A new meta leader waits this long again, so tests use one node.
LONG_SESSIONS = {"session_s": 16.0}


class ClusterWithoutLeases(Cluster):
    """Its brokers continue to serve after the end of their lease."""

    command = [sys.executable, "-m", "tests.cluster.faulty_brokers", "lease"]  # noqa: RUF012  # as in the base class


class ClusterWithoutReplication(Cluster):
    """Its leaders do not wait for their replicas."""

    command = [sys.executable, "-m", "tests.cluster.faulty_brokers", "replicas"]  # noqa: RUF012  # as in the base class


def call(client: RawClient, command: str, body: object = None, **headers: str) -> dict[str, object]:
    return client.call(
        b"$mq9.AI." + command.encode(),
        body,
        headers={f"mq9-{k}".replace("_", "-"): v for k, v in headers.items()},
    )


def send(client: RawClient, names: Iterable[str]) -> list[str]:
    """Send messages with these names. Returns those that were acknowledged."""
    return [
        name
        for name in names
        if not call(client, f"MSG.SEND.{BOX}", name.encode(), msg_id=name)["error"]
    ]


def read(client: RawClient, group: str = "g") -> list[str]:
    """Fetch and acknowledge all messages of a group. Returns none if the mailbox is lost."""
    answer = client.call(FETCH, {**FETCH_ALL, "group_name": group, "encoding": "text"})
    if answer.get("code") == "MAILBOX_NOT_FOUND":
        return []
    assert not answer["error"], answer
    ids = [message["msg_id"] for message in answer["messages"]]
    if ids:
        assert not call(
            client, f"MSG.ACK.{BOX}", {"group_name": group, "mode": "single", "msg_ids": ids}
        )["error"]
    return [message["payload"] for message in answer["messages"]]


async def end_session(cluster: Cluster, name: str) -> None:
    """Fence a broker, as the meta service does at the end of a long session."""
    async with cluster.client(30) as client:
        (broker,) = (each for each in (await client.view()).brokers if each.id == name)
        await client.leave(meta.LeaveRequest(node=name, incarnation=broker.incarnation))


async def delivered_by_paused_owner(
    cluster: Cluster, *, has_long_session: bool = False
) -> list[str]:
    """Pause the owner of a mailbox for longer than its session, and read all messages through another broker.

    Returns the messages that the owner then delivers for requests that arrived during the pause.
    """
    with cluster.brokers["b0"].dial() as client:
        client.connect()
        assert not call(client, "MAILBOX.CREATE", {"name": BOX})["error"]
        # creates the group, which is a write, before the broker is paused
        assert read(client) == []
        send(client, (f"first.{number}" for number in range(COUNT)))
    owner = await cluster.owner(BOX)
    other = next(name for name in cluster.names if name != owner)
    clients = [cluster.brokers[owner].dial() for _ in range(3)]
    try:
        for each in clients:
            each.connect()
            each.sub(b"replies")
            each.flush()
        cluster.pause(owner)
        await pause(faults.AFTER_SESSION_S)
        if has_long_session:
            await end_session(cluster, owner)
        with cluster.brokers[other].dial() as client:
            client.connect()
            assert len(await asyncio.to_thread(read, client)) == COUNT
        for each in clients:
            each.pub(FETCH, json.dumps(FETCH_ALL).encode(), reply=b"replies")
        cluster.resume(owner)
        replies = [await asyncio.to_thread(each.next_frame) for each in clients]
        return [
            message["payload"] for reply in replies for message in reply.json().get("messages", ())
        ]
    finally:
        for each in clients:
            each.close()


@pytest.mark.slow
async def test_paused_owner_delivers_nothing_again(tmp_path: Path) -> None:
    async with Cluster(tmp_path, metas=1) as cluster:
        assert await delivered_by_paused_owner(cluster) == []


@pytest.mark.slow
async def test_paused_owner_without_a_lease_is_detected(tmp_path: Path) -> None:
    # If such a broker loses its session while it starts, it does not notice it, and never joins the cluster.
    async with ClusterWithoutLeases(tmp_path, metas=1, meta_settings=LONG_SESSIONS) as cluster:
        assert await delivered_by_paused_owner(cluster, has_long_session=True)


async def lost_with_the_owner(cluster: Cluster, *, replies: int = 0) -> tuple[int, list[str]]:
    """Send to a mailbox while all brokers but its owner are paused. Then kill all, and wipe the owner.

    `replies`: the owner gets the time to reply to this many of these messages.
    Returns the number of acknowledged messages, and those of them that are lost.
    """
    with cluster.brokers["b0"].dial() as client:
        client.connect()
        assert not call(client, "MAILBOX.CREATE", {"name": BOX})["error"]
        acknowledged = send(client, (f"before.{number}" for number in range(COUNT)))
    owner = await cluster.owner(BOX)
    others = [name for name in cluster.names if name != owner]
    with cluster.brokers[owner].dial() as client:
        client.connect()
        inbox = client.sub(b"replies.*")
        client.flush()
        for name in others:
            cluster.pause(name)
        for number in range(COUNT):
            client.pub(
                f"$mq9.AI.MSG.SEND.{BOX}".encode(),
                b"after.%d" % number,
                reply=b"replies.%d" % number,
            )
        frames = [await asyncio.to_thread(client.next_frame) for _ in range(replies)]
        # shorter than a session: at its end, the paused replicas leave the in-sync set
        await pause(0.3)
        frames += client.flush()
        assert inbox
        acknowledged += [
            f"after.{frame.subject.rpartition(b'.')[2].decode()}"
            for frame in frames
            if not frame.json()["error"]
        ]
    cluster.kill(owner)
    cluster.wipe(owner)
    # otherwise they could still receive the messages that are in their sockets
    cluster.kill(*others)
    cluster.start(*others)
    await end_session(cluster, owner)
    await cluster.settled(replicas=2)
    with cluster.brokers[others[0]].dial() as client:
        client.connect()
        stored = await asyncio.to_thread(read, client, "auditor")
    return len(acknowledged), sorted(set(acknowledged) - set(stored))


@pytest.mark.slow
async def test_acknowledged_messages_survive_their_owner(tmp_path: Path) -> None:
    async with Cluster(tmp_path, metas=1, meta_settings=LONG_SESSIONS) as cluster:
        count, lost = await lost_with_the_owner(cluster)
        assert (count, lost) == (COUNT, [])


@pytest.mark.slow
async def test_ack_before_replication_is_detected(tmp_path: Path) -> None:
    async with ClusterWithoutReplication(tmp_path, metas=1, meta_settings=LONG_SESSIONS) as cluster:
        count, lost = await lost_with_the_owner(cluster, replies=COUNT)
        assert count == 2 * COUNT
        assert lost
