"""The C functions of broker_node/base/_loops.c return the same results as the Python functions of broker_node/base/loops.py."""

from itertools import product
from operator import itemgetter
from types import SimpleNamespace
from typing import Any, cast

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from broker_node.base import loops
from broker_node.base.loops import SEND_REPLY
from broker_node.mailbox.model import Definition, Mailbox
from broker_node.storage.layout import message_key
from broker_node.storage.records import MailboxState, pack_message, unpack_state
from mq9.nats.encoder import hmsg
from mq9.nats.frames import Publish
from mq9.protocol.headers import TASK_START
from mq9.protocol.message import Fetched, StoredMessage
from mq9.protocol.replies import stream_parts
from tests.base.both_loops import HEADER, REPLIES, c_loops, python_loops

ROUTE = SimpleNamespace(command=1, argument=b"", owner_hash=None)
SPACES = st.sampled_from((b" ", b" ", b" ", b" ", b"  ", b"\t", b""))
WORDS = st.sampled_from(
    (
        b"a",
        b"a",
        b"a.b",
        b"_INBOX.x.1",
        b"\xff",
        b"0",
        b"3",
        b"12",
        b"1234567890",
        b"a" * 1024,
        b"a" * 1025,
        b"\x7f",
    )
)
PAYLOADS = st.sampled_from((b"", b"x", b"\r\n", b"PUB a 1", b"x" * 40))


@st.composite
def publications(draw: st.DrawFn) -> bytes:
    """A PUB or HPUB that is nearly always valid."""
    header = draw(
        st.sampled_from(
            (b"", HEADER, HEADER, b"NATS/1.0\r\n\r\n", b"NATS/1.0\r\n", b"other\r\n\r\n")
        )
    )
    payload = draw(PAYLOADS)
    words = [b"HPUB" if header else b"PUB", draw(WORDS), *draw(st.lists(WORDS, max_size=1))]
    if header:
        words.append(b"%d" % (len(header) + draw(st.sampled_from((0, 0, 0, 0, 1, 100)))))
    words.append(b"%d" % (len(header + payload) + draw(st.sampled_from((0, 0, 0, 0, 0, 1, -1)))))
    line = b"".join(word + draw(SPACES) for word in words[:-1]) + words[-1]
    return (
        line
        + draw(st.sampled_from((b"\r\n", b"\r\n", b"\r\n", b"\n")))
        + header
        + payload
        + b"\r\n"
    )


@given(
    st.lists(st.one_of(publications(), st.binary(max_size=20)), max_size=6),
    st.integers(0, 40),
    st.integers(1, 4),
)
@example([b"HPUB a b 12 12\r\nNATS/1.0\r\n\r\n\r\n"] * 2, 0, 4)
def test_c_reads_the_same_publications(parts: list[bytes], missing: int, count_max: int) -> None:
    data = b"".join(parts)
    data = data[: len(data) - missing]
    for position in {0, min(3, len(data)), len(data)}:
        arguments = data, position, 30, 60, count_max
        assert c_loops.read_publications(*arguments) == python_loops.read_publications(*arguments)


@pytest.mark.parametrize("module", [c_loops, python_loops])
def test_messages_to_one_mailbox_share_their_subject(module: Any) -> None:
    """The broker compares the first with the last one, to see whether a run has several mailboxes."""
    data = b"".join(
        b"PUB $mq9.AI.MSG.SEND.%b 0\r\n\r\n" % name for name in (b"a", b"a", b"b", b"a")
    )
    first, second, third, last = [
        each.subject for each in module.read_publications(data, 0, 9, 9, 9)[0]
    ]
    assert first is second
    assert first is not last
    assert (first, third) == (b"$mq9.AI.MSG.SEND.a", b"$mq9.AI.MSG.SEND.b")


messages = st.builds(
    Publish, st.just(b"a"), REPLIES, st.sampled_from((b"", HEADER)), st.binary(max_size=200)
)


@given(
    st.lists(messages, max_size=5),
    st.integers(0, (1 << 62)),
    st.integers(0, 3),
    st.integers(0, 1 << 62),
)
def test_c_packs_the_same_records(
    run: list[Publish], first_id: int, tier: int, create_ms: int
) -> None:
    results: list[Any] = []
    for module in (c_loops, python_loops):
        rows: dict[bytes, bytes | None] = {b"other": None}
        size = module.pack_messages(rows, 1 << 63, tier, first_id, create_ms, run)
        results.append((size, rows))
    assert results[0] == results[1]


