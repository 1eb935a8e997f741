"""Thousands of clients connect and disconnect, most of them during a request: the server releases all of
their resources."""

import asyncio
import gc
import json
import os
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from broker_node.clients.connection import Connection
from broker_node.clients.session import Session
from broker_node.mailbox.state.fetch_request import LongPoll
from broker_node.pubsub.sublist import Subscription
from broker_node.v1.push_dispatcher import PushSubscription
from tests.broker.hosted import Hosted
from tests.chaos.connection import ClientConnection
from tests.chaos.result import report

WAVE = 100  # connections at once
WAVE_S = 0.2
CLIENTS = 800
LONG_CLIENTS = 100_000
STORED = 300
CLIENT_TYPES = (Connection, Session, Subscription, LongPoll, PushSubscription)


@pytest.fixture
def host() -> Iterator[Hosted]:
    """A server with two mailboxes of stored messages, in a thread of this process."""
    hosted = Hosted(embedding="none")
    client = hosted.raw()
    for mailbox in ("box", "busy"):
        client.call(b"$mq9.AI.MAILBOX.CREATE", {"name": mailbox, "public": True})
        for number in range(STORED):
            client.pub(b"$mq9.AI.MSG.SEND." + mailbox.encode(), b"%d " % number + b"x" * 1000)
    client.flush()
    client.close()
    yield hosted
    hosted.stop()


def fetch(connection: ClientConnection, done: Callable[[bytes | None], None], **body: Any) -> None:
    connection.request("MSG.FETCH.box", json.dumps(body).encode(), done=done)


def wait(connection: ClientConnection, done: Callable[[bytes | None], None]) -> None:
    """Start two long polls, with a group and without one. Neither gets a reply."""
    for group in ("", "waiting"):
        fetch(
            connection,
            ignore_reply,
            group_name=group,
            deliver="latest",
            tags=["none"],
            config={"max_wait_ms": 60_000},
        )
    connection.request("MAILBOX.INFO.box", b"", done=done)


def lease(connection: ClientConnection, done: Callable[[bytes | None], None]) -> None:
    fetch(
        connection,
        done,
        group_name="workers",
        deliver="earliest",
        config={"num_msgs": 10, "max_wait_ms": 0},
    )


def stream(connection: ClientConnection, done: Callable[[bytes | None], None]) -> None:
    """Disconnect after the first of many messages."""
    fetch(connection, done, deliver="from_id", from_id=1, config={"num_msgs": 300, "stream": True})


def replay(connection: ClientConnection, done: Callable[[bytes | None], None]) -> None:
    """Disconnect after the first of many pushed messages."""
    connection.subscribe("$mq9.AI.MAILBOX.MSG.box.*", "", lambda header, payload: done(payload))


def replay_to_group(connection: ClientConnection, done: Callable[[bytes | None], None]) -> None:
    connection.subscribe(
        "$mq9.AI.MAILBOX.MSG.busy.*",
        f"crew{connection.number % 20}",
        lambda header, payload: done(payload),
    )
    connection.request("MSG.SEND.busy", b"more", {"mq9-ttl": "1"}, done=ignore_reply)


def send_and_leave(connection: ClientConnection, done: Callable[[bytes | None], None]) -> None:
    for _ in range(20):
        connection.request("MSG.SEND.box", b"no reader", {"mq9-ttl": "1"}, done=done)


def watch_directory(connection: ClientConnection, done: Callable[[bytes | None], None]) -> None:
    connection.subscribe("$mq9.AI.PUBLIC.LIST", "", lambda header, payload: done(payload))


def send_partial_frame(connection: ClientConnection, done: Callable[[bytes | None], None]) -> None:
    connection.request("MAILBOX.INFO.box", b"", done=done)
    connection.write(b"PUB $mq9.AI.MSG.SEND.box 500\r\nhalf a")


def ignore_reply(payload: bytes | None) -> None:
    """The client disconnects before this reply."""


TASKS = (
    wait,
    lease,
    stream,
    replay,
    replay_to_group,
    send_and_leave,
    watch_directory,
    send_partial_frame,
)


