"""The C functions for streams return the same results as the Python functions.

They write the rows of docs/design/jetstream.md#streams.
"""

from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from broker_node.protocols.jetstream.streams.stream_keys import subject_key, subject_summary_key
from broker_node.storage.layout import message_key
from broker_node.storage.records import message_size, pack_message, with_checksum
from mq9.nats.frames import Publish
from mq9.protocol.message import StoredMessage
from mq9.protocol.priority import NORMAL
from tests.base.both_loops import HEADER, REPLIES, c_loops, python_loops
from tests.support.raw import publication

BOTH = (c_loops, python_loops)
SUBJECTS = st.sampled_from(
    (
        b"a",
        b"$KV.b.%",
        b"$JS.ACK.x",
        b"$mq9",
        b"$mq9.AI.X",
        b"$mq9.AI.MSG.SEND.a",
        b"$mq9.AI.MSG.SEND.b",
    )
)
RUNS = st.lists(
    st.builds(Publish, SUBJECTS, REPLIES, st.sampled_from((b"", HEADER)), st.binary(max_size=50)),
    max_size=5,
)
NUMBERS = st.integers(0, 1 << 62)


class State(msgspec.Struct):
    durable: tuple[int, ...] = (0, 0)
    last: int = 0
    total: int = 0
    steps: int = 0
    added: dict[int, None] = {}
    removed: set[int] = set()


@given(RUNS)
def test_mixed_runs_contain_no_commands(run: list[Publish]) -> None:
    data = b"".join(
        publication(each.subject, each.payload, each.reply, each.header) for each in run
    )
    found, other = (module.read_mixed(data, 0, 99, 999, 9) for module in BOTH)
    assert found == other
    assert found[0] == run[: len(found[0])]
    assert len({each.subject.startswith(b"$mq9.") for each in found[0]}) <= 1


@given(RUNS, st.sampled_from((b"", b"_INBOX.x.")))
def test_c_writes_the_same_frames(run: list[Publish], prefix: bytes) -> None:
    parts = tuple(
        [getattr(each, name) for each in run] for name in ("reply", "reply", "header", "payload")
    )
    assert c_loops.write_frames(prefix, b"7", parts) == python_loops.write_frames(
        prefix, b"7", parts
    )


@given(RUNS, NUMBERS, st.booleans())
def test_rows_of_messages_have_the_format(run: list[Publish], number: int, is_added: bool) -> None:
    messages = {
        seq: StoredMessage(5, 0, m.header, b"", b"", m.subject, m.payload)
        for seq, m in enumerate(run, number)
    }
    records = {
        (key := message_key(number, NORMAL, seq)): pack_message(key, each)
        for seq, each in messages.items()
    }
    index = {
        (key := subject_key(number, each.reply, seq)): with_checksum(key, b"")
        for seq, each in messages.items()
    }
    for module in BOTH:
        tables: list[Any] = [{}, {}]
        assert module.stream_messages(run, 5) == list(messages.values())
        size, headers = module.pack_stream_rows(*tables, number, messages, is_added)
        assert (size, headers) == (
            sum(map(message_size, messages.values())),
            sum(bool(each.header) for each in run),
        )
        assert tables == [each if is_added else dict.fromkeys(each) for each in (records, index)]


@given(st.dictionaries(SUBJECTS, st.tuples(NUMBERS, NUMBERS)), NUMBERS)
def test_rows_of_subjects_are_read_until_corruption(
    summaries: dict[bytes, tuple[int, int]], number: int
) -> None:
    counters = {
        subject: SimpleNamespace(last=last, total=total)
        for subject, (last, total) in summaries.items()
    }
    keys = [subject_summary_key(number, subject) for subject in summaries]
    wanted = [
        with_checksum(key, a.to_bytes(8) + b.to_bytes(8)) if b else None
        for key, (a, b) in zip(keys, summaries.values(), strict=True)
    ]
    for module in BOTH:
        rows: dict[bytes, bytes | None] = {}
        assert module.pack_summaries(rows, number, counters) == sum(
            map(len, [*keys, *filter(None, wanted)])
        )
        assert rows == dict(zip(keys, wanted, strict=True))
        for corrupt in (b"", with_checksum(b"other", bytes(16)), with_checksum(b"k", bytes(17))):
            found = module.read_summaries([*keys, b"k", b"l"], [*wanted, corrupt, None])
            assert found == [summary if summary[1] else (0, 0) for summary in summaries.values()]


@given(RUNS, st.sampled_from((-1, 1, 2)))
def test_staged_messages_settle_in_the_same_way(run: list[Publish], limit: int) -> None:
    results = []
    for module in BOTH:
        states, staged, added, removed = {each.subject: State() for each in run}, {}, {}, {}
        subjects = c_loops.stage_messages(
            states, module.stream_messages(run, 5), 7, limit, ({}, staged, added, removed)
        )
        known = dict(states)
        assert len(added) == len(run) or limit == 2
        assert (
            module.settle_messages(known, staged, added, True)
            == subjects
            == len({each.reply for each in added.values()})
        )
        assert module.settle_messages(known, dict(removed), removed, False) == 0
        assert all(
            each == State((each.last, each.total), each.last, each.total)
            for each in states.values()
        )
        results.append((states, known, staged))
    assert results[0] == results[1]


@pytest.mark.parametrize(
    "arguments",
    [
        ("write_frames", b"", b"1", ([b"a"], [], [], [])),
        ("write_frames", b"", b"1", ([1], [1], [1], [1])),
        ("stream_messages", [None], 1),
        ("pack_stream_rows", {}, {}, 1, {1: None}, True),
        ("pack_summaries", {}, 1, {b"a": None}),
        ("pack_stream_rows", {}, {}, 1, {-1: StoredMessage(1, 0, b"", b"", b"", b"", b"")}, True),
        ("stage_messages", {}, [None], 1, 1, ({}, {}, {}, {})),
        (
            "settle_messages",
            {b"": State(())},
            {},
            {1: StoredMessage(1, 0, b"", b"", b"", b"", b"")},
            True,
        ),
        ("pack_summaries", {}, 1, {"a": SimpleNamespace(last=1, total=1)}),
        ("read_summaries", [b""], []),
        ("read_summaries", [1], [b""]),
    ],
)
def test_wrong_arguments_raise(arguments: tuple[Any, ...]) -> None:
    with pytest.raises((TypeError, ValueError, AttributeError, OverflowError)):
        getattr(c_loops, arguments[0])(*arguments[1:])