@given(messages, st.integers(0, 1 << 62), st.binary(max_size=80))
def test_c_adds_the_same_checksums(message: Publish, create_ms: int, key: bytes) -> None:
    arguments = (
        message_key(1 << 63, 2, 1),
        create_ms,
        message.header,
        message.reply,
        message.payload,
    )
    assert c_loops.pack_plain_message(*arguments) == python_loops.pack_plain_message(*arguments)
    assert c_loops.with_checksum(key, message.payload) == python_loops.with_checksum(
        key, message.payload
    )


NUMBERS = st.integers(0, (1 << 64) - 1)
states = st.tuples(
    NUMBERS, NUMBERS, st.tuples(*[NUMBERS] * 4), NUMBERS, NUMBERS, NUMBERS, st.binary(max_size=99)
)


@given(st.lists(states, max_size=3, unique_by=itemgetter(0)))
def test_c_packs_the_same_states(values: list[tuple[Any, ...]]) -> None:
    backend = cast("Any", SimpleNamespace(shard=None, store=None))
    mailboxes = [
        Mailbox(
            address,
            Definition(number, 0),
            MailboxState(last_id, counts, size_bytes, delayed, last_ms),
            backend,
        )
        for number, last_id, counts, size_bytes, delayed, last_ms, address in values
    ]
    results: list[Any] = []
    for module in (c_loops, python_loops):
        rows: dict[bytes, bytes | None] = {}
        results.append((module.pack_states(rows, mailboxes), rows))
    assert results[0] == results[1]
    for _, last_id, counts, size_bytes, delayed, last_ms, address in values[-1:]:
        key, row = list(results[0][1].items())[-1]
        assert unpack_state(key, row) == (last_id, counts, size_bytes, delayed, last_ms, address)


MESSAGE_IDS = st.sampled_from(
    (b"a1", b"a2", b"a2", b"b1", b"a", b"a" * 255, b"a" * 256, b"a" * 257, b"a b", b"", b"\xff")
)
TRACE = b"traceparent: 00-%032x-%016x-00\r\n" % (1, 1)
TRACES = st.sampled_from(
    (
        b"",
        b"",
        b"",
        TRACE,
        TRACE,
        TRACE * 2,
        TRACE[:-3] + b"\r\n",
        TRACE.replace(b"-", b"x"),
        TRACE[:-1],
    )
)
headers_with_ids = st.tuples(TRACES, MESSAGE_IDS, TRACES).map(
    b"NATS/1.0\r\n%bmq9-msg-id: %b\r\n%b\r\n".__mod__
)
other_headers = st.sampled_from(
    (b"", b"NATS/1.0\r\n\r\n", b"NATS/1.0\r\nmq9-msg-id: a1\r\nx: 1\r\n\r\n", b"\r\n\r\n")
)
sends = st.builds(
    Publish, st.just(b"a"), REPLIES, headers_with_ids | other_headers, st.binary(max_size=20)
)


@given(st.lists(sends, max_size=6), st.integers(0, 6), st.integers(-1, 1000))
@example(
    [
        Publish(b"a", b"", b"NATS/1.0\r\nmq9-msg-id: a%d\r\n\r\n" % number, b"")
        for number in range(4)
    ],
    1,
    1000,
)
@example([Publish(b"a", b"", b"", b"x")] * 3, 0, 70)
def test_c_counts_the_same_plain_messages(
    run: list[Publish], position: int, bytes_left: int
) -> None:
    arguments = run, min(position, len(run)), bytes_left
    assert c_loops.count_plain(*arguments) == python_loops.count_plain(*arguments)


