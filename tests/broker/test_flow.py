"""Flow control: limits for slow clients, incomplete input, and an overloaded broker."""

import asyncio
import contextlib
import gc
import itertools
import re
import socket
import struct
import tracemalloc
from collections.abc import Callable
from typing import Any

import pytest

from broker_node.clients.session import Session
from broker_node.installed import FullBroker
from broker_node.pubsub.client import Client
from mq9.common.config.limits import READ_PAUSE_PENDING_BYTES
from mq9.common.process.event_loop import new_event_loop
from mq9.testing.clock import BusyClock
from tests.broker.conftest import Host
from tests.broker.hosted import Hosted
from tests.broker.socketless import SocketlessConnection
from tests.support.raw import Frame, RawClient

KIB = b"x" * 1024
BLOCK = b"PUB flood 1024\r\n" + KIB + b"\r\n"

LOOPS = {"uvloop": new_event_loop, "asyncio": asyncio.new_event_loop}


@pytest.fixture(params=LOOPS)
def any_loop(request: pytest.FixtureRequest) -> Callable[[], asyncio.AbstractEventLoop]:
    """Flow control depends on when a transport calls its protocol, so both kinds of event loop are tested."""
    return LOOPS[request.param]


def _stop_reading(client: RawClient) -> None:
    """Use a small receive window, so that the kernel buffers little. A tiny one makes loopback very slow."""
    client.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 128 * 1024)


def _wait_until(hosted: Hosted, condition: Callable[[], bool], client: RawClient) -> None:
    """Check the condition until it is true. Each check is a round trip, so the test needs no sleep."""
    for _ in range(20_000):
        if hosted.on_loop(condition):
            return
        client.flush()
    raise AssertionError("the condition did not become true")


# --- Subscribers that do not read -------------------------------------------------------------------------------------


def test_slow_consumer_is_closed_and_others_continue(host: Host, any_loop: Any) -> None:
    hosted = host(max_pending=1 << 20, loop_factory=any_loop)
    slow, good, sender = hosted.raw(), hosted.raw(), hosted.raw()
    _stop_reading(slow)
    slow.sub(b"flood")
    slow.flush()
    good.sub(b"other")
    for _ in range(200):
        sender.send(BLOCK * 100)
        sender.pub(b"other", b"still here")
        sender.flush()
        assert [frame.payload for frame in good.flush()] == [b"still here"]
        if hosted.on_loop(lambda: hosted.server.clients.traffic.slow_consumers):
            break
    frames = slow.expect_closed()
    # no error: after one, some clients do not connect again
    assert {frame.payload for frame in frames} == {KIB}
    assert hosted.on_loop(lambda: hosted.server.clients.traffic.slow_consumers) == 1
    assert sender.flush() == []


def test_stalled_socket_is_closed_at_the_write_deadline(host: Host, any_loop: Any) -> None:
    hosted = host(write_deadline_s=5, loop_factory=any_loop)
    slow, sender = hosted.raw(), hosted.raw()
    _stop_reading(slow)
    slow.sub(b"flood")
    slow.flush()
    manager = hosted.server.clients
    while not hosted.on_loop(lambda: len(manager.stalled)):
        sender.send(BLOCK * 100)
        sender.flush()
    hosted.pass_time(4)
    assert hosted.on_loop(lambda: len(manager.sessions)) == 2
    # The kernel can still fill the client's buffer or enlarge its own. That is progress, and
    # restarts the deadline.
    for _ in range(100):
        sender.send(BLOCK * 100)
        sender.flush()
        stalled = hosted.on_loop(lambda: list(manager.stalled))
        hosted.pass_time(1)
        if hosted.on_loop(lambda: manager.traffic.write_timeouts):
            break
    assert hosted.clock.monotonic_s() - stalled[0]._progress_s == pytest.approx(5)
    _wait_until(hosted, lambda: len(manager.sessions) == 1, sender)
    assert hosted.on_loop(
        lambda: (manager.traffic.write_timeouts, manager.traffic.slow_consumers)
    ) == (1, 0)


def _unsent(hosted: Hosted) -> int:
    """Bytes of the stalled connection that the socket has not accepted."""
    for connection in hosted.server.clients.stalled:
        assert connection._transport is not None
        return connection._transport.get_write_buffer_size()
    return 0


