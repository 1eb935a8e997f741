"""The codec accepts or rejects any bytes, and never fails in another way."""

import struct
from typing import Any

import pytest
from crc32c import crc32c
from hypothesis import given
from hypothesis import strategies as st
from kafka.record import MemoryRecords

from broker_node.protocols.kafka.codec import ProtocolError, encode
from broker_node.protocols.kafka.messages import (
    API_VERSIONS,
    APIS,
    CommittedPartition,
    CommittedTopic,
    ErrorCode,
    FetchPartition,
    FetchRequest,
    FetchTopic,
    GroupProtocol,
    JoinGroupRequest,
    MetadataRequest,
    OffsetCommitRequest,
    OffsetFetchRequest,
    api_versions,
    encode_reply,
    parse_request,
)
from broker_node.protocols.kafka.records import Record, encode_batch, encode_gap

HEADER = struct.Struct(">hhih")


def frame(api: int, version: int, body: bytes) -> bytes:
    return HEADER.pack(api, version, 7, -1) + body


VALID = [
    frame(
        1,
        4,
        encode(
            FetchRequest(
                -1, 500, 1, 1 << 20, 0, [FetchTopic("orders.in", [FetchPartition(0, 5, 1 << 20)])]
            ),
            4,
        ),
    ),
    frame(9, 2, encode(OffsetFetchRequest("group", None), 2)),
    frame(
        11,
        2,
        encode(
            JoinGroupRequest(
                "group", 10_000, 60_000, "", None, "consumer", [GroupProtocol("range", b"\0\0")]
            ),
            2,
        ),
    ),
    frame(
        11,
        5,
        encode(
            JoinGroupRequest(
                "group", 10_000, 60_000, "", "a", "consumer", [GroupProtocol("range", b"\0\0")]
            ),
            5,
        ),
    ),
    frame(
        8,
        4,
        encode(
            OffsetCommitRequest(
                "g", 1, "m", None, 3600, [CommittedTopic("box", [CommittedPartition(0, 1, 7, "")])]
            ),
            4,
        ),
    ),
    frame(
        8,
        7,
        encode(
            OffsetCommitRequest(
                "g", 1, "m", "a", 3600, [CommittedTopic("box", [CommittedPartition(0, 1, 7, "")])]
            ),
            7,
        ),
    ),
]


@pytest.mark.parametrize("data", VALID)
def test_request_survives_the_way_back(data: bytes) -> None:
    request = parse_request(data)
    assert frame(request.api, request.version, encode(request.body, request.version)) == data


@pytest.mark.parametrize("data", VALID)
def test_incomplete_request_is_rejected(data: bytes) -> None:
    for size in range(len(data)):
        with pytest.raises(ProtocolError):
            parse_request(data[:size])


@pytest.mark.fuzz
@given(
    st.one_of(
        st.binary(max_size=100),
        st.builds(
            frame, st.sampled_from(sorted(APIS)), st.integers(0, 11), st.binary(max_size=200)
        ),
        st.builds(
            lambda data, position, byte: (
                data[: position % len(data)] + bytes((byte,)) + data[position % len(data) + 1 :]
            ),
            st.sampled_from(VALID),
            st.integers(0, 1000),
            st.integers(0, 255),
        ),
    )
)
def test_any_input_is_read_or_rejected(data: bytes) -> None:
    try:
        parse_request(data)
    except ProtocolError:
        return


def test_list_needs_as_many_bytes_as_elements() -> None:
    """A length in a small request must not reserve memory for millions of elements."""
    with pytest.raises(ProtocolError, match="a length of 1000000"):
        parse_request(frame(3, 4, struct.pack(">i", 1_000_000)))


def test_unknown_version_of_api_versions_gets_the_list() -> None:
    request = parse_request(frame(API_VERSIONS, 9, b"anything"))
    reply = encode_reply(request, api_versions(request))
    assert struct.unpack_from(">iihi", reply) == (
        len(reply) - 4,
        7,
        ErrorCode.UNSUPPORTED_VERSION,
        len(APIS),
    )


RECORDS = st.lists(
    st.builds(
        Record,
        st.integers(0, 1000) | st.integers(0, 1 << 53),  # a restore skips ids
        st.integers(0, 1 << 42),
        st.none() | st.binary(max_size=200),
        st.binary(max_size=200),
        st.lists(st.tuples(st.text(max_size=9), st.binary(max_size=9)), max_size=3),
    ),
    min_size=1,
    max_size=9,
    unique_by=lambda record: record.offset,
).map(lambda records: sorted(records, key=lambda record: record.offset))


@given(RECORDS)
def test_batch_is_what_clients_expect(records: list[Record]) -> None:
    """The record reader of kafka-python is the reference."""
    read: list[Any] = [
        record for batch in _batches(MemoryRecords(encode_batch(records))) for record in batch
    ]
    assert [
        (each.offset, each.timestamp, each.key, each.value, list(each.headers)) for each in read
    ] == [(each.offset, each.time_ms, each.key, each.value, list(each.headers)) for each in records]


def _batches(records: Any) -> Any:
    while (batch := records.next_batch()) is not None:
        assert batch.validate_crc()
        yield batch


def test_checksum_covers_everything_after_it() -> None:
    data = encode_gap(41)
    assert struct.unpack_from(">I", data, 17)[0] == crc32c(data[21:])


def test_later_versions_are_not_offered() -> None:
    offered = api_versions(parse_request(frame(API_VERSIONS, 0, b""))).apis
    last = {each.api: each.last for each in offered}
    assert [last[key] for key in (1, 2, 3, 9, 10, 13, 22)] == [10, 2, 5, 3, 1, 1, 1]


@pytest.mark.parametrize(
    ("version", "body", "expected"),
    [
        (0, bytes(4), MetadataRequest(None)),
        (1, bytes(4), MetadataRequest([])),
        (7, b"\0\0\0\1\0\3box\0", MetadataRequest(["box"], may_create=False)),
        # The header has a tagged field of two bytes.
        (9, b"\1\7\2ab\2\4box\0\1\0\0\0", MetadataRequest(["box"])),
        (
            10,
            b"\0\2" + bytes(16) + b"\xc9\1" + b"x" * 200 + b"\0\1\0\0\0",
            MetadataRequest(["x" * 200]),
        ),
    ],
)
def test_metadata_of_clients_that_do_not_ask(version: int, body: bytes, expected: object) -> None:
    assert parse_request(frame(3, version, body)).body == expected
