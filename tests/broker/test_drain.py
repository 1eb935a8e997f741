"""Stopping a server: it notifies clients, loses nothing, does not wait in vain, and exits with 0."""

import asyncio
import json
import signal
import socket
from typing import Any

import nats
import pytest

from tests.broker.conftest import Host
from tests.broker.hosted import HOST
from tests.support.nats_py import wait_until_processed
from tests.support.raw import RawClient


def test_server_without_clients_stops_at_once(start_server: Any) -> None:
    server = start_server(lame_duck_grace_s=3600, lame_duck_close_s=3600)
    server.process.signal(signal.SIGTERM)
    assert server.process.wait() == 0


def test_server_stops_when_notified_clients_have_left(host: Host) -> None:
    hosted = host(lame_duck_grace_s=3600)
    clients = [hosted.raw() for _ in range(3)]
    hosted.begin_drain()
    for client in clients:
        assert client.read_info()["ldm"] is True
        client.send(b"SUB a 1\r\nPUB a 1\r\nx\r\n")
        assert len(client.flush()) == 1  # the server still serves it
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection((HOST, hosted.port), timeout=10)
    for client in clients:
        client.close()
    hosted.wait_stopped()


def test_remaining_clients_are_closed_after_the_grace_period(host: Host) -> None:
    hosted = host(lame_duck_grace_s=0.01, lame_duck_close_s=0.05)
    clients = [hosted.raw() for _ in range(5)]
    hosted.begin_drain()
    for client in clients:
        assert client.expect_closed()[0].verb == b"INFO"
    hosted.wait_stopped()


def test_second_signal_stops_the_server_at_once(host: Host) -> None:
    hosted = host(lame_duck_grace_s=3600, lame_duck_close_s=3600)
    client = hosted.raw()
    hosted.begin_drain()
    client.read_info()
    hosted.begin_drain()
    client.expect_closed()
    hosted.wait_stopped()


@pytest.mark.slow
def test_sends_with_a_reply_survive_the_stop(start_server: Any) -> None:
    """Every message whose SEND got a reply before the server stopped is in the store."""
    server = start_server(lame_duck_grace_s=0, lame_duck_close_s=0.2)
    client = server.raw()
    client.call(b"$mq9.AI.MAILBOX.CREATE", {"name": "last"})
    client.sub(b"r.*")
    client.flush()
    for number in range(2000):
        client.pub(b"$mq9.AI.MSG.SEND.last", b"%d" % number, reply=b"r.%d" % number)
    client.expect(b"MSG")  # the server has started to reply
    server.process.signal(signal.SIGTERM)
    acknowledged = [
        json.loads(frame.payload)["msg_id"]
        for frame in client.expect_closed()
        if frame.verb == b"MSG"
    ]
    assert server.process.wait() == 0
    server.start()
    stored = set()
    reader = server.raw()
    while True:
        body = {
            "group_name": "g",
            "deliver": "earliest",
            "config": {"num_msgs": 1000, "max_wait_ms": 0},
        }
        messages = reader.call(b"$mq9.AI.MSG.FETCH.last", body)["messages"]
        if not messages:
            break
        stored |= {message["msg_id"] for message in messages}
        reader.call(b"$mq9.AI.MSG.ACK.last", {"group_name": "g", "msg_id": messages[-1]["msg_id"]})
    assert not set(acknowledged) - stored


@pytest.mark.anyio
async def test_nats_py_drain_loses_no_message(start_server: Any) -> None:
    """With `drain`, nats-py receives no new messages, handles those that are on their way, and closes."""
    server = start_server()
    received: list[bytes] = []
    client = await nats.connect(server.url)
    sender = await nats.connect(server.url)

    async def handle(message: Any) -> None:
        received.append(message.data)

    await client.subscribe("work", "workers", cb=handle)
    await wait_until_processed(client)
    for number in range(500):
        await sender.publish("work", b"%d" % number)
    await wait_until_processed(sender)
    await client.drain()
    assert client.is_closed
    assert received == [b"%d" % number for number in range(500)]
    await sender.publish("work", b"late")
    await sender.drain()


@pytest.mark.anyio
async def test_nats_py_gets_the_lame_duck_event(start_server: Any) -> None:
    server = start_server(lame_duck_grace_s=3600)
    notified = asyncio.Event()

    async def on_lame_duck() -> None:
        notified.set()

    client = await nats.connect(server.url, lame_duck_mode_cb=on_lame_duck)
    server.process.signal(signal.SIGTERM)
    await asyncio.wait_for(notified.wait(), 20)
    await client.close()
    assert server.process.wait() == 0


def test_client_that_does_not_read_cannot_delay_the_exit(start_server: Any) -> None:
    server = start_server(lame_duck_grace_s=0.01, lame_duck_close_s=0.01)
    slow = RawClient(HOST, server.port)
    slow.connect()
    slow.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
    slow.sub(b"flood")
    slow.flush()
    sender = server.raw()
    for _ in range(70):
        sender.send((b"PUB flood 1024\r\n" + b"x" * 1024 + b"\r\n") * 100)
    sender.flush()
    assert server.stop() == 0
    slow.close()
