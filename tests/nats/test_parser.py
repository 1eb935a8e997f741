"""The parser with selected input: every verb, every limit and every error."""

import inspect
import tracemalloc

import pytest

from broker_node.clients.parser import Parser
from mq9.common.config.limits import CONNECT_BYTES_MAX, CONTROL_LINE_BYTES_MAX, HEADERS_BYTES_MAX
from mq9.nats.frames import Connect, Frame, Ping, Pong, Publish, Subscribe, Unsubscribe
from tests.nats.reading import connected, flat, read

UNKNOWN = "Unknown Protocol Operation"
INVALID = "Parser Error"
TOO_LONG = "maximum control line exceeded"
TOO_LARGE = "Maximum Payload Violation"
H12 = b"NATS/1.0\r\n\r\n"


@pytest.mark.parametrize(
    ("data", "frame"),
    [
        (b"PING\r\n", Ping()),
        (b"ping\n", Ping()),
        (b"PING whatever\r\n", Ping()),
        (b"PONG\r\n", Pong()),
        (b"SUB a 1\r\n", Subscribe(b"a", b"", b"1")),
        (b"SUB a.* workers 1\r\n", Subscribe(b"a.*", b"workers", b"1")),
        (b"sub\ta  \t1 \r\n", Subscribe(b"a", b"", b"1")),
        (b"  SUB a 1\r\n", Subscribe(b"a", b"", b"1")),
        (b"UNSUB 1\r\n", Unsubscribe(b"1", 0)),
        (b"UNSUB 1 5\r\n", Unsubscribe(b"1", 5)),
        (b"PUB a 0\r\n\r\n", Publish(b"a", b"", b"", b"")),
        (b"PUB a 5\r\nhello\r\n", Publish(b"a", b"", b"", b"hello")),
        (b"PUB a 0005\r\nhello\r\n", Publish(b"a", b"", b"", b"hello")),
        (b"PUB a b 5\r\nhello\r\n", Publish(b"a", b"b", b"", b"hello")),
        (b"PUB a 17 5\r\nhello\r\n", Publish(b"a", b"17", b"", b"hello")),
        (b"pUb  a\t b   5 \r\nhello\r\n", Publish(b"a", b"b", b"", b"hello")),
        (b"PUB a 5\nhello\r\n", Publish(b"a", b"", b"", b"hello")),
        (b"PUB a 2\r\n\r\n\r\n", Publish(b"a", b"", b"", b"\r\n")),
        (b"PUB \xc3\xa9.b 1\r\nx\r\n", Publish("é.b".encode(), b"", b"", b"x")),
        (b"HPUB a 12 12\r\n" + H12 + b"\r\n", Publish(b"a", b"", H12, b"")),
        (b"HPUB a 12 14\r\n" + H12 + b"hi\r\n", Publish(b"a", b"", H12, b"hi")),
        (b"HPUB a b 12 14\r\n" + H12 + b"hi\r\n", Publish(b"a", b"b", H12, b"hi")),
        (b"HPUB a 7 12 14\r\n" + H12 + b"hi\r\n", Publish(b"a", b"7", H12, b"hi")),
        (b"hpub a  12 14\r\n" + H12 + b"hi\r\n", Publish(b"a", b"", H12, b"hi")),
        (b"HPUB a 0 2\r\nhi\r\n", Publish(b"a", b"", b"", b"hi")),
        (b"CONNECT {}\r\n", Connect(b"{}")),
    ],
)
def test_valid_frame_is_parsed(data: bytes, frame: Frame) -> None:
    assert connected(data) == ([frame], "")
    assert connected(*(data[i : i + 1] for i in range(len(data)))) == ([frame], "")


