"""Random requests over a socket, in pieces and with changed bytes, do not affect other clients."""

import contextlib
import socket
from collections import Counter
from collections.abc import Iterator

import msgspec
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from tests.conftest import MakeServer
from tests.fuzz.requests import CONVERSATIONS, Request
from tests.support.raw import Closed, Frame, RawClient
from tests.support.server import ServerProcess

CUTS = st.lists(st.integers(0, 1 << 20), max_size=4)
CORRUPTION_ERRORS = st.lists(
    st.tuples(st.integers(0, 1 << 20), st.integers(0, 255)), min_size=1, max_size=4
)
RANDOM = settings(
    suppress_health_check=[
        HealthCheck.function_scoped_fixture,
        HealthCheck.too_slow,
        HealthCheck.data_too_large,
    ]
)


@pytest.fixture
def witness(start_server: MakeServer) -> Iterator[tuple[ServerProcess, RawClient]]:
    """A server, and a client with valid requests. The server must exit with 0 and without a traceback."""
    server = start_server(embedding="none", monitor_port=-1)
    client = server.raw()
    for name in ("box", "work", "witness"):
        client.call(b"$mq9.AI.MAILBOX.CREATE", {"name": name})
    yield server, client
    client.close()


def encode(conversation: list[Request]) -> bytes:
    """The bytes that a client writes for the requests. Request N gets its reply on _INBOX.N."""
    parts = [b"SUB _INBOX.* 1\r\n"]
    for number, (command, header, body) in enumerate(conversation):
        control_line = b"$mq9.AI.%b _INBOX.%d" % (command, number)
        if header:
            parts.append(
                b"HPUB %b %d %d\r\n" % (control_line, len(header), len(header) + len(body))
                + header
                + body
                + b"\r\n"
            )
        else:
            parts.append(b"PUB %b %d\r\n" % (control_line, len(body)) + body + b"\r\n")
    return b"".join(parts)


def send_cut(client: RawClient, data: bytes, cuts: list[int]) -> None:
    """Send the data in several pieces."""
    ends = sorted(cut % (len(data) + 1) for cut in cuts)
    for begin, end in zip([0, *ends], [*ends, len(data)], strict=True):
        client.send(data[begin:end])


def read_frames(client: RawClient) -> list[Frame]:
    """All frames up to the PONG of a new PING, or up to the end of the connection."""
    frames: list[Frame] = []
    with contextlib.suppress(Closed, OSError):
        client.send(b"PING\r\n")
        while (frame := client.next_frame()).verb != b"PONG":
            frames.append(frame)
    return frames


def check_replies(frames: list[Frame]) -> None:
    streamed = {frame.subject for frame in frames if frame.status == b"204"}
    counts = Counter(frame.subject for frame in frames if frame.verb in (b"MSG", b"HMSG"))
    for frame in frames:
        if frame.verb not in (b"MSG", b"HMSG") or frame.subject in streamed or frame.header:
            continue
        assert counts[frame.subject] == 1, frame
        reply = msgspec.json.decode(frame.payload)
        assert reply.get("code") not in ("INTERNAL", 410), reply


def check_witness(client: RawClient) -> None:
    assert client.call(b"$mq9.AI.MSG.SEND.witness", b"still here")["error"] == ""


@pytest.mark.slow
@pytest.mark.fuzz
@given(CONVERSATIONS, CUTS)
@RANDOM
def test_random_requests_over_a_socket(
    witness: tuple[ServerProcess, RawClient], conversation: list[Request], cuts: list[int]
) -> None:
    """Fuzz target. Before the PONG each request gets at most one reply, because some wait for messages."""
    server, other = witness
    with RawClient(server.host, server.port) as client:
        client.connect()
        send_cut(client, encode(conversation), cuts)
        check_replies(read_frames(client))
    check_witness(other)


@pytest.mark.slow
@pytest.mark.fuzz
@given(CONVERSATIONS, CUTS, CORRUPTION_ERRORS)
@RANDOM
def test_corrupt_requests_end_at_most_their_connection(
    witness: tuple[ServerProcess, RawClient],
    conversation: list[Request],
    cuts: list[int],
    corruption: list[tuple[int, int]],
) -> None:
    """Fuzz target with changed bytes."""
    server, other = witness
    data = bytearray(encode(conversation))
    for position, value in corruption:
        data[position % len(data)] = value
    with RawClient(server.host, server.port) as client:
        client.connect()
        # the server may close the connection before the end of the data
        with contextlib.suppress(OSError):
            send_cut(client, bytes(data), cuts)
            client.socket.shutdown(socket.SHUT_WR)
        for frame in client.expect_closed():
            if frame.verb == b"MSG" and frame.subject.startswith(b"_INBOX."):
                assert b'"INTERNAL"' not in frame.payload
    check_witness(other)
