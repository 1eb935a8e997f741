"""Each kind of corruption changes a file as its name says. Otherwise a run would survive faults that never happened."""

from pathlib import Path
from random import Random
from typing import Final

import pytest

from tests.mixed import corruption
from tests.mixed.corruption import BLOCK_BYTES, Corruption

OLD: Final = b"ab\0\0\0"  # one byte for each block
NEW: Final = b"aBC\0\0"

pytestmark = pytest.mark.parametrize("seed", range(5))


def whole(blocks: bytes) -> bytes:
    return b"".join(bytes([byte]) * BLOCK_BYTES for byte in blocks)


def corrupted(directory: Path, kind: Corruption, seed: int) -> bytes:
    (directory / "old").write_bytes(whole(OLD))
    (directory / "new").write_bytes(whole(NEW))
    kind(directory / "new", directory / "old", Random(seed))
    return (directory / "new").read_bytes()


def test_one_bit_of_the_content_changes(tmp_path: Path, seed: int) -> None:
    found = corrupted(tmp_path, corruption.changed_bit, seed)
    assert (int.from_bytes(found) ^ int.from_bytes(whole(NEW))).bit_count() == 1
    assert found.endswith(whole(b"\0\0"))


def test_lost_end_has_content(tmp_path: Path, seed: int) -> None:
    found = corrupted(tmp_path, corruption.lost_end, seed)
    assert whole(NEW).startswith(found)
    assert len(found) < 3 * BLOCK_BYTES


def test_lost_write_leaves_the_old_content(tmp_path: Path, seed: int) -> None:
    assert corrupted(tmp_path, corruption.lost_write, seed) in map(
        whole, (b"abC\0\0", b"aB\0\0\0", OLD)
    )


def test_misplaced_write_replaces_another_block(tmp_path: Path, seed: int) -> None:
    assert corrupted(tmp_path, corruption.misplaced_write, seed) in map(
        whole, (b"BbC\0\0", b"abB\0\0", b"CB\0\0\0", b"aC\0\0\0")
    )
