"""The result does not depend on the chunks of a stream, and the parser raises only ProtocolError."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mq9.nats.frames import Frame
from tests.fuzz.seeds import FEW_EXAMPLES
from tests.nats import strategies
from tests.nats.reading import cut, read
from tests.nats.strategies import Piece

POSITIONS = st.lists(st.integers(0, 1 << 30), max_size=20)


@given(strategies.CONVERSATIONS, POSITIONS)
def test_frames_do_not_depend_on_chunks(pieces: list[Piece], positions: list[int]) -> None:
    data = b"".join(data for data, _ in pieces)
    expected: tuple[list[Frame], str] = ([frame for _, frame in pieces], "")
    assert read([data]) == expected
    assert read(data[i : i + 1] for i in range(len(data))) == expected
    assert read(cut(data, positions)) == expected


@pytest.mark.fuzz
@FEW_EXAMPLES
@given(strategies.JUNK, POSITIONS)
def test_result_for_random_bytes_does_not_depend_on_chunks(
    junk: bytes, positions: list[int]
) -> None:
    """Fuzz target: the parser raises only ProtocolError, and the same one for all chunks."""
    for data in (junk, b"CONNECT {}\r\n" + junk):
        whole = read([data])
        by_byte = read(data[i : i + 1] for i in range(len(data)))
        assert read(cut(data, positions)) == whole == by_byte


@pytest.mark.fuzz
@FEW_EXAMPLES
@given(strategies.CONVERSATIONS, st.integers(0, 1 << 30), st.integers(0, 255))
@pytest.mark.slow
def test_result_for_one_wrong_byte_does_not_depend_on_chunks(
    pieces: list[Piece], position: int, value: int
) -> None:
    """Fuzz target: a valid stream with one changed byte."""
    data = bytearray(b"".join(data for data, _ in pieces))
    data[position % len(data)] = value
    assert read([bytes(data)]) == read(bytes(data[i : i + 1]) for i in range(len(data)))