@given(st.lists(messages, min_size=1, max_size=5), st.integers(0, (1 << 62)))
@example([Publish(b"a", b"_INBOX.x.1", b"", b"")] * 3, 8)
@example([Publish(b"a", b"_INBOX.x.1", b"", b"")] * 3, 0)
def test_c_writes_the_same_replies(run: list[Publish], first_id: int) -> None:
    others = (
        [1 + first_id // (1 + number) for number in range(len(run))],
        [message.payload * 50 for message in run],
    )
    for ids in (first_id, *others):
        arguments = b"_INBOX.x.", b"17", ids, run
        assert c_loops.write_replies(*arguments) == python_loops.write_replies(*arguments)


@given(st.lists(messages, max_size=5), st.booleans())
def test_c_writes_the_same_messages(run: list[Publish], has_headers: bool) -> None:
    assert c_loops.write_messages(b"17", run, has_headers) == python_loops.write_messages(
        b"17", run, has_headers
    )


def test_reply_is_that_of_a_single_send() -> None:
    found = loops.write_replies(b"_INBOX.", b"1", 9, [Publish(b"a", b"_INBOX.x", b"", b"")])
    payload = SEND_REPLY % 9
    assert found == (b"MSG _INBOX.x 1 %d\r\n%b\r\n" % (len(payload), payload), len(payload))


@pytest.mark.parametrize(
    "arguments",
    [
        ("read_publications", "text", 0, 1, 1, 1),
        ("read_publications", b"", 1, 1, 1, 1),
        ("read_publications", b"", -1, 1, 1, 1),
        ("pack_messages", {}, 1, 1, 1, 1, [None]),
        ("pack_messages", {}, 1, 1, 1, 1, [Publish(b"", b"", b"", cast("bytes", "text"))]),
        ("pack_messages", {}, 1, 1, 1, 1, [Publish(b"", b"", bytes(70_000), b"")]),
        ("write_replies", b"a.", b"1", 1, [None]),
        ("write_replies", b"a.", b"1", [1], []),
        ("write_replies", b"a.", b"1", [None], [Publish(b"", b"a.b", b"", b"")]),
        ("with_checksum", b"key"),
        ("with_checksum", "key", b""),
        ("with_checksum", b"key", "text"),
        ("pack_plain_message", b"", 1, b"", b"", "text"),
        ("stage_part", [None], (id, 1), (id, 1), {}, (1, 1), 1),
        ("stage_part", [], (id, 1), (id, 1), {}, (1, 1), -1),
        ("stage_part", [Publish(b"", b"", b"", b"")], (id, 1), (id, 1), {}, (1, 1), 1),
        (
            "stage_part",
            [Publish(b"", b"", b"", b"")],
            ({b"": ROUTE}.get, 1),
            (id, 1),
            {b"": 1},
            (1, 1),
            1,
        ),
        ("divide_sends", [None], (id, 1), [0], 1, 1),
        ("divide_sends", [Publish(b"", b"", b"", b"")], (id, 1), [0], 2, 1),
        ("pack_states", {}, [Mailbox.__new__(Mailbox)]),
        ("pack_states", {}, [None]),
        ("pack_states", {}, [MailboxState(1, (1, 1, 1, 1), 1, 1, 1)]),
        ("count_plain", [None], 0, 9),
        ("count_plain", [], 1, 9),
        ("count_plain", [], -1, 9),
        ("write_messages", b"1", [None], True),
        ("write_messages", b"1", [Publish(cast("bytes", "a"), b"", b"", b"")], True),
        ("read_messages", [None], 1),
        ("read_messages", [(b"",)], 1),
        ("read_messages", [(b"", "text")], 1),
        ("write_deliveries", b"a", b"1", [None], b""),
        ("write_deliveries", b"a", b"1", [(1, 2, (3,), 4)], b""),
    ],
)
def test_wrong_arguments_raise(arguments: tuple[Any, ...]) -> None:
    with pytest.raises((TypeError, ValueError, AttributeError, OverflowError)):
        getattr(c_loops, arguments[0])(*arguments[1:])


USUAL_HEADERS = (
    b"",
    HEADER,
    HEADER,
    TASK_START + b"t\r\n\r\n",
    b"NATS/1.0\r\nmq9-type: json\r\nmq9-msg-id: a\r\n\r\n",
    TASK_START + b"t" * 900 + b"\r\nmq9-attempt: 1\r\nmq9-type: json\r\nmq9-msg-id: a\r\n\r\n",
)
OTHER_LINES = (
    b"x: 1",
    b"mq9-msg-id: a b",
    b"mq9-type: ",
    b"mq9-type: \xff",
    b"mq9-type: a\r\nmq9-type: b",
)
HEADERS = st.sampled_from(
    (*USUAL_HEADERS, *[b"NATS/1.0\r\n%b\r\n\r\n" % lines for lines in OTHER_LINES])
)
TIMES = st.sampled_from((0, 0, 0, 99_999, 100_000, 100_001, 1 << 62))
stored = st.builds(
    StoredMessage,
    st.integers(0, 1 << 62),
    TIMES,
    HEADERS,
    st.just(b""),
    st.just(b""),
    st.sampled_from((b"", b"_INBOX.x", b"\xff")),
    st.binary(max_size=40),
)


def test_c_divides_runs_in_the_same_way() -> None:
    routes = {
        name: SimpleNamespace(command=name != b"ack", argument=name)
        for name in (b"a", b"b", b"d", b"$x", b"ack")
    }
    start = [Publish(name, b"r", HEADER, b"x") for name in (b"a", b"b", b"d")]
    blocks = (*USUAL_HEADERS, *[b"NATS/1.0\r\n%b\r\n\r\n" % lines for lines in OTHER_LINES])
    tables: tuple[list[int], ...] = [], [0], [0, 0, 2, 2], [-1, 1, 2, 3]
    for name, header, shards, capacity in product(
        (*routes, b"new"), blocks, tables, (89, 90, 9999)
    ):
        arguments = (
            [*start, Publish(name, b"", header, b""), *start],
            (routes.get, True),
            shards,
            2,
            capacity,
        )
        assert c_loops.divide_sends(*arguments) == python_loops.divide_sends(*arguments)


def test_c_writes_and_reads_the_same_reply_subjects_of_consumers() -> None:
    run = [StoredMessage(1 << 41, 0, header, b"", b"", b"a.b", b"xy") for header in (b"", HEADER)]
    arguments = run, [7, 1 << 62], b"S.%d.", (3, 2, -5)
    assert c_loops.delivery_parts(*arguments) == python_loops.delivery_parts(*arguments)
    good = Publish(b"S.1.7.3.4.5", b"", b"", b"")
    subjects = (
        b"S T.1.7.3.4.5 S.1.8.3.4.5 S.1..3.4.5 S.1.x.3.4.5 S.1.7.3.4 S.1.7.3.4.5.6 S..0... S.1.%d.3.4.5"
        % (1 << 64)
    )
    others = [
        Publish(good.subject, b"", *parts)
        for parts in ((HEADER, b""), (b"", b"-NAK"), (b"", b"+ACK "))
    ]
    for each in others + [Publish(subject, b"r", b"", b"+ACK") for subject in subjects.split()]:
        assert c_loops.read_acks([good, each, good], b"S.", 7) == python_loops.read_acks(
            [good, each, good], b"S.", 7
        )


@given(st.lists(stored, max_size=5), st.integers(0, 8), st.data())
def test_c_reads_the_same_messages(
    run: list[StoredMessage], corrupt: int, data: st.DataObject
) -> None:
    """Up to the first one that is corrupt, has expired or belongs to a task."""
    rows, expected = [], []
    is_plain = True
    for number, message in enumerate(run):
        key = message_key(1 << 63, 2, (1 << 40) + number)
        row = pack_message(key, message)
        if number == corrupt:
            position = data.draw(st.integers(0, len(row) - 1))
            row = row[:position] + data.draw(
                st.sampled_from((b"", bytes((row[position] ^ 1,)) + row[position + 1 :]))
            )
        rows.append((key, row))
        is_plain = is_plain and number != corrupt and not 0 < message.expires_ms <= 100_000
        is_plain = is_plain and not message.header.startswith(TASK_START)
        if is_plain:
            expected.append(Fetched(2, (1 << 40) + number, message, 1))
    assert c_loops.read_messages(rows, 100_000) == (
        expected,
        sum(len(row) for _, row in rows[: len(expected)]),
    )
    assert python_loops.read_messages(rows, 100_000) == ([], 0)


@given(
    st.lists(stored, max_size=5),
    st.sampled_from(("", "0-17")),
    st.sampled_from((b"", b"done.", b"d" * 900)),
)
def test_c_writes_the_same_deliveries(run: list[StoredMessage], fence: str, done: bytes) -> None:
    messages = [
        Fetched(number % 4, number << 50, message, number + 1) for number, message in enumerate(run)
    ]
    parts = list(stream_parts(messages, fence))
    replies = [done and b"%b%d" % (done, each.msg_id) for each in messages]
    frames = b"".join(
        hmsg(b"_INBOX.x", b"17", reply, *part) for reply, part in zip(replies, parts, strict=True)
    )
    written = c_loops.write_deliveries(b"_INBOX.x", b"17", messages, fence.encode(), done)
    assert written in (None, (frames, sum(len(header) + len(payload) for header, payload in parts)))
    is_simple = all(message.header in USUAL_HEADERS and message.reply.isascii() for message in run)
    assert (written is not None) == is_simple