async def connect_and_leave(port: int, number: int) -> None:
    """Connect, start a task, and disconnect after the first reply, in two of three cases by a reset."""
    connection = await ClientConnection.dial(port)
    replied = asyncio.Event()
    TASKS[number % len(TASKS)](connection, lambda payload: replied.set())
    async with asyncio.timeout(30):
        await replied.wait()
        (connection.abort if number % 3 else connection.close)()
        await connection.closed


async def churn(host: Hosted, clients: int) -> None:
    """The clock advances with each wave, so that messages expire."""
    for begin in range(0, clients, WAVE):
        await asyncio.gather(
            *(
                connect_and_leave(host.port, number)
                for number in range(begin, min(begin + WAVE, clients))
            )
        )
        await asyncio.to_thread(host.pass_time, WAVE_S)


def leftovers(host: Hosted) -> dict[str, int]:
    """The numbers of things that the server keeps for clients. Without clients, all of them are zero."""
    broker, hub = host.server.broker, host.server.clients
    part = broker.partition
    mailboxes = list(part.mailboxes.active.values())
    groups = [group for mailbox in mailboxes for group in mailbox.groups.values()]
    return {
        "sessions": len(hub.sessions),
        "closing": len(hub.closing),
        "stalled": len(hub.stalled),
        "routes": len(broker.core.sublist),
        "waiting": part.fetcher.long_poll_count,
        "waiters": len(part.fetcher.long_polls_of)
        + sum(len(mailbox.waiters.long_polls) for mailbox in mailboxes),
        "places": len(part.fetcher.leases.groups_of),
        "leases": sum(len(group.leases) for group in groups),
        "pushes": len(part.push_dispatcher.by_client) + len(part.push_dispatcher.by_mailbox),
        "staged": sum(mailbox.staged_ops + mailbox.staged_acks for mailbox in mailboxes),
    }


def wait_for_cleanup(host: Hosted) -> dict[str, int]:
    """Return the `leftovers` after the server has noticed the disconnects; wait at most half a minute."""
    deadline = time.monotonic() + 30
    while (
        any((remaining := host.on_loop(lambda: leftovers(host))).values())
        and time.monotonic() < deadline
    ):
        pass  # each call waits for one iteration of the server's loop
    return remaining


def objects() -> dict[str, int]:
    gc.collect()
    alive = gc.get_objects()
    return {kind.__name__: sum(type(each) is kind for each in alive) for kind in CLIENT_TYPES}


def resident_kib() -> int:
    return int(Path("/proc/self/statm").read_text().split()[1]) * (
        os.sysconf("SC_PAGESIZE") // 1024
    )


def descriptors() -> int:
    return len(list(Path("/proc/self/fd").iterdir()))


def check_churn(host: Hosted, clients: int) -> None:
    objects_before = objects()  # earlier tests of this process may have remaining some
    asyncio.run(churn(host, clients // 4))
    assert not any(wait_for_cleanup(host).values()), wait_for_cleanup(host)
    before = (
        descriptors(),
        resident_kib(),
        host.on_loop(lambda: len(host.server.broker.partition.mailboxes.timers)),
    )
    asyncio.run(churn(host, clients - clients // 4))
    remaining = wait_for_cleanup(host)
    after = (
        descriptors(),
        resident_kib(),
        host.on_loop(lambda: len(host.server.broker.partition.mailboxes.timers)),
    )
    objects_after = objects()
    report(
        f"churn of {clients} clients: descriptors, resident KiB, timers",
        f"{before} -> {after}",
        remaining,
        objects_after,
    )
    assert not any(remaining.values()), remaining
    assert all(objects_after[kind] <= objects_before[kind] for kind in objects_after), (
        objects_before,
        objects_after,
    )
    assert after[0] <= before[0]
    assert after[2] <= before[2]
    assert after[1] <= before[1] * 1.1 + 16 * 1024


@pytest.mark.slow
def test_server_releases_resources_of_lost_clients(host: Hosted) -> None:
    check_churn(host, CLIENTS)


@pytest.mark.long
@pytest.mark.timeout(3600)
def test_server_releases_resources_of_very_many_clients(host: Hosted) -> None:
    check_churn(host, LONG_CLIENTS)
