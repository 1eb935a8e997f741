"""For any input, a session replies or closes, and leaves no state behind."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.broker.socketless import SocketlessConnection
from tests.fuzz.seeds import FEW_EXAMPLES
from tests.nats import strategies
from tests.nats.reading import cut
from tests.nats.strategies import Piece

COMMANDS = st.sampled_from(
    [
        b"MAILBOX.CREATE",
        b"MSG.SEND.a",
        b"MSG.FETCH.a",
        b"MSG.ACK.a",
        b"MSG.QUERY.a",
        b"MSG.DELETE.a.1",
        b"AGENT.REGISTER",
        b"AGENT.DISCOVER",
    ]
)
BODIES = st.sampled_from(
    [
        b"",
        b"{}",
        b'{"name":"a"}',
        b'{"group_name":"g","msg_id":1}',
        b"[",
        b"null",
        b'{"config":{"max_wait_ms":1}}',
    ]
)


def _command(name: bytes, body: bytes) -> bytes:
    return b"PUB $mq9.AI.%b _INBOX.x.1 %d\r\n%b\r\n" % (name, len(body), body)


STREAMS = st.lists(
    st.builds(_command, COMMANDS, BODIES | st.binary(max_size=30))
    | strategies.PIECES.map(lambda piece: piece[0])
    | strategies.JUNK,
    max_size=8,
).map(lambda parts: b"CONNECT {}\r\nSUB _INBOX.x.* i\r\n" + b"".join(parts))


@pytest.mark.slow
@pytest.mark.fuzz
@FEW_EXAMPLES
@given(stream=STREAMS, places=st.lists(st.integers(0, 1 << 20), max_size=6), is_full=st.booleans())
def test_session_handles_any_input(stream: bytes, places: list[int], is_full: bool) -> None:
    """Fuzz target: the connection raises no exception, logs no error, and leaves no state behind."""
    rig = SocketlessConnection()
    for number, chunk in enumerate(cut(stream, places)):
        rig.wire.is_full = is_full and number % 2 == 1
        rig.feed(chunk)
        rig.loop.run()
        if not rig.wire.is_full:
            rig.wire.accept_all()
            rig.loop.run()
    rig.loop.advance(1)
    rig.manager.sweep()
    output = rig.finish()
    assert output.startswith(b"INFO ")
    assert not rig.errors.lines


@given(st.lists(strategies.PIECES, max_size=10), st.lists(st.integers(0, 1 << 20), max_size=8))
@pytest.mark.slow
def test_full_socket_delays_but_does_not_change_output(
    pieces: list[Piece], places: list[int]
) -> None:
    """A session that was paused because its socket was full sends the same output in the same order."""
    stream = b'CONNECT {"headers":true,"verbose":true}\r\nSUB > everything\r\n' + b"".join(
        data for data, _ in pieces
    )
    outputs: list[bytes] = []
    for is_full in (False, True):
        rig = SocketlessConnection()
        for chunk in cut(stream, places):
            rig.wire.is_full = is_full
            rig.feed(chunk)
            rig.loop.run()
            rig.wire.accept_all()
            rig.loop.run()
        outputs.append(rig.finish())
    assert outputs[0] == outputs[1]
