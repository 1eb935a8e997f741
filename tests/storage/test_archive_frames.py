"""The content of an archived block is one Zstandard frame that states its size."""

from compression import zstd

import pytest

from broker_node.storage.archive import Block, Content, digest_of, pack_content, unpack_content
from mq9.common.config.limits import ARCHIVE_CONTENT_BYTES_MAX
from mq9.errors import Mq9Error

RANGES = (5, 2)
RECORDS = [b"first " * 10, b"second"]
CONTENT = Content({5: 0, 6: 1}, [0, 60, 66], b"".join(RECORDS))
# Releases up to 0.11 have stored frames of the package `zstandard`, which has written this one.
STORED = bytes.fromhex(
    "28b52ffd204efd0000c096010701920502923c06c4426669727374207365636f6e64010096b38401"
)
STREAM = zstd.ZstdCompressor()


def unpack(frame: bytes) -> Content:
    return unpack_content(frame, Block(RANGES, digest=digest_of(frame)))


def test_frame_of_zstandard_is_read() -> None:
    assert unpack(STORED) == CONTENT


@pytest.mark.parametrize("records", [RECORDS, [bytes(3_000_000), b"second"]])
def test_frame_states_its_size(records: list[bytes]) -> None:
    """Brokers of 0.11 refuse a frame without it."""
    frame = pack_content(7, 1, RANGES, records)
    assert zstd.get_frame_info(frame).decompressed_size == len(zstd.decompress(frame))
    assert unpack(frame).records == b"".join(records)


def test_second_frame_is_not_expanded() -> None:
    assert unpack(STORED + zstd.compress(bytes(ARCHIVE_CONTENT_BYTES_MAX + 1))) == CONTENT


DAMAGED = {
    "too large": (zstd.compress(bytes(ARCHIVE_CONTENT_BYTES_MAX + 1)), "after decompression"),
    "no size": (STREAM.compress(zstd.decompress(STORED)) + STREAM.flush(), "unknown number"),
    "truncated": (STORED[:-1], "size that it states"),
    "larger than stated": (STORED[:5] + b"\x10" + STORED[6:], "archived content"),
    "no frame": (b"text", "archived content"),
}


@pytest.mark.parametrize("name", DAMAGED)
def test_damaged_frame_is_refused(name: str) -> None:
    frame, reason = DAMAGED[name]
    with pytest.raises(Mq9Error, match=reason) as refusal:
        unpack(frame)
    assert refusal.value.code == "DATA_DAMAGED"
