"""The codec of the client: it reads what the codec of the broker writes, and the other way round."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from broker_node.clients.parser import Parser
from mq9.nats import encoder, replies
from mq9.nats.frames import Connect, Ping, Pong, ProtocolError, Publish, Subscribe, Unsubscribe
from mq9.nats.replies import Delivery, Info, ReplyParser, ServerError
from tests.nats.reading import cut

HEADER = b"NATS/1.0\r\nX-A: 1\r\n\r\n"
STREAM = (
    (encoder.info(b'{"max_payload":5}'), Info({"max_payload": 5})),
    (encoder.OK, None),
    (
        encoder.msg(b"a.b", b"1", b"", b"x\r\nMSG a 1 1\r\n"),
        Delivery(b"a.b", b"1", b"", b"", b"x\r\nMSG a 1 1\r\n"),
    ),
    (encoder.msg(b"a", b"22", b"re.ply", b""), Delivery(b"a", b"22", b"re.ply", b"", b"")),
    (
        encoder.hmsg(b"a", b"1", b"r", HEADER, b"y" * 300),
        Delivery(b"a", b"1", b"r", HEADER, b"y" * 300),
    ),
    (encoder.hmsg(b"a", b"1", b"", HEADER, b""), Delivery(b"a", b"1", b"", HEADER, b"")),
    (encoder.PING, Ping()),
    (encoder.error("Slow Consumer"), ServerError("Slow Consumer")),
    (encoder.PONG, Pong()),
)


@given(st.lists(st.integers(0, 2000), max_size=200))
def test_frames_are_the_same_however_the_stream_is_cut(positions: list[int]) -> None:
    parser = ReplyParser()
    chunks = cut(b"".join(frame for frame, _ in STREAM), positions)
    assert [frame for chunk in chunks for frame in parser.feed(chunk)] == [
        frame for _, frame in STREAM if frame is not None
    ]


@pytest.mark.parametrize(
    "data",
    [
        b"HTTP/1.1 400 Bad Request\r\n",
        b"MSG a 1 x\r\n",
        b"HMSG a 1 9 5\r\n",
        b"INFO {\r\n",
        b"\r\n",
    ],
)
def test_unknown_frames_are_errors(data: bytes) -> None:
    with pytest.raises(ProtocolError):
        list(ReplyParser().feed(data))


@given(st.binary())
def test_other_input_raises_only_protocol_errors(data: bytes) -> None:
    try:
        list(ReplyParser().feed(data))
    except ProtocolError:
        return


def test_broker_reads_the_frames_of_a_client() -> None:
    written = (
        (replies.connect({"name": "a"}), Connect(b'{"name":"a"}')),
        (replies.publish(b"a", b"", b"", b"x"), Publish(b"a", b"", b"", b"x")),
        (replies.publish(b"a", b"r", HEADER, b"x"), Publish(b"a", b"r", HEADER, b"x")),
        (replies.subscribe(b"a.*", b"q", b"1"), Subscribe(b"a.*", b"q", b"1")),
        (replies.subscribe(b"a.*", b"", b"1"), Subscribe(b"a.*", b"", b"1")),
        (replies.unsubscribe(b"1"), Unsubscribe(b"1", 0)),
    )
    assert list(Parser(1000).feed(b"".join(frame for frame, _ in written))) == [
        frame for _, frame in written
    ]


def test_headers_survive_their_block() -> None:
    headers = {"X-A": "b: c", "mq9-key": "müller", "X-Empty": ""}
    assert replies.read_headers(replies.header_block(headers)) == headers
    assert replies.header_block({}) == b""
    assert replies.read_headers(b"NATS/1.0 503\r\n\r\n") == {"Status": "503"}