def test_slow_socket_with_progress_stays_open(host: Host) -> None:
    hosted = host(write_deadline_s=5)
    slow, sender = hosted.raw(), hosted.raw()
    _stop_reading(slow)
    slow.sub(b"flood")
    slow.flush()
    manager = hosted.server.clients
    for _ in range(4):
        while not hosted.on_loop(lambda: len(manager.stalled)):
            sender.send(BLOCK * 100)
            sender.flush()
        before = hosted.on_loop(lambda: _unsent(hosted))
        while hosted.on_loop(lambda: _unsent(hosted)) == before:
            slow.exactly(64 * 1024)
        hosted.pass_time(4)
        assert hosted.on_loop(lambda: len(manager.sessions)) == 2
    assert hosted.on_loop(lambda: manager.traffic.write_timeouts) == 0


# --- Clients that do not read their own replies -----------------------------------------------------------------------


class _LargeReplies(FullBroker):
    """Replies to every command with 64 KiB."""

    def on_command(
        self, client: Client, subject: bytes, reply: bytes, header: bytes, payload: bytes
    ) -> None:
        client.reply(reply, b"", KIB * 64)


def test_client_with_unread_replies_is_paused(host: Host, any_loop: Any) -> None:
    """The broker buffers little for such a client, keeps the connection, and continues when it reads."""
    hosted = host(make_broker=_LargeReplies, loop_factory=any_loop)
    client, good = hosted.raw(), hosted.raw()
    _stop_reading(client)
    client.sub(b"r.*")
    client.send(b"".join(b"PUB $mq9.AI.X r.%d 0\r\n\r\n" % number for number in range(1000)))
    manager = hosted.server.clients
    session = hosted.on_loop(lambda: next(iter(manager.sessions.values())))
    _wait_until(hosted, lambda: session.link.is_stopped, good)
    good.flush()
    assert (
        hosted.on_loop(lambda: session.link.pending_bytes)
        < READ_PAUSE_PENDING_BYTES + 2 * 64 * 1024
    )
    assert hosted.on_loop(lambda: session.in_msgs) < 1000
    for number in range(1000):
        assert client.frame().subject == b"r.%d" % number
    assert client.flush() == []
    assert hosted.on_loop(
        lambda: (session.in_msgs, session.link.is_stopped, manager.traffic.slow_consumers)
    ) == (1000, False, 0)


# --- Clients that send more than the broker can process at once --------------------------------------------------------


def test_long_input_is_processed_in_short_iterations() -> None:
    """The other connections run in between, and the order of the input stays."""
    rig = SocketlessConnection(clock=BusyClock())
    # the messages of a queue group are processed one by one
    rig.feed(b"CONNECT {}\r\nSUB a workers 1\r\n")
    rig.loop.run()
    session = next(iter(rig.manager.sessions.values()))
    messages = [b"%02d" % number for number in range(100)]
    frames = [b"PUB a 2\r\n%b\r\n" % message for message in messages]
    rig.feed(b"".join(frames[:60]))
    iterations = [session.in_msgs]
    rig.feed(b"".join(frames[60:]))  # the TLS layer delivers data although reading is paused
    while session.in_msgs < 100:
        rig.loop.turn()
        iterations.append(session.in_msgs)
    assert max(after - before for before, after in itertools.pairwise([0, *iterations])) <= 20
    assert re.findall(rb"MSG a 1 2\r\n(..)\r\n", rig.finish()) == messages


def test_busy_clients_together_have_one_slice_in_each_iteration() -> None:
    """Ten clients that sent too much delayed the others ten times as long as one."""
    rig = SocketlessConnection(clock=BusyClock())
    connections = [
        rig.connection,
        *(rig.open(f"192.0.2.{number}").protocol for number in range(2, 11)),
    ]
    sessions = list(rig.manager.sessions.values())
    for connection in connections:
        connection.data_received(b"CONNECT {}\r\n" + b"PUB a 0\r\n\r\n" * 100)
    counts = [sum(session.in_msgs for session in sessions)]
    while counts[-1] < 1000:
        rig.loop.turn()
        counts.append(sum(session.in_msgs for session in sessions))
    assert max(after - before for before, after in itertools.pairwise(counts)) <= 20
    for connection in connections[1:]:
        connection.connection_lost(None)
    rig.finish()


def test_input_is_processed_after_its_client_disconnected() -> None:
    """Over TLS and WebSocket, the end of the connection can arrive while the session has paused reading."""
    rig = SocketlessConnection(clock=BusyClock())
    rig.feed(b"CONNECT {}\r\n" + b"PUB a 0\r\n\r\n" * 60)
    rig.connection.connection_lost(None)
    assert len(rig.manager.sessions) == 1
    rig.loop.run()
    assert (len(rig.manager.sessions), rig.manager.traffic.in_msgs) == (0, 60)