@pytest.mark.parametrize(
    ("data", "error"),
    [
        (b"\r\n", UNKNOWN),
        (b"FOO bar\r\n", UNKNOWN),
        (b"PUBA a 1\r\nx\r\n", UNKNOWN),
        (b"MSG a 1 1\r\nx\r\n", UNKNOWN),
        (b"INFO {}\r\n", UNKNOWN),
        (b"+OK\r\n", UNKNOWN),
        (b"PUB\r\n", INVALID),
        (b"PUB a\r\n", INVALID),
        (b"PUB a x\r\n", INVALID),
        (b"PUB a -1\r\n", INVALID),
        (b"PUB a +1\r\n", INVALID),
        (b"PUB a 1_0\r\n", INVALID),
        (b"PUB a \xd9\xa1\r\n", INVALID),  # the Arabic digit one, which int() accepts
        (b"PUB a b c 1\r\n", INVALID),
        (b"PUB a b 1 1\r\n", INVALID),
        (b"PUB a\rb 1\r\n", INVALID),
        (b"PUB a\x00b 1\r\n", INVALID),
        (b"PUB a 99999999999999999999\r\n", TOO_LARGE),
        (b"PUB a 8193\r\n", TOO_LARGE),
        (b"pub a 8193\r\n", TOO_LARGE),
        (b"HPUB a 1\r\n", INVALID),
        (b"HPUB a b 1\r\n", INVALID),
        (b"HPUB a 5 3\r\n", INVALID),
        (b"HPUB a b 5 3\r\n", INVALID),
        (b"HPUB a b 12 8193\r\n", TOO_LARGE),
        (b"HPUB a 3 5\r\nabcde\r\n", "Invalid Message Header"),
        (b"HPUB a 10 12\r\n" + H12 + b"\r\n", "Invalid Message Header"),
        (b"SUB a\r\n", INVALID),
        (b"SUB a b c d\r\n", INVALID),
        (b"SUB a\x01b 1\r\n", INVALID),
        (b"UNSUB\r\n", INVALID),
        (b"UNSUB 1 x\r\n", INVALID),
        (b"UNSUB 1 2 3\r\n", INVALID),
        (b"PUB a 1\r\nxyz\r\n", UNKNOWN),  # the payload is longer than announced
        (b"PUB a 5\r\nhi\r\nPING\r\n", UNKNOWN),  # the payload is shorter than announced
        (b"PUB a 1\r\nx\nPING\r\n", UNKNOWN),  # a payload must end in CRLF, same as nats-server
    ],
)
def test_invalid_frame_raises_its_error(data: bytes, error: str) -> None:
    assert connected(data) == ([], error)
    assert connected(*(data[i : i + 1] for i in range(len(data)))) == ([], error)


@pytest.mark.parametrize(
    "data",
    [
        b"PING\r\n",
        b"SUB a 1\r\n",
        b"PUB a 1\r\nx\r\n",
        b"PUB a 9999999\r\n",
        b"\r\n",
        b"GET / HTTP/1.1\r\n",
    ],
)
def test_first_frame_must_be_connect(data: bytes) -> None:
    assert read([data]) == ([], "Authorization Violation")


def test_greeting_of_amqp_gets_advice() -> None:
    greeting = b"AMQP\0\0\x09\x01"
    for cut_at in range(1, len(greeting)):
        assert "--amqp-port" in str(read([greeting[:cut_at], greeting[cut_at:]])[1])
    assert "--amqp-port" in str(read([greeting])[1])


def test_payload_before_connect_is_not_buffered() -> None:
    parser = Parser(1 << 20)
    assert list(parser.feed(b"PUB a 1000000")) == []
    assert parser.buffered == len(b"PUB a 1000000")


def test_frames_before_an_error_are_returned() -> None:
    assert connected(b"PING\r\nPUB a 1\r\nx\r\nBAD\r\nPING\r\n") == (
        [Ping(), Publish(b"a", b"", b"", b"x")],
        UNKNOWN,
    )


@pytest.mark.parametrize("end", [b"\r\n", b"\n"])
def test_longest_control_line_is_accepted(end: bytes) -> None:
    subject = b"s" * (CONTROL_LINE_BYTES_MAX - len(b"PUB  1"))
    line = b"PUB " + subject + b" 1" + end
    assert connected(line + b"x\r\n") == ([Publish(subject, b"", b"", b"x")], "")
    longer = line.replace(b"PUB ", b"PUB  ")
    assert connected(longer + b"x\r\n") == ([], TOO_LONG)
    assert connected(*(longer[i : i + 1] for i in range(len(longer)))) == ([], TOO_LONG)