# --- Incomplete input -------------------------------------------------------------------------------------------------


def test_incomplete_payload_uses_only_its_received_bytes(hosted: Hosted) -> None:
    client = hosted.raw()
    client.send(b"PUB a 1048576\r\nonly this")
    session = hosted.on_loop(lambda: next(iter(hosted.server.clients.sessions.values())))
    assert isinstance(session, Session)
    while hosted.on_loop(lambda: session._parser.buffered) < len(b"only this"):
        pass
    assert hosted.on_loop(lambda: session._parser.buffered) == len(b"only this")


def test_error_reaches_a_client_that_is_still_sending(hosted: Hosted) -> None:
    """If the server closed the socket with unread input, the kernel would discard the error text."""
    for _ in range(20):
        client = hosted.raw()
        client.socket.setblocking(False)
        with contextlib.suppress(BlockingIOError):
            client.socket.send(b"PUB a 1048577\r\n" + b"x" * 1_048_577)
        client.socket.settimeout(10)
        assert client.expect_closed() == [Frame(b"-ERR", payload=b"'Maximum Payload Violation'")]


def test_client_that_stays_after_an_error_is_aborted(hosted: Hosted) -> None:
    client = hosted.raw()
    client.send(b"BAD\r\n")
    assert client.frame() == Frame(b"-ERR", payload=b"'Unknown Protocol Operation'")
    manager, other = hosted.server.clients, hosted.raw()
    _wait_until(hosted, lambda: len(manager.closing) == 1, other)
    hosted.pass_time(2)
    _wait_until(hosted, lambda: len(manager.closing) == 0, other)
    assert client.expect_closed() == []


def test_reset_within_a_frame_leaves_no_state(hosted: Hosted) -> None:
    good = hosted.raw()
    for _ in range(50):
        client = hosted.raw()
        client.sub(b"a")
        client.send(b"PUB a 100\r\nhalf")
        client.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        client.close()
    manager = hosted.server.clients
    _wait_until(hosted, lambda: len(manager.sessions) == 1, good)
    remaining = (
        manager.unauthenticated,
        manager.stalled,
        manager.closing,
        hosted.server.broker.core.sublist,
    )
    assert hosted.on_loop(lambda: [len(each) for each in remaining]) == [0, 0, 0, 0]
    assert hosted.on_loop(lambda: manager._unauthenticated_by_network) == {}


def _allocated_bytes() -> int:
    """Bytes that the code of the server has allocated and not freed."""
    gc.collect()
    product = [tracemalloc.Filter(True, f"*/{package}/*") for package in ("broker_node", "mq9")]
    return sum(
        statistic.size
        for statistic in tracemalloc.take_snapshot().filter_traces(product).statistics("filename")
    )


@pytest.mark.slow
def test_closed_connections_leave_no_memory(hosted: Hosted) -> None:
    good = hosted.raw()

    def rounds(count: int) -> None:
        for _ in range(count):
            client = hosted.raw()
            client.sub(b"_INBOX.me.*")
            client.send(b"PUB _INBOX.me.1 4096\r\n" + KIB * 4 + b"\r\n")
            client.flush()
            client.close()
        _wait_until(hosted, lambda: len(hosted.server.clients.sessions) == 1, good)
        hosted._clients[:] = [good]

    rounds(50)
    tracemalloc.start()
    try:
        rounds(20)
        sizes = [_allocated_bytes()]
        for _ in range(3):
            rounds(200)
            sizes.append(_allocated_bytes())
    finally:
        tracemalloc.stop()
    # A timer of the broker replaces its untraced state when it first fires, which looks like growth
    # in that one period. A leak grows in all of them.
    growth = [after - before for before, after in itertools.pairwise(sizes)]
    assert min(growth) < 200 * 20, "closed connections use memory"


@pytest.mark.slow
def test_messages_leave_no_memory(hosted: Hosted) -> None:
    client = hosted.raw()
    client.sub(b"a.*")
    block = b"".join(b"PUB a.%d 10\r\n0123456789\r\n" % number for number in range(1000))
    client.send(block)
    client.flush()
    tracemalloc.start()
    try:
        client.send(block)
        client.flush()
        before = _allocated_bytes()
        for _ in range(20):
            client.send(block)
            client.flush()
        after = _allocated_bytes()
    finally:
        tracemalloc.stop()
    assert after - before < 20_000