def test_endless_control_line_is_rejected() -> None:
    assert connected(b"SUB " + b"x" * 10_000) == ([], TOO_LONG)
    assert connected(*[b"x" * 100] * 41) == ([], TOO_LONG)
    assert read([b"x" * (CONNECT_BYTES_MAX + 2)]) == ([], TOO_LONG)


def test_connect_may_contain_a_long_token() -> None:
    line = b"CONNECT " + b"t" * (CONNECT_BYTES_MAX - len(b"CONNECT "))
    assert read([line + b"\r\n"]) == ([Connect(line[8:])], "")
    assert read([line + b"t\r\n"]) == ([], TOO_LONG)
    assert connected(b"SUB " + line[8:] + b" 1\r\n") == ([], TOO_LONG)


@pytest.mark.parametrize("size", [HEADERS_BYTES_MAX, HEADERS_BYTES_MAX + 1, 4 * HEADERS_BYTES_MAX])
def test_header_may_be_as_large_as_a_payload(size: int) -> None:
    block = b"NATS/1.0\r\na: " + b"v" * (size - 17) + b"\r\n\r\n"
    frame = b"HPUB a %d %d\r\n%b\r\n" % (len(block), len(block), block)
    assert connected(frame + frame, max_payload=size) == ([Publish(b"a", b"", block, b"")] * 2, "")
    assert connected(frame, max_payload=size - 1) == ([], TOO_LARGE)


def test_largest_payload_is_accepted() -> None:
    frame = b"PUB a 8192\r\n" + b"x" * 8192 + b"\r\n"
    assert connected(frame) == ([Publish(b"a", b"", b"", b"x" * 8192)], "")


def test_announced_payload_allocates_no_memory() -> None:
    """Ten thousand clients that announce a mebibyte and send nothing must not use ten gibibytes."""
    parsers = [Parser(8 << 20) for _ in range(50)]
    for parser in parsers:
        list(parser.feed(b"CONNECT {}\r\n"))
    tracemalloc.start()
    for parser in parsers:
        assert list(parser.feed(b"PUB a 8388608\r\nx")) == []
    # Threads of other tests allocate memory too.
    of_parser = tracemalloc.Filter(True, inspect.getfile(Parser))
    traces = tracemalloc.take_snapshot().filter_traces([of_parser]).traces
    tracemalloc.stop()
    assert 0 < sum(trace.size for trace in traces) < 50 * 2000


def test_payload_sent_byte_by_byte_takes_linear_time() -> None:
    """The test checks the buffer instead of the time: it must grow by one byte with each byte of input."""
    size = 70_000
    data = b"PUB a %d\r\n" % size + b"x" * size + b"\r\n"
    parser = Parser(size)
    list(parser.feed(b"CONNECT {}\r\n"))
    head = data.index(b"\n") + 1
    for index in range(head):
        assert list(parser.feed(data[index : index + 1])) == []
    frames: list[Frame] = []
    for index in range(head, len(data)):
        assert parser.buffered == index - head
        frames += flat(parser.feed(data[index : index + 1]))
    assert frames == [Publish(b"a", b"", b"", b"x" * size)]
    assert parser.buffered == 0


def test_frames_are_parsed_on_request() -> None:
    parser = Parser(100)
    list(parser.feed(b"CONNECT {}\r\n"))
    frames = parser.feed(b"PING\r\nPONG\r\nBAD\r\n")
    assert next(frames) == Ping()
    assert next(frames) == Pong()


def test_frame_owns_its_bytes() -> None:
    chunk = bytearray(b"PUB a b 5\r\nhello\r\n")
    (frame,), _ = connected(bytes(chunk))
    chunk[:] = b"\0" * len(chunk)
    assert frame == Publish(b"a", b"b", b"", b"hello")
